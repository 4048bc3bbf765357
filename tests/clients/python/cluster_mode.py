"""The cluster client of redis-py or of valkey-glide, or the Sentinel client of redis-py: see test_cluster_mode_clients.py."""

import json
import sys
from collections.abc import Callable
from typing import Any

KEYS = [f"key:{n}" for n in range(100)]
LIBRARY = "#!lua name=lib\nredis.register_function('echo', function(keys, args) return args[1] end)"
Steps = dict[str, Callable[[str], object]]


def redis_py(ports: list[int]) -> Steps:
    from redis.cluster import ClusterNode, RedisCluster

    c: Any = RedisCluster(startup_nodes=[ClusterNode("127.0.0.1", port) for port in ports], socket_timeout=10, decode_responses=True)

    def functions(value: str) -> object:
        c.function_load(LIBRARY)
        script = c.script_load("return ARGV[1]")
        count = sum(c.fcall("echo", 1, key, c.evalsha(script, 1, key, value)) == value for key in KEYS[:10])
        c.function_delete("lib")
        return count

    return {
        "write": lambda value: sum(c.set(key, value) for key in KEYS),
        "read": lambda value: sum(c.get(key) == value for key in KEYS),
        "dbsize": lambda _: c.dbsize(target_nodes=c.PRIMARIES),
        "scan": lambda _: len(list(c.scan_iter(count=30))),
        "functions": functions,
        "flush": lambda _: int(bool(c.flushall())),
    }


def redis_py_sentinel(ports: list[int]) -> Steps:
    from redis import Sentinel
    from redis.backoff import NoBackoff
    from redis.retry import Retry

    # By default, the library asks a silent Sentinel many times before it tries the next.
    lookup = {"socket_timeout": 2, "retry": Retry(NoBackoff(), 0)}
    sentinel = Sentinel([("127.0.0.1", port) for port in ports], sentinel_kwargs=lookup, socket_timeout=10, decode_responses=True)
    c: Any = sentinel.master_for("mymaster")
    return {
        "write": lambda value: sum(c.set(key, value) for key in KEYS),
        "read": lambda value: sum(c.get(key) == value for key in KEYS),
    }


def glide(ports: list[int]) -> Steps:
    from glide_sync import ClusterScanCursor, GlideClusterClient, GlideClusterClientConfiguration, NodeAddress, PeriodicChecksManualInterval

    addresses = [NodeAddress("127.0.0.1", port) for port in ports]
    checks = PeriodicChecksManualInterval(5)
    c: Any = GlideClusterClient.create(GlideClusterClientConfiguration(addresses, request_timeout=10_000, periodic_checks=checks))

    def scan(_: str) -> int:
        cursor, count = ClusterScanCursor(), 0
        while not cursor.is_finished():
            cursor, keys = c.scan(cursor, count=30)
            count += len(keys)
        return count

    def functions(value: str) -> object:
        c.function_load(LIBRARY)
        count = sum(c.fcall("echo", [key], [value]) == value.encode() for key in KEYS[:10])
        c.function_delete("lib")
        return count

    return {
        "write": lambda value: sum(c.set(key, value) == "OK" for key in KEYS),
        "read": lambda value: sum(c.get(key) == value.encode() for key in KEYS),
        "dbsize": lambda _: c.dbsize(),
        "scan": scan,
        "functions": functions,
        "flush": lambda _: int(c.flushall() == "OK"),
    }


def main() -> None:
    steps = {"redis-py": redis_py, "redis-py sentinel": redis_py_sentinel, "glide": glide}[sys.argv[1]](json.loads(sys.argv[-1]))
    for line in sys.stdin:
        step, value = line.split()
        try:
            print("=", steps[step](value), flush=True)
        except Exception as error:
            print("=", repr(error), flush=True)


main()
