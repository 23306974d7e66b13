"""A Kubernetes control plane without kubelets. It validates resources and schedules pods, but runs no containers."""

import json
import os
import secrets
import subprocess

from support.containers import output_of
from support.environment import require_program
from support.process import START_TIMEOUT
from support.security import CertificateAuthority
from support.wait import wait_for

CONTROLLERS = "statefulset,disruption,serviceaccount,persistentvolume-binder"


class ControlPlane:
    """etcd, the API server, the controller manager and the scheduler. `environment` points clients to them."""

    def __init__(self, sandbox, namespace):
        for program in ("etcd", "kube-apiserver", "kubectl"):
            require_program(program, "micromamba install -c conda-forge etcd kubernetes-server kubernetes-client")
        port, directory = sandbox.reserve_ports(), sandbox.path / "kubernetes"
        ca = CertificateAuthority(directory)
        key, certificate = ca.issue("apiserver")
        token = secrets.token_hex()
        (directory / "tokens").write_text(f"{token},admin,admin,system:masters\n")
        etcd, server = f"http://127.0.0.1:{port}", f"https://127.0.0.1:{port + 2}"
        config = {
            "clusters": [{"name": "test", "cluster": {"server": server, "certificate-authority": str(ca.certificate)}}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test", "namespace": namespace}}],
            "current-context": "test",
        }
        (directory / "config").write_text(json.dumps({"apiVersion": "v1", "kind": "Config", **config}))
        self.environment = {**os.environ, "KUBECONFIG": str(directory / "config"), "HOME": str(directory)}

        def spawn(program, options):
            sandbox.spawn(program, [program, *(f"--{name}={value}" for name, value in options.items())])

        urls = {"listen-client-urls": etcd, "advertise-client-urls": etcd}
        spawn("etcd", {"data-dir": directory / "etcd", "listen-peer-urls": f"http://127.0.0.1:{port + 1}", **urls})
        api_server = {
            "etcd-servers": etcd,
            "bind-address": "127.0.0.1",
            "advertise-address": "127.0.0.1",
            "endpoint-reconciler-type": "none",
            "secure-port": port + 2,
            "tls-cert-file": certificate,
            "tls-private-key-file": key,
            "token-auth-file": directory / "tokens",
            "service-account-issuer": server,
            "service-account-key-file": certificate,
            "service-account-signing-key-file": key,
            "service-cluster-ip-range": "10.96.0.0/24",
            "disable-admission-plugins": "TaintNodesByCondition",
        }
        spawn("kube-apiserver", api_server)
        wait_for("the API server", lambda: self.try_kubectl("get", "--raw", "/readyz").returncode == 0, START_TIMEOUT)
        common = {"kubeconfig": directory / "config", "leader-elect": "false", "secure-port": 0}
        spawn("kube-controller-manager", {**common, "controllers": CONTROLLERS})
        spawn("kube-scheduler", common)

    def try_kubectl(self, *arguments, body=None):
        options = {"input": json.dumps(body), "capture_output": True, "text": True, "timeout": 120}
        return subprocess.run(["kubectl", *arguments], env=self.environment, **options)

    def kubectl(self, *arguments, body=None):
        return output_of("kubectl", *arguments, input=json.dumps(body), env=self.environment)

    def create(self, kind, name, labels=None, **fields):
        metadata = {"name": name, "labels": labels}
        self.kubectl("create", "-f", "-", body={"apiVersion": "v1", "kind": kind, "metadata": metadata, **fields})

    def pods(self):
        return {pod["metadata"]["name"]: pod for pod in json.loads(self.kubectl("get", "pods", "-o", "json"))["items"]}

    def set_ready(self, pod, is_ready=True):
        """Reports a pod's readiness, as its kubelet would."""
        status = {"phase": "Running", "conditions": [{"type": "Ready", "status": str(is_ready)}]}
        self.kubectl("patch", "pod", pod, "--subresource", "status", "--patch", json.dumps({"status": status}))

    def finish_deletion(self, pod):
        """Reports that a deleted pod's containers have stopped, as its kubelet would."""
        self.kubectl("delete", "pod", pod, "--force", "--wait=false")
