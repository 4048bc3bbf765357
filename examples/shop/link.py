"""A long-distance link on one machine: a TCP relay with a delay, which can be cut."""

import asyncio
import threading
from contextlib import suppress


class Link:
    """Relays connections from `address` to a local port. Data takes `delay` seconds in each direction."""

    def __init__(self, port: int, delay: float = 0.05) -> None:
        self.port, self.delay, self.is_cut = port, delay, False
        self.writers: set[asyncio.StreamWriter] = set()
        self.loop = asyncio.new_event_loop()
        self.server = self.loop.run_until_complete(asyncio.start_server(self._accept, "127.0.0.1", 0))
        self.address = f"127.0.0.1:{self.server.sockets[0].getsockname()[1]}"
        threading.Thread(target=self.loop.run_forever, daemon=True).start()

    def cut(self) -> None:
        """Breaks all connections, and refuses new ones."""

        async def abort() -> None:
            self.is_cut = True
            for writer in self.writers:
                writer.transport.abort()

        asyncio.run_coroutine_threadsafe(abort(), self.loop).result()

    def heal(self) -> None:
        self.is_cut = False

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers = {writer}
        with suppress(OSError):
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self.port)
            writers.add(far_writer)
            self.writers |= writers
            if not self.is_cut:
                await asyncio.gather(self._carry(reader, far_writer), self._carry(far_reader, writer))
        self.writers -= writers
        for end in writers:
            end.close()

    async def _carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        async def deliver(data: bytes, due: float, earlier: asyncio.Task[None] | None) -> None:
            if earlier:
                await earlier
            await asyncio.sleep(due - self.loop.time())
            with suppress(OSError):
                if not writer.is_closing():
                    writer.write(data) if data else writer.write_eof()

        last = None
        while True:
            data = b""
            with suppress(OSError):
                data = await reader.read(1 << 20)
            last = self.loop.create_task(deliver(data, self.loop.time() + self.delay, last))
            if not data:
                return await last
