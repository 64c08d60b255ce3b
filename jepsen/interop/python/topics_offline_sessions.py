"""Many offline MQTT sessions keep their messages through rounds of retention, on three nodes with 256 MiB each.

FLEETLINE_OFFLINE_SESSIONS sets the number of sessions.
"""

import contextlib
import json
import os
import socket
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from clauses.stage import Server
from clauses.wire import V5, Kind, P, Packet, Writer, read
from kit import case, equal, expect, main, runner, until
from kit_memory import anonymous_mib, limited_hub
from kit_topics import new_server

SESSIONS = int(os.environ.get("FLEETLINE_OFFLINE_SESSIONS", "100000"))
ROUNDS = 10
# A session gets an order in one of this many rounds.
TURNS = 5
THREADS = 32
WINDOW = 100
# A limit for hangs.
STEP_S = 900
WRITER = Writer(V5)


class Connection:
    """A connection that fails with `ConnectionError` when the node closes it or turns it away."""

    def __init__(self, link: socket.socket) -> None:
        self.link = link

    def take(self, count: int) -> bytes:
        taken = b""
        while len(taken) < count:
            if not (more := self.link.recv(count - len(taken))):
                raise ConnectionError("the node has closed the connection")
            taken += more
        return taken

    def gets(self, kind: Kind) -> Packet:
        packet = read(self.take, V5)
        if packet.kind == Kind.DISCONNECT or packet.code >= 0x80:
            raise ConnectionError(f"the node has answered {packet}")
        equal(packet.kind, kind, "the next packet")
        return packet

    def asks(self, request: bytes, kind: Kind) -> Packet:
        self.link.sendall(request)
        return self.gets(kind)


@contextlib.contextmanager
def connected(server: Server, client: str, node: int, *, clean: bool = False) -> Generator[Connection]:
    assert server.tls
    plain = socket.create_connection(("127.0.0.1", server.mqtt[node % len(server.mqtt)]), STEP_S)
    plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    with server.tls.wrap_socket(plain, server_hostname="localhost") as link:
        connection = Connection(link)
        expiry = [(P.SESSION_EXPIRY, 0 if clean else 86_400)]
        hello = WRITER.connect(client, server.wide_user, server.password, clean=clean, more=expiry)
        connection.asks(hello, Kind.CONNACK)
        yield connection
        link.sendall(WRITER.disconnect())


def persistently(step: Callable[[], None]) -> None:
    """A node under memory pressure may turn a client away, and the client then tries again."""

    def succeeds() -> bool:
        try:
            step()
        except OSError as error:
            print(f"a client tries again: {error!r:.200}")
            return False
        return True

    until("a client is served", succeeds, STEP_S)


def for_all_sessions(step: Callable[[int], None]) -> None:
    def work(first: int) -> None:
        for number in range(first, SESSIONS, THREADS):
            persistently(partial(step, number))

    with ThreadPoolExecutor(THREADS) as pool:
        list(pool.map(work, range(THREADS)))


def subscribe(server: Server, number: int) -> None:
    with connected(server, f"device-{number}", number) as device:
        device.asks(WRITER.subscribe((f"orders/{number}/#", 1), ("fleet/notice", 1)), Kind.SUBACK)


def publish(server: Server, topics: list[str], payload: str) -> None:
    """Removes the topics from the list as their messages are acknowledged."""
    with connected(server, "office", 0, clean=True) as office:
        while window := topics[-WINDOW:]:
            office.link.sendall(b"".join(WRITER.publish(one, payload, 1, at + 1) for at, one in enumerate(window)))
            for _ in window:
                office.gets(Kind.PUBACK)
            del topics[-WINDOW:]


def receive(server: Server, number: int) -> None:
    """Acknowledges nothing, so that another attempt gets the same messages."""
    orders = [str(one) for one in range(number % TURNS, ROUNDS, TURNS)]
    got: dict[str, None] = {}
    with connected(server, f"device-{number}", number + 1) as device:
        # A publisher that was disconnected may have sent a message twice.
        while len(got) < len(orders) + 1:
            got[device.gets(Kind.PUBLISH).text] = None
    equal([text for text in got if text != "notice"], orders, f"the orders of device {number}")


def topic_partitions() -> list[dict[str, int]]:
    status = json.loads(runner.fleetline(arguments=["cluster", "status", "--json"]))
    return [one for one in status["partitions"] if 4096 <= one["partition"] < 65_536]


def wait_for_retention(server: Server) -> None:
    """Returns when the log has none of the messages so far."""
    ends = {one["partition"]: one["end"] for one in topic_partitions()}
    # A partition keeps its newest batch, so each partition needs a later batch.
    persistently(partial(publish, server, [f"camera/{number}" for number in range(500)], "picture"))
    until(
        "retention deletes the messages",
        lambda: all(one["start"] >= ends[one["partition"]] for one in topic_partitions()),
        STEP_S,
    )


@case("cluster.memory.offline_sessions", "limited")
def offline_sessions() -> None:
    """Each session gets its own orders, in order, and one notice that all sessions wait for."""
    processes = limited_hub()["processes"]
    server = new_server()

    def report(step: str) -> None:
        print(f"{step}: {[anonymous_mib(process) for process in processes]} MiB", flush=True)

    for_all_sessions(partial(subscribe, server))
    report(f"{SESSIONS} sessions")
    runner.fleetline(arguments=["cluster", "retention", "10s", "10GiB"])
    try:
        persistently(partial(publish, server, ["fleet/notice"], "notice"))
        for one in range(ROUNDS):
            topics = [f"orders/{number}/new" for number in range(one % TURNS, SESSIONS, TURNS)]
            persistently(partial(publish, server, topics, str(one)))
            wait_for_retention(server)
            report(f"round {one}")
    finally:
        runner.fleetline(arguments=["cluster", "retention", "1d", "10GiB"])
    listed = [row for row in expect("GET", "/hub/mqtt/sessions") or [] if row["client"].startswith("device-")]
    assert listed and all(row["behind"] > ROUNDS // TURNS and not row["lostMessages"] for row in listed), listed[:3]
    for_all_sessions(partial(receive, server))
    report("all sessions have returned")


main()
