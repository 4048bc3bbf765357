"""The Helm chart as an active-active region: what it renders, and two releases that form a group."""

import contextlib
import re
import shutil
import subprocess

import pytest
import yaml
from pods import CHART, HELM, Release, certificate, needs_helm, render
from support.cluster import HTTP_OFFSET, REPOSITORY, eventually
from support.resp_client import ErrorReply, as_map

pytestmark = needs_helm
WEST = "existingSecret=auth,activeActive.name=west,activeActive.existingSecret=regions"
JOINING = f"{WEST},activeActive.join={{east.example:6379}}"
SERVICE = f"{WEST},activeActive.service.enabled=true"
TLS = "tls.enabled=true,tls.secretName=cert,tls.authClients=yes"


def container(part):
    (only,) = part["spec"]["template"]["spec"]["containers"]
    return only


def test_the_values_on_the_page_make_a_region(tmp_path):
    page = (REPOSITORY / "docs" / "operations" / "kubernetes.md").read_text()
    (values,) = [block for block in re.findall(r"```yaml\n(.*?)```", page, re.DOTALL) if "activeActive" in block]
    (tmp_path / "values.yaml").write_text(values)
    subprocess.run([HELM, "lint", "--strict", CHART, "--values", tmp_path / "values.yaml"], check=True)
    objects = render("--values", tmp_path / "values.yaml")
    assert {'region = "west"', 'region-addresses = "west.shop.example:6379"'} <= set(objects["ConfigMap", "shop"]["data"]["quorate.toml"].splitlines())
    nodes = container(objects["StatefulSet", "shop"])
    assert {"name": "QUORATE_REGION_SECRET", "valueFrom": {"secretKeyRef": {"name": "shop-regions", "key": "region-secret"}}} in nodes["env"]
    assert [nodes[probe]["httpGet"]["path"] for probe in ("livenessProbe", "readinessProbe")] == ["/health/live", "/health/serving?wait-for-indexes=120"]
    service = objects["Service", "shop-regions"]
    assert service["metadata"]["annotations"] == {"external-dns.alpha.kubernetes.io/hostname": "west.shop.example"}
    assert service["spec"] == {
        "type": "LoadBalancer",
        "loadBalancerSourceRanges": ["10.1.0.0/16"],
        "publishNotReadyAddresses": True,
        "selector": objects["StatefulSet", "shop"]["spec"]["selector"]["matchLabels"],
        "ports": [{"name": "redis", "port": 6379}],
    }
    assert container(objects["Job", "shop-join"])["args"] == ["east.shop.example:6379"]


def test_the_service_offers_only_tls_when_tls_is_on():
    more = "activeActive.service.enabled=true,activeActive.service.type=NodePort"
    service = render("--set", f"{WEST},{TLS},{more}", "--set-string", "activeActive.service.annotations.internal=true")["Service", "shop-regions"]
    assert service["spec"]["type"] == "NodePort" and [port["port"] for port in service["spec"]["ports"]] == [6380]
    assert service["metadata"]["annotations"] == {"internal": "true"}


def test_the_job_runs_only_after_an_install():
    installed, upgraded = render("--set", JOINING), render("--set", JOINING, "--is-upgrade")
    job = installed.pop(("Job", "shop-join"))
    assert job["metadata"]["annotations"]["helm.sh/hook"] == "post-install"
    assert installed == upgraded == render("--set", WEST), "removing `join` restarts no pod"
    selector = installed["Service", "shop"]["spec"]["selector"]
    assert not selector.items() <= job["spec"]["template"]["metadata"]["labels"].items()


def test_a_release_that_reuses_older_values_can_become_a_region(tmp_path):
    chart = shutil.copytree(CHART, tmp_path / "reused")
    values = yaml.safe_load((chart / "values.yaml").read_text())
    del values["activeActive"]
    (chart / "values.yaml").write_text(yaml.safe_dump(values))
    for values in ("existingSecret=auth", f"{JOINING},activeActive.service.enabled=true"):
        assert render("--set", values, chart=chart) == render("--set", values)
    plain = render("--set", "existingSecret=auth")
    assert "region" not in str(plain).lower()
    assert container(plain["StatefulSet", "shop"])["readinessProbe"]["httpGet"]["path"] == "/health/ready?wait-for-indexes=120"


