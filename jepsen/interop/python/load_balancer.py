"""No request fails in a rolling restart behind HAProxy with the manual's configuration."""

import collections
import concurrent.futures
import contextlib
import http.client
import re
import socket
import ssl
import sys
import tempfile
import threading
import time
from pathlib import Path

from kit import WAIT_S, authority, case, equal, main, runner, skip, until

sys.path.append(str(Path(__file__).parents[1]))
from harness.balancer import PROGRAM, Balancer  # noqa: E402

MANUAL = Path(__file__).parents[3] / "docs/reference/deployment.md"
PAGE = "/console/"
# HAProxy trusts a node after two checks, two seconds apart.
CHECKS_S = 4


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def configuration(port: int, has_retries: bool) -> str:
    """The manual's configuration with the addresses of this hub. `port` replaces 443."""
    found = re.search(r"```haproxy\n(.*?)```", MANUAL.read_text(encoding="utf-8"), re.DOTALL)
    assert found, "the manual has no configuration for HAProxy"
    text = found[1].replace("bind :443", f"bind 127.0.0.1:{port}")
    text = text.replace("bind :8883", f"bind 127.0.0.1:{free_port()}")
    for number, ports in enumerate(runner.info()["ports"], 1):
        for name, usual in (("https", 443), ("mqtt", 8883)):
            server = f"10.2.0.1{number}:{usual} check port 4480"
            text = text.replace(server, f"127.0.0.1:{ports[name]} check port {ports['ops']}")
    assert not re.search(r"\b(?!127\.)\d+\.\d+\.\d+\.\d+|bind :", text), f"an address of the manual is left: {text}"
    return text if has_retries else text.replace("option redispatch 1", "retries 0")


def request_until(done: threading.Event, port: int, outcomes: collections.Counter[str]) -> None:
    """Requests a page on a new connection each time."""
    context = ssl.create_default_context(cadata=authority())
    while not done.wait(0.05):
        connection = http.client.HTTPSConnection("localhost", port, context=context, timeout=WAIT_S)
        try:
            with contextlib.closing(connection):
                connection.request("GET", PAGE)
                response = connection.getresponse()
                response.read()
            outcomes[str(response.status)] += 1
        except (OSError, http.client.HTTPException) as error:
            outcomes[type(error).__name__] += 1


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@case("cluster.rolling_restart.haproxy", "cluster")
def haproxy() -> None:
    """A second HAProxy has no retries, which would hide a node that closes its ports too early."""
    if not PROGRAM.exists():
        skip("HAProxy is missing")
    outcomes: dict[bool, collections.Counter[str]] = {True: collections.Counter(), False: collections.Counter()}
    done, clients = threading.Event(), []
    with contextlib.ExitStack() as stack:
        for has_retries, counted in outcomes.items():
            port, folder = free_port(), Path(stack.enter_context(tempfile.TemporaryDirectory()))
            stack.callback(Balancer(configuration(port, has_retries), folder).close)
            until("HAProxy listens", lambda port=port: is_listening(port))
            pool = stack.enter_context(concurrent.futures.ThreadPoolExecutor())
            stack.callback(done.set)
            clients.append(pool.submit(request_until, done, port, counted))
        for node in range(3):
            time.sleep(CHECKS_S)
            runner.stop(node=node)
            runner.start(node=node)
    for client in clients:
        client.result()
    print(outcomes, flush=True)
    equal(set(outcomes[True]), {"200"}, "the outcomes with the manual's configuration")
    equal(set(outcomes[False]), {"200"}, "the outcomes without retries")


if __name__ == "__main__":
    main()
