"""A TCP link between a bridge and its remote broker, which a script can take down."""

import asyncio
import contextlib

from .connection import HANG_S

CHUNK_BYTES = 65536


class Link:
    """While it is down, new connections wait. So a bridge doesn't back off, and returns at once."""

    def __init__(self, target: int) -> None:
        self._target = target
        self._is_up = asyncio.Event()
        self._is_up.set()
        self._has_caller = asyncio.Event()
        self._writers: set[asyncio.StreamWriter] = set()

    async def listen(self) -> int:
        """Returns the link's port."""
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        return self._server.sockets[0].getsockname()[1]

    def down(self) -> None:
        self._is_up.clear()
        self._has_caller.clear()
        self._cut()

    async def up(self, breaks_handshake: bool) -> None:
        if breaks_handshake:
            await asyncio.wait_for(self._has_caller.wait(), HANG_S)
            self._cut()
        self._is_up.set()

    def close(self) -> None:
        self._server.close()
        self._cut()

    def _cut(self) -> None:
        while self._writers:
            self._writers.pop().transport.abort()

    async def _serve(self, near_reader: asyncio.StreamReader, near: asyncio.StreamWriter) -> None:
        self._writers.add(near)
        self._has_caller.set()
        with contextlib.closing(near), contextlib.suppress(OSError, asyncio.CancelledError):
            hello = await near_reader.read(CHUNK_BYTES)
            await self._is_up.wait()
            # A bridge that has given up on this connection must not lose its session to it.
            if near.is_closing() or near_reader.at_eof():
                return
            far_reader, far = await asyncio.open_connection("127.0.0.1", self._target)
            self._writers.add(far)
            far.write(hello)
            await asyncio.gather(_copy(near_reader, far), _copy(far_reader, near))


async def _copy(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
    with contextlib.closing(sink), contextlib.suppress(OSError):
        while chunk := await source.read(CHUNK_BYTES):
            sink.write(chunk)
            await sink.drain()
