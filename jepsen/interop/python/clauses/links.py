"""Streams of bytes to a server on this machine, for `client.py`: TCP or TLS, and WebSocket on either.

However the server ends one, reading raises `Ended`. Silence for `WAIT_S` is a failure, never a result.
"""

import base64
import contextlib
import secrets
import socket
import ssl

from kit import WAIT_S

# Kinds of WebSocket frames.
CONTINUED, TEXT, BINARY, CLOSE, PING, PONG = 0, 1, 2, 8, 9, 10


class Ended(AssertionError):
    """The server has ended the connection."""


class Link:
    """A socket."""

    def __init__(self, port: int, tls: ssl.SSLContext | None) -> None:
        plain = socket.create_connection(("127.0.0.1", port), timeout=WAIT_S)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket = tls.wrap_socket(plain, server_hostname="localhost") if tls else plain

    def send(self, said: bytes) -> None:
        # The next read tells of the end, after what the server has said before it.
        with contextlib.suppress(ConnectionError, ssl.SSLError):
            self._socket.sendall(said)

    def take(self, count: int) -> bytes:
        """Exactly so many bytes."""
        found = b""
        while len(found) < count:
            try:
                more = self._socket.recv(count - len(found))
            except TimeoutError:
                raise AssertionError(f"nothing came within {WAIT_S} s") from None
            except (ConnectionError, ssl.SSLError):
                more = b""
            if not more:
                raise Ended("the server has ended the connection")
            found += more
        return found

    def close(self) -> None:
        self._socket.close()


class WebSocket(Link):
    """A socket that has asked for an upgrade; `status` and `headers` are the answer."""

    def __init__(self, port: int, tls: ssl.SSLContext | None, offered: str) -> None:
        super().__init__(port, tls)
        key = base64.b64encode(secrets.token_bytes(16)).decode()
        super().send(
            "GET /hub/mqtt HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
            f"Sec-WebSocket-Key: {key}\r\nSec-WebSocket-Version: 13\r\n"
            f"Sec-WebSocket-Protocol: {offered}\r\n\r\n".encode()
        )
        head = b""
        while not head.endswith(b"\r\n\r\n"):
            head += super().take(1)
        first, *lines = head.decode().strip().split("\r\n")
        self.status = int(first.split()[1])
        self.headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
        self._unread = b""

    def frame(self, kind: int, said: bytes, is_last: bool = True) -> None:
        """Sends one frame, of less than 64 KiB."""
        mask = secrets.token_bytes(4)
        length = bytes([128 | len(said)]) if len(said) < 126 else b"\xfe" + len(said).to_bytes(2, "big")
        masked = bytes(byte ^ mask[place % 4] for place, byte in enumerate(said))
        super().send(bytes([is_last << 7 | kind]) + length + mask + masked)

    def send(self, said: bytes) -> None:
        self.frame(BINARY, said)

    def take(self, count: int) -> bytes:
        while len(self._unread) < count:
            first, length = super().take(2)
            assert length < 128, "a server's frame has a mask"
            if length >= 126:
                length = int.from_bytes(super().take(2 if length == 126 else 8), "big")
            kind, body = first & 15, super().take(length)
            if kind == CLOSE:
                raise Ended("the server has closed the WebSocket")
            if kind == PING:
                self.frame(PONG, body)
            else:
                assert kind in (BINARY, CONTINUED), f"a frame of the kind {kind}"
                self._unread += body
        found, self._unread = self._unread[:count], self._unread[count:]
        return found
