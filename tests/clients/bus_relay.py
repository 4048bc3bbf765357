"""Relays the cluster bus on the loopback interface, so that a test can cut a node off from the other nodes, but not from its clients."""

import asyncio
import contextlib
import threading
from functools import partial
from pathlib import Path

from cluster import BUS_OFFSET, Cluster, Node


def has_connection(node: Node, source: int, target: int) -> bool:
    """Whether a node's process has the TCP connection between these ports."""
    rows = map(str.split, Path("/proc/net/tcp").read_text().splitlines())
    names = [f"socket:[{row[9]}]" for row in rows if (row[1][-4:], row[2][-4:]) == (f"{source:04X}", f"{target:04X}")]
    for descriptor in Path(f"/proc/{node.process.pid}/fd").glob("*"):
        with contextlib.suppress(OSError):
            if str(descriptor.readlink()) in names:
                return True
    return False


class BusRelay:
    """Holds back all data from and to the node `isolated`, as TCP does in a partition."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.isolated: Node | None = None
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
        for _ in range(count):
            port = next(self.cluster.ports) + BUS_OFFSET
            node = self.cluster.add(settings=[f"cluster-announce-bus-port={port}"])
            listening = asyncio.start_server(partial(self._relay, node, port), "127.0.0.1", port)
            self.servers.append(asyncio.run_coroutine_threadsafe(listening, self.loop).result())
            node.wait_answers()
        self.cluster.wait_voters(count)

    async def _relay(self, target: Node, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.CancelledError):
            source = writer.get_extra_info("peername")[1]
            ends = [target, *(node for node in self.cluster.others(target) if node.alive and has_connection(node, source, port))]
            if len(ends) == 2:
                replies, requests = await asyncio.open_connection(target.host, target.port + BUS_OFFSET)
                await asyncio.gather(self._copy(reader, requests, ends), self._copy(replies, writer, ends))

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, ends: list[Node]) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                while self.isolated in ends:
                    await asyncio.sleep(0.2)
                writer.write(data)
                await writer.drain()
