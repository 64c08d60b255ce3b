"""Many offline MQTT sessions keep their messages through rounds of retention, on three nodes with 256 MiB each.

FLEETLINE_OFFLINE_SESSIONS sets the number of sessions. The case's log shows its progress.

The clients connect without TLS and in waves. Handshakes have no bearing on offline sessions, and the nodes
store the sessions of a wave with few syncs.
"""

import contextlib
import json
import os
import socket
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from clauses.wire import FAILED, V5, Kind, P, Packet, Writer, read
from kit import case, equal, expect, main, runner, until
from kit_memory import anonymous_mib, limited_hub
from kit_topics import PASSWORD, new_server

SESSIONS = int(os.environ.get("FLEETLINE_OFFLINE_SESSIONS", "100000"))
ROUNDS = 10
# A session gets an order in one of this many rounds.
TURNS = 5
# Each thread connects one wave of clients at a time. Together they stay below the usual limit of 1,024 open files.
THREADS = 3
WAVE = 300
# The most unacknowledged messages of the publisher.
WINDOW = 1000
# These pictures are about twice the retention of each of the 16 topic partitions.
PICTURES = [f"camera/{number}" for number in range(300)]
PICTURE = "x" * (120 << 10)
REPORT_EVERY_S = 10
# A limit for hangs.
STEP_S = 900
WRITER = Writer(V5)


class Connection:
    """A connection that fails with `ConnectionError` when the node closes it or turns it away."""

    def __init__(self, port: int) -> None:
        self.link = socket.socket()
        self.link.settimeout(STEP_S)
        self.link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.port = port
        self.unread = bytearray()

    def begin(self, packets: bytes) -> None:
        self.link.connect(("127.0.0.1", self.port))
        self.link.sendall(packets)

    def take(self, count: int) -> bytes:
        while len(self.unread) < count:
            if not (more := self.link.recv(4096)):
                raise ConnectionError("the node has closed the connection")
            self.unread += more
        taken = bytes(self.unread[:count])
        del self.unread[:count]
        return taken

    def gets(self, kind: Kind) -> Packet:
        packet = read(self.take, V5)
        if packet.kind == Kind.DISCONNECT or any(code >= FAILED for code in packet.codes):
            raise ConnectionError(f"the node has answered {packet}")
        equal(packet.kind, kind, "the next packet")
        return packet

    def wait_for_end(self) -> None:
        """After a DISCONNECT, the node closes the connection when it has saved the session."""
        while self.link.recv(4096):
            pass

    def close(self) -> None:
        self.link.close()


@dataclass(frozen=True)
class Visit:
    """What each device does on one connection: it sends a request with its CONNECT, and checks what arrives."""

    name: str
    # Device number N connects to node N plus this shift.
    shift: int
    request: Callable[[int], bytes]
    check: Callable[[Connection, int], None]


