"""A campaign of faults against a bridge between three nodes and a real Mosquitto.

Each round injects every fault once, in a random order, while both sides publish. In the end, each acknowledged message
has arrived or is listed as undelivered, and both brokers retain the same values. `INTEROP_BRIDGE_ROUNDS` sets the
number of rounds, and `INTEROP_BRIDGE_SEED` repeats the choices of an earlier run.
"""

import contextlib
import os
import random
import signal
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from kit import WAIT_S, case, equal, expect, hub, main, runner, until
from kit_mosquitto import Mosquitto
from kit_topics import PASSWORD, Steady, make_client, named

NODES = 3
# The messages that one side publishes at once.
BURST = 60
# Mosquitto answers a larger payload with an error. It announces the limit of a packet when the bridge connects.
PAYLOAD_BYTES_MAX = 5000
PACKET_BYTES_MAX = 20000
# How long an outage or a wrong ACL lasts, so that the bridge meets it more than once.
FAULT_S = 3
# The bridge's lines in Mosquitto's ACL.
ALLOW_ALL = "topic readwrite #"
ALLOW_NO_EXPORTS = "topic read #"
ALLOW_SOME_EXPORTS = "topic read #\ntopic write out/0/#\ntopic write both/0/#"


class Message(NamedTuple):
    """A payload begins with the message's ID. An empty payload deletes a retained message."""

    topic: str
    payload: str
    retain: bool = False


class Side(NamedTuple):
    """Where a client connects."""

    port: int
    user: str
    is_hub: bool


@contextlib.contextmanager
def connected(side: Side, name: str, received: list[Message] | None = None, kept: bool = False) -> Iterator[Steady]:
    """A client that reconnects by itself, and appends its messages to `received`."""
    client = Steady(name, clean_session=not kept)
    client.username_pw_set(side.user, PASSWORD)
    if side.is_hub:
        client.tls_set(hub()["authority"])
    client.reconnect_delay_set(1, 2)
    if received is not None:
        client.on_message = lambda _client, _data, one: received.append(
            Message(one.topic, one.payload.decode(), bool(one.retain))
        )
    client.connect_async("localhost", side.port)
    client.loop_start()
    try:
        until(f"{name} is connected", client.is_connected)
        yield client
    finally:
        client.disconnect()
        client.loop_stop()


def subscribe(client: Steady) -> None:
    granted: list[Any] = []
    client.on_subscribe = lambda _client, _data, _id, codes: granted.extend(codes)
    client.subscribe("#", qos=1)
    equal(until("SUBACK", lambda: granted), [1], "the granted QoS")


def publish(side: Side, messages: list[Message]) -> None:
    """Returns when all messages are acknowledged."""
    acknowledged: set[int] = set()
    with connected(side, "publisher") as client:
        client.on_publish = lambda _client, _data, number: acknowledged.add(number)
        for message in messages:
            client.publish(message.topic, message.payload, qos=1, retain=message.retain)
        until("all messages are acknowledged", lambda: len(acknowledged) == len(messages))


def retained(side: Side) -> dict[str, str]:
    """The retained messages that arrive within a second. On a slow machine, some may be missing."""
    received: list[Message] = []
    with connected(side, named("snapshot"), received) as client:
        subscribe(client)
        time.sleep(1)
    return {message.topic: message.payload for message in received if message.retain}


def ids(messages: list[Message]) -> set[str]:
    return {message.payload.split()[0] for message in messages if message.payload}


