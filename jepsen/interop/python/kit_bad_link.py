"""A bad link to an HTTP server on loopback: it is slow, it breaks regularly, and it answers 503 for a while."""

import contextlib
import http.server
import socket
import struct
import threading
import time

BREAK_INTERVAL_S = 30
BUSY_S = 60
CHUNK_BYTES = 65536


class _Busy(http.server.BaseHTTPRequestHandler):
    """Reads a request, and answers it as a busy S3 server does."""

    def refuse(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"] or 0))
        body = b"<Error><Code>SlowDown</Code></Error>"
        self.send_response(503)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = refuse

    def log_message(self, format: str, *args: object) -> None:
        pass


class BadLink:
    """Listens on `port`. Connections share `rate` bytes per second. The 503s begin after `busy_after` bytes."""

    def __init__(self, server_port: int, rate: float, busy_after: int) -> None:
        self._server_port, self._rate, self._busy_after = server_port, rate, busy_after
        self._lock = threading.Lock()
        self._open: set[socket.socket] = set()
        self._free_at = 0.0
        self._busy_until: float | None = None
        self._closed = threading.Event()
        self.passed_bytes = self.broken_connections = self.refused_requests = 0
        self._busy = http.server.ThreadingHTTPServer(("127.0.0.1", 0), _Busy)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        for work in (self._busy.serve_forever, self._accept, self._break_regularly):
            threading.Thread(target=work, daemon=True).start()

    def close(self) -> None:
        self._closed.set()
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self._busy.shutdown()
        self._busy.server_close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                threading.Thread(target=self._relay, args=(client,), daemon=True).start()

    def _relay(self, client: socket.socket) -> None:
        with self._lock:
            is_busy = self._busy_until is not None and time.monotonic() < self._busy_until
            self.refused_requests += is_busy
        port = self._busy.server_port if is_busy else self._server_port
        with client, socket.create_connection(("127.0.0.1", port)) as server:
            with self._lock:
                self._open |= {client, server}
            responses = threading.Thread(target=self._copy, args=(server, client), daemon=True)
            responses.start()
            self._copy(client, server)
            responses.join()
            with self._lock:
                self._open -= {client, server}

    def _copy(self, source: socket.socket, sink: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while chunk := source.recv(CHUNK_BYTES):
                self._spend(len(chunk))
                sink.sendall(chunk)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_WR)

    def _spend(self, count: int) -> None:
        """Waits until the link has carried this many more bytes."""
        with self._lock:
            now = time.monotonic()
            self._free_at = until = max(self._free_at, now - 0.1) + count / self._rate
            self.passed_bytes += count
            if self._busy_until is None and self.passed_bytes >= self._busy_after:
                self._busy_until = now + BUSY_S
                self._break_all()
        time.sleep(max(until - now, 0))

    def _break_regularly(self) -> None:
        while not self._closed.wait(BREAK_INTERVAL_S):
            with self._lock:
                self._break_all()

    def _break_all(self) -> None:
        self.broken_connections += len(self._open) // 2
        for end in self._open:
            with contextlib.suppress(OSError):
                # With a linger time of zero, the peer gets a reset when the socket is closed.
                end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                end.shutdown(socket.SHUT_RDWR)
        self._open.clear()
