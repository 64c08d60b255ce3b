"""Three nodes deliver a backlog to a webhook with a rate limit. Counts of requests decide. The log has the times."""

import contextlib
import dataclasses
import http.server
import json
import math
import threading
import time
from collections.abc import Iterator

from kit import case, equal, main, runner, until
from kit_endpoints import get, route, routing, try_send

DEVICES = 60
WASTE_MAX = 0.05


@dataclasses.dataclass
class TokenBucket:
    """Takes `rate` requests per second, and as many at once."""

    rate: int
    tokens: float = 0
    first_at: float = 0
    last_at: float = 0
    requests: int = 0
    accepted: set[str] = dataclasses.field(default_factory=set)
    lock: threading.Lock = dataclasses.field(default_factory=threading.Lock)

    def take(self, event: str) -> int:
        """The seconds until the next token, or 0 if the event is accepted."""
        with self.lock:
            now = time.monotonic()
            self.tokens = min(self.rate, self.tokens + (now - self.last_at) * self.rate)
            self.first_at, self.last_at = self.first_at or now, now
            self.requests += 1
            if self.tokens < 1:
                return math.ceil((1 - self.tokens) / self.rate)
            self.tokens -= 1
            self.accepted.add(event)
            return 0


@contextlib.contextmanager
def limited_webhook(bucket: TokenBucket) -> Iterator[str]:
    """Serves a webhook on loopback that answers 429 with `Retry-After` while the bucket is empty. Yields its URL."""

    class Handler(http.server.BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            pause = bucket.take(json.loads(self.rfile.read(int(self.headers["Content-Length"])))["id"])
            self.send_response_only(429 if pause else 200)
            if pause:
                self.send_header("Retry-After", str(pause))
            self.send_header("Content-Length", "0")
            self.end_headers()

    class Server(http.server.ThreadingHTTPServer):
        request_queue_size = 128

    with Server(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/hook"
        finally:
            server.shutdown()


def deliver_backlog(rate: int, messages_per_device: int) -> None:
    """Few requests may be refused or repeated."""
    name, bucket = f"limited-{rate}", TokenBucket(rate)
    devices = [runner.device(prefix=name) for _ in range(DEVICES)]
    all_devices = {**route(devices[0], name), "condition": f"STARTS_WITH($connectionDeviceId, '{name}')"}
    with (
        limited_webhook(bucket) as url,
        routing([all_devices], {name: {"kind": "webhook", "url": url, "paused": True}}),
    ):
        for device in devices:
            assert try_send(device, *({"n": n} for n in range(messages_per_device))), "a batch wasn't acknowledged"
        total = DEVICES * messages_per_device
        runner.fleetline(arguments=["endpoint", "resume", name])
        until("the backlog arrives", lambda: len(bucket.accepted) == total, within_s=20 * total // rate)
        status = get(f"/routing/endpoints/{name}")
    equal(len({partition["node"] for partition in status["partitions"]}), 3, "the nodes that have delivered")
    wasted, ratio = bucket.requests - total, (bucket.last_at - bucket.first_at) * rate / total
    print(f"== {total} messages at {rate} per second: {ratio:.2f} times the ideal time, {wasted} wasted requests")
    assert wasted < WASTE_MAX * bucket.requests, f"{wasted} of {bucket.requests} requests were refused or repeated"
    assert status["rateLimit"], f"the status shows no rate: {status}"


@case("cluster.routing.rate_limit.one_per_second", "cluster")
def one_per_second() -> None:
    deliver_backlog(1, 5)


@case("cluster.routing.rate_limit.hundred_per_second", "cluster")
def hundred_per_second() -> None:
    deliver_backlog(100, 100)


if __name__ == "__main__":
    main()
