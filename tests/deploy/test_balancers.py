"""The configurations in deploy/balancers: one address for clients, while balancers and nodes fail in turn."""

import contextlib
import itertools
import os
import signal
import subprocess

import pytest
from support import network
from support.cluster import REPOSITORY, Node, eventually


@pytest.fixture
def machines():
    if reason := network.why_not():
        pytest.skip(reason)
    with network.Network(6) as made:
        yield made


def kill(process):
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def test_one_address_outlives_each_balancer_and_a_node(machines, make_cluster, tmp_path):
    cluster = make_cluster(["protected-mode=no"])
    cluster.ports = itertools.repeat(6379)
    for name, host in zip(machines.names[:3], machines.hosts, strict=False):
        cluster.add(host=host, namespace=name).wait_answers()
    cluster.wait_voters(3)
    address = machines.hosts[0] + "00"
    door, stack = Node(0, address, 6379, tmp_path / "door", [], machines.names[5]), contextlib.ExitStack()

    def start(balancer, program):
        file = next((REPOSITORY / "deploy" / "balancers").glob(f"{program}.*"))
        text, own = file.read_text(), tmp_path / f"{program}{balancer}"
        for last, host in zip((10, 11, 12, 13, 22), (address, *machines.hosts[:3], machines.hosts[7 - balancer]), strict=True):
            text = text.replace(f"192.0.2.{last}", host)
        own.write_text(text)
        more = ["-db"] if program == "haproxy" else ["--dont-fork", "--log-console", "--no-syslog", "--vrrp", "-p", f"{own}.pid", "-r", f"{own}.vrrp"]
        process = subprocess.Popen(["ip", "netns", "exec", machines.names[balancer], program, "-f", own, *more], start_new_session=True)
        stack.callback(kill, process)
        return process

    def has_address(balancer):
        return f"{address}/" in subprocess.check_output(["ip", "-n", machines.names[balancer], "addr"], text=True)

    def write(key):
        eventually(lambda: door.ask("SET", key, 1, timeout=1) == "OK", f"{key} is written", timeout=60)

    with stack:
        proxies = {balancer: start(balancer, "haproxy") for balancer in (3, 4)}
        for balancer in proxies:
            start(balancer, "keepalived")
        write("with all")
        first = eventually(lambda: has_address(3) != has_address(4) and (3 if has_address(3) else 4), "one has the address")
        kill(proxies[first])
        write("without a proxy")
        assert has_address(7 - first)
        start(first, "haproxy")
        machines.cut(7 - first)
        write("without a balancer")
        assert has_address(first)
        cluster.leader().kill()
        write("without a node")
        assert [door.call("DBSIZE") for _ in range(6)] == [4] * 6
