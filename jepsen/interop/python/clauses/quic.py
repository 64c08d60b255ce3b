"""A stream of bytes over QUIC with `aioquic`, for `client.py`: the first one of a connection with the ALPN `mqtt`."""

import contextlib
import socket
import threading
import time

from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import QuicConnection
from aioquic.quic.events import ConnectionTerminated, StreamDataReceived

from kit import WAIT_S

from .links import Ended, Link
from .stage import TooSlow

# How often the connection's timers are looked at while nothing comes, in seconds.
LOOK_S = 0.1
# What a node grants for the handshake and the first bytes of the stream, in seconds.
HANDSHAKE_S = 10
STREAM = 0


class Quic(Link):
    """A connection, and a thread that keeps it going."""

    def __init__(self, port: int, authority: str) -> None:
        options = QuicConfiguration(alpn_protocols=["mqtt"], server_name="localhost", idle_timeout=10 * WAIT_S)
        options.load_verify_locations(authority)
        self._address, self._quic = ("127.0.0.1", port), QuicConnection(configuration=options)
        self._socket = socket.socket(type=socket.SOCK_DGRAM)
        self._socket.settimeout(LOOK_S)
        self._changed, self._come = threading.Condition(), bytearray()
        self._is_ended = self._is_over = self._has_spoken = self._was_late = False
        self._began, self._why = time.monotonic(), ""
        self._quic.connect(self._address, self._began)
        self._go_on()
        threading.Thread(target=self._run, daemon=True).start()

    def _go_on(self) -> None:
        """Takes what has happened, and sends what is due."""
        if (due := self._quic.get_timer()) is not None and due <= time.monotonic():
            self._quic.handle_timer(time.monotonic())
        while event := self._quic.next_event():
            if isinstance(event, StreamDataReceived):
                self._come += event.data
                self._has_spoken = True
                self._is_ended |= event.end_stream
            elif isinstance(event, ConnectionTerminated):
                self._is_ended = self._is_over = True
                self._why = f": {event}"
                self._was_late = not self._has_spoken and time.monotonic() - self._began >= HANDSHAKE_S
        for datagram, address in self._quic.datagrams_to_send(time.monotonic()):
            self._socket.sendto(datagram, address)

    def _run(self) -> None:
        while not self._is_over:
            datagram = b""
            with contextlib.suppress(TimeoutError):
                datagram = self._socket.recv(65536)
            with self._changed:
                if datagram:
                    self._quic.receive_datagram(datagram, self._address, time.monotonic())
                self._go_on()
                self._changed.notify_all()
        self._socket.close()

    def send(self, said: bytes) -> None:
        with self._changed:
            # A server that reads no more has had the stream reset. The next read tells of the end.
            with contextlib.suppress(AssertionError, RuntimeError):
                self._quic.send_stream_data(STREAM, said)
            if not self._is_over:
                self._go_on()

    def take(self, count: int) -> bytes:
        with self._changed:
            has_come = self._changed.wait_for(lambda: len(self._come) >= count or self._is_ended, WAIT_S)
            assert has_come, f"nothing came within {WAIT_S} s"
            if self._was_late:
                raise TooSlow(f"the handshake took more than {HANDSHAKE_S} s")
            if len(self._come) < count:
                raise Ended(f"the server has ended the connection{self._why}")
            found = bytes(self._come[:count])
            del self._come[:count]
            return found

    def close(self) -> None:
        """As a socket that is closed: what was sent still arrives, and then the end."""
        with self._changed:
            with contextlib.suppress(AssertionError, RuntimeError):
                self._quic.send_stream_data(STREAM, b"", end_stream=True)
            if not self._is_over:
                self._go_on()
