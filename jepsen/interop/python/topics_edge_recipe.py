"""The manual's recipe for a Mosquitto at the edge loses no message through outages of the link and of either side."""

import asyncio
import itertools
import re
import tempfile
from pathlib import Path

from clauses.wire import V311
from differential import deployment
from differential.connection import Connection, Message
from kit import case, equal, hub, main, runner
from kit_mosquitto import Mosquitto
from kit_topics import PASSWORD, make_client

PAGE = Path(__file__).resolve().parents[3] / "docs/mqtt/broker.md"
# The recipe's user name, and the first level of its topics.
PLANT = "plant-7"
# The hub sends orders, and the edge sends readings.
ORDERS, READINGS = "~/orders", "~/readings"
BATCH = 20
# More than Mosquitto queues by default.
LONG_BATCH = 1200
# The hub's default `maxPacketBytes`.
PACKET_BYTES_MAX = 2 << 20


def recipe(folder: str) -> str:
    """The recipe with this machine's values, and a short pause between connections."""
    found = re.search(r"A Mosquitto at the edge.*?^```\n(.*?)^```", PAGE.read_text(), re.DOTALL | re.MULTILINE)
    assert found, f"{PAGE} has no recipe"
    values = {
        "persistence_location": f"{folder}/",
        "address": "localhost:8883",
        "bridge_cafile": hub()["authority"],
        "remote_password": PASSWORD,
    }
    options = (line.partition(" ") for line in found[1].splitlines())
    return "".join(f"{name} {values.get(name, value)}\n" for name, _, value in options) + "restart_timeout 1 1\n"


class Plant:
    """A persistent session on each side collects what the other side publishes."""

    def __init__(self, edge: Mosquitto) -> None:
        hub_port = deployment.ports()[0]
        self.sources = {ORDERS: hub_port, READINGS: edge.port}
        self.targets = {ORDERS: edge.port, READINGS: hub_port}
        self.published: dict[str, list[str]] = {ORDERS: [], READINGS: []}
        self.received: dict[str, list[Message]] = {ORDERS: [], READINGS: []}
        self.numbers = itertools.count()

    async def send(self, topic: str, *payloads: str, retain: bool = False) -> None:
        sender = Connection("sender", PLANT, V311, [])
        await sender.open(self.sources[topic])
        await sender.publish(*(Message(topic, payload, 1, retain) for payload in payloads))
        await sender.hang_up()
        await sender.closed()

    async def publish(self, *topics: str, count: int = BATCH, retain: bool = False) -> None:
        for topic in topics:
            payloads = [str(next(self.numbers)) for _ in range(count)]
            await self.send(topic, *payloads, retain=retain)
            self.published[topic] += payloads

    async def collect(self, topic: str, after: str) -> None:
        """Waits for the newest message. All others must have arrived before it, at least once and in order."""
        inbox, wanted = self.received[topic], self.published[topic]
        collector = Connection("collector", PLANT, V311, inbox)
        if not await collector.open(self.targets[topic], clean=False):
            await collector.subscribe((topic, 1))
        await collector.until(f"{topic} after {after}", lambda: any(one.payload == wanted[-1] for one in inbox))
        await collector.hang_up()
        await collector.closed()
        found = list(dict.fromkeys(one.payload for one in inbox))
        equal(len(set(wanted) - set(found)), 0, f"lost {topic} after {after}")
        equal(found, wanted, f"{topic} after {after}")

    async def check(self, after: str) -> None:
        """The last messages are retained, so they arrive even if the bridge has lost its session."""
        for topic in (ORDERS, READINGS):
            await self.publish(topic, count=1, retain=True)
            await self.collect(topic, after)


async def outages(edge: Mosquitto) -> None:
    plant = Plant(edge)
    await plant.check("the start")

    await plant.publish(ORDERS, READINGS)
    runner.hold(relay="mqtt")
    runner.cut()
    await plant.publish(ORDERS, READINGS, count=LONG_BATCH)
    runner.release()
    await plant.check("an outage of the link")

    runner.hold(relay="mqtt")
    runner.cut()
    await plant.publish(READINGS)
    edge.stop()
    await plant.publish(ORDERS)
    runner.release()
    edge.start()
    await plant.check("a restart of the edge with waiting messages")

    await plant.publish(ORDERS, READINGS)
    runner.kill()
    await plant.publish(READINGS)
    runner.start()
    await asyncio.to_thread(deployment.wait_until_serving)
    await plant.check("a crash of the hub")

    await plant.send(READINGS, "x" * PACKET_BYTES_MAX)
    await plant.check("a message that is too large for the hub")


@case("topics.edge_recipe", "relayed/edge")
def edge_recipe() -> None:
    make_client(PLANT, f"{PLANT}/#", f"{PLANT}/#")
    deployment.prepare()
    with tempfile.TemporaryDirectory() as folder:
        edge = Mosquitto(recipe(folder))
        try:
            asyncio.run(outages(edge))
        finally:
            edge.end()


main()
