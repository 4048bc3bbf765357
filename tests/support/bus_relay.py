"""Relays the cluster bus on the loopback interface, so that a test can cut a node off from the other nodes, but not from its clients."""

import asyncio
import contextlib
import threading
from functools import partial

from support.cluster import BUS_OFFSET, Cluster, Node


async def read_hello(reader: asyncio.StreamReader) -> tuple[bytes, int]:
    """The start of a connection, and the caller's node ID. That is the fourth varint after the frame header, and has one byte here."""
    data, varints = await reader.readexactly(8), 0
    while varints < 4:
        data += await reader.readexactly(1)
        varints += data[-1] < 0x80
    return data, data[-1]


class BusRelay:
    """Drops all data from and to the node whose ID is `isolated`. The partition cannot heal."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.isolated: int | None = None
        self.runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
        self.loop = self.runner.get_loop()
        self.servers: list[asyncio.Server] = []
        self.thread = threading.Thread(target=self.loop.run_forever)
        self.thread.start()

    def close(self) -> None:
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.thread.join()
        for server in self.servers:
            server.close()
        self.runner.close()

    def start(self, count: int) -> None:
        """Starts the nodes of the cluster."""
        join: list[str] = []
        for _ in range(count):
            port = next(self.cluster.ports) + BUS_OFFSET
            secret = ["--cluster-secret-file", str(self.cluster.secret_file())]
            node = self.cluster.add(*secret, *join, join=False, settings=[f"cluster-announce-bus-port={port}"])
            # Nodes fall back on this address, so it must lead through the relay too.
            join = join or ["--join", f"{node.host}:{node.port}@{port}"]
            listening = asyncio.start_server(partial(self._relay, node), "127.0.0.1", port)
            self.servers.append(asyncio.run_coroutine_threadsafe(listening, self.loop).result())
            node.wait_answers()
        self.cluster.wait_voters(count)

    async def _relay(self, target: Node, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError, asyncio.CancelledError):
            hello, caller = await read_hello(reader)
            ends = (caller, target.number)
            if self.isolated in ends:
                await reader.read()
                return
            replies, requests = await asyncio.open_connection(target.host, target.port + BUS_OFFSET)
            requests.write(hello)
            await asyncio.gather(self._copy(reader, requests, ends), self._copy(replies, writer, ends))

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, ends: tuple[int, int]) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                if self.isolated not in ends:
                    writer.write(data)
                    await writer.drain()