@pytest.mark.extended_except("*stored in a ConfigMap")
@pytest.mark.parametrize(
    ("values", "message"),
    [
        ("activeActive.name=west", "needs activeActive.existingSecret"),
        ("activeActive.join={east:6379}", "activeActive.join needs activeActive.name"),
        ("activeActive.addresses={west:6379}", "activeActive.addresses needs activeActive.name"),
        ("activeActive.existingSecret=regions", "activeActive.existingSecret needs activeActive.name"),
        ("activeActive.service.enabled=true", "activeActive.service.enabled needs activeActive.name"),
        (f"{WEST},activeActive.name=us west", "at most 63 letters"),
        (f"{WEST},activeActive.join=east:6379", "activeActive.join.*array"),
        (f"{WEST},activeActive.addresses={{west}}", "west is neither HOST:PORT"),
        (f"{SERVICE},activeActive.service.type=Ingress", "service.type.*LoadBalancer"),
        (f"{SERVICE},activeActive.service.type=NodePort,activeActive.service.loadBalancerSourceRanges={{::/0}}", "needs the type"),
        (f"{WEST},config.shard-logs=separate", "needs one log"),
        (f"{WEST},config.shard-placement=spread", "needs one log"),
        (f"{WEST},config.origin=user: http://origin", "no cache origin"),
        (f"{WEST},config.region-secret=sixteen-bytes-or-more", "stored in a ConfigMap"),
        (f"{WEST},region.name=east", "region.name differs"),
        (f"{WEST},region.follow={{east:6379}}", "no standby region"),
        (f"{WEST},tls.enabled=true", "set tls.secretName"),
        (f"{JOINING},existingSecret=", "password of the primary region"),
    ],
)
def test_invalid_values_are_refused(values, message):
    with pytest.raises(AssertionError, match=message):
        render("--set", values)


class Region(Release):
    """A release whose first pod takes the place of its Services."""

    def __init__(self, root, name, replicas, cert=None):
        (root / name).mkdir()
        super().__init__(root / name, shards=1)
        self.first = self.all_pods[0]
        self.address = f"rediss://127.0.0.1:{self.first.tls_port}" if cert else f"127.0.0.1:{self.first.port}"
        self.secrets["auth"] = {"password": b"shared", "cluster-secret": f"the cluster secret of {name}".encode()}
        self.secrets["regions"] = {"region-secret": b"the secret of the regions"}
        self.secrets["cert"] = cert
        self.values = f"{WEST},activeActive.name={name},activeActive.addresses={{{self.address}}},replicas={replicas}" + (f",{TLS}" if cert else "")

    def order(self, *words):
        return eventually(lambda: self.first.call("QUORATE", "REGION", *words), f"{words} succeeds", timeout=120)

    def role(self):
        rows = map(as_map, self.first.call("QUORATE", "REGION", "STATUS"))
        return next((row["role"] for row in rows if row["state"] == "self"), None)

    def run_job(self):
        """Runs the pod of the Job once, with only the environment and the files that its specification gives it."""
        job, root = self.objects["Job", "shop-join"], self.root / "job"
        pod = container(job)
        volumes = {volume["name"]: volume for volume in job["spec"]["template"]["spec"].get("volumes", [])}
        for mount in pod.get("volumeMounts", []):
            directory = root / mount["mountPath"].lstrip("/")
            directory.mkdir(parents=True, exist_ok=True)
            for name, content in self.secrets[volumes[mount["name"]]["secret"]["secretName"]].items():
                (directory / name).write_bytes(content)
        environment = {"PATH": self.environment["PATH"], "IMAGE": self.image, "HOSTNAME": "shop-join-0"}
        for variable in pod["env"]:
            source = variable["valueFrom"]["secretKeyRef"]
            environment[variable["name"]] = self.secrets[source["name"]][source["key"]].decode()
        ports = {"6379": self.first.port, "6380": self.first.tls_port, "9379": self.first.port + HTTP_OFFSET}
        assert {port["port"] for port in self.objects["Service", "shop"]["spec"]["ports"]} >= set(map(int, re.findall(r"svc:(\d+)", str(pod["command"]))))

        def mapped(word):
            return re.sub(r"shop\.prod\.svc:(\d+)", lambda name: f"127.0.0.1:{ports[name[1]]}", word).replace("/etc/quorate", f"{root}/etc/quorate")

        done = subprocess.run([mapped(word) for word in pod["command"] + pod["args"]], env=environment, capture_output=True, text=True, timeout=300)
        return done.returncode, done.stdout + done.stderr


