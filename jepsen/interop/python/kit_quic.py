"""Drives the QUIC clients in `quic/go` and `quic/rust`, for `topics_quic.py`.

Each client is a process: `PROGRAM CLIENT HOST:PORT USER PASSWORD CLIENT_ID`. It trusts the CA in `SSL_CERT_FILE`, reads
one command per line, and prints one event per line:

    subscribe FILTER QOS         subscribed FILTER, then `message PAYLOAD QOS` for each message
    publish TOPIC QOS PAYLOAD    published PAYLOAD, when the node has acknowledged it (with QoS 0, when it is sent)
    migrate                      migrated socket, when the client has a new UDP socket

A request that fails prints `failed SUBJECT REASON`. The other events are `connected CLIENT_ID`, `lost REASON` and
`error TEXT`.
"""

import contextlib
import itertools
import os
import select
import socket
import subprocess
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from kit import WAIT_S, equal, skip, until
from kit_topics import PASSWORD, make_client, named

GO = Path(__file__).resolve().parents[3] / "target/interop/quic/go"
# The clients, each with its default QUIC idle timeout in seconds.
IDLE_TIMEOUT_S = {"quic_go": 30, "mqtt5": 120, "flowsdk_async": 30, "flowsdk_quic": 120}
# How long a client waits for an acknowledgement during faults, before it sends the next message.
RETRY_S = 5
# Too frequent for a log.
UNLOGGED = {"published", "message"}


def rust_program() -> Path:
    """Skips the case unless `run.py` has built the clients in Rust."""
    if "INTEROP_QUIC_RUST" not in os.environ:
        skip("it runs only with --rust")
    return Path(os.environ["INTEROP_QUIC_RUST"])


def go_program() -> Path:
    """Skips the case unless `setup.sh` has built the client in Go."""
    if (GO / "missing").exists():
        skip((GO / "missing").read_text(encoding="utf-8").strip())
    return GO / "interop"


def new_user() -> str:
    """A login that may use the topics below its name."""
    user = named("quic")
    make_client(user, f"{user}/#", f"{user}/#")
    return user


