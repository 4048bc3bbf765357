"""The preStop hook of the Helm chart, under the mock controller. test_rollouts.py has the cases that need the real one."""

import contextlib
import signal

import pytest
from pods import Release, needs_helm, render
from support.cluster import eventually

pytestmark = needs_helm
VALUES = "password=given,clusterSecret=sixteen-bytes-or-more"
PATIENCE = 120
NO_VOTER_TO_SPARE = "the cluster cannot spare a voter"


@pytest.fixture
def release(tmp_path):
    with contextlib.closing(Release(tmp_path, shards=1)) as release:
        yield release


def install_and_lose_pod_0(release, values=VALUES):
    release.apply(render("--set", values))
    release.members()
    # The list shows the new voters during joint consensus, which still needs the first node for a quorum.
    eventually(lambda: "voters promoted" in release.pods[0].log(), "the promotion is complete", timeout=PATIENCE)
    release.pods[0].remove()
    eventually(lambda: '"failures_to_spare": 0' in release.pods[2].get("/status"), "node 2 misses node 0", timeout=PATIENCE)


def assert_keeps_waiting(pod, reason):
    """The hook finds this reason three times."""
    seen = set()

    def has_repeated():
        assert pod.hook.poll() is None, "the hook has returned"
        if pod.stop_reason() == reason:
            seen.add((pod.root / "stop-reason").stat().st_mtime_ns)
        return len(seen) >= 3

    eventually(has_repeated, reason, timeout=PATIENCE)


def test_an_update_deletes_a_second_pod_whose_node_keeps_the_quorum(release):
    install_and_lose_pod_0(release)
    release.store(render("--set", f"{VALUES},config.maxmemory=1gb"))
    release.step(held=release.pods[:1])
    pod = release.pods[2]
    assert_keeps_waiting(pod, "shop-0 is not ready")
    eventually(lambda: pod.call("SET", "balance", 100), "a write", timeout=PATIENCE)

    (pod.root / "stop-now").touch()
    eventually(pod.poll_delete, "the operator has ended the wait", timeout=PATIENCE)


@pytest.mark.extended
def test_without_a_role_the_node_decides(release):
    install_and_lose_pod_0(release, f"{VALUES},rbac.create=false")
    first, second = release.pods[1:]
    second.begin_delete()
    assert_keeps_waiting(second, NO_VOTER_TO_SPARE)
    # This wait has a limit, because the release may be gone.
    first.begin_delete(("blind_seconds=300", "blind_seconds=1"))
    assert first.hook.wait(PATIENCE) == 0 and second.hook.poll() is None
    release.pods[0].start()
    assert second.hook.wait(PATIENCE) == 0


@pytest.mark.extended
def test_the_wait_outlasts_the_token(release):
    install_and_lose_pod_0(release)
    pod = release.pods[2]
    pod.begin_delete(("blind_seconds=300", "blind_seconds=0"))
    assert_keeps_waiting(pod, "shop-0 is not ready")
    (release.account / "token").write_text("expired")
    assert_keeps_waiting(pod, NO_VOTER_TO_SPARE)


@pytest.mark.extended
def test_the_wait_ends_after_wait_for_quorum(release):
    install_and_lose_pod_0(release, f"{VALUES},waitForQuorum=3")
    release.pods[2].delete()


@pytest.mark.extended
def test_a_container_that_is_only_restarted_does_not_wait(release):
    install_and_lose_pod_0(release)
    pod = release.pods[2]
    assert pod.template["spec"]["containers"][0]["livenessProbe"]["terminationGracePeriodSeconds"] == 60
    # After a failed liveness probe, the kubelet runs the hook of a pod that is not deleted.
    pod.begin_delete()
    pod.deleted_at = None
    assert pod.hook.wait(PATIENCE) == 0


@pytest.mark.extended
def test_a_shutdown_that_takes_too_long_is_ended(release):
    release.environment["QUORATE_SHUTDOWN_DRAIN"] = "3600"
    release.apply(render("--set", f"{VALUES},replicas=1,terminationGracePeriodSeconds=1"))
    (pod,) = release.pods
    pod.begin_delete()
    assert pod.hook.wait(PATIENCE) == 0
    pod.process.send_signal(signal.SIGTERM)
    pod.process.wait(PATIENCE)
