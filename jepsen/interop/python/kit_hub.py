"""The service side of realtime hubs for the Python clients: tokens, REST, and an app's `negotiate`."""

import base64
import contextlib
import hashlib
import hmac
import http.server
import json
import ssl
import threading
import time
import urllib.error
import urllib.request
import uuid

from kit import equal, hub


def service():
    """Base address and key."""
    parts = dict(part.split("=", 1) for part in hub()["realtime"].split(";") if part)
    port = f":{parts['Port']}" if "Port" in parts else ""
    return parts["Endpoint"].rstrip("/") + port, parts["AccessKey"]


def token(audience, key, **claims):
    def encoded(value):
        return base64.urlsafe_b64encode(value).rstrip(b"=")

    body = {"aud": audience, "exp": int(time.time()) + 3600, **claims}
    parts = [encoded(json.dumps(part).encode()) for part in ({"alg": "HS256", "typ": "JWT"}, body)]
    signed = b".".join(parts)
    return (signed + b"." + encoded(hmac.new(key.encode(), signed, hashlib.sha256).digest())).decode()


def fresh():
    """A new hub's name, its address for clients, and a token for the user `py`."""
    base, key = service()
    name = f"h{uuid.uuid4().hex[:8]}"
    url = f"{base}/client/?hub={name}"
    return name, url, token(url, key, nameid="py")


def trusted():
    """Who trusts the hub's authority."""
    return ssl.create_default_context(cafile=hub()["authority"])


def ask(path, target, *arguments):
    """Posts a message. Gives status and text of the answer."""
    base, key = service()
    body = json.dumps({"target": target, "arguments": arguments}).encode()
    url = f"{base}{path}"
    headers = {"Authorization": f"Bearer {token(url, key)}", "Content-Type": "application/json"}
    request = urllib.request.Request(f"{url}?api-version=2024-12-01", body, headers)
    with urllib.request.urlopen(request, context=trusted()) as answer:
        return answer.status, answer.read().decode()


def send(name, *arguments):
    """Everybody in the hub gets it."""
    equal(ask(f"/api/hubs/{name}/:send", "news", *arguments)[0], 202, "status of sending")


@contextlib.contextmanager
def app(url, access_token):
    """An app that leads its clients to the hub, as one with the service in serverless mode does. Gives its address."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):  # noqa: N802, the name that http.server calls
            body = json.dumps({"url": url, "accessToken": access_token}).encode()
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_):
            pass

    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield "http://127.0.0.1:%d/api" % server.server_address[1]
    server.shutdown()
