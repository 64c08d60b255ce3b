"""A webhook on loopback, for the cases of routes."""

import contextlib
import dataclasses
import http.server
import json
import threading
from collections.abc import Callable, Iterator
from typing import Any

from kit import until


@dataclasses.dataclass
class Request:
    """A request to a webhook. The names of its headers are in lower case."""

    method: str
    headers: dict[str, str]
    body: bytes
    path: str

    def json(self) -> Any:
        return json.loads(self.body)


@dataclasses.dataclass
class Receiver:
    """A webhook, and the requests that it has answered with 200."""

    url: str
    accepted: list[Request]

    def endpoint(self, **fields: str) -> dict[str, str]:
        """Its entry in the setting `routing`."""
        return {"kind": "webhook", "url": self.url, **fields}

    def events(self, count: int) -> list[Request]:
        """Waits for this many notifications. A repeated request counts once, because delivery is at least once."""

        def distinct() -> list[Request]:
            posts = [request for request in self.accepted.copy() if request.method == "POST"]
            events = [one for one in posts if one.headers.get("aeg-event-type") != "SubscriptionValidation"]
            return list({request.headers["webhook-id"]: request for request in events}.values())

        until(f"{count} events", lambda: len(distinct()) >= count)
        return distinct()


@contextlib.contextmanager
def receiver(status: Callable[[Request], int] = lambda _: 200) -> Iterator[Receiver]:
    """Serves a webhook on loopback. It agrees in the handshake of CloudEvents, and never returns Event Grid's code."""
    accepted: list[Request] = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            headers = {name.lower(): value for name, value in self.headers.items()}
            request = Request(self.command, headers, body, self.path)
            code = status(request)
            if code == 200:
                accepted.append(request)
            self.send_response(code)
            self.send_header("WebHook-Allowed-Origin", request.headers.get("webhook-request-origin", "none"))
            self.send_header("Content-Length", "0")
            self.end_headers()

        def do_OPTIONS(self) -> None:
            self.do_POST()

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield Receiver(f"http://127.0.0.1:{server.server_port}/hook", accepted)
        finally:
            server.shutdown()
