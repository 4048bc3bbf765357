"""The Helm chart through the life of a release: docs/operations/kubernetes.md as printed, `helm template`, and an upgrade from the released chart."""

import base64
import contextlib
import os
import re
import shutil
import socket
import ssl
import subprocess

import pytest
from kubernetes_api import Api
from pods import CHART, HELM, TIMING, Release, certificate, needs_helm, render
from support.cluster import REPOSITORY, SHARDS, eventually
from support.resp_client import ErrorReply, as_map

pytestmark = needs_helm
PAGE = (REPOSITORY / "docs" / "operations" / "kubernetes.md").read_text()
# The charts of version 0.1.0 name their image, and do not validate their values.
EARLY_CHARTS = ["e05e00e", "b60eeed"]
RELEASED_CHARTS = [*EARLY_CHARTS, "a73f3298"]


@pytest.fixture
def release(request, tmp_path):
    with contextlib.closing(Release(tmp_path, getattr(request, "param", SHARDS))) as release:
        yield release


class Terminal:
    """Executes the commands of the page against a release, in their order."""

    def __init__(self, release):
        self.release, self.values, self.deleted_claims = release, [], set()
        self.lines = [line for block in re.findall(r"```(?:sh|console)\n(.*?)```", PAGE, re.DOTALL) for line in block.splitlines()]

    def run_until(self, text):
        """Up to and including the next command that contains the text. Returns its output."""
        while True:
            line = self.lines.pop(0)
            words = subprocess.run(["sh", "-ec", f"printf '%s\\0' {line}"], capture_output=True, text=True, check=True).stdout
            output = self.run(words.split("\0")[:-1])
            if text in line:
                return output

    def run(self, words):
        release, pods = self.release, {pod.name: pod for pod in self.release.pods}
        match words:
            case ["docker", "build", "-f", file, "-t", _, "."]:
                assert (REPOSITORY / file).is_file()
            case ["docker", "push", _]:
                pass
            case ["helm", "install", "shop", chart, *options] | ["helm", "upgrade", "shop", chart, "--reuse-values", *options]:
                self.values += options
                release.apply(render(*self.values, chart=REPOSITORY / chart))
            case ["kubectl", "create", "secret", "generic", name, *literals]:
                pairs = (literal.removeprefix("--from-literal=").split("=") for literal in literals)
                release.secrets[name] = {key: value.encode() for key, value in pairs}
            case ["kubectl", "exec", pod, "--", *line]:
                return pods[pod].execute(*line)
            case ["kubectl", "delete", "pvc", claim, "--wait=false"]:
                self.deleted_claims.add(claim)
            case ["kubectl", "delete", "pod", pod]:
                pods[pod].delete()
                self.deleted_claims.remove(f"{release.statefulset['volumeClaimTemplates'][0]['metadata']['name']}-{pod}")
                shutil.rmtree(pods[pod].data)
            case ["kubectl", "rollout", "status", "statefulset", "shop"]:
                release.reconcile()
            case _:
                raise AssertionError(f"the test does not know this command: {words}")


def parameter(pod, name):
    return pod.call("CONFIG", "GET", name)[1].decode()


def client_ports(release):
    return {port["port"] for port in release.objects["Service", "shop"]["spec"]["ports"]} - {9379}


@pytest.mark.extended
@pytest.mark.parametrize("release", [1, 4], indirect=True)
def test_the_page_works_as_printed(release, tmp_path):
    terminal = Terminal(release)
    assert terminal.run_until("quorate status").count("  up  ") == 3
    first = release.members()
    assert release.pods[1].call("SET", "balance", 100) == "OK"

    terminal.run_until("maxmemory")
    assert [parameter(pod, "maxmemory") for pod in release.pods] == [str(1 << 30)] * 3
    assert release.members() == first, "a restarted pod remains the same member"

    terminal.run_until("replicas=5")
    assert release.members()[:3] == first
    terminal.run_until("replicas=3")
    assert release.members() == first

    terminal.run_until("rollout status")
    assert release.pods[0].call("GET", "balance") == b"100"
    replaced = release.members()
    assert replaced[0] not in first and replaced[1:] == first[1:]

    release.secrets["shop-cert"] = certificate(tmp_path / "cert-manager")
    terminal.run_until("tls.cluster=both")
    assert client_ports(release) == {6379, 6380}
    terminal.run_until("tls.cluster=yes")
    assert client_ports(release) == {6380}
    context = ssl.create_default_context(cafile=tmp_path / "cert-manager" / "ca.crt")
    for pod in release.pods:
        assert parameter(pod, "tls-cluster") == "yes"
        with context.wrap_socket(socket.create_connection(("127.0.0.1", pod.tls_port), 10), server_hostname="127.0.0.1") as client:
            client.sendall(b"PING\r\n")
            assert client.recv(100).startswith(b"-NOAUTH")

    terminal.run_until("serviceMonitor")
    assert ("ServiceMonitor", "shop") in release.objects and not terminal.lines
    assert release.members() == replaced and release.pods[2].call("GET", "balance") == b"100"
    eventually(lambda: not any(pod.warnings() for pod in release.pods), "no warnings")


