"""A Kubernetes control plane. It validates resources and schedules pods, which only the nodes in guest.py can run."""

import json
import os
import secrets
import subprocess

from support.containers import output_of
from support.environment import require_program
from support.process import START_TIMEOUT
from support.security import CertificateAuthority
from support.wait import wait_for

CONTROLLERS = "statefulset,disruption,serviceaccount,persistentvolume-binder,pvc-protection,daemonset"


class ControlPlane:
    """etcd, the API server, the controller manager and the scheduler. `environment` points clients to them.

    If kubelets connect to it at `address_for_kubelets`, it runs all controllers.
    """

    def __init__(self, sandbox, namespace, address_for_kubelets=None):
        for program in ("etcd", "kube-apiserver", "kubectl"):
            require_program(program, "micromamba install -c conda-forge etcd kubernetes-server kubernetes-client")
        port, directory = sandbox.reserve_ports(), sandbox.path / "kubernetes"
        ca = CertificateAuthority(directory)
        key, certificate = ca.issue("apiserver", hosts=f"IP:127.0.0.1,IP:{address_for_kubelets or '127.0.0.1'}")
        token = secrets.token_hex()
        self.port, self.token, self.ca_certificate = port + 2, token, ca.certificate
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
            "service-cluster-ip-range": "10.96.0.0/24,fd00:96::/112",
            "kubelet-preferred-address-types": "InternalIP",
            "authorization-mode": "RBAC",
            "disable-admission-plugins": "TaintNodesByCondition",
        }
        spawn("kube-apiserver", api_server)
        wait_for("the API server", lambda: self.try_kubectl("get", "--raw", "/readyz").returncode == 0, START_TIMEOUT)
        common = {"kubeconfig": directory / "config", "leader-elect": "false", "secure-port": 0}
        # An emulated kubelet can be late with its heartbeats.
        controllers = {"node-monitor-grace-period": "5m"} if address_for_kubelets else {"controllers": CONTROLLERS}
        spawn("kube-controller-manager", {**common, **controllers})
        spawn("kube-scheduler", common)

    def try_kubectl(self, *arguments, body=None):
        options = {"input": json.dumps(body), "capture_output": True, "text": True, "timeout": 120}
        return subprocess.run(["kubectl", *arguments], env=self.environment, **options)

    def kubectl(self, *arguments, body=None):
        return output_of("kubectl", *arguments, input=json.dumps(body), env=self.environment)

    def create(self, kind, name, labels=None, **fields):
        metadata = {"name": name, "labels": labels}
        self.kubectl("create", "-f", "-", body={"apiVersion": "v1", "kind": kind, "metadata": metadata, **fields})

    def create_local_volume(self, node, path, size):
        """Creates a volume of the storage class `local`, as a provisioner does for each drive."""
        self.create_volume(f"{node}-{os.path.basename(path)}", size, path, {"kubernetes.io/hostname": node})

    def create_volume(self, name, size, path, labels):
        """Creates a volume of the storage class `local` that the nodes with these labels can use."""
        storage_class = {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "local"}}
        storage_class |= {"provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer"}
        self.kubectl("apply", "-f", "-", body=storage_class)
        term = {"matchExpressions": [{"key": key, "operator": "In", "values": [it]} for key, it in labels.items()]}
        spec = {
            "storageClassName": "local",
            "capacity": {"storage": size},
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": path},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
        }
        self.create("PersistentVolume", name, spec=spec)

    def all(self, kind):
        """Returns the resources of a kind by their names."""
        return {one["metadata"]["name"]: one for one in json.loads(self.kubectl("get", kind, "-o", "json"))["items"]}

    def pods(self):
        return self.all("pods")

    def volumes(self):
        """Returns the volume of each claim, which is None until the claim is bound."""
        return {name: claim["spec"].get("volumeName") for name, claim in self.all("pvc").items()}

    def set_ready(self, pod, is_ready=True):
        """Reports a pod's readiness, as its kubelet would."""
        status = {"phase": "Running", "conditions": [{"type": "Ready", "status": str(is_ready)}]}
        self.kubectl("patch", "pod", pod, "--subresource", "status", "--patch", json.dumps({"status": status}))

    def finish_deletion(self, pod):
        """Reports that a deleted pod's containers have stopped, as its kubelet would."""
        self.kubectl("delete", "pod", pod, "--force", "--wait=false")
