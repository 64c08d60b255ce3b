"""The steps of a script for clients. `generator.py` chooses them, and `player.py` performs them."""

from dataclasses import dataclass
from typing import Literal

from clauses.wire import AS_PUBLISHED, NO_LOCAL, NO_RETAINED, RETAINED_IF_NEW, V5

from .connection import Message

# The first two levels of all topics. The hub may keep them in different partitions.
KEYS = ("~/a", "~/b")
# This client is always connected, and subscribes to all topics of its script.
WITNESS = "witness"
# The two members of a shared subscription, which are compared as one client.
WORKERS = "workers"
# The hub's `maxQueuedMessages` in this test.
QUEUE_MAX = 50
OPTIONS = {
    NO_LOCAL: "no-local",
    AS_PUBLISHED: "retain-as-published",
    RETAINED_IF_NEW: "retained-if-new",
    NO_RETAINED: "no-retained",
}


@dataclass(frozen=True)
class Subscribe:
    client: str
    filter: str
    # The QoS, and the options of MQTT 5.
    options: int

    def __str__(self) -> str:
        names = [name for bit, name in OPTIONS.items() if self.options & bit]
        return " ".join([f"{self.client} subscribes to {self.filter} qos={self.options & 3}", *names])


@dataclass(frozen=True)
class Connect:
    """It takes over the client's connection, if there is one."""

    client: str
    version: int
    node: int
    clean: bool
    # Whether the session outlives the connection.
    persistent: bool
    will: Message | None = None
    stalled: bool = False
    # Sent before any waiting message is acknowledged.
    subscribe: Subscribe | None = None

    def __str__(self) -> str:
        details = (
            f"{self.client} connects to node {self.node + 1} with MQTT {5 if self.version == V5 else '3.1.1'}",
            "clean start" * self.clean,
            "persistent" * self.persistent,
            self.will and f"will {self.will}",
            "stalled" * self.stalled,
            self.subscribe and f"and at once {self.subscribe}",
        )
        return ", ".join(filter(None, details))


@dataclass(frozen=True)
class Unsubscribe:
    client: str
    filter: str

    def __str__(self) -> str:
        return f"{self.client} unsubscribes from {self.filter}"


@dataclass(frozen=True)
class Publish:
    client: str
    messages: tuple[Message, ...]

    def __str__(self) -> str:
        more = f"; and {len(self.messages) - 4} more like that" if len(self.messages) > 4 else ""
        return f"{self.client} publishes {'; '.join(map(str, self.messages[:4]))}{more}"


@dataclass(frozen=True)
class Leave:
    client: str
    how: Literal["with DISCONNECT", "with DISCONNECT and its will", "without DISCONNECT"] = "with DISCONNECT"

    def __str__(self) -> str:
        return f"{self.client} leaves {self.how}"


@dataclass(frozen=True)
class Stall:
    """A stalled client neither processes nor acknowledges messages."""

    client: str

    def __str__(self) -> str:
        return f"{self.client} stalls"


@dataclass(frozen=True)
class Resume:
    client: str

    def __str__(self) -> str:
        return f"{self.client} resumes"


@dataclass(frozen=True)
class Visits:
    """For each message, a client connects, publishes and disconnects, without waiting for the broker to close."""

    connect: Connect
    messages: tuple[Message, ...]

    def __str__(self) -> str:
        return f"{len(self.messages)} times: {self.connect}; it publishes like {self.messages[0]}, and disconnects"


@dataclass(frozen=True)
class WorkersJoin:
    """Both workers connect with persistent sessions. They subscribe if their sessions are new."""

    version: int
    node: int
    filter: str
    qos: int

    def __str__(self) -> str:
        return f"the workers connect from node {self.node + 1} on, as members of {self.filter} qos={self.qos}"


@dataclass(frozen=True)
class WorkersLeave:
    def __str__(self) -> str:
        return "the workers leave with DISCONNECT"


Step = Connect | Subscribe | Unsubscribe | Publish | Leave | Stall | Resume | Visits | WorkersJoin | WorkersLeave


@dataclass(frozen=True)
class Script:
    """All scripts finish a part before any begins the next. No client is connected in between."""

    # Any shared subscription makes a cluster store the QoS 0 messages of its partitions, also those of other scripts.
    without_workers: list[Step]
    before_outage: list[Step]
    after_outage: list[Step]

    @property
    def steps(self) -> list[Step]:
        return self.without_workers + self.before_outage + self.after_outage

    @property
    def outage(self) -> int:
        """The number of steps before the outage."""
        return len(self.without_workers) + len(self.before_outage)

    def lines(self) -> list[str]:
        lines = [f"{number:3} {step}" for number, step in enumerate(self.steps)]
        lines.insert(self.outage, "    the hub restarts, and retention empties its log")
        return lines