def test_the_values_for_backups_on_the_page_reach_the_pods(tmp_path):
    (values,) = re.findall(r"```yaml\n(config:.*?)```", PAGE, re.DOTALL)
    (tmp_path / "values.yaml").write_text(values)
    objects = render("--values", tmp_path / "values.yaml")
    pod = objects["StatefulSet", "shop"]["spec"]["template"]["spec"]
    assert "eks.amazonaws.com/role-arn" in objects["ServiceAccount", pod["serviceAccountName"]]["metadata"]["annotations"]
    assert objects["RoleBinding", "shop-scale"]["subjects"][0]["name"] == pod["serviceAccountName"]
    assert {"name": "AWS_REGION", "value": "eu-central-1"} in pod["containers"][0]["env"]
    assert 'backup-credentials = "web-identity"' in objects["ConfigMap", "shop"]["data"]["quorate.toml"]


def test_voters_leave_together_and_return_on_their_old_volumes(release):
    values = "password=given,clusterSecret=sixteen-bytes-or-more"
    release.apply(render("--set", values))
    first = release.members()
    assert release.pods[0].call("SET", "balance", 100) == "OK"
    # The leader is among those that leave.
    release.pods[0].call("QUORATE", "FAILOVER", "TO", first[2])
    release.apply(render("--set", f"{values},replicas=1"))
    assert release.members() == first[:1]
    assert release.pods[0].call("INCR", "balance") == 101

    # Pod 0 with an empty volume asks the pods that `kubectl scale` has added. The data of a removed member is data, too.
    release.replicas = 0
    release.reconcile()
    pod = release.all_pods[0]
    pod.data.rename(pod.root / "volume")
    release.replicas = 3
    for each in release.pods:
        each.start()
    eventually(lambda: all((each.data / "removed").exists() for each in release.pods[1:]), "the old data is set aside")
    eventually(lambda: "not creating a cluster" in pod.log(), "pod 0 waits")
    pod.delete()
    shutil.rmtree(pod.data)
    (pod.root / "volume").rename(pod.data)

    release.reconcile()
    again = release.members()
    assert again[0] == first[0] and not set(again[1:]) & set(first)
    assert release.pods[2].call("GET", "balance") == b"101"
    eventually(lambda: not any((each.data / "removed").exists() for each in release.pods), "the old data is deleted")


@pytest.mark.extended
@pytest.mark.parametrize("release", [4], indirect=True)
def test_spread_shards_survive_a_scale_down(release):
    values = "password=given,clusterSecret=sixteen-bytes-or-more,config.shard-placement=spread"
    release.apply(render("--set", f"{values},replicas=5"))
    first, keys = release.members(), [f"key:{number}" for number in range(100)]
    assert all(release.pods[0].call("SET", key, key) == "OK" for key in keys)
    eventually(lambda: {node for shard in release.pods[0].call("QUORATE", "SHARDS") for node in as_map(shard)["nodes"]} == set(first), "shards are spread")
    release.apply(render("--set", values))
    assert release.members() == first[:3]
    assert release.pods[1].call("MGET", *keys) == [key.encode() for key in keys]


def test_generated_secrets_never_replace_those_of_the_cluster(release):
    def restart(values):
        release.store(render("--set", f"replicas=1,{values}"))
        pod.delete()
        release.reconcile()

    release.apply(render("--set", "replicas=1"))
    (pod,), first = release.pods, release.secrets["shop"]
    restart("founder=none")
    assert release.secrets["shop"] != first and pod.call("PING", password=first["password"]) == "PONG"
    eventually(lambda: len(pod.warnings()) == 2, "both are reported")
    assert "does not hold the cluster secret" in str(pod.warnings()) and "requirepass in the configuration" in str(pod.warnings())

    restart(f"founder=none,password=chosen,clusterSecret={first['cluster-secret'].decode()}")
    assert pod.call("PING", password="chosen") == "PONG" and pod.warnings() == []
    with pytest.raises(ErrorReply, match="WRONGPASS"):
        pod.call("PING", password=first["password"])

    pod.delete()
    shutil.rmtree(pod.data)
    pod.start()
    assert pod.process.wait(30) == 1 and "holds no data of a node" in pod.log(), "founder=none creates no cluster"


