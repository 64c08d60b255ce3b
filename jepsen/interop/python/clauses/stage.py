"""Scenarios: how they name their clauses, what each has for itself, and running them side by side.

Invariants: a scenario has client ids and topics of its own, and each of its connections goes to the node after that of
the one before. Its topics share their first two levels, so what is published later comes later: that something doesn't
come is shown by a marker behind it. Time decides only from below; where a scenario needs to be quick and wasn't, it is
played again more slowly (`Stage.in_time`), and for no other reason.
"""

import itertools
import secrets
import ssl
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

from .client import Client
from .links import Link, WebSocket
from .wire import V5, V311, P, Properties, Writer

# How the code of the hub names a clause of each version.
PREFIXES = {V311: "MQTT-", V5: "MQTT5-"}
# Seconds that no run lasts.
LONG_S = 3600
AT_ONCE = 24
PACES = (1, 3, 9, 27)
# Of a failed scenario so many packets are printed.
LOG_LINES = 60


@dataclass(frozen=True)
class Server:
    """Ports by node, and two logins: `user` may use the topics below its name, `wide_user` all and `$SYS/#`."""

    mqtt: list[int]
    websocket: list[int]
    tls: ssl.SSLContext | None
    user: str
    wide_user: str
    password: str
    # A token that stands for a login, where the server has an issuer.
    token: str = ""
    # What carries bytes to a port, in place of TCP.
    carrier: Callable[[int], Link] | None = None


class TooSlow(Exception):
    """The machine was so slow that the scenario shows nothing."""


class Stage:
    """What one scenario plays on."""

    def __init__(self, server: Server, version: int, first_node: int, pace: int) -> None:
        self.server, self.pace = server, pace
        self.wire, self.is_5 = Writer(version), version == V5
        self.name = secrets.token_hex(6)
        self.root = f"{server.user}/{self.name}"
        # A topic, the filter for all of its topics, and a topic that `user` has no right to.
        self.topic, self.all, self.forbidden = f"{self.root}/t", f"{self.root}/#", f"forbidden/{self.name}"
        self.log: list[str] = []
        self._turns = itertools.count(first_node)
        self._links: list[Link] = []

    def websocket(self, offered: str = "mqtt") -> WebSocket:
        ports = self.server.websocket
        self._links.append(link := WebSocket(ports[next(self._turns) % len(ports)], self.server.tls, offered))
        return link

    def open(self, asked: Properties = (), link: Link | None = None) -> Client:
        """A connection on which nothing is said yet."""
        name = "websocket"
        if link is None:
            node = next(self._turns) % len(self.server.mqtt)
            port, carrier = self.server.mqtt[node], self.server.carrier
            self._links.append(link := carrier(port) if carrier else Link(port, self.server.tls))
            name = f"connection {len(self._links)} at node {node + 1}"
        return Client(link, self.wire.version, self.log, name, asked)

    def hello(self, who: str | None = None, **options: Any) -> bytes:
        """A CONNECT; the same `who` is the same client id. `options` are those of `Writer.connect`."""
        client = self.name + (who or secrets.token_hex(4))
        usual: dict[str, Any] = {"client": client, "user": self.server.user, "password": self.server.password}
        return self.wire.connect(**usual | options)

    def connect(
        self, who: str | None = None, *, present: bool = False, more: Properties = (), **options: Any
    ) -> Client:
        """A client that is let in, and told whether its session was `present`."""
        client = self.open(more)
        client.send(self.hello(who, more=more, **options))
        answer = client.connack
        assert (answer.code, answer.present) == (0, present), f"{answer} in place of success with {present=}"
        return client

    def keep(self, who: str = "kept", *, secs: int = LONG_S, more: Properties = (), **options: Any) -> Client:
        """A client with a new session that is kept."""
        return self.connect(who, clean=False, more=[(P.SESSION_EXPIRY, secs), *more], **options)

    def resume(self, who: str = "kept", **options: Any) -> Client:
        """That client again."""
        return self.keep(who, present=True, **options)

    def reader(self, options: int = 1) -> Client:
        """A client that has subscribed to all topics of the scenario."""
        return self.connect().subscribe(self.all, options)

    def nothing_more(self, reader: Client, writer: Client | None = None) -> None:
        """The reader's next message is one that is published now."""
        (writer or self.connect()).publish(self.topic, "marker")
        reader.gets("marker")

    def in_time(self, since: float, seconds: float) -> None:
        """What follows holds only if less than so much has passed since that `time.monotonic()`."""
        if time.monotonic() - since >= seconds:
            raise TooSlow(f"more than {seconds} s have passed")

    def close(self) -> None:
        for link in self._links:
            link.close()


Play = Callable[..., None]


@dataclass(frozen=True)
class Scenario:
    """A function for one version, and the clauses that it shows."""

    name: str
    version: int
    ids: tuple[str, ...]
    play: Play
    given: tuple[object, ...]
    needs_token: bool

    def __str__(self) -> str:
        return f"[{PREFIXES[self.version]}{' '.join(self.ids)}] {self.name}"


SCENARIOS: list[Scenario] = []


def shows(v311: str, v5: str, *given: object, name: str = "", needs_token: bool = False) -> Callable[[Play], Play]:
    """Makes a function a scenario of each version for which it names ids. It gets a `Stage`, and what is `given`."""

    def register(play: Play) -> Play:
        told = name or " ".join([play.__name__, *map(str, given)])
        for version, ids in ((V311, v311), (V5, v5)):
            if ids:
                SCENARIOS.append(Scenario(told, version, tuple(ids.split()), play, given, needs_token))
        return play

    return register


def _judge(server: Server, scenario: Scenario, first_node: int) -> str | None:
    """What went wrong, with the place and the last packets."""
    for pace in PACES:
        stage = Stage(server, scenario.version, first_node, pace)
        try:
            return scenario.play(stage, *scenario.given)
        except TooSlow:
            continue
        except Exception as error:  # whatever it is, the other scenarios go on
            return "\n    ".join([str(error), *stage.log[-LOG_LINES:], *traceback.format_exc().splitlines()])
        finally:
            stage.close()
    return "the machine is too slow at every pace"


def run(server: Server, scenarios: list[Scenario]) -> None:
    """Plays them, prints a line for each, and fails with the ids of those that failed."""
    failed = []
    with ThreadPoolExecutor(AT_ONCE) as pool:
        judged = [pool.submit(_judge, server, scenario, place) for place, scenario in enumerate(scenarios)]
        for scenario, future in zip(scenarios, judged, strict=True):
            wrong = future.result()
            print(f"FAIL {scenario}: {wrong}" if wrong else f"ok {scenario}")
            failed += [str(scenario)] if wrong else []
    assert not failed, f"{len(failed)} of {len(scenarios)} scenarios: {'; '.join(failed)}"
