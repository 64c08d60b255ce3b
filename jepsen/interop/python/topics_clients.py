"""Free topics with further clients for Python: `aiomqtt`, `gmqtt`, and `pysparkplug` for plants with Sparkplug."""

import asyncio
import contextlib
import ssl
from typing import Any

import aiomqtt
import gmqtt
import pysparkplug as sparkplug
from pysparkplug import DataType, MessageType, Metric, QoS, Topic

from clauses.stage import Stage
from clauses.wire import V5
from kit import WAIT_S, Inbox, case, equal, hub, main, runner, until
from kit_topics import PASSWORD, make_client, named, new_server

COUNT = 50


def trusted() -> ssl.SSLContext:
    """Who trusts the hub's authority."""
    return ssl.create_default_context(cafile=hub()["authority"])


@case("topics.aiomqtt")
def with_aiomqtt() -> None:
    """Everything comes in order, also what a topic retains."""
    root = named("aio")
    make_client(root)

    async def run() -> None:
        options: Any = {"username": root, "password": PASSWORD, "tls_context": trusted()}
        async with (
            aiomqtt.Client("localhost", 8883, identifier=f"{root}-a", **options) as reader,
            aiomqtt.Client("localhost", 8883, identifier=f"{root}-b", **options) as writer,
        ):
            await writer.publish(f"{root}/state", "kept", qos=1, retain=True)
            await reader.subscribe(f"{root}/#", qos=2)
            sent = ["kept"] + [f"{qos}:{number}" for qos in (0, 1, 2) for number in range(COUNT)]
            for text in sent[1:]:
                await writer.publish(f"{root}/{text[0]}", text, qos=int(text[0]))
            come: list[str] = []
            async for message in reader.messages:
                come.append(bytes(message.payload).decode())
                if len(come) == len(sent):
                    break
            equal(come, sent, "messages")

    asyncio.run(asyncio.wait_for(run(), WAIT_S))


def with_gmqtt(version: int) -> None:
    root = named("gmqtt")
    make_client(root)

    async def connected(name: str) -> Any:
        client = gmqtt.Client(f"{root}-{name}")
        client.set_auth_credentials(root, PASSWORD)
        await client.connect("localhost", 8883, ssl=trusted(), version=version)
        return client

    async def run() -> None:
        reader, writer = await connected("a"), await connected("b")
        come: asyncio.Queue[tuple[str, str]] = asyncio.Queue()
        subscribed = asyncio.Event()

        async def on_message(_client: Any, topic: str, payload: bytes, _qos: int, _properties: Any) -> int:
            come.put_nowait((topic, payload.decode()))
            return 0

        reader.on_message = on_message
        reader.on_subscribe = lambda *_: subscribed.set()
        reader.subscribe(f"{root}/#", qos=1)
        await subscribed.wait()
        for qos in (0, 1, 2):
            sent = [(f"{root}/{qos}", str(number)) for number in range(COUNT)]
            for topic, text in sent:
                writer.publish(topic, text, qos=qos)
            equal([await come.get() for _ in sent], sent, f"messages of QoS {qos}")
        for client in (reader, writer):
            # Answers to the last messages may still come, which Python's TLS takes for an error.
            with contextlib.suppress(ssl.SSLError):
                await client.disconnect()

    asyncio.run(asyncio.wait_for(run(), WAIT_S))


@case("topics.gmqtt.v311")
def gmqtt_v311() -> None:
    """MQTT 3.1.1."""
    with_gmqtt(4)


@case("topics.gmqtt.v5")
def gmqtt_v5() -> None:
    """MQTT 5."""
    with_gmqtt(5)


