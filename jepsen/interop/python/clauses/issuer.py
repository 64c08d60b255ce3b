"""The least that the hub takes for an issuer of tokens, on a loopback port: a description, a key, one token.

For the scenarios of `auth.py`. That a real one is understood is shown by `service.people.issuer`.
"""

import base64
import contextlib
import http.server
import json
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator

from .stage import LONG_S


def _coded(value: bytes) -> str:
    return base64.urlsafe_b64encode(value).decode().rstrip("=")


def _openssl(*arguments: str, given: str = "") -> bytes:
    return subprocess.run(["openssl", *arguments], input=given.encode(), capture_output=True, check=True).stdout


def _signed(claims: dict[str, object]) -> tuple[str, dict[str, str]]:
    """A token, and the public half of the new key that has signed it."""
    head = {"alg": "RS256", "kid": "only"}
    said = ".".join(_coded(json.dumps(part).encode()) for part in (head, claims))
    with tempfile.NamedTemporaryFile() as key:
        _openssl("genrsa", "-out", key.name, "2048")
        modulus = _openssl("rsa", "-in", key.name, "-noout", "-modulus").decode().partition("=")[2]
        signature = _openssl("dgst", "-sha256", "-sign", key.name, given=said)
    return f"{said}.{_coded(signature)}", {**head, "kty": "RSA", "n": _coded(bytes.fromhex(modulus)), "e": "AQAB"}


@contextlib.contextmanager
def issuer(subject: str, audience: str) -> Iterator[tuple[str, str]]:
    """Gives its address, and a token."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            answer = {"keys": [key]} if self.path == "/keys" else {"issuer": address, "jwks_uri": f"{address}/keys"}
            body = json.dumps(answer).encode()
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        address = f"http://127.0.0.1:{server.server_port}"
        token, key = _signed({"iss": address, "sub": subject, "aud": audience, "exp": int(time.time()) + LONG_S})
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield address, token
        finally:
            server.shutdown()
