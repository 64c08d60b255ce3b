"""Makes a script for clients from a seed."""

import itertools
import random
from dataclasses import dataclass, field, replace

from clauses.wire import AS_PUBLISHED, NO_LOCAL, NO_RETAINED, RETAINED_IF_NEW, V5, V311

from .connection import ALL_PROPERTIES, Message
from .steps import (
    KEYS,
    QUEUE_MAX,
    Connect,
    Leave,
    Publish,
    Resume,
    Script,
    Stall,
    Step,
    Subscribe,
    Unsubscribe,
    Visits,
    WorkersJoin,
    WorkersLeave,
)

TOPICS = ("~/a/job", "~/a/job/1", "~/a/state", "~/b/job/1", "~/b/state")
FILTERS = (*TOPICS, "~/#", "~/a/#", "~/+/state", "~/+/job/#", "~/a/+", "~/+/+/+", "~/+/will/+")
SHARED_FILTERS = ("~/a/job/#", "~/+/job/+", "~/b/job/1")
ACTIONS_PER_PART = 6
# The hub delays a client after five takeovers in a row.
TAKEOVERS_MAX = 4
# The workers' queue must not overflow.
BURST_MAX = 4


@dataclass
class _Client:
    name: str
    version: int
    # Mosquitto 2.0 keeps these options when a subscription is repeated, so they are the same in all of a client's.
    options: int
    connection: Connect | None = None
    is_stalled: bool = False
    takeovers: int = 0
    # The subscriptions of its session, by filter.
    subscriptions: dict[str, Subscribe] = field(default_factory=dict)


