"""No default of the Helm chart founds a second cluster or opens a way around the security that the values ask for."""

import os
import shutil

import pytest

from support.chart import CHART, NAMESPACE, Release, helm
from support.containers import PACKAGES, output_of
from support.kubernetes import ControlPlane
from support.process import START_TIMEOUT
from support.wait import wait_for

pytestmark = pytest.mark.full

PERMISSION = "KAFKA_CONTROLLER_QUORUM_FOUNDING_ENABLE"
WITHDRAWAL = "SAKIA_CONTROLLER_QUORUM_FOUNDING_ENABLE"
NO_CONSOLE = {"console": {"enabled": False}}
CERTIFICATES = {"ssl.client.auth": "required"}


def listeners(client, internal="PLAINTEXT", controller="PLAINTEXT"):
    return {"listeners": {"client": client, "internal": internal, "controller": controller}}


def console_properties(release):
    text = release.get("ConfigMap", "sakia-console")["data"]["console.properties"]
    return dict(line.split("=", 1) for line in text.splitlines())


def test_only_the_controllers_of_an_installation_may_found_a_cluster():
    def founders(release):
        return {pod.labels["app.kubernetes.io/component"] for pod in release.pods if PERMISSION in pod.variables()}

    installed, upgraded = Release(), Release("--is-upgrade")
    assert (founders(installed), founders(upgraded)) == ({"controller"}, set())
    assert installed.all("StatefulSet") == upgraded.all("StatefulSet")
    assert "founding" not in str(installed.get("ConfigMap", "sakia"))
    for value in (True, False):
        release = Release(values={"controllers": {"config": {"controller.quorum.founding.enable": value}}})
        assert founders(release) == set() and release.all("Role") == []


def test_permission_to_found_a_cluster_ends_when_a_controller_is_ready(sandbox):
    kubernetes = ControlPlane(sandbox, NAMESPACE)
    kubernetes.create("Namespace", NAMESPACE, {"pod-security.kubernetes.io/enforce": "restricted"})

    def upgrade():
        output_of("helm", "upgrade", "--install", "sakia", CHART, env=kubernetes.environment)

    def variables():
        return kubernetes.all("configmaps").get("sakia-first-start", {}).get("data")

    # An upgrade may correct an installation that has never started.
    upgrade()
    upgrade()
    assert variables() == {PERMISSION: "true"}

    # Without a kubelet, the pod's command runs here, with the token of its service account.
    (sandbox.path / "token").write_text(kubernetes.kubectl("create", "token", "sakia-first-start"))
    shutil.copy(kubernetes.ca_certificate, sandbox.path / "ca.crt")
    [container] = kubernetes.all("deployments")["sakia-first-start"]["spec"]["template"]["spec"]["containers"]
    shell, option, script = container["command"]
    script = script.replace("/var/run/secrets/kubernetes.io/serviceaccount", str(sandbox.path))
    script = script.replace("kubernetes.default.svc", f"127.0.0.1:{kubernetes.port}")
    command = [shell, option, script, *container["args"]]
    pod = sandbox.spawn("first-start", command, {"PATH": os.environ["PATH"], "no_proxy": "*"})
    wait_for("the pods", lambda: len(kubernetes.pods()) == 6 and "waiting" in pod.log(), START_TIMEOUT)
    assert variables() == {PERMISSION: "true"}

    kubernetes.set_ready("sakia-controller-zone2-20")
    wait_for("the withdrawal", lambda: variables() == {PERMISSION: "true", WITHDRAWAL: "false"}, START_TIMEOUT)
    upgrade()
    assert variables() is None and "sakia-first-start" not in kubernetes.all("deployments")


@pytest.mark.parametrize(
    "values, is_open",
    [
        (listeners("SASL_SSL"), "listeners.internal and listeners.controller"),
        (listeners("SASL_PLAINTEXT", "SASL_PLAINTEXT"), "listeners.controller"),
        (listeners("SSL"), "listeners.internal and listeners.controller"),
        (listeners("SASL_SSL", "SSL", "SASL_SSL"), "listeners.internal"),
        (listeners("SSL", "SSL", "SSL") | {"brokers": {"config": CERTIFICATES}}, "listeners.controller"),
        (listeners("SASL_SSL", "SSL", "SSL") | {"config": CERTIFICATES}, None),
        (listeners("SSL", "SSL", "SSL"), None),
        (listeners("PLAINTEXT"), None),
    ],
)
def test_listeners_between_nodes_are_as_secure_as_that_of_the_clients(values, is_open):
    result = helm("template", "sakia", CHART, values=values | NO_CONSOLE)
    assert f"every pod could use {is_open} instead" in result.stderr if is_open else result.returncode == 0
    assert Release(values=values | NO_CONSOLE | {"networkPolicy": {"enabled": True}}).all("NetworkPolicy")


def test_console_demands_the_token_of_the_nodes_unless_it_has_its_own_protection():
    token = {"http": {"tokenSecret": "scraper"}}
    release = Release(values=token)
    properties = console_properties(release)
    assert (properties["console.auth.token"], properties["console.records"]) == ("${dir:/etc/sakia/http:token}", "none")
    pod = release.get("Deployment", "sakia-console")["spec"]["template"]["spec"]
    assert {"name": "http", "secret": {"secretName": "scraper"}} in pod["volumes"]
    assert {"name": "http", "mountPath": "/etc/sakia/http", "readOnly": True} in pod["containers"][0]["volumeMounts"]

    own = console_properties(Release(values=token | {"console": {"config": {"console.auth.token": "own"}}}))
    assert own["console.auth.token"] == "own" and "console.records" not in own
    assert "console.auth.token" not in console_properties(Release("--values", PACKAGES / "helm" / "secure-values.yaml"))
    result = helm("template", "sakia", CHART, values={"config": {"http.auth.token": "${env:TOKEN}"}})
    assert "the console has none" in result.stderr
