#!/usr/bin/env python3
"""How often an origin is asked when a page expires that many clients read: plain cache-aside on Redis, and GETLEASE on three nodes.

    bench/stampede.py [--clients 500] [--seconds 10] [--binary target/release/quorate]
"""

import argparse
import asyncio
import shutil
import subprocess
import tempfile
import time
from collections.abc import Awaitable, Callable

import redis.asyncio as redis
from lib.probe import Client, Node
from lib.servers import REDIS

# The origin takes so long, and what it says lives for so long.
ORIGIN, LIFE_MS = 0.1, 1000


class Origin:
    asked = 0

    async def ask(self) -> str:
        self.asked += 1
        await asyncio.sleep(ORIGIN)
        return "a page"


async def plain(db: redis.Redis, origin: Origin) -> None:
    if await db.get("page") is None:
        await db.set("page", await origin.ask(), px=LIFE_MS)


async def leased(db: redis.Redis, origin: Origin) -> None:
    if await db.get("page") is not None:
        return
    value, token, _ = await db.execute_command("GETLEASE", "page", 5000, "BLOCK", 3000) or (None, None, 0)
    if value is None:
        value = await origin.ask()
        if token:
            await db.execute_command("SET", "page", value, "IFTOKEN", token, "PX", LIFE_MS)


Way = Callable[[redis.Redis, Origin], Awaitable[None]]


async def read(port: int, way: Way, clients: int, seconds: float) -> tuple[int, int]:
    origin, end, count = Origin(), time.monotonic() + seconds, 0

    async def one() -> None:
        nonlocal count
        async with redis.Redis(port=port, socket_timeout=30) as db:
            while time.monotonic() < end:
                await way(db, origin)
                count += 1
                await asyncio.sleep(0.02)

    await asyncio.gather(*(one() for _ in range(clients)))
    return origin.asked, count


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--clients", type=int, default=500)
    parser.add_argument("--seconds", type=float, default=10)
    parser.add_argument("--binary", default="target/release/quorate")
    args = parser.parse_args()
    folder = tempfile.mkdtemp(prefix="quorate-bench-")
    nodes: list[Node] = []
    port = 6440
    peer = subprocess.Popen([REDIS, "--port", str(port), "--save", "", "--bind", "127.0.0.1"], stdout=subprocess.DEVNULL, cwd=folder)
    try:
        for number in range(3):
            nodes.append(Node(args.binary, folder, number, nodes[0].port if nodes else None, []))
        Client(port).call("PING")
        for name, at, way in (("Redis, GET and SET", port, plain), ("Quorate, GETLEASE", nodes[0].port, leased)):
            asked, count = asyncio.run(read(at, way, args.clients, args.seconds))
            print(f"{name}: the origin was asked {asked} times for {count} reads", flush=True)
    finally:
        peer.terminate()
        for node in nodes:
            node.stop()
        shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    main()