class Client:
    """A running client, and the events that it has printed. The runner ends the process with the case."""

    def __init__(self, name: str, user: str, port: int = 8883, label: str = "") -> None:
        program = go_program() if name.startswith(("quic_go", "fleet-")) else rust_program()
        self.id = f"{name}.{label}" if label else name
        self.topic = f"{user}/{self.id}"
        self.events: defaultdict[str, list[str]] = defaultdict(list)
        self.connected_at: dict[str, float] = {}
        self._numbers, self._sending = itertools.count(), threading.Lock()
        command = [program, name, f"localhost:{port}", user, PASSWORD, f"{user}.{self.id}"]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1)
        threading.Thread(target=self._read, daemon=True).start()
        self.wait_for("connected")

    def _read(self) -> None:
        assert self.process.stdout
        for line in self.process.stdout:
            event, _, rest = line.strip().partition(" ")
            if event == "connected":
                self.connected_at[rest] = time.monotonic()
            if event not in UNLOGGED:
                print(f"{time.strftime('%T')} {self.id}: {line}", end="")
            self.events[event].append(rest)

    def send(self, *words: object) -> None:
        assert self.process.stdin
        with self._sending:
            self.process.stdin.write(" ".join(map(str, words)) + "\n")

    def wait_for(self, event: str, *subjects: str) -> None:
        """Waits for an event, or for one with each of these subjects."""

        def has_happened() -> bool:
            assert self.process.poll() is None, f"{self.id} has ended"
            failures = [text for text in self.events["failed"] if text.partition(" ")[0] in subjects]
            assert not failures, f"{self.id}: {failures[0]}"
            return bool(self.events[event]) and set(subjects) <= set(self.events[event])

        until(f"{self.id}: {event} {' '.join(subjects[:3])}", has_happened)

    def subscribe(self) -> None:
        """Subscribes to the client's own messages, with QoS 2."""
        self.send("subscribe", f"{self.topic}/#", 2)
        self.wait_for("subscribed", f"{self.topic}/#")

    def publish(self, qos: int, subtopic: object = "state") -> str:
        """Publishes a new payload without waiting, and returns it."""
        payload = f"{self.id}-{next(self._numbers)}"
        self.send("publish", f"{self.topic}/{subtopic}", qos, payload)
        return payload

    def received(self) -> list[str]:
        """The payloads of the messages that have arrived."""
        return [message.partition(" ")[0] for message in self.events["message"]]

    def wait_for_messages(self, payloads: set[str]) -> None:
        until(f"{self.id} receives {len(payloads)} messages", lambda: payloads <= set(self.received()))

    def round_trip(self, qos: int, count: int = 1, topics: int = 1) -> list[str]:
        """Publishes messages, and waits until each is acknowledged and has come back with its QoS."""
        payloads = [self.publish(qos, number % topics) for number in range(count)]
        self.wait_for("published", *payloads)
        self.wait_for("message", *(f"{payload} {qos}" for payload in payloads))
        return payloads

    def try_to_publish(self, qos: int) -> str:
        """Publishes during faults. It waits a while for the acknowledgement, so that a slow machine gets no backlog."""
        payload, end = self.publish(qos), time.monotonic() + RETRY_S
        while payload not in self.events["published"] and time.monotonic() < end:
            time.sleep(0.1)
        return payload

    def recover(self) -> None:
        """Waits until the client gets its own messages again. Its session is clean, so it has to subscribe again."""
        probes: set[str] = set()

        def has_echo() -> bool:
            self.send("subscribe", f"{self.topic}/#", 2)
            probes.add(self.try_to_publish(1))
            time.sleep(0.5)
            return not probes.isdisjoint(self.received())

        # `flowsdk_quic` ignores stateless resets, so it notices a crash only at its idle timeout.
        until(f"{self.id} works again", has_echo, within_s=IDLE_TIMEOUT_S["flowsdk_quic"] + WAIT_S)

    def assert_one_connection(self) -> None:
        equal(self.events["lost"], [], f"lost connections of {self.id}")
        equal(len(self.events["connected"]), 1, f"connections of {self.id}")


class UdpBalancer:
    """Sends each UDP flow to a node, from a port of its own, as a load balancer or a NAT does."""

    def __init__(self, node_port: int) -> None:
        self._front = self._new_socket()
        self.port: int = self._front.getsockname()[1]
        self._node_port = node_port
        self._flows: dict[tuple[str, int], socket.socket] = {}
        threading.Thread(target=self._run, daemon=True).start()

    @staticmethod
    def _new_socket() -> socket.socket:
        udp = socket.socket(type=socket.SOCK_DGRAM)
        udp.bind(("127.0.0.1", 0))
        return udp

    def forget_flows(self, node_port: int) -> None:
        """Treats all later packets as new flows, and sends them to this node."""
        self._node_port, self._flows = node_port, {}

    def _run(self) -> None:
        while True:
            clients = {udp: client for client, udp in self._flows.items()}
            for udp in select.select([self._front, *clients], [], [])[0]:
                packet, sender = udp.recvfrom(65536)
                if udp is not self._front:
                    self._front.sendto(packet, clients[udp])
                    continue
                flows = self._flows
                if sender not in flows:
                    flows[sender] = self._new_socket()
                flows[sender].sendto(packet, ("127.0.0.1", self._node_port))


@contextlib.contextmanager
def publishing_every_second(clients: list[Client]) -> Iterator[None]:
    """Lets the clients publish in the background, with QoS 1 and 2 in turn."""
    stop = threading.Event()

    def publish(client: Client) -> None:
        for qos in itertools.cycle((1, 2)):
            due = time.monotonic() + 1
            client.try_to_publish(qos)
            if stop.wait(due - time.monotonic()):
                return

    with ThreadPoolExecutor(len(clients)) as pool:
        publishers = pool.map(publish, clients)
        try:
            yield
        finally:
            stop.set()
        list(publishers)


def for_each(clients: list[Client], action: Callable[[Client], object]) -> None:
    """Runs an action for all clients at the same time."""
    with ThreadPoolExecutor(len(clients)) as pool:
        list(pool.map(action, clients))
