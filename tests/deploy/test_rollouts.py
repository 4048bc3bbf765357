"""Upgrades, rollbacks and drains of the Helm chart keep the quorum, under the real controllers of Kubernetes and with real nodes."""

import collections
import contextlib
import json
import subprocess

import pytest
from control_plane import CORE, HOSTS, MISSING_IMAGE, STATEFULSET, ControlPlane, LiveRelease, needs_control_plane
from pods import CHART, HELM, needs_helm
from support.cluster import REPOSITORY
from support.resp_client import as_map

pytestmark = [needs_helm, needs_control_plane, pytest.mark.extended]
CHANGE = "config.maxmemory=1gb"


@pytest.fixture(scope="module")
def plane(tmp_path_factory):
    with contextlib.closing(ControlPlane(tmp_path_factory.mktemp("kubernetes"))) as plane:
        plane.start()
        yield plane


@pytest.fixture
def release(plane, tmp_path):
    with contextlib.closing(LiveRelease(tmp_path, plane)) as release:
        yield release


def install(release, values="replicas=3", chart=CHART):
    release.helm("install", values, chart)
    release.wait_rolled_out()
    members = release.members()
    write(release, 0)
    return members


def write(release, ordinal):
    release.wait(lambda: release.all_pods[ordinal].call("SET", "balance", 100) == "OK", f"pod {ordinal} accepts a write")


def assert_waits(release, ordinal, reason):
    """The pod is deleted, its hook has found the reason twice, and its node accepts writes."""
    pod, seen = release.all_pods[ordinal], set()

    def has_repeated():
        assert pod.name not in dict(release.stops[start:]), f"{pod.name} has stopped"
        if pod.stop_reason() == reason:
            seen.add((pod.root / "stop-reason").stat().st_mtime_ns)
        return len(seen) >= 2

    start = len(release.stops)
    release.wait(has_repeated, f"{pod.name} waits because {reason}")
    write(release, ordinal)


def assert_finishes(release, others=2):
    """The rollout ends, no node was stopped with fewer others serving, and the data is there."""
    release.wait_rolled_out()
    assert release.stops and all(serving >= others for _, serving in release.stops), release.stops
    assert release.wait(lambda: release.pods[0].call("GET", "balance"), "a read") == b"100"


def released_chart(commit, directory):
    archive = subprocess.run(["git", "archive", commit, CHART.relative_to(REPOSITORY)], cwd=REPOSITORY, capture_output=True)
    if archive.returncode:
        pytest.skip("needs the history of the repository")
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
    return directory / CHART.relative_to(REPOSITORY)


def test_without_the_wait_an_upgrade_stops_a_second_node(release):
    """The control: the controller does delete a second pod, and these tests notice it."""
    install(release, "waitForQuorum=0")
    release.crash("shop-0")
    release.helm("upgrade", CHANGE)
    assert release.wait(lambda: release.stops, "a node stops") == [("shop-2", 1)]


@pytest.mark.parametrize("replicas", [3, 5])
def test_an_upgrade_waits_for_a_pod_that_is_down(release, replicas):
    members = install(release, f"replicas={replicas}")
    release.crash("shop-0")
    release.helm("upgrade", CHANGE)
    assert_waits(release, replicas - 1, "shop-0 is not ready")
    release.held.clear()
    assert_finishes(release, others=replicas - 1)
    assert release.members() == members


def test_a_rollback_waits_for_the_pod_that_the_upgrade_is_starting(release):
    install(release)
    release.held.add("shop-1")
    release.helm("upgrade", CHANGE)
    release.wait(lambda: len(release.stops) == 2 and not release.pods[1].process, "the upgrade has reached pod 1")
    release.rollback()
    assert_waits(release, 2, "shop-1 is not ready")

    # The way back if that pod never starts, as the manual has it.
    release.plane.run("kubectl", "delete", "pod", "shop-1")
    release.held.clear()
    assert_finishes(release)


def test_a_rollback_replaces_a_new_pod_that_cannot_start(release):
    install(release)
    release.helm("upgrade", f"image={MISSING_IMAGE}")
    release.wait(lambda: MISSING_IMAGE in json.dumps(release.pod_objects().get("shop-2")), "pod 2 has the new image")
    write(release, 0)
    release.rollback()
    assert_finishes(release)
    assert release.stops == [("shop-2", 2)]


