"""A stream of bytes over QUIC with `aioquic`, for `client.py`: the first one of a connection with the ALPN `mqtt`."""

import contextlib
import socket
import threading
import time

from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import QuicConnection
from aioquic.quic.events import ConnectionTerminated, HandshakeCompleted, StreamDataReceived

from kit import WAIT_S

from .links import Ended, Link

# How often the connection's timers are looked at while nothing comes, in seconds.
LOOK_S = 0.1
STREAM = 0
# A node grants ten seconds for a handshake and the first bytes of the stream. Handshakes in Python share one core, so
# they take turns: a connection's ten seconds then contain only its own work.
_handshaking = threading.Lock()


class Quic(Link):
    """A connection, and a thread that keeps it going. It connects when it is first used."""

    def __init__(self, port: int, authority: str) -> None:
        options = QuicConfiguration(alpn_protocols=["mqtt"], server_name="localhost", idle_timeout=10 * WAIT_S)
        options.load_verify_locations(authority)
        self._address, self._quic = ("127.0.0.1", port), QuicConnection(configuration=options)
        self._socket = socket.socket(type=socket.SOCK_DGRAM)
        self._socket.settimeout(LOOK_S)
        self._changed, self._come = threading.Condition(), bytearray()
        self._is_begun = self._is_connected = self._is_ended = self._is_over = False
        self._why = ""

    def _connect(self) -> None:
        """Does the handshake, unless it has been done."""
        if self._is_begun:
            return
        self._is_begun = True
        with _handshaking, self._changed:
            self._quic.connect(self._address, time.monotonic())
            self._go_on()
            threading.Thread(target=self._run, daemon=True).start()
            self._changed.wait_for(lambda: self._is_connected or self._is_over, WAIT_S)
            assert self._is_connected, f"the handshake has failed{self._why}"

    def _go_on(self) -> None:
        """Takes what has happened, and sends what is due."""
        if (due := self._quic.get_timer()) is not None and due <= time.monotonic():
            self._quic.handle_timer(time.monotonic())
        while event := self._quic.next_event():
            if isinstance(event, StreamDataReceived):
                self._come += event.data
                self._is_ended |= event.end_stream
            elif isinstance(event, HandshakeCompleted):
                self._is_connected = True
            elif isinstance(event, ConnectionTerminated):
                self._is_ended = self._is_over = True
                self._why = f": {event}"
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
        self._connect()
        with self._changed:
            # A server that reads no more has had the stream reset. The next read tells of the end.
            with contextlib.suppress(AssertionError, RuntimeError):
                self._quic.send_stream_data(STREAM, said)
            if not self._is_over:
                self._go_on()

    def take(self, count: int) -> bytes:
        self._connect()
        with self._changed:
            has_come = self._changed.wait_for(lambda: len(self._come) >= count or self._is_ended, WAIT_S)
            assert has_come, f"nothing came within {WAIT_S} s"
            if len(self._come) < count:
                raise Ended(f"the server has ended the connection{self._why}")
            found = bytes(self._come[:count])
            del self._come[:count]
            return found

    def close(self) -> None:
        """As a socket that is closed: what was sent still arrives, and then the end."""
        if not self._is_begun:
            return self._socket.close()
        with self._changed:
            with contextlib.suppress(AssertionError, RuntimeError):
                self._quic.send_stream_data(STREAM, b"", end_stream=True)
            if not self._is_over:
                self._go_on()
