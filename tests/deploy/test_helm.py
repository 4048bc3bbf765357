"""The chart for Kubernetes: what it renders is whole, and what its pods run makes a cluster, on machines that a test makes."""

import base64
import os
import re
import shutil
import subprocess
import uuid
from pathlib import Path

import pytest
import yaml
from support.cluster import REPOSITORY, binary, eventually
from support.network import Network, socket_in, why_not
from support.resp_client import Connection

CHART = REPOSITORY / "deploy" / "helm" / "quorate"
HELM = shutil.which("helm") or str(REPOSITORY / ".tools" / "bin" / "helm")
pytestmark = pytest.mark.skipif(not os.access(HELM, os.X_OK), reason="no helm: tools/install-tools gets it with micromamba")


def render(*options, name="shop"):
    line = [HELM, "template", name, str(CHART), "--namespace", "prod", *options]
    text = subprocess.run(line, capture_output=True, text=True, check=True).stdout
    return {(part["kind"], part["metadata"]["name"]): part for part in yaml.safe_load_all(text) if part}


def test_the_chart_is_whole():
    done = subprocess.run([HELM, "lint", "--strict", str(CHART)], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    parts = render("--set", "replicas=5,storage.className=fast")
    nodes = parts["StatefulSet", "shop"]["spec"]
    assert nodes["replicas"] == 5 and nodes["volumeClaimTemplates"][0]["spec"]["storageClassName"] == "fast"
    assert parts["PodDisruptionBudget", "shop"]["spec"]["maxUnavailable"] == 1
    assert parts["Service", "shop-nodes"]["spec"]["publishNotReadyAddresses"]
    # Everything that a pod mounts is there.
    (container,) = nodes["template"]["spec"]["containers"]
    volumes = {volume["name"] for volume in nodes["template"]["spec"]["volumes"]} | {"data"}
    assert {mount["name"] for mount in container["volumeMounts"]} == volumes
    assert len(base64.b64decode(parts["Secret", "shop"]["data"]["password"])) == 32
    given = render("--set", "password=12345")["Secret", "shop"]["data"]["password"]
    assert base64.b64decode(given) == b"12345"


@pytest.mark.extended
def test_every_release_name_gives_valid_objects():
    label = r"[a-z]([-a-z0-9]{0,61}[a-z0-9])?"
    # Helm itself refuses a name of more than 53 characters.
    names = ["quorate-cluster", "true", "a" * 52, "a" * 53, "a" * 52 + "b", "shop.eu", "shop-eu", "1shop", "123"]
    sets = set()
    for name, more in [(name, "") for name in names] + [("shop", f",fullnameOverride={'x' * 63}")]:
        parts = render("--set", f"tls.enabled=true,tls.secretName=cert,serviceAccount.create=true,serviceMonitor.enabled=true{more}", name=name)
        assert all(re.fullmatch(label, made) for _, made in parts), parts.keys()
        assert all(part["metadata"]["labels"]["app.kubernetes.io/instance"] == name for part in parts.values())
        (made,) = [made for kind, made in parts if kind == "StatefulSet"]
        spec = parts["StatefulSet", made]["spec"]
        assert len(made) <= 52 and (made == name) == (name in ("quorate-cluster", "true", "a" * 52, "shop-eu"))
        assert ("Service", spec["serviceName"]) in parts and spec["template"]["spec"]["enableServiceLinks"] is False
        assert f'"{made}-$peer.{spec["serviceName"]}.prod.svc:6379"' in parts["ConfigMap", made]["data"]["start.sh"]
        sets.add(made)
    assert len(sets) == len(names) + 1


def test_named_secrets_make_the_rendering_repeatable():
    values = ("--set", "existingSecret=auth,tls.enabled=true,tls.secretName=cert")
    parts = render(*values)
    assert parts == render(*values) and not any(kind == "Secret" for kind, _ in parts)
    for bad, why in [("existingSecret=auth,password=x", "leave password"), ("clusterSecret=short", "16 bytes"), ("tls.enabled=true,tls.cluster=on", "both")]:
        with pytest.raises(subprocess.CalledProcessError) as refused:
            render("--set", bad)
        assert why in refused.value.stderr


@pytest.mark.extended
def test_pods_restart_for_changed_values_and_not_for_scaling():
    def template(values):
        return render("--set", values)["StatefulSet", "shop"]["spec"]["template"]

    first = template("password=old")
    assert first == template("password=old,replicas=5")
    assert first != template("password=new") and first != template("password=old,config.maxmemory=1gb")


def test_numbers_of_a_values_file_keep_their_value(tmp_path):
    (tmp_path / "values.yaml").write_text("config: {maxmemory: 10737418240, latency-tracking-info-percentiles: 99.9, shutdown-drain: null}")
    text = render("--values", str(tmp_path / "values.yaml"))["ConfigMap", "shop"]["data"]["quorate.toml"]
    assert text.splitlines()[1:] == ["latency-tracking-info-percentiles = 99.9", "maxmemory = 10737418240"]


def test_the_service_monitor_scrapes_each_pod_once():
    parts = render("--set", "serviceMonitor.enabled=true,serviceMonitor.labels.release=prometheus")
    monitor = parts["ServiceMonitor", "shop"]
    wanted = monitor["spec"]["selector"]["matchLabels"].items()
    (service,) = [part for (kind, _), part in parts.items() if kind == "Service" and wanted <= part["metadata"]["labels"].items()]
    assert service["spec"]["publishNotReadyAddresses"] and monitor["metadata"]["labels"]["release"] == "prometheus"
    assert {"name": monitor["spec"]["endpoints"][0]["port"], "port": 9379} in service["spec"]["ports"]


@pytest.mark.skipif(why_not() is not None, reason=str(why_not()))
def test_its_pods_make_a_cluster_and_find_it_again(tmp_path):
    parts = render("--set", "tls.enabled=true,config.shutdown-drain=0")
    settings, secret = parts["ConfigMap", "shop"]["data"], parts["Secret", "shop"]["data"]
    password = base64.b64decode(secret["password"]).decode()
    etc = tmp_path / "etc"
    for name, content in parts["Secret", "shop-tls"]["data"].items():
        (etc / "tls").mkdir(parents=True, exist_ok=True)
        (etc / "tls" / name).write_bytes(base64.b64decode(content))
    (etc / "secret").mkdir()
    (etc / "secret" / "cluster-secret").write_bytes(base64.b64decode(secret["cluster-secret"]))
    for name, text in settings.items():
        (etc / name).write_text(text.replace("/etc/quorate", str(etc)))
    programs = tmp_path / "bin"
    programs.mkdir()
    (programs / "quorate").symlink_to(binary())

    pods = [f"shop-{number}" for number in range(3)]
    processes = {}
    with Network(3) as network:
        hosts = "".join(f"{host} {pod}.shop-nodes.prod.svc\n" for host, pod in zip(network.hosts, pods))
        # What `ip netns exec` puts in the place of /etc/hosts.
        folders = [Path("/etc/netns") / name for name in network.names]
        for folder in folders:
            folder.mkdir(parents=True)
            (folder / "hosts").write_text(f"127.0.0.1 localhost\n{hosts}")

        def run(at):
            data, script = tmp_path / pods[at], tmp_path / f"start-{at}.sh"
            script.write_text((etc / "start.sh").read_text().replace(" /data", f" {data}"))
            environment = {"PATH": f"{programs}:{os.environ['PATH']}", "HOSTNAME": pods[at], "QUORATE_REQUIREPASS": password}
            with (tmp_path / f"{pods[at]}.txt").open("ab") as log:
                line = ["ip", "netns", "exec", network.names[at], "sh", str(script)]
                processes[at] = subprocess.Popen(line, env=environment, stdout=log, stderr=log)

        def status(at):
            line = ["ip", "netns", "exec", network.names[at], binary(), "status"]
            done = subprocess.run(line, capture_output=True, text=True, env={"QUORATE_PASSWORD": password}, timeout=30)
            return done.stdout + done.stderr

        def connect(at):
            address = (network.hosts[at], 6379)
            client = Connection(address, 10, socket_in(network.names[at], address, 10))
            assert client.call("AUTH", password) == "OK"
            return client

        def ready():
            return all(status(at).count("  up  ") == 3 for at in range(3))

        try:
            for at in (2, 0, 1):  # as Kubernetes starts them: in no order
                run(at)
            eventually(ready, "three nodes", timeout=60)
            word = str(uuid.uuid4())
            with connect(1) as client:
                assert client.call("SET", "key", word) == "OK"
            for process in processes.values():
                process.terminate()
            for process in processes.values():
                process.wait(30)
            for at in range(3):
                run(at)
            eventually(ready, "three nodes again", timeout=60)
            with connect(2) as client:
                assert client.call("GET", "key") == word.encode()
        finally:
            for process in processes.values():
                process.kill()
                process.wait()
            for folder in folders:
                shutil.rmtree(folder)