def test_a_drain_and_an_upgrade_take_turns(release):
    install(release)
    release.held.add("shop-0")
    # Both pods are deleted before either hook runs, while all three nodes serve.
    with release.lock:
        release.wait(lambda: release.evict("shop-0") == 201, "the eviction is allowed")
        release.helm("upgrade", CHANGE)
        release.wait(lambda: "deletionTimestamp" in release.pod_objects()["shop-2"]["metadata"], "the controller ignores the budget")
        release.held.add("shop-2")
    ((first, _),) = release.wait(lambda: release.stops, "one node stops")
    assert_waits(release, 2 if first == "shop-0" else 0, f"{first} is not ready")
    assert release.evict("shop-1") == 429
    release.held.clear()
    assert_finishes(release)


def test_pods_that_are_deleted_together_restart_one_at_a_time(release):
    members = install(release)
    release.plane.run("kubectl", "delete", "pods", "--all", "--wait=false")
    release.wait(lambda: len(release.stops) == 3, "all nodes have stopped")
    assert_finishes(release)
    assert release.members() == members


def test_a_pod_that_runs_and_is_not_ready_can_be_replaced_out_of_turn(release):
    members = install(release)
    release.wait(lambda: release.pods[0].call("QUORATE", "NODE", "DRAIN", members[0]), "node 0 is drained")
    release.wait(lambda: release.plane.get(STATEFULSET)["status"]["readyReplicas"] == 2, "pod 0 is not ready")
    release.helm("upgrade", CHANGE)
    assert_waits(release, 2, "shop-0 is not ready")
    # Pod 2 waits for pod 0, so pod 0 must not wait for pod 2.
    release.plane.run("kubectl", "delete", "pod", "shop-0", "--wait=false")
    assert release.wait(lambda: release.stops, "a node stops") == [("shop-0", 2)]
    release.wait(lambda: release.pods[1].call("QUORATE", "NODE", "RESUME", members[0]), "node 0 is resumed")
    assert_finishes(release)


def test_ready_pods_are_not_enough_while_a_voter_is_missing(release):
    install(release, "replicas=4,config.replace-after=0")
    rows = [as_map(row) for row in release.pods[0].call("QUORATE", "NODE", "LIST")]
    (learner,) = [row["id"] for row in rows if row["role"] == "learner"]
    members = release.members()
    if members[3] == learner:
        release.wait(lambda: release.pods[0].call("QUORATE", "NODE", "DRAIN", members[1]), "pod 3 takes over a vote")
        release.wait(lambda: release.pods[0].call("QUORATE", "NODE", "RESUME", members[1]), "pod 1 is resumed")
        release.wait_rolled_out()

    # A pod that is down in a scale-down remains a member. The three others are ready, but one of them is a learner.
    release.crash("shop-3")
    release.helm("upgrade", f"replicas=3,{CHANGE}")
    assert_waits(release, 2, "the cluster cannot spare a voter")
    release.wait(lambda: release.pods[0].call("QUORATE", "NODE", "REMOVE", members[3]), "the member is removed")
    assert_finishes(release)


def test_a_scale_down_waits_for_the_pods_that_remain(release):
    members = install(release)
    release.crash("shop-0")
    release.helm("upgrade", "replicas=1")
    assert_waits(release, 2, "shop-0 is not ready")
    assert_waits(release, 1, "shop-0 is not ready")
    release.held.clear()
    assert_finishes(release, others=1)
    assert release.members() == members[:1]

    # A single node can never be spared, so it does not wait.
    release.helm("upgrade", CHANGE)
    assert_finishes(release, others=0)
    assert release.stops[-1] == ("shop-0", 0)


def test_a_scale_down_and_an_update_in_one_upgrade(release):
    members = install(release, "replicas=5")
    release.helm("upgrade", f"replicas=3,{CHANGE}")
    assert_finishes(release)
    assert release.members() == members[:3]