@pytest.fixture
def regions(request, tmp_path):
    """East runs and has a key. West is not installed yet."""
    cert = certificate(tmp_path / "cert-manager") if getattr(request, "param", None) == "tls" else None
    with contextlib.closing(Region(tmp_path, "east", 1, cert)) as east, contextlib.closing(Region(tmp_path, "west", 3, cert)) as west:
        east.apply(render("--set", east.values))
        assert east.first.call("SET", "old", "copied") == "OK"
        yield east, west


def exchange_writes(east, west):
    east.order("WRITERS", "cart:", "east", "west")
    for writer, reader, key in [(east, west, "cart:1"), (west, east, "cart:2")]:
        eventually(lambda: writer.pods[-1].call("SET", key, "book"), f"{key} is written", timeout=120)
        eventually(lambda: reader.pods[-1].call("GET", key) == b"book", f"{key} arrives", timeout=120)
    eventually(lambda: west.first.call("GET", "old") == b"copied", "west reads the key of east", timeout=120)


def remove_west(east, west):
    east.order("TAKEOVER", "west", "FORCE")
    eventually(lambda: west.role() == "removed", "west learns of its removal", timeout=120)


@pytest.mark.extended
def test_two_releases_exchange_writes_and_a_removed_one_is_upgraded(regions):
    east, west = regions
    west.apply(render("--set", west.values))
    west.members()
    # A JOIN can succeed after its client has timed out.
    eventually(lambda: west.role() == "writer" or west.first.call("QUORATE", "REGION", "JOIN", east.address), "west joins", timeout=120)
    exchange_writes(east, west)

    remove_west(east, west)
    west.apply(render("--set", f"{west.values},config.maxmemory=1gb", "--is-upgrade"))
    assert all(pod.template == west.statefulset["template"] for pod in west.pods) and west.role() == "removed"
    with pytest.raises(ErrorReply):
        west.first.call("GET", "cart:1")


@pytest.mark.extended_except("plain")
@pytest.mark.parametrize("regions", ["plain", "tls"], indirect=True)
def test_the_job_joins_once_and_keeps_the_data_of_a_removed_region(regions):
    east, west = regions
    # Without --wait, Helm starts the Job together with the pods.
    west.store(render("--set", f"{west.values},activeActive.join={{{east.address}}}"))
    for pod in west.pods:
        pod.start()
    # Kubernetes repeats a failed pod, for example after an election has interrupted the JOIN.
    for _ in range(1 + west.objects["Job", "shop-join"]["spec"]["backoffLimit"]):
        code, output = west.run_job()
        if code == 0:
            break
    assert code == 0, output
    west.wait_ready()
    exchange_writes(east, west)

    code, output = west.run_job()
    assert code == 0 and "JOIN is not sent" in output, output
    remove_west(east, west)
    code, output = west.run_job()
    assert code == 0 and "JOIN is not sent" in output and west.role() == "removed", output

    west.secrets["auth"]["password"] = b"wrong"
    code, output = west.run_job()
    assert code == 1 and "WRONGPASS" in output, output