class Plant:
    """A group of Sparkplug, and an application that follows it."""

    def __init__(self) -> None:
        self.group = named("plant")
        make_client(self.group)
        # Whose message it is, its kind, and its number or first value.
        self.inbox = Inbox()
        self.host = self.client("host")
        every = Topic(group_id=self.group, message_type="+", edge_node_id="#")
        self.host.subscribe(every, QoS.AT_LEAST_ONCE, lambda _client, message: self.inbox.put(message))
        self.subscribed = Inbox()
        self.host._client.on_subscribe = lambda *_: self.subscribed.put(None)  # noqa: SLF001 - nothing else tells
        self.host.connect("localhost", port=8883, blocking=False)
        self.subscribed.next("SUBACK")

    def client(self, name: str) -> sparkplug.Client:
        """A connection of its own."""
        authority = sparkplug.TLSConfig(ca_certs=hub()["authority"])
        options = sparkplug.ClientOptions(reconnection_delay_min=1, reconnection_delay_max=2)
        return sparkplug.Client(
            f"{self.group}-{name}",
            username=self.group,
            password=PASSWORD,
            transport_config=authority,
            client_options=options,
        )

    def edge(self) -> sparkplug.EdgeNode:
        """An edge node with a device."""
        edge = sparkplug.EdgeNode(self.group, "edge", [reading("load", 0)], self.client("edge"))
        edge.register(sparkplug.Device("pump", [reading("speed", 0)]))
        edge.connect("localhost", port=8883, blocking=False)
        return edge

    def next_is(self, kind: MessageType, sequence: int | None) -> None:
        """Fails unless this comes next."""
        message = self.inbox.next(str(kind))
        found = (message.topic.message_type, getattr(message.payload, "seq", None))
        equal(found, (kind, sequence), "the application's next message")


def reading(name: str, value: int) -> Metric:
    return Metric(timestamp=1, name=name, datatype=DataType.INT64, value=value)


def births_and_data(plant: Plant, edge: sparkplug.EdgeNode) -> None:
    """Births come first, and then data without a gap."""
    plant.next_is(MessageType.NBIRTH, 0)
    plant.next_is(MessageType.DBIRTH, 1)
    for number in range(2, 2 + COUNT):
        if number % 2:
            edge.update([reading("load", number)])
        else:
            edge.update_device("pump", [reading("speed", number)])
    for number in range(2, 2 + COUNT):
        plant.next_is(MessageType.NDATA if number % 2 else MessageType.DDATA, number)


@case("topics.sparkplug")
def with_sparkplug() -> None:
    """An application sees births, data and the death of an edge node in order, although all of them have QoS 0."""
    plant = Plant()
    edge = plant.edge()
    births_and_data(plant, edge)
    edge.disconnect()
    plant.next_is(MessageType.NDEATH, None)


@case("topics.sparkplug.aware")
def sparkplug_aware() -> None:
    """Who comes late finds the births as they were published, also with a filter that names no edge node."""
    plant = Plant()
    births_and_data(plant, edge := plant.edge())
    group = f"$sparkplug/certificates/spBv1.0/{plant.group}"
    make_client(late := named("late"), subscribe="$sparkplug/#")
    with contextlib.closing(Stage(new_server(), V5, 0, 1)) as s:
        for wanted in (f"{group}/#", f"{group}/+/edge/#"):
            reader = s.connect(user=late).subscribe(wanted)
            found = {birth.topic: birth.payload for birth in (reader.gets(retain=True) for _ in range(2))}
            equal(sorted(found), [f"{group}/DBIRTH/edge/pump", f"{group}/NBIRTH/edge"], "topics")
            metrics = sparkplug.DBirth.decode(found[f"{group}/DBIRTH/edge/pump"]).metrics
            equal([metric.name for metric in metrics], ["speed"], "what the device has")
    edge.disconnect()


@case("cluster.topics.sparkplug", "cluster")
def sparkplug_failover() -> None:
    """The edge's node is killed: its death is told, and it is born again at another node."""
    runner.target(node=0)
    plant = Plant()
    runner.target(node=1)
    edge = plant.edge()
    births_and_data(plant, edge)
    runner.target(node=2)
    runner.kill(node=1)

    def is_dead() -> bool:
        return plant.inbox.next("NDEATH").topic.message_type == MessageType.NDEATH

    until("the edge's death is told", is_dead)
    births_and_data(plant, edge)
    runner.start(node=1)
    edge.disconnect()
    plant.next_is(MessageType.NDEATH, None)


main()