def test_a_cluster_without_a_quorum_is_repaired_by_an_upgrade(release):
    members = install(release)
    release.crash("shop-0")
    release.crash("shop-1")
    release.helm("upgrade", CHANGE)
    release.wait(lambda: release.stops, "the last node stops")
    release.held.clear()
    assert_finishes(release, others=0)
    assert release.members() == members


def test_all_pods_stop_at_size_zero_and_start_together(release):
    members = install(release)
    release.crash("shop-0")
    release.helm("upgrade", "replicas=0")
    release.wait_rolled_out()
    release.held.clear()
    release.helm("upgrade", "replicas=3")
    assert_finishes(release, others=0)
    assert release.members() == members


def test_a_statefulset_that_is_deleted_in_the_foreground_holds_no_pod_back(release):
    install(release)
    release.crash("shop-0")
    release.plane.run("kubectl", "delete", "statefulset", "shop", "--cascade=foreground", "--wait=false")
    release.wait(lambda: not release.plane.get(STATEFULSET), "the StatefulSet is gone")


def test_an_uninstall_removes_the_pods(release):
    install(release)
    release.plane.run(HELM, "uninstall", "shop")
    release.wait(lambda: not release.pod_objects(), "the pods are gone")


@pytest.mark.parametrize("commit", ["e05e00e", "b60eeed", "a73f3298"])
def test_a_release_of_an_earlier_chart_is_upgraded_and_rolled_back(release, tmp_path, commit):
    members = install(release, chart=released_chart(commit, tmp_path))
    release.crash("shop-0")
    with pytest.raises(AssertionError, match="only 2 of 3 pods are ready"):
        release.helm("upgrade", CHANGE)
    release.held.clear()
    release.wait_rolled_out()
    release.helm("upgrade", CHANGE)
    assert_finishes(release)

    # The pods have their hook although the rollback has replaced the ConfigMap and the Role.
    release.crash("shop-0")
    release.wait(lambda: json.loads(release.pods[2].get("/status"))["failures_to_spare"] == 0, "node 2 misses node 0")
    release.rollback()
    assert_waits(release, 2, "the cluster cannot spare a voter")
    release.held.clear()
    release.wait_rolled_out()
    assert release.members() == members


def test_voters_are_spread_over_zones(release):
    # The scheduler would otherwise put all pods in one zone.
    preference = "affinity.nodeAffinity.preferredDuringSchedulingIgnoredDuringExecution[0]"
    expression = f"{preference}.preference.matchExpressions[0]"
    prefer_a = f"{preference}.weight=100,{expression}.key=topology.kubernetes.io/zone,{expression}.operator=In,{expression}.values={{a}}"
    install(release, f"replicas=5,zones.enabled=true,{prefer_a}")
    zones = {name: HOSTS[pod["spec"]["nodeName"]] for name, pod in release.pod_objects().items()}
    assert sorted(collections.Counter(zones.values()).values()) == [1, 2, 2]

    def members():
        return json.loads(release.pods[0].get("/status"))["members"]

    assert {member["addr"]: member["zone"] for member in members()} == {f"127.0.0.1:{pod.port}": zones[pod.name] for pod in release.pods}
    release.wait(lambda: sorted(member["zone"] for member in members() if member["role"] != "learner") == ["a", "b", "c"], "each zone has a voter")


def test_the_api_server_accepts_the_values_of_the_page_and_later_upgrades_keep_them(release, tmp_path):
    page = (REPOSITORY / "docs" / "operations" / "kubernetes.md").read_text()
    blocks = [block.split("```")[0] for block in page.split("```yaml\n")[1:]]
    (tmp_path / "values.yaml").write_text("".join(block for block in blocks if block.startswith(("zones:", "podSecurityContext:"))))
    release.held.update(pod.name for pod in release.all_pods)
    release.plane.run(HELM, "install", "shop", CHART, "--values", tmp_path / "values.yaml")
    release.helm("upgrade", CHANGE)
    pod = release.plane.get(STATEFULSET)["spec"]["template"]["spec"]
    assert pod["securityContext"] == {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}}
    assert pod["topologySpreadConstraints"] and pod["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    assert release.plane.get(f"{CORE}/configmaps/shop")["data"]["quorate.toml"].count("maxmemory") == 1