class _Generator:
    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.numbers = itertools.count(1)
        self.steps: list[Step] = []
        self.clients = [self.new_client(name) for name in ("ann", "bob", "cat")]
        self.sensor = self.new_client("sensor")
        self.deleted: set[str] = set()
        shared = f"$share/{self.random.choice(('one', 'two'))}/{self.random.choice(SHARED_FILTERS)}"
        self.workers = WorkersJoin(self.random.choice((V311, V5)), 0, shared, self.random.choice((0, 1, 1, 2)))
        self.are_workers_connected = False

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def new_client(self, name: str) -> _Client:
        version = self.random.choice((V311, V5))
        options = self.random.choice((0, 0, NO_LOCAL, AS_PUBLISHED)) if version == V5 else 0
        return _Client(name, version, options)

    def message(self, client: _Client, topic: str, qos: int | None = None, retain: bool | None = None) -> Message:
        return Message(
            topic,
            f"{client.name}:{next(self.numbers)}",
            self.random.randrange(3) if qos is None else qos,
            self.chance(0.35) if retain is None else retain,
            ALL_PROPERTIES if client.version == V5 and self.chance(0.5) else "",
        )

    def will(self, client: _Client) -> Message:
        return self.message(client, f"{self.random.choice(KEYS)}/will/{client.name}")

    def connect(self, client: _Client, persistent: bool | None = None, stalled: bool = False) -> None:
        is_free = persistent is None
        persistent = self.chance(0.7) if is_free else persistent
        # MQTT 5 can also begin a persistent session anew, and resume a session for the last time.
        clean = self.chance(0.5) if is_free and client.version == V5 and self.chance(0.3) else not persistent
        if clean or (client.connection and not client.connection.persistent):
            client.subscriptions.clear()
        # With retain-as-published, a waiting message can't be told from the retained message of a subscription.
        repeats = client.subscriptions and not stalled and client.options != AS_PUBLISHED and self.chance(0.6)
        again = self.random.choice(list(client.subscriptions.values())) if repeats else None
        will = self.will(client) if self.chance(0.5) else None
        node = self.random.randrange(3)
        client.takeovers += client.connection is not None
        client.connection = Connect(client.name, client.version, node, clean, bool(persistent), will, stalled, again)
        client.is_stalled = stalled
        self.steps.append(client.connection)

    def activate(self, client: _Client) -> None:
        if not client.connection:
            self.connect(client)
        if client.is_stalled:
            client.is_stalled = False
            self.steps.append(Resume(client.name))

    def reconnect(self, client: _Client) -> None:
        if client.takeovers == TAKEOVERS_MAX:
            self.leave(client)
        self.connect(client)

    def leave(self, client: _Client) -> None:
        if not client.connection:
            return
        ways = [Leave(client.name), Leave(client.name, "without DISCONNECT")]
        ways += [Leave(client.name, "with DISCONNECT and its will")] * (client.version == V5)
        self.steps.append(self.random.choice(ways))
        if not client.connection.persistent:
            client.subscriptions.clear()
        client.connection, client.is_stalled = None, False

    def subscribe(self, client: _Client, wanted: str | None = None, qos: int | None = None) -> None:
        self.activate(client)
        known = list(client.subscriptions)
        wanted = wanted or self.random.choice(known if known and self.chance(0.3) else FILTERS)
        handling = self.random.choice((0, 0, 0, RETAINED_IF_NEW, NO_RETAINED)) if client.version == V5 else 0
        qos = self.random.choice((0, 1, 1, 2)) if qos is None else qos
        client.subscriptions[wanted] = Subscribe(client.name, wanted, qos | client.options | handling)
        self.steps.append(client.subscriptions[wanted])

    def unsubscribe(self, client: _Client) -> None:
        self.activate(client)
        unwanted = self.random.choice([*client.subscriptions, self.random.choice(FILTERS)])
        client.subscriptions.pop(unwanted, None)
        self.steps.append(Unsubscribe(client.name, unwanted))

    def publish(self, client: _Client) -> None:
        self.activate(client)
        topics = self.random.choices(TOPICS, k=self.random.randint(1, BURST_MAX))
        self.steps.append(Publish(client.name, tuple(self.message(client, topic) for topic in topics)))

    def delete(self, client: _Client) -> None:
        """Each topic is deleted once at most, because deletions have no payload that tells them apart."""
        if (topic := self.random.choice(TOPICS)) not in self.deleted:
            self.deleted.add(topic)
            self.activate(client)
            self.steps.append(Publish(client.name, (replace(self.message(client, topic, retain=True), payload=""),)))

    def stall(self, client: _Client) -> None:
        self.activate(client)
        client.is_stalled = True
        self.steps.append(Stall(client.name))

    def visit(self, client: _Client) -> None:
        cron = replace(client, name="cron")
        connect = Connect(cron.name, cron.version, self.random.randrange(3), False, True, self.will(cron))
        topic = self.random.choice(TOPICS)
        self.steps.append(Visits(connect, tuple(self.message(cron, topic, qos=1) for _ in range(BURST_MAX))))

    def toggle_workers(self, _: _Client | None = None) -> None:
        join = replace(self.workers, node=self.random.randrange(3))
        self.steps.append(WorkersLeave() if self.are_workers_connected else join)
        self.are_workers_connected ^= True

    def sense(self, *messages: Message) -> None:
        """Publishes on a new connection, which has used no other QoS."""
        self.leave(self.sensor)
        self.connect(self.sensor, persistent=False)
        self.steps.append(Publish(self.sensor.name, messages))

    def leave_backlog(self, client: _Client, count: int) -> None:
        """Messages wait for an offline client, between two retained values."""
        self.leave(client)
        self.connect(client, persistent=True)
        self.subscribe(client, "~/a/#", qos=self.random.choice((1, 2)))
        self.leave(client)
        flood = [self.message(self.sensor, "~/a/meter", qos=1, retain=False) for _ in range(count)]
        first, last = (self.message(self.sensor, "~/a/state", qos=1, retain=True) for _ in range(2))
        self.sense(first, *flood, last)

    def catch_up(self, client: _Client) -> None:
        """QoS 0 messages arrive while a client is behind."""
        self.leave_backlog(client, 8)
        self.connect(client, persistent=True, stalled=True)
        self.send_readings()
        self.activate(client)

    def send_readings(self, _: _Client | None = None) -> None:
        """These messages can bypass the log."""
        topics = self.random.choices(TOPICS, k=BURST_MAX)
        self.sense(*(self.message(self.sensor, topic, qos=0, retain=False) for topic in topics))

    def act(self, has_workers: bool) -> None:
        weights = {
            self.publish: 10,
            self.subscribe: 6,
            self.reconnect: 4,
            self.leave: 4,
            self.toggle_workers: 4 * has_workers,
            self.send_readings: 2,
            self.stall: 2,
            self.unsubscribe: 1,
            self.delete: 1,
            self.visit: 0.5,
        }
        for action in self.random.choices(list(weights), list(weights.values()), k=ACTIONS_PER_PART):
            action(self.random.choice(self.clients))

    def end_part(self) -> list[Step]:
        for client in (*self.clients, self.sensor):
            self.leave(client)
        if self.are_workers_connected:
            self.toggle_workers()
        steps, self.steps = self.steps, []
        return steps

    def script(self) -> Script:
        for client in self.clients[:2]:
            self.subscribe(client)
        self.act(has_workers=False)
        if self.chance(0.4):
            self.catch_up(self.random.choice(self.clients))
        without_workers = self.end_part()
        self.act(has_workers=True)
        if self.chance(0.25):
            self.leave_backlog(self.clients[0], QUEUE_MAX + 5)
        before_outage = self.end_part()
        for client in self.clients:
            if client.subscriptions and self.chance(0.7):
                self.connect(client, persistent=True)
        self.act(has_workers=True)
        # Whatever still waits is collected, and a new subscription shows the retained messages.
        for client in self.clients:
            if client.subscriptions and not client.connection:
                self.connect(client, persistent=True)
            if client.connection:
                self.activate(client)
        if not self.are_workers_connected:
            self.toggle_workers()
        self.sense(*(self.message(self.sensor, f"{key}/job/1", qos=1, retain=False) for key in KEYS))
        self.steps.append(Subscribe(self.sensor.name, "~/#", 2))
        return Script(without_workers, before_outage, self.end_part())


def generate(seed: int) -> Script:
    return _Generator(seed).script()
