"""The outside world of workflows, on loopback: an HTTP server and `aiosmtpd`. Also builds the steps of connectors."""

import asyncio
import contextlib
import dataclasses
import email
import email.policy
import http.server
import json
import pathlib
import re
import ssl
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from typing import Any

from aiosmtpd.smtp import SMTP, AuthResult

from kit import Inbox
from kit_workflows import REQUEST, Json

MAIL_PASSWORD = "mail-s3cret"
# The status, the headers, and a body that is sent as JSON.
Reply = tuple[int, dict[str, str], Any]


def parallel(**actions: Json) -> Json:
    """A definition whose actions don't depend on each other."""
    return {"triggers": {"manual": REQUEST}, "actions": actions}


def built_in(provider: str, operation: str, **parameters: Any) -> Json:
    """A trigger or action of a built-in connector, whose connection has the connector's name."""
    configuration = {
        "serviceProviderId": f"/serviceProviders/{provider}",
        "connectionName": provider,
        "operationId": operation,
    }
    inputs = {"serviceProviderConfiguration": configuration, "parameters": parameters}
    return {"type": "ServiceProvider", "inputs": inputs}


def iot_hub(operation: str, **parameters: Any) -> Json:
    """A trigger or action of the hub's connector."""
    return built_in("iotHub", operation, **parameters)


def managed(connection: str, path: str, method: str = "post", **inputs: Any) -> Json:
    """A trigger or action of a managed connector."""
    host = {"connection": {"referenceName": connection}}
    kind = "ApiConnectionWebhook" if path.endswith("$subscriptions") else "ApiConnection"
    return {"type": kind, "inputs": {"host": host, "method": method, "path": path, **inputs}}


@dataclasses.dataclass
class Received:
    """A request. The names of its headers are in lower case."""

    method: str
    path: str
    query: str
    headers: dict[str, str]
    body: bytes

    def json(self) -> Any:
        return json.loads(self.body)


@dataclasses.dataclass
class WebServer:
    """An HTTP server, and the requests that it has got."""

    url: str
    requests: list[Received]

    def at(self, path: str) -> list[Received]:
        return [request for request in self.requests.copy() if request.path == path]


@contextlib.contextmanager
def web_server(replies: dict[str, list[Reply]]) -> Iterator[WebServer]:
    """Gives each path its replies in turn, and repeats the last reply. Other paths get 200."""
    found = WebServer("", [])

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            path, _, query = self.path.partition("?")
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            received = {name.lower(): value for name, value in self.headers.items()}
            found.requests.append(Received(self.command, path, query, received, body))
            status, headers, value = replies.get(path, [(200, {}, {"ok": True})])[: len(found.at(path))][-1]
            text = json.dumps(value).encode()
            self.send_response(status)
            for header in {"Content-Type": "application/json", "Content-Length": str(len(text)), **headers}.items():
                self.send_header(*header)
            self.end_headers()
            self.wfile.write(text)

        def do_GET(self) -> None:
            self.do_POST()

    class Server(http.server.ThreadingHTTPServer):
        request_queue_size = 64

    with Server(("127.0.0.1", 0), Handler) as server:
        found.url = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield found
        finally:
            server.shutdown()


def server_certificate() -> tuple[ssl.SSLContext, str]:
    """A TLS context with a new self-signed certificate for 127.0.0.1, and that certificate."""
    command = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=mail -keyout key -out cert "
        "-addext subjectAltName=IP:127.0.0.1"
    )
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(command.split(), cwd=folder, check=True, capture_output=True)
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(f"{folder}/cert", f"{folder}/key")
        return context, pathlib.Path(folder, "cert").read_text()


class MailServer:
    """Runs until the case ends. It requires a login, rejects `unknown@`, and defers the first mail to `busy@`."""

    def __init__(self, security: str) -> None:
        self.mails = Inbox()
        self.deferred: list[Any] = []
        context, certificate = server_certificate()
        loop = asyncio.new_event_loop()

        def log_in(_server: Any, _session: Any, _envelope: Any, _mechanism: str, data: Any) -> Any:
            return AuthResult(success=(data.login, data.password) == (b"hub", MAIL_PASSWORD.encode()), handled=False)

        def protocol() -> Any:
            return SMTP(
                self,
                hostname="mail",
                loop=loop,
                tls_context=context if security == "starttls" else None,
                auth_require_tls=security == "starttls",
                auth_required=True,
                authenticator=log_in,
            )

        listening = loop.create_server(protocol, "127.0.0.1", 0, ssl=context if security == "tls" else None)
        port = loop.run_until_complete(listening).sockets[0].getsockname()[1]
        threading.Thread(target=loop.run_forever, daemon=True).start()
        self.connection: Json = {
            "kind": "smtp",
            "host": "127.0.0.1",
            "port": port,
            "security": security,
            "username": "hub",
            "password": MAIL_PASSWORD,
            "from": "Plant <plant@example.com>",
            "authority": certificate,
        }

    async def handle_DATA(self, _server: Any, _session: Any, envelope: Any) -> str:
        message = email.message_from_bytes(envelope.content, policy=email.policy.default)
        if "unknown@example.com" in envelope.rcpt_tos:
            return "550 no such user"
        if "busy@example.com" in envelope.rcpt_tos and not self.deferred:
            self.deferred.append(message)
            return "451 try again later"
        message["X-Recipients"] = " ".join(sorted(envelope.rcpt_tos))
        self.mails.put(message)
        return "250 OK"


def approval_links(message: Any) -> dict[str, str]:
    """The link of each option in an approval mail."""
    return dict(re.findall(r"^(.+) <(https://\S+)>", message.get_body(["plain"]).get_content(), re.MULTILINE))