class Fleet:
    """The devices, and the office that sends their orders."""

    def __init__(self) -> None:
        info = limited_hub()
        self.processes = info["processes"]
        self.ports = [node["plain"] for node in info["ports"]]
        self.user = new_server().wide_user
        self.begun = self.reported = time.monotonic()

    def report(self, step: str) -> None:
        """Fails if a node has ended."""
        self.reported = time.monotonic()
        memory = [anonymous_mib(process) for process in self.processes]
        print(f"{self.reported - self.begun:4.0f} s, {memory} MiB: {step}", flush=True)

    def report_now_and_then(self, step: str) -> None:
        if time.monotonic() - self.reported >= REPORT_EVERY_S:
            self.report(step)

    def visit_once(self, visit: Visit, numbers: Sequence[int]) -> list[int]:
        """Returns the devices that have to try again. A node under memory pressure may turn a client away."""
        served = {number: Connection(self.ports[(number + visit.shift) % len(self.ports)]) for number in numbers}

        def begin(connection: Connection, number: int) -> None:
            expiry = [(P.SESSION_EXPIRY, 86_400)]
            hello = WRITER.connect(f"device-{number}", self.user, PASSWORD, clean=False, more=expiry)
            connection.begin(hello + visit.request(number))

        def finish(connection: Connection, number: int) -> None:
            connection.gets(Kind.CONNACK)
            visit.check(connection, number)
            connection.link.sendall(WRITER.disconnect())

        with contextlib.ExitStack() as opened:
            for connection in served.values():
                opened.callback(connection.close)
            for step in (begin, finish, lambda connection, _: connection.wait_for_end()):
                for number, connection in list(served.items()):
                    try:
                        step(connection, number)
                    except OSError as error:
                        self.report_now_and_then(f"device {number} tries again: {error!r:.200}")
                        del served[number]
        return [number for number in numbers if number not in served]

    def visit_all(self, visit: Visit) -> None:
        def wave(first: int) -> int:
            end = min(first + WAVE, SESSIONS)
            left = list(range(first, end))

            def is_served() -> bool:
                left[:] = self.visit_once(visit, left)
                return not left

            until("a wave of clients is served", is_served, STEP_S)
            return end

        with ThreadPoolExecutor(THREADS) as pool:
            for done in pool.map(wave, range(0, SESSIONS, WAVE)):
                self.report_now_and_then(f"{done} of {SESSIONS} sessions have {visit.name}")
        self.report(f"all {SESSIONS} sessions have {visit.name}")

    def publish(self, topics: list[str], payload: str) -> None:
        left = list(topics)

        def is_acknowledged() -> bool:
            try:
                with contextlib.closing(Connection(self.ports[0])) as office:
                    office.begin(WRITER.connect("office", self.user, PASSWORD))
                    size = min(WINDOW, office.gets(Kind.CONNACK).number(P.RECEIVE_MAX, WINDOW))
                    while window := left[-size:]:
                        for at, topic in enumerate(window):
                            office.link.sendall(WRITER.publish(topic, payload, 1, at + 1))
                        for _ in window:
                            office.gets(Kind.PUBACK)
                        del left[-size:]
                    office.link.sendall(WRITER.disconnect())
            except OSError as error:
                self.report(f"the office tries again: {error!r:.200}")
            return not left

        until("the office's messages are acknowledged", is_acknowledged, STEP_S)

    def wait_for_retention(self) -> None:
        """Returns when the log has none of the messages so far."""
        ends = {one["partition"]: one["end"] for one in topic_partitions()}
        # Retention by size needs one look at the log, and retention by time needs two looks that are ten seconds apart.
        self.publish(PICTURES, PICTURE)

        def is_trimmed() -> bool:
            # Each call of the command line takes CPU time from the nodes.
            time.sleep(1)
            waiting = [one["partition"] for one in topic_partitions() if one["start"] < ends[one["partition"]]]
            self.report_now_and_then(f"{len(waiting)} partitions are yet to be trimmed")
            return not waiting

        until("retention deletes the messages", is_trimmed, STEP_S)


def topic_partitions() -> list[dict[str, int]]:
    status = json.loads(runner.fleetline(arguments=["cluster", "status", "--json"]))
    return [one for one in status["partitions"] if 4096 <= one["partition"] < 65_536]


def subscription(number: int) -> bytes:
    return WRITER.subscribe((f"orders/{number}/#", 1), ("fleet/notice", 1))


def check_subscription(device: Connection, number: int) -> None:
    equal(device.gets(Kind.SUBACK).codes, [1, 1], f"the subscriptions of device {number}")


def check_orders(device: Connection, number: int) -> None:
    """Acknowledges nothing, so that another attempt gets the same messages."""
    orders = [str(one) for one in range(number % TURNS, ROUNDS, TURNS)]
    got: dict[str, None] = {}
    # A publisher that was disconnected may have sent a message twice.
    while len(got) < len(orders) + 1:
        got[device.gets(Kind.PUBLISH).text] = None
    equal([text for text in got if text != "notice"], orders, f"the orders of device {number}")


@case("cluster.memory.offline_sessions", "limited")
def offline_sessions() -> None:
    """Each session gets its own orders, in order, and one notice that all sessions wait for."""
    fleet = Fleet()
    fleet.visit_all(Visit("subscribed", 0, subscription, check_subscription))
    runner.fleetline(arguments=["cluster", "retention", "10s", "1MiB", "--yes"])
    try:
        fleet.publish(["fleet/notice"], "notice")
        for one in range(ROUNDS):
            fleet.publish([f"orders/{number}/new" for number in range(one % TURNS, SESSIONS, TURNS)], str(one))
            fleet.wait_for_retention()
            fleet.report(f"retention has deleted round {one + 1} of {ROUNDS}")
    finally:
        runner.fleetline(arguments=["cluster", "retention", "1d", "10GiB"])
    listed = [row for row in expect("GET", "/hub/mqtt/sessions") or [] if row["client"].startswith("device-")]
    assert listed and all(row["behind"] > ROUNDS // TURNS and not row["lostMessages"] for row in listed), listed[:3]
    fleet.visit_all(Visit("returned", 1, lambda _: b"", check_orders))


main()