class Campaign:
    """Topics below `out/` are exported, those below `in/` are imported, and those below `both/` go both ways."""

    def __init__(self, seed: int, acl: Path) -> None:
        self.random = random.Random(seed)
        self.name, self.user, self.acl = named("campaign"), named("campaign"), acl
        self.endpoint = f"/routing/endpoints/bridge:{self.name}"
        self.ports = runner.info()["ports"]
        # The node that clients and requests use.
        self.healthy = 0
        self.count = 0
        self.has_wide_filters = False
        self.exported: list[Message] = []
        self.imported: list[Message] = []
        self.refused: list[Message] = []
        make_client(self.user)
        self.write_acl(ALLOW_ALL)
        self.broker = Mosquitto(
            f"persistence true\npersistence_location {acl.parent}/\nacl_file {acl}\nmax_queued_messages 1000000\n"
            f"message_size_limit {PAYLOAD_BYTES_MAX}\nmax_packet_size {PACKET_BYTES_MAX}\n"
        )
        self.there = Side(self.broker.port, "app", is_hub=False)

    @property
    def here(self) -> Side:
        return Side(self.ports[self.healthy]["mqtt"], self.user, is_hub=True)

    def write_acl(self, lines: str) -> None:
        self.acl.write_text(f"user app\n{ALLOW_ALL}\nuser bridge\n{lines}\n", encoding="ascii")

    def allow(self, lines: str) -> None:
        self.write_acl(lines)
        self.broker.process.send_signal(signal.SIGHUP)

    def set_bridges(self, bridges: dict[str, Any]) -> None:
        request = {"method": "PUT", "path": "/hub/settings/mqtt-bridges", "headers": {"If-Match": "*"}}
        until("the setting is stored", lambda: runner.rest(body=bridges, **request)["status"] in (200, 201, 204))

    def get(self, path: str) -> dict[str, Any]:
        """A resource below the bridge's endpoint."""
        return expect("GET", self.endpoint + path) or {}

    def edit_filters(self) -> None:
        """Replaces all filters with others that match the same topics."""
        self.has_wide_filters = not self.has_wide_filters
        rest = "#" if self.has_wide_filters else "+/+"
        bridge = {
            "address": f"mqtt://127.0.0.1:{self.broker.port}",
            "username": "bridge",
            "to": [{"filter": f"{root}/{rest}"} for root in ("out", "both")],
            "from": [{"filter": f"{root}/{rest}"} for root in ("in", "both")],
        }
        self.set_bridges({self.name: bridge})

    def bridge_node(self, among: list[int]) -> int:
        """Waits until one of these nodes has the bridge's connection."""

        def is_connected(node: int) -> bool:
            url = f"http://127.0.0.1:{self.ports[node]['ops']}/metrics"
            with urllib.request.urlopen(url, timeout=WAIT_S) as response:
                lines = response.read().decode().splitlines()
            gauge = (one for one in lines if one.startswith("fleetline_mqtt_bridge_connected") and self.name in one)
            return any(float(line.split()[-1]) > 0 for line in gauge)

        return until("the bridge is connected", lambda: [node for node in among if is_connected(node)])[0]

    def message(self, topic: str, retain: bool = False, padding: int = 0) -> Message:
        self.count += 1
        return Message(topic, f"m{self.count} {'x' * padding}", retain)

    def burst(self, root: str) -> list[Message]:
        """Events, retained values and deletions, on a side's own topics and on the shared ones."""
        messages = []
        for _ in range(BURST):
            place = f"{self.random.choice((root, 'both'))}/{self.random.randrange(4)}"
            state = f"{place}/state{self.random.randrange(3)}"
            choices = (self.message(f"{place}/event"), self.message(state, retain=True), Message(state, "", True))
            messages += self.random.choices(choices, weights=(5, 4, 1))
        return messages

    def publish_here(self) -> None:
        messages = self.burst("out")
        publish(self.here, messages)
        self.exported += messages

    def publish_there(self) -> None:
        messages = self.burst("in")
        publish(self.there, messages)
        self.imported += messages

    def publish_on_both_sides(self) -> None:
        self.publish_there()
        self.publish_here()

    def publish_refused(self) -> None:
        """One export that Mosquitto answers with an error, and one that the bridge must not send."""
        sizes = {"out/0/camera": PAYLOAD_BYTES_MAX, "out/1/video": PACKET_BYTES_MAX}
        messages = [self.message(topic, padding=size) for topic, size in sizes.items()]
        publish(self.here, messages)
        self.refused += messages

    def choose_victim(self) -> tuple[int, list[int]]:
        """The bridge's node and the other nodes. Clients move to one of the others."""
        victim = self.bridge_node(list(range(NODES)))
        others = [node for node in range(NODES) if node != victim]
        self.healthy = self.random.choice(others)
        runner.target(node=self.healthy)
        return victim, others

    def pause_node(self) -> None:
        victim, others = self.choose_victim()
        process = runner.info()["processes"][victim]
        self.publish_on_both_sides()
        os.kill(process, signal.SIGSTOP)
        try:
            # These wait in the socket of the paused node, and the successor gets them too.
            self.publish_there()
            self.bridge_node(others)
            self.publish_on_both_sides()
        finally:
            os.kill(process, signal.SIGCONT)

    def kill_node(self) -> None:
        victim, _ = self.choose_victim()
        self.publish_on_both_sides()
        runner.kill(node=victim)
        self.publish_on_both_sides()
        runner.start(node=victim)

    def restart_mosquitto(self) -> None:
        self.publish_on_both_sides()
        self.broker.stop()
        self.publish_here()
        self.edit_filters()
        self.publish_here()
        time.sleep(FAULT_S)
        self.broker.start()

    def forbid_all_exports(self) -> None:
        self.allow(ALLOW_NO_EXPORTS)
        self.publish_on_both_sides()
        time.sleep(FAULT_S)
        self.allow(ALLOW_ALL)

    def forbid_some_exports_during_an_outage(self) -> None:
        self.broker.stop()
        self.write_acl(ALLOW_SOME_EXPORTS)
        self.publish_here()
        self.edit_filters()
        self.broker.start()
        self.bridge_node(list(range(NODES)))
        self.publish_on_both_sides()
        time.sleep(FAULT_S)
        self.allow(ALLOW_ALL)

    def run_round(self) -> None:
        faults: list[Callable[[], None]] = [
            self.pause_node,
            self.kill_node,
            self.restart_mosquitto,
            self.forbid_all_exports,
            self.forbid_some_exports_during_an_outage,
        ]
        self.random.shuffle(faults)
        for fault in faults:
            print(fault.__name__, flush=True)
            self.publish_refused()
            fault()
            self.publish_on_both_sides()

    def check_odd_imports(self) -> None:
        """The hub stores a message with too many user properties, and counts one whose topic is too long."""
        crowded = self.message("in/0/event")
        properties = ["-D", "publish", "user-property", "name", "value"] * 300
        common = ["mosquitto_pub", "-h", "127.0.0.1", "-p", str(self.broker.port), "-u", "app", "-V", "5", "-q", "1"]
        for arguments in (["-t", crowded.topic, *properties], ["-t", f"in/0/{'t' * 9000}"]):
            subprocess.run([*common, *arguments, "-m", crowded.payload], check=True, timeout=WAIT_S)
        self.imported.append(crowded)
        until("the import is counted as dropped", lambda: self.get("")["dropped"] > 0)

    def undelivered(self) -> set[str]:
        """The IDs of the waiting messages and the dead letters."""
        found, query = set[str](), ""
        while True:
            page = self.get(f"/dead-letters{query}")
            found |= {item["message"]["bodyText"].partition(" ")[0] for item in page["items"]}
            if not page["next"]:
                return found
            query = f"?from={page['next']}"

    def check_messages(self) -> None:
        at_hub: list[Message] = []
        at_mosquitto: list[Message] = []

        def unaccounted() -> dict[str, list[str]]:
            differences = {
                "missing at the hub": ids(self.imported) - ids(at_hub),
                "missing at Mosquitto": ids(self.exported) - ids(at_mosquitto),
                "wrongly listed, or not listed": self.undelivered() ^ ids(self.refused),
            }
            return {what: sorted(found)[:20] for what, found in differences.items() if found}

        with (
            connected(self.here, self.user, at_hub, kept=True),
            connected(self.there, self.user, at_mosquitto, kept=True),
        ):
            # This ends the pauses after the faults.
            expect("POST", f"{self.endpoint}/resume")
            with contextlib.suppress(AssertionError):
                until("every message is accounted for", lambda: not unaccounted())
            equal(unaccounted(), {}, "messages")

    def check_retained(self) -> None:
        published = self.exported + self.imported
        last = {one.topic: one.payload for one in published if one.retain and not one.topic.startswith("both/")}
        differences: dict[str, list[str]] = {}

        def agree() -> bool:
            here, there = retained(self.here), retained(self.there)
            differences.clear()
            for topic in here.keys() | there.keys() | last.keys():
                values = [here.get(topic, ""), there.get(topic, ""), last.get(topic, here.get(topic, ""))]
                if topic.startswith(("in/", "out/", "both/")) and len(set(values)) > 1:
                    differences[topic] = values
            return not differences

        with contextlib.suppress(AssertionError):
            until("both brokers retain the same values", agree)
        equal(differences, {}, "the values of the hub, of Mosquitto, and of the last publisher")

    def run(self, rounds: int) -> None:
        # These sessions collect all that arrives.
        for side in (self.here, self.there):
            with connected(side, self.user, kept=True) as client:
                subscribe(client)
        self.edit_filters()
        first = self.message("in/0/state0", retain=True)
        publish(self.there, [first])
        self.imported.append(first)
        until("the bridge has subscribed", lambda: first.topic in retained(self.here))
        for _ in range(rounds):
            self.run_round()
        self.check_odd_imports()
        self.check_messages()
        self.check_retained()


@case("cluster.topics.bridge_campaign", "cluster")
def bridge_campaign() -> None:
    """Every message is accounted for, and both brokers end with the same retained values."""
    seed = int(os.environ.get("INTEROP_BRIDGE_SEED") or random.randrange(1 << 32))
    print(f"INTEROP_BRIDGE_SEED={seed}", flush=True)
    with tempfile.TemporaryDirectory() as folder:
        campaign = Campaign(seed, Path(folder, "acl"))
        try:
            campaign.run(int(os.environ.get("INTEROP_BRIDGE_ROUNDS", "1")))
        finally:
            campaign.broker.end()
            campaign.set_bridges({})


main()
