"""A minimal OIDC provider on loopback, for cases that need tokens with certain roles."""

import base64
import http.server
import json
import threading
import time
import urllib.parse

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa

CLIENT = "console"
AUDIENCE = "https://iothubs.example"


def base64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


class Provider:
    """Serves its metadata and its key. Its token endpoint returns the authorization code as the ID token.

    Its sign-in page asks nothing, and signs in `anna` with the role `staff`.
    """

    def __init__(self) -> None:
        self._key = rsa.generate_private_key(65537, 2048)
        provider = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                path, _, query = self.path.partition("?")
                if path == "/authorize":
                    self.send_response(302)
                    self.send_header("Location", provider.sign_in(dict(urllib.parse.parse_qsl(query))))
                    self.end_headers()
                else:
                    self.answer(provider.document(path))

            def do_POST(self) -> None:
                form = urllib.parse.parse_qs(self.rfile.read(int(self.headers["Content-Length"])).decode())
                self.answer({"id_token": form["code"][0]})

            def log_message(self, format: str, *args: object) -> None:
                pass

            def answer(self, value: object) -> None:
                body = json.dumps(value).encode()
                self.send_response(200)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

        server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.issuer = f"http://127.0.0.1:{server.server_address[1]}"

    def document(self, path: str) -> object:
        """The key set or the metadata."""
        if path == "/keys":
            modulus = self._key.public_key().public_numbers().n.to_bytes(256)
            return {"keys": [{"kty": "RSA", "kid": "k", "n": base64url(modulus), "e": "AQAB"}]}
        places = {"authorization_endpoint": "/authorize", "token_endpoint": "/token", "jwks_uri": "/keys"}
        return {"issuer": self.issuer, **{name: self.issuer + place for name, place in places.items()}}

    def sign_in(self, request: dict[str, str]) -> str:
        """The URL to which the browser returns."""
        code = self.token(aud=request["client_id"], nonce=request["nonce"], sub="anna", roles=["staff"])
        return f"{request['redirect_uri']}?{urllib.parse.urlencode({'state': request['state'], 'code': code})}"

    def token(self, **claims: object) -> str:
        """A token with these claims that is valid for an hour."""
        parts = ({"alg": "RS256", "kid": "k"}, {"iss": self.issuer, "exp": int(time.time()) + 3600, **claims})
        signed = ".".join(base64url(json.dumps(part).encode()) for part in parts)
        return f"{signed}.{base64url(self._key.sign(signed.encode(), padding.PKCS1v15(), hashes.SHA256()))}"
