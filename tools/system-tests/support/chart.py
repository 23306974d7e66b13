"""Renders the Helm chart, and expands its StatefulSets into pods as Kubernetes would."""

import json
import re
import subprocess

import yaml

from support.containers import PACKAGES
from support.environment import require_program

CHART = PACKAGES / "helm" / "sakia"
NAMESPACE = "streams"
# The address of every pod's Kubernetes node.
HOST_IP = "2001:db8::1"
# The oldest version that the chart supports.
KUBE_VERSION = ["--kube-version", "1.28.0"]


def helm(*arguments, values=None):
    """Runs Helm with `values` on top of any values files in the arguments."""
    require_program("helm", "micromamba install -c conda-forge kubernetes-helm")
    command = ["helm", *map(str, arguments), *KUBE_VERSION, "--namespace", NAMESPACE, "--values", "-"]
    return subprocess.run(command, input=json.dumps(values or {}), capture_output=True, text=True, timeout=120)


class Release:
    """The resources of the release `sakia`. `secrets` maps the names of existing Secrets to their data."""

    def __init__(self, *arguments, values=None, secrets=None):
        result = helm("template", "sakia", CHART, *arguments, values=values)
        assert result.returncode == 0, result.stderr
        self.resources = [resource for resource in yaml.safe_load_all(result.stdout) if resource]
        self.secrets = secrets or {}
        self.pods = [
            Pod(self, stateful_set, stateful_set["spec"]["ordinals"]["start"] + index)
            for stateful_set in self.all("StatefulSet")
            for index in range(stateful_set["spec"]["replicas"])
        ]

    def all(self, kind):
        return [resource for resource in self.resources if resource["kind"] == kind]

    def get(self, kind, name):
        [found] = [resource for resource in self.all(kind) if resource["metadata"]["name"] == name]
        return found

    def select(self, labels):
        return [pod for pod in self.pods if labels.items() <= pod.labels.items()]


class Pod:
    def __init__(self, release, stateful_set, ordinal):
        self.release = release
        self.name = f"{stateful_set['metadata']['name']}-{ordinal}"
        template = stateful_set["spec"]["template"]
        self.labels = {**template["metadata"]["labels"], "apps.kubernetes.io/pod-index": str(ordinal)}
        self.spec = template["spec"]
        [self.container] = self.spec["containers"]
        self.claims = [claim["metadata"]["name"] for claim in stateful_set["spec"]["volumeClaimTemplates"]]
        service = release.get("Service", stateful_set["spec"]["serviceName"])
        assert service["spec"]["clusterIP"] == "None" and service["spec"]["publishNotReadyAddresses"]
        assert service["spec"]["selector"].items() <= self.labels.items()
        self.host_name = f"{self.name}.{service['metadata']['name']}.{NAMESPACE}.svc.cluster.local"

    def zone(self):
        """Returns the only zone in which the pod can be scheduled."""
        affinity = self.spec["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
        [[expression]] = [term["matchExpressions"] for term in affinity["nodeSelectorTerms"]]
        [zone] = expression["values"]
        return zone

    def variables(self):
        fields = {"metadata.name": self.name} | {f"metadata.labels['{key}']": v for key, v in self.labels.items()}
        fields["status.hostIP"] = HOST_IP
        variables = {}
        for source in self.container.get("envFrom", []):
            match source:
                case {"configMapRef": {"name": name, "optional": True}}:
                    config_maps = {one["metadata"]["name"]: one["data"] for one in self.release.all("ConfigMap")}
                    variables |= config_maps.get(name, {})
                case _:
                    variables |= self.release.secrets[source["secretRef"]["name"]]
        for variable in self.container["env"]:
            match variable:
                case {"valueFrom": {"fieldRef": {"fieldPath": path}}}:
                    value = fields[path]
                case {"valueFrom": {"secretKeyRef": {"name": name, "key": key}}}:
                    value = self.release.secrets[name][key]
                case _:
                    value = re.sub(r"\$\((\w+)\)", lambda reference: variables[reference[1]], variable["value"])
            variables[variable["name"]] = value
        return variables

    def manifest(self, seccomp_profile):
        """Returns the pod and its ConfigMaps for `podman kube play`.

        Podman 4.3 knows no StatefulSets, does not expand `$(NAME)`, takes a seccomp profile only from an annotation,
        and crashes on the volume of a Secret. It would also publish all ports, and cannot probe a named one.
        """
        resources = self.release.all("ConfigMap")
        volumes = [
            {"name": name, "persistentVolumeClaim": {"claimName": f"{name}-{self.name}"}} for name in self.claims
        ]
        for volume in self.spec["volumes"]:
            if "secret" in volume:
                # A Secret may have the same name as a ConfigMap.
                metadata = {"name": f"secret-{volume['secret']['secretName']}"}
                data = self.release.secrets[volume["secret"]["secretName"]]
                resources.append({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data})
                volume = {"name": volume["name"], "configMap": metadata}
            volumes.append(volume)
        variables = [{"name": name, "value": value} for name, value in self.variables().items()]
        container = {**self.container, "env": variables, "envFrom": [], "ports": [], "livenessProbe": None}
        spec = {**self.spec, "containers": [container], "volumes": volumes}
        annotations = {"seccomp.security.alpha.kubernetes.io/pod": f"localhost/{seccomp_profile}"}
        metadata = {"name": self.name, "annotations": annotations}
        return yaml.safe_dump_all([*resources, {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}])

    def probe_url(self, probe):
        request = self.container[probe]["httpGet"]
        [port] = [port["containerPort"] for port in self.container["ports"] if port["name"] == request["port"]]
        return f"{request['scheme'].lower()}://{self.host_name}:{port}{request['path']}"