@pytest.mark.extended
def test_tls_is_turned_on_in_one_step(release, tmp_path):
    values = "password=given,clusterSecret=sixteen-bytes-or-more"
    release.secrets["cert"] = certificate(tmp_path / "cert-manager")
    release.apply(render("--set", values))
    first = release.members()
    for more, expected in [("", "both"), (",tls.cluster=yes", "yes"), (",tls.cluster=both", "both"), (",tls.enabled=false", "no")]:
        release.apply(render("--set", f"{values},tls.enabled=true,tls.secretName=cert{more}"))
        assert [parameter(pod, "tls-cluster") for pod in release.pods] == [expected] * 3
    assert release.members() == first


@pytest.fixture(params=RELEASED_CHARTS)
def released_chart(request, tmp_path):
    archive = subprocess.run(["git", "archive", request.param, CHART.relative_to(REPOSITORY)], cwd=REPOSITORY, capture_output=True)
    if archive.returncode:
        pytest.skip("needs the history of the repository")
    subprocess.run(["tar", "-x", "-C", tmp_path], input=archive.stdout, check=True)
    return tmp_path / CHART.relative_to(REPOSITORY)


@pytest.mark.extended_except("*-replicas=3")
@pytest.mark.parametrize("values", ["replicas=3", "tls.enabled=true,storage.className=fast"])
def test_an_upgrade_of_the_released_chart_changes_nothing_immutable(released_chart, tmp_path, values):
    # With --reuse-values the new templates get the old defaults.
    shutil.copytree(CHART, tmp_path / "reused")
    shutil.copy(released_chart / "values.yaml", tmp_path / "reused")
    old = render("--set", values, chart=released_chart)
    for new in (render("--set", values), render("--set", values, chart=tmp_path / "reused")):
        assert old.keys() | {("Role", "shop-scale"), ("RoleBinding", "shop-scale")} == new.keys()
        before, after = (objects["StatefulSet", "shop"]["spec"] for objects in (old, new))
        assert before | {"template": None} == after | {"template": None}
        assert after["template"]["spec"]["serviceAccountName"] == before["template"]["spec"].get("serviceAccountName", "default")
        assert old["Service", "shop-nodes"]["spec"] == new["Service", "shop-nodes"]["spec"]
        settings = [set(objects["ConfigMap", "shop"]["data"]["quorate.toml"].splitlines()) for objects in (old, new)]
        assert settings[0] <= settings[1]
        assert after["template"]["spec"]["containers"][0]["readinessProbe"]["httpGet"]["path"].endswith("wait-for-indexes=120")


@pytest.fixture
def api(tmp_path):
    if not subprocess.run([HELM, "version", "--short"], capture_output=True, text=True).stdout.startswith("v4"):
        pytest.skip("the mock API server needs Helm 4: tools/install-tools gets it with micromamba")
    with contextlib.closing(Api(HELM, tmp_path)) as api:
        yield api


def deploy(api, verb, *options, chart=CHART):
    """Returns the password of the release."""
    api.helm(verb, "shop", chart, "--disable-openapi-validation", *options)
    return base64.b64decode(api.objects["secrets", "shop"]["data"]["password"]).decode()


@pytest.mark.extended
@pytest.mark.parametrize("released_chart", EARLY_CHARTS, indirect=True)
def test_reused_values_keep_the_numbers_of_an_earlier_set(api, released_chart):
    values = "password=48210937,config.maxmemory=10737418240,config.region-arbiter-password=123456789,tls.enabled=true"
    deploy(api, "install", "--set", values, chart=released_chart)
    secrets = [api.objects["secrets", name]["data"] for name in ("shop", "shop-tls")]
    assert deploy(api, "upgrade", "--reuse-values", "--set", "imagePullSecrets={registry}") == "48210937"
    assert [api.objects["secrets", name]["data"] for name in ("shop", "shop-tls")] == secrets
    assert {"maxmemory = 10737418240", "region-arbiter-password = 123456789"} <= set(api.objects["configmaps", "shop"]["data"]["quorate.toml"].splitlines())
    pod = api.objects["statefulsets", "shop"]["spec"]["template"]["spec"]
    assert pod["imagePullSecrets"] == [{"name": "registry"}] and pod["containers"][0]["image"] == "quorate:0.1.0"


