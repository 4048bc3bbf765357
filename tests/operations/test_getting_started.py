"""docs/getting-started.md is executed as printed."""

import pytest
from runbook import PAGES, Runbook, group
from runbook_hosts import Hosts
from support.cluster import SHARDS, eventually
from support.resp_client import as_map


@pytest.mark.skipif(SHARDS != 1, reason="the page prints the replies of a cluster with one shard")
@pytest.mark.slow_elections
def test_the_tutorial_works_as_printed(make_cluster):
    hosts = Hosts(make_cluster(), 1)
    with hosts.resources:
        page = Runbook(PAGES / "getting-started.md", hosts, 1)
        page.skip("make cluster", "it would compile another binary")
        page.skip("make test", "it runs this test")
        page.skip("cargo install", "the binary under test is built already")
        page.section("Start the first node")
        page.section("Add two nodes")
        one, two, three = page.servers
        group([one, two, three]).wait_voters(3)
        page.section("Write and read")
        page.section("List the members")

        page.step("QUORATE FAILOVER")
        assert group([one, two, three]).leader(not_=one)
        page.step("QUORATE FAILOVER TO 1", exact=True)
        assert group([one, two, three]).leader() is one
        one.kill()
        page.step("SET greeting")
        page.step("quorate server")
        restarted = page.servers[-1]
        assert restarted.call("GET", "greeting") == b"hello again"

        for value in ("everysec", "always"):
            page.step(f"appendfsync {value}")
            eventually(lambda value=value: as_map(three.call("CONFIG", "GET", "appendfsync")) == {"appendfsync": value}, f"node 3 uses {value}")
        page.finish()

        cluster = group([restarted, two, three])
        cluster.wait_voters(3)
        cluster.assert_digests_equal()
