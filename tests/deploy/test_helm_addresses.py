"""The pods of the Helm chart with IPv4, IPv6 or both. Each pod runs in a network namespace, with the real ports and DNS names."""

import base64
import contextlib
import os
import shutil
import subprocess
from pathlib import Path

import pytest
from pods import TIMING, needs_helm, render
from support.cluster import binary, eventually
from support.network import Network, ip, socket_in, why_not
from support.resp_client import Connection

pytestmark = needs_helm
HAS_IPV6 = Path("/proc/net/if_inet6").exists()


def environment(objects, root, ordinal, addresses):
    variables = objects["StatefulSet", "shop"]["spec"]["template"]["spec"]["containers"][0]["env"]
    (name,) = [each["name"] for each in variables if each["valueFrom"] == {"fieldRef": {"fieldPath": "status.podIPs"}}]
    return TIMING | {"PATH": f"{root}:{os.environ['PATH']}", "HOSTNAME": f"shop-{ordinal}", "QUORATE_REQUIREPASS": "given", name: ",".join(addresses)}


def start_script(objects, root, ordinal):
    return objects["ConfigMap", "shop"]["data"]["start.sh"].replace("/etc/quorate", f"{root}/etc").replace(" /data", f" {root}/data-{ordinal}")


@pytest.mark.parametrize(
    ("values", "addresses", "wanted"),
    [
        ("replicas=1", ["10.0.0.1"], ["--listen 0.0.0.0:6379"]),
        ("replicas=1", ["10.0.0.1", "fd00::1"], ["--listen [::]:6379", "--set bind=0.0.0.0 ::"]),
        ("config.bind=0.0.0.0", ["10.0.0.1", "fd00::1"], ["--listen 0.0.0.0:6379"]),
        ("existingSecret=a,region.name=b,region.follow={[fd00::2]:6379}", ["fd00::1"], ["--follow [fd00::2]:6379"]),
    ],
)
def test_the_options_follow_the_addresses_of_the_pod(tmp_path, values, addresses, wanted):
    (tmp_path / "quorate").write_text('#!/bin/sh\necho "$@"\n')
    (tmp_path / "quorate").chmod(0o755)
    objects = render("--set", values)
    line = subprocess.check_output(["sh", "-c", start_script(objects, tmp_path, 0)], env=environment(objects, tmp_path, 0, addresses), text=True)
    assert any(options in line for options in wanted), line


def mount(objects, etc):
    files = {"quorate.toml": objects["ConfigMap", "shop"]["data"]["quorate.toml"].replace("/etc/quorate", str(etc)).encode()}
    for directory, name in [("secret", "shop"), ("tls", "shop-tls")]:
        files |= {f"{directory}/{key}": base64.b64decode(value) for key, value in objects["Secret", name]["data"].items()}
    for name, content in files.items():
        (etc / name).parent.mkdir(parents=True, exist_ok=True)
        (etc / name).write_bytes(content)


def inside(namespace, *line):
    return ["ip", "netns", "exec", namespace, *line]


def configure(network, ordinal, families, sysctl):
    """Gives a pod its addresses, and returns them."""
    namespace, addresses = network.names[ordinal], {4: network.hosts[ordinal], 6: f"fd00:6379::{ordinal + 1}"}
    if sysctl:
        subprocess.run(inside(namespace, "sh", "-c", f"echo 1 > /proc/sys/net/ipv6/{sysctl}"), check=True)
    if 4 not in families:
        ip("-n", namespace, "-4", "addr", "flush", "dev", "eth0")
    if 6 in families:
        ip("-n", namespace, "addr", "add", f"{addresses[6]}/64", "dev", "eth0", "nodad")
    return [addresses[family] for family in families]


@pytest.mark.extended_except("dual-stack")
@pytest.mark.skipif(why_not() is not None or not HAS_IPV6, reason=why_not() or "the kernel has no IPv6")
@pytest.mark.parametrize(
    ("families", "sysctl"),
    [([6], None), ([4, 6], None), ([6, 4], "bindv6only"), ([4], "conf/all/disable_ipv6")],
    ids=["ipv6-only", "dual-stack", "dual-stack-bindv6only", "ipv6-disabled"],
)
def test_the_pods_form_a_cluster_and_serve_on_each_address(tmp_path, families, sysctl):
    objects = render("--set", "replicas=2,tls.enabled=true")
    mount(objects, tmp_path / "etc")
    (tmp_path / "quorate").symlink_to(binary())
    with Network(2) as network, contextlib.ExitStack() as cleanup:
        pods = [configure(network, ordinal, families, sysctl) for ordinal in range(2)]
        # The headless Service has the primary family. `ip netns exec` puts this file in the place of /etc/hosts.
        hosts = "".join(f"{addresses[0]} shop-{ordinal}.shop-nodes.prod.svc\n" for ordinal, addresses in enumerate(pods))
        for ordinal, namespace in enumerate(network.names):
            directory = Path("/etc/netns") / namespace
            directory.mkdir(parents=True)
            cleanup.callback(shutil.rmtree, directory)
            (directory / "hosts").write_text(f"127.0.0.1 localhost\n{hosts}")
            line = inside(namespace, "sh", "-c", start_script(objects, tmp_path, ordinal))
            process = cleanup.enter_context(subprocess.Popen(line, env=environment(objects, tmp_path, ordinal, pods[ordinal])))
            cleanup.callback(process.kill)

        def status():
            line = inside(network.names[1], binary(), "status")
            return subprocess.run(line, env={"PATH": os.environ["PATH"], "QUORATE_PASSWORD": "given"}, capture_output=True, text=True).stdout

        eventually(lambda: status().count("  up  ") == 2, "`quorate status` in a pod shows two nodes", timeout=120)
        for address in pods[1]:
            host = f"[{address}]" if ":" in address else address
            probe = inside(network.names[0], "curl", "--silent", "--fail", "--globoff", "--noproxy", "*", f"http://{host}:9379/health/ready")
            eventually(lambda: subprocess.run(probe, capture_output=True).returncode == 0, f"the probe of {host} succeeds", timeout=120)
            socket_in(network.names[0], (address, 6380), 60).close()
            with Connection((address, 6379), 60, socket_in(network.names[0], (address, 6379), 60)) as client:
                assert client.call("AUTH", "given") == "OK"
                eventually(lambda: client.call("SET", "key", address) == "OK", f"a write through {host}", timeout=120)