@pytest.mark.extended
@pytest.mark.parametrize("released_chart", EARLY_CHARTS, indirect=True)
def test_an_upgrade_reports_what_the_released_chart_has_misread(api, released_chart, tmp_path):
    (tmp_path / "values.yaml").write_text("{password: 48210937, tls: {enable: true}}")
    assert deploy(api, "install", "--values", tmp_path / "values.yaml", chart=released_chart) == "4.8210937e+07"
    with pytest.raises(AssertionError, match="enable"):
        deploy(api, "upgrade", "--reuse-values")
    # As the page says: the output of `helm get values`, corrected.
    (tmp_path / "values.yaml").write_text(api.helm("get", "values", "shop", "--output", "yaml").replace("enable:", "enabled:"))
    with pytest.raises(AssertionError, match="password was read as a number.*has another value"):
        deploy(api, "upgrade", "--values", tmp_path / "values.yaml")
    assert deploy(api, "upgrade", "--values", tmp_path / "values.yaml", "--set-string", "password=48210937") == "48210937"


def test_features_are_turned_off_with_reused_values(api):
    password = deploy(api, "install", "--set", "tls.enabled=true,tls.secretName=cert,tls.cluster=both,config.zone=1")
    assert deploy(api, "upgrade", "--reuse-values", "--set", "tls.enabled=false") == password
    notes = api.helm("get", "notes", "shop")
    assert "tls.secretName has no effect, because tls.enabled is false" in notes and "config.zone was read as the number 1" in notes


# It needs the binary of the released chart, which `make upgrade` provides.
@pytest.mark.parametrize("released_chart", [name for name in RELEASED_CHARTS if name in os.environ.get("QUORATE_RELEASED", "")], indirect=True)
@pytest.mark.extended
def test_a_release_of_the_released_chart_and_binary_is_upgraded(release, released_chart):
    image, release.image = release.image, os.environ["QUORATE_RELEASED"]
    release.apply(render("--set", "password=given,config.maxmemory=1gb", chart=released_chart))
    first, secret = release.members(), release.secrets["shop"]["cluster-secret"].decode()
    release.pods[0].call("CONFIG", "SET", "maxmemory", 1 << 31)
    values = f"password=given,clusterSecret={secret},config.maxmemory=1gb"
    # First the chart alone, then the image.
    release.apply(render("--set", values))
    release.image = image
    release.apply(render("--set", f"{values},image=quorate:new"))
    assert release.members() == first and parameter(release.pods[0], "maxmemory") == str(1 << 31)
    # Later releases record their configuration, so the node knows that it has not changed.
    if "e05e00e" in os.environ["QUORATE_RELEASED"]:
        assert "maxmemory in the configuration of this node was not applied" in str(release.pods[0].warnings())


@pytest.mark.parametrize("release", [1], indirect=True)
def test_a_release_is_the_standby_region_of_another_cluster(release, make_cluster):
    cluster = make_cluster(["shards=1", "shard-logs=shared", *(f"{name[8:].lower().replace('_', '-')}={ms}" for name, ms in TIMING.items())])
    east = cluster.add("--region", "east")
    east.wait_answers()
    with east.connect() as connection:
        connection.pipeline([("SET", "k", "v"), ("CONFIG", "SET", "requirepass", "secret")])
    release.secrets["auth"] = {"password": b"secret", "cluster-secret": cluster.secret_file().read_bytes()}
    release.apply(render("--set", f"existingSecret=auth,region.name=west,region.follow={{127.0.0.1:{east.port}}}"))
    assert [as_map(row)["role"] for row in release.pods[0].call("QUORATE", "NODE", "LIST")] == ["leader", *["standby"] * 3]
    east.kill()
    eventually(lambda: release.pods[1].call("QUORATE", "REGION", "TAKEOVER", "east"), "west takes over")
    release.wait_ready()
    assert release.pods[2].call("GET", "k") == b"v"
    start = render("--set", "region.name=east,region.domain=east.example")["ConfigMap", "shop"]["data"]["start.sh"]
    assert '--announce "$HOSTNAME.east.example:6379"' in start
