"""Free topics with `paho-mqtt`, `mosquitto_pub` and `mosquitto_sub`, as against any MQTT broker."""

import json
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, Self

import paho.mqtt.client as mqtt
import requests
from azure.eventhub import TransportType
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from paho.mqtt.subscribeoptions import SubscribeOptions

from kit import WAIT_S, Inbox, case, equal, expect, hub, main, runner, until
from kit_device import new_device
from kit_events import Reading, send
from kit_events import client as events_client
from kit_mosquitto import Mosquitto
from kit_topics import PASSWORD, Steady, make_client, named

V311, V5 = mqtt.MQTTv311, mqtt.MQTTv5


class Client:
    """A connection of paho, and what has come to it."""

    def __init__(self, name: str, version: int = V311, kept: bool = False, **options: Any) -> None:
        self.inbox, self.connected, self.acked = Inbox(), Inbox(), Inbox()
        own = {} if version == V5 else {"clean_session": not kept}
        self.mqtt = Steady(name, protocol=version, **own)
        port = options.pop("port", 8883)
        if port == 8883:
            self.mqtt.tls_set(hub()["authority"])
        self.mqtt.username_pw_set(options.pop("user", name), options.pop("password", PASSWORD))
        if will := options.pop("will", None):
            self.mqtt.will_set(*will)
        self.mqtt.on_connect = self._on_connect
        self.mqtt.on_message = lambda _client, _data, message: self.inbox.put(message)
        self.mqtt.on_subscribe = lambda _client, _data, _id, codes, *_more: self.acked.put(
            [getattr(code, "value", code) for code in codes]
        )
        if version == V5:
            properties = Properties(PacketTypes.CONNECT)
            properties.SessionExpiryInterval = 600 if kept else 0
            for key in [key for key in options if key[0].isupper()]:
                setattr(properties, key, options.pop(key))
            options = {"clean_start": not kept, "properties": properties}
        self.mqtt.connect("localhost", port, keepalive=options.pop("keepalive", 30), **options)
        self.mqtt.loop_start()

    def _on_connect(self, _client: object, _data: object, flags: object, code: Any, told: object = None) -> None:
        self.told = told
        self.connected.put((int(getattr(code, "value", code)), flags))

    def opened(self) -> Self:
        """The client, once it is let in."""
        equal(self.connected.next("CONNACK")[0], 0, "CONNACK")
        return self

    def subscribe(self, topic: str, qos: int = 1, **options: Any) -> list[int]:
        """Subscribes. Gives the codes of SUBACK."""
        self.mqtt.subscribe(topic, **(options or {"qos": qos}))
        return list(self.acked.next("SUBACK"))

    def publish(self, topic: str, payload: str, qos: int = 1, **options: Any) -> None:
        """Publishes, and waits until it is acknowledged."""
        self.mqtt.publish(topic, payload, qos=qos, **options).wait_for_publish(WAIT_S)

    def texts(self, count: int) -> list[str]:
        """The next messages."""
        return [self.inbox.next(f"message {number}").payload.decode() for number in range(count)]

    def end(self) -> None:
        """Says good-bye."""
        self.mqtt.disconnect()
        self.mqtt.loop_stop()

    def vanish(self) -> None:
        """The connection breaks without a good-bye."""
        self.mqtt._sock_close()  # noqa: SLF001 - paho has no other way
        self.mqtt.loop_stop(force=True)


@case("topics.paho.qos")
def every_qos() -> None:
    """Each QoS, each version, exact filters and wildcards: everything comes, in order, once."""
    root = named("qos")
    make_client(f"{root}-a")
    make_client(f"{root}-b")
    for version in (V311, V5):
        reader, writer = Client(f"{root}-a", version).opened(), Client(f"{root}-b", version).opened()
        for qos in (0, 1, 2):
            equal(reader.subscribe(f"{root}/+/{qos}", qos), [qos], "SUBACK")
            for number in range(50):
                writer.mqtt.publish(f"{root}/{version}/{qos}", str(number), qos=qos)
            equal(reader.texts(50), [str(number) for number in range(50)], f"messages of QoS {qos}")
        writer.publish(f"{root}/{version}/x/1", "another level")
        writer.publish(f"{root}/{version}/1", "the last")
        equal(reader.texts(1), ["the last"], "what doesn't match")
        reader.end()
        writer.end()


@case("topics.paho.retained")
def retained() -> None:
    """The last retained message of each topic comes to who subscribes later, until it is removed."""
    root = named("kept")
    make_client(root)
    client = Client(root).opened()
    for topic, text in (("a", "old"), ("a", "new"), ("b/c", "deep"), ("d", "gone"), ("d", "")):
        client.publish(f"{root}/{topic}", text, retain=True)
    client.subscribe(f"{root}/#")
    found = {message.topic.removeprefix(root): message for message in (client.inbox.next("retained") for _ in range(2))}
    equal({topic: message.payload for topic, message in found.items()}, {"/a": b"new", "/b/c": b"deep"}, "retained")
    assert all(message.retain for message in found.values())
    client.publish(f"{root}/a", "live", retain=True)
    live = client.inbox.next("live")
    equal((live.payload, live.retain), (b"live", False), "a message that comes as it is published")
    # Each subscription asks for them again.
    client.subscribe(f"{root}/a")
    equal((again := client.inbox.next("again")).payload, b"live", "retained")
    assert again.retain
    for number in range(3000):
        client.mqtt.publish(f"{root}/many/{number}", "x" * 100, retain=True)
    client.publish(f"{root}/many/end", "x", retain=True)
    client.end()
    other = Client(root, V5).opened()
    other.subscribe(f"{root}/many/#", 0)
    equal(len({other.inbox.next("one of many").topic for _ in range(3001)}), 3001, "topics")
    other.end()


@case("topics.paho.will")
def will() -> None:
    """A will is published when the connection breaks, and not after a good-bye."""
    root = named("will")
    make_client(f"{root}-a")
    make_client(f"{root}-b")
    reader = Client(f"{root}-a").opened()
    reader.subscribe(f"{root}/#")
    Client(f"{root}-b", will=(f"{root}/polite", "never", 1)).opened().end()
    Client(f"{root}-b", will=(f"{root}/broken", "gone", 1)).opened().vanish()
    equal(reader.texts(1), ["gone"], "will")
    # Another connection with its name takes the session: the first one's will is due.
    first = Client(f"{root}-b", will=(f"{root}/taken", "taken over", 1)).opened()
    first.mqtt.loop_stop()
    second = Client(f"{root}-b").opened()
    equal(reader.texts(1), ["taken over"], "will of a connection that was taken over")
    second.end()
    reader.end()


@case("topics.paho.sessions")
def sessions() -> None:
    """A session that is kept gets what was published while its client was away, once."""
    root = named("session")
    make_client(f"{root}-a")
    make_client(f"{root}-b")
    writer = Client(f"{root}-b").opened()
    for version in (V311, V5):
        topic = f"{root}/{version}"
        Client(f"{root}-a", version).opened().end()
        reader = Client(f"{root}-a", version, kept=True).opened()
        reader.subscribe(f"{topic}/#", 2)
        writer.publish(f"{topic}/1", "while it is there", 2)
        equal(reader.texts(1), ["while it is there"], "at first")
        reader.end()
        texts = [f"missed {number}" for number in range(200)]
        for number, text in enumerate(texts):
            writer.mqtt.publish(f"{topic}/{number % 7}", text, qos=1 + number % 2)
        writer.publish(f"{topic}/0", "not kept", 0)
        writer.publish(f"{topic}/0", "the end")
        reader = Client(f"{root}-a", version, kept=True)
        code, flags = reader.connected.next("CONNACK")
        equal((code, flags["session present"]), (0, 1), "CONNACK")
        equal(sorted(reader.texts(201)), sorted([*texts, "the end"]), "what was missed")
        writer.publish(f"{topic}/1", "live again")
        equal(reader.texts(1), ["live again"], "afterwards")
        reader.end()
    writer.end()


@case("topics.paho.many_filters")
def many_filters() -> None:
    """A persistent session holds more subscriptions than fit into one document, and the session list counts them."""
    root = named("many")
    make_client(root)
    client = Client(root, V5, kept=True).opened()
    filters = [f"{root}/{number}/{'x' * 200}" for number in range(1500)]
    for start in range(0, len(filters), 500):
        client.mqtt.subscribe([(one, SubscribeOptions(qos=1)) for one in filters[start : start + 500]])
        equal(client.acked.next("SUBACK"), [1] * 500, "codes")
    client.end()
    expect("POST", f"/hub/mqtt/publish?topic={filters[0]}", body="still here")
    rows = expect("GET", f"/hub/mqtt/sessions?from={root}")
    assert rows, "no session is listed"
    row = rows[0]
    equal((row["subscriptionCount"], len(row["subscriptions"])), (1500, 1000), "the session's row")
    client = Client(root, V5, kept=True).opened()
    equal(client.texts(1), ["still here"], "message")
    client.end()


@case("topics.paho.operator")
def operator() -> None:
    """An operator disconnects a client and deletes its session. Removing a login deletes its sessions."""
    root = named("operated")
    make_client(root)
    path = f"/hub/mqtt/sessions/{root}%2F7"
    client = Client(f"{root}/7", kept=True, user=root).opened()
    for method, suffix, present in (("POST", "/disconnect", 1), ("DELETE", "", 0)):
        expect(method, path + suffix, wanted=(204,))
        code, flags = client.connected.next("CONNACK")
        equal((code, flags["session present"]), (0, present), f"CONNACK after {method}")
    client.end()
    expect("GET", path, wanted=(405,))
    expect("DELETE", f"/hub/mqtt/clients/{root}")
    expect("DELETE", path, wanted=(404,))


@case("topics.paho.properties")
def properties() -> None:
    """What MQTT 5 says beside a message arrives; options of subscriptions count."""
    root = named("five")
    make_client(root)
    client = Client(root, V5).opened()
    named_id = Properties(PacketTypes.SUBSCRIBE)
    named_id.SubscriptionIdentifier = 7
    client.mqtt.subscribe(f"{root}/#", options=SubscribeOptions(qos=1, retainAsPublished=True), properties=named_id)
    client.acked.next("SUBACK")
    sent = Properties(PacketTypes.PUBLISH)
    sent.UserProperty = [("a", "1"), ("a", "2"), ("b", "ü")]
    sent.ContentType, sent.ResponseTopic, sent.CorrelationData = "text/plain", f"{root}/answer", b"\x00\xff"
    sent.MessageExpiryInterval, sent.PayloadFormatIndicator = 300, 1
    client.publish(f"{root}/ask", "?", properties=sent, retain=True)
    got = client.inbox.next("message")
    equal(got.properties.UserProperty, sent.UserProperty, "user properties")
    equal(
        (got.properties.ContentType, got.properties.ResponseTopic, got.properties.CorrelationData),
        ("text/plain", f"{root}/answer", b"\x00\xff"),
        "properties",
    )
    equal((got.properties.SubscriptionIdentifier, got.retain), ([7], True), "what the subscription asked for")
    assert 290 <= got.properties.MessageExpiryInterval <= 300
    client.mqtt.subscribe(f"{root}/own", options=SubscribeOptions(qos=1, noLocal=True))
    client.acked.next("SUBACK")
    client.mqtt.unsubscribe(f"{root}/#")
    client.publish(f"{root}/own", "to others alone")
    alias = Properties(PacketTypes.PUBLISH)
    alias.TopicAlias = 3
    client.subscribe(f"{root}/long/name")
    client.publish(f"{root}/long/name", "first", properties=alias)
    client.publish("", "by its alias", properties=alias)
    equal(client.texts(2), ["first", "by its alias"], "aliases, and nothing of its own")
    client.end()


@case("topics.paho.rights")
def rights() -> None:
    """A client may do what it was given, and nobody comes in with a wrong password."""
    root = named("rights")
    make_client(root, publish=f"{root}/out/%c", subscribe=f"{root}/in/#")
    client = Client(root, V5).opened()
    equal(client.subscribe(f"{root}/out/#"), [0x87], "SUBACK for what it may have nothing of")
    equal(client.subscribe(f"{root}/in/+"), [1], "SUBACK for what it may")
    equal(client.subscribe("$share/group/#"), [0x87], "SUBACK for a share of everything")
    client.end()
    equal(Client(root, password="wrong").connected.next("CONNACK")[0], 4, "a wrong password")
    equal(Client("nobody", user="nobody").connected.next("CONNACK")[0], 4, "an unknown name")
    expect("DELETE", f"/hub/mqtt/clients/{root}")
    equal(Client(root).connected.next("CONNACK")[0], 4, "a client that was removed")


@case("cluster.topics.paho.narrowed", "cluster")
@case("topics.paho.narrowed")
def narrowed() -> None:
    """A filter wider than a client's rights brings only what lies within both: retained, at once, after an absence."""
    for version, wide in ((V311, "#"), (V5, "+/site/+/state")):
        root = named("narrowed")
        make_client(root, subscribe=f"{root}/site/own/#")
        make_client(f"{root}-writer")
        own, other = f"{root}/site/own/state", f"{root}/site/other/state"
        writer, reader = Client(f"{root}-writer").opened(), Client(root, version, kept=True).opened()
        writer.publish(other, "secret", retain=True)
        writer.publish(own, "retained", retain=True)
        equal(reader.subscribe(wide), [1], f"SUBACK for {wide}")
        equal(reader.subscribe(f"$share/group/{wide}"), [0x87 if version == V5 else 0x80], "SUBACK for a share of it")
        equal(reader.texts(1), ["retained"], "what topics retain")
        # A connection that has stored nothing, so that QoS 0 takes its own way.
        quick = Client(f"{root}-quick", user=f"{root}-writer").opened()
        for qos in (0, 1, 2):
            quick.publish(other, "secret", qos)
            quick.publish(own, "live", qos)
            equal(reader.texts(1), ["live"], f"messages of QoS {qos}")
        reader.end()
        writer.publish(other, "secret")
        if wide != "#":
            writer.publish(f"{root}/site/own/mode", "allowed, but not asked for")
        writer.publish(own, "meanwhile")
        reader = Client(root, version, kept=True).opened()
        # What paho hadn't acknowledged before its end comes again.
        while (text := reader.texts(1)[0]) == "live":
            pass
        equal(text, "meanwhile", "what came while it was away")
        for client in (reader, writer, quick):
            client.end()


@case("topics.paho.shared")
def shared() -> None:
    """Members of a shared subscription divide its messages; others get the messages that a member leaves behind."""
    root = named("shared")
    names = [f"{root}-{number}" for number in range(4)]
    for name in names:
        make_client(name)
    writer = Client(names[0]).opened()
    versions = zip(names[1:], (V311, V5, V5), strict=True)
    workers = [Client(name, version, kept=True).opened() for name, version in versions]
    for worker in workers:
        equal(worker.subscribe(f"$share/workers/{root}/+/job", 2), [2], "SUBACK")
    sent = [f"{number % 30}:{number}" for number in range(900)]
    got: list[list[str]] = [[] for _ in workers]

    def publish(texts: list[str]) -> None:
        for text in texts:
            writer.mqtt.publish(f"{root}/{text.split(':')[0]}/job", text, qos=1)

    def has_come(texts: list[str]) -> None:
        def all_there() -> bool:
            for worker, own in zip(workers, got, strict=False):
                while not worker.inbox.empty():
                    own.append(worker.inbox.next("message").payload.decode())
            return {text for own in got for text in own} >= set(texts)

        until("everything has come", all_there)

    publish(sent)
    has_come(sent)
    equal(sorted(text for own in got for text in own), sorted(sent), "each message, once")
    assert all(len(own) > 50 for own in got), f"messages of each member: {[len(own) for own in got]}"
    for own in got:
        for topic in range(30):
            numbers = [int(text.split(":")[1]) for text in own if text.startswith(f"{topic}:")]
            equal(numbers, sorted(numbers), "order of a topic")
    # One goes: the others have all. Then all are away: what comes waits.
    workers.pop().vanish()
    got.pop()
    more = [f"{number % 30}:{number}" for number in range(900, 1000)]
    publish(more)
    has_come(more)
    for worker in workers:
        worker.end()
    late = [f"{number % 30}:{number}" for number in range(1000, 1100)]
    publish(late)
    writer.publish(f"{root}/0/other", "matches nothing")
    workers[:] = [Client(names[1], V311, kept=True).opened()]
    has_come(late)
    workers[0].mqtt.unsubscribe(f"$share/workers/{root}/+/job")
    workers[0].end()
    writer.end()


@case("topics.paho.responses")
def responses() -> None:
    """A client that asks is told where it may have answers sent to, if it has such a place."""
    asker, other = named("asker"), named("other")
    make_client(asker, "#", "clients/%u/#")
    make_client(other, "#", f"{other}/#")
    for name, place in ((asker, f"clients/{asker}/response"), (other, None)):
        client = Client(name, V5, RequestResponseInformation=1).opened()
        equal(getattr(client.told, "ResponseInformation", None), place, "response information")
        client.end()


@case("cluster.topics.paho.zigbee2mqtt", "cluster")
@case("topics.paho.zigbee2mqtt")
def zigbee2mqtt() -> None:
    """A tree as zigbee2mqtt has it: names with blanks and slashes, a large list of devices, commands, and a will."""
    base = named("zigbee2mqtt")
    make_client(base)
    devices = ["0x00158d0001a2b3c4", "Küche Lampe", "upstairs/bath/sensor", *(f"plug {at}" for at in range(100))]
    state = f"{base}/bridge/state"
    bridge = Client(base, V5, will=(state, "offline", 1, True)).opened()
    bridge.subscribe(f"{base}/#", options=SubscribeOptions(qos=1, noLocal=True))
    retained = {f"{base}/{device}": json.dumps({"state": "OFF", "name": device}) for device in devices}
    retained |= {f"{base}/{device}/availability": "online" for device in devices}
    # Each device with all that it can.
    retained[f"{base}/bridge/devices"] = json.dumps([{"name": device, "exposes": "x" * 5000} for device in devices])
    retained[state] = "online"
    for topic, text in retained.items():
        bridge.publish(topic, text, retain=True)
    home = Client(f"{base}-home", user=base).opened()
    home.subscribe(f"{base}/#")
    come = (home.inbox.next("what is retained") for _ in retained)
    equal({message.topic: message.payload.decode() for message in come}, retained, "what is retained")
    home.publish(f"{base}/upstairs/bath/sensor/set", "ON", qos=0)
    equal(bridge.inbox.next("a command").topic, f"{base}/upstairs/bath/sensor/set", "topic")
    bridge.vanish()
    equal(home.texts(2), ["ON", "offline"], "the command, and the will")
    home.end()


@case("topics.mosquitto.pub_sub")
def command_line() -> None:
    """`mosquitto_sub` prints what `mosquitto_pub` sends, each with a line of options."""
    root = named("mosq")
    make_client(root)
    common = ["-h", "localhost", "-p", "8883", "--cafile", hub()["authority"], "-u", root, "-P", PASSWORD]
    publish = ["mosquitto_pub", *common, "-q", "2", "-r", "-t", f"{root}/door", "-m", "open"]
    subprocess.run(publish, check=True, timeout=WAIT_S)
    for version in ("mqttv311", "mqttv31"):
        subscribe = ["mosquitto_sub", *common, "-V", version, "-q", "2", "-C", "1", "-v", "-t", f"{root}/#"]
        done = subprocess.run(subscribe, capture_output=True, text=True, check=False, timeout=WAIT_S)
        equal((done.returncode, done.stdout), (0, f"{root}/door open\n"), f"mosquitto_sub, {version}: {done.stderr}")


@case("cluster.topics.paho.failover", "cluster")
def failover() -> None:
    """Node after node dies and comes back under publishers and readers: everything comes, and QoS 2 once."""
    root = named("failover")
    names = [f"{root}-{number}" for number in range(4)]
    for name in names:
        make_client(name)
    nodes = runner.info()["nodes"]
    clients = []
    for number, name in enumerate(names):
        runner.target(node=number % nodes)
        clients.append(Client(name, kept=True).opened())
    readers, writers = clients[:2], clients[2:]
    for reader in readers:
        reader.subscribe(f"{root}/#", 2)
    sent: list[str] = []

    def publish(count: int) -> None:
        for _ in range(count):
            for qos, writer in enumerate(writers, 1):
                text = f"{qos}:{len(sent)}"
                writer.mqtt.publish(f"{root}/{qos}/{len(sent) % 5}", text, qos=qos)
                sent.append(text)

    for node in range(nodes):
        publish(150)
        runner.target(node=(node + 1) % nodes)
        runner.kill(node=node)
        publish(150)
        runner.start(node=node)
    twice: list[list[tuple[str, list[int]]]] = []
    for reader in readers:
        got: list[str] = []

        def all_there(inbox: Inbox = reader.inbox, got: list[str] = got) -> bool:
            while not inbox.empty():
                got.append(inbox.next("message").payload.decode())
            return set(got) >= set(sent)

        until("everything has come", all_there)
        once = [text for text in got if text.startswith("2:")]
        places = [(text, [at for at, other in enumerate(got) if other == text]) for text in sorted(set(once))]
        twice.append([found for found in places if len(found[1]) > 1])
    equal(twice, [[], []], "messages of QoS 2 that came again, by reader, with their places")


@case("cluster.topics.paho.shared", "cluster")
def shared_failover() -> None:
    """Node after node dies, also the one that gives a share's messages: each comes to somebody."""
    root = named("shared")
    names = [f"{root}-{number}" for number in range(4)]
    for name in names:
        make_client(name)
    nodes = runner.info()["nodes"]
    clients = []
    for number, name in enumerate(names):
        runner.target(node=number % nodes)
        clients.append(Client(name, V5, kept=True).opened())
    writer, workers = clients[0], clients[1:]
    for worker in workers:
        worker.subscribe(f"$share/workers/{root}/#", 1)
    sent: list[str] = []
    got: list[str] = []

    def publish(count: int) -> None:
        for _ in range(count):
            writer.mqtt.publish(f"{root}/{len(sent) % 20}", str(len(sent)), qos=1)
            sent.append(str(len(sent)))

    for node in range(nodes):
        publish(150)
        runner.target(node=(node + 1) % nodes)
        runner.kill(node=node)
        publish(150)
        runner.start(node=node)

    def all_there() -> bool:
        for worker in workers:
            while not worker.inbox.empty():
                got.append(worker.inbox.next("message").payload.decode())
        return set(got) >= set(sent)

    until("everything has come", all_there)


@case("topics.paho.changed_client")
def changed_client() -> None:
    """A client that gets other rights, or is removed, has none of its old ones any more: its connection ends."""
    root = named("changed")
    make_client(root, f"{root}/#", f"{root}/#")
    client = Client(root, V5, kept=True).opened()
    equal(client.subscribe(f"{root}/a/+"), [1], "SUBACK")
    equal(client.subscribe(f"{root}/b"), [1], "SUBACK")
    make_client(root, f"{root}/#", f"{root}/b")
    client.opened()
    client.publish(f"{root}/a/1", "not any more")
    client.publish(f"{root}/b", "still")
    equal(client.texts(1), ["still"], "what it may have")
    expect("DELETE", f"/hub/mqtt/clients/{root}")
    equal(client.connected.next("CONNACK")[0], 134, "CONNACK")
    client.end()


@case("topics.paho.certificate")
def certificate() -> None:
    """A certificate stands for the password, and for the name too; another one doesn't."""
    name = named("cert")
    good, other = runner.certificate(name=name), runner.certificate(name=f"{name}-other")
    body = {"publish": ["#"], "subscribe": ["#"], "thumbprints": [good["sha256"].lower()]}
    expect("PUT", f"/hub/mqtt/clients/{name}", body=body)
    for shown, user, code in ((good, name, 0), (good, None, 0), (other, name, 5), (None, name, 5)):
        client = mqtt.Client(f"{name}-id")
        client.tls_set(hub()["authority"], **({"certfile": shown["cert"], "keyfile": shown["key"]} if shown else {}))
        if user:
            client.username_pw_set(user)
        codes = Inbox()
        client.on_connect = lambda _client, _data, _flags, code, codes=codes: codes.put(code)
        client.connect("localhost", 8883)
        client.loop_start()
        found = codes.next("CONNACK")
        equal(found == 0, code == 0, f"CONNACK {found} of {user} with {shown and shown['cert']}")
        client.disconnect()
        client.loop_stop()


@case("topics.paho.devices")
def devices() -> None:
    """What devices send is in topics of the hub's own, for who asks for them by name; in a kept session also later."""
    root = named("dash")
    body = {"password": PASSWORD, "publish": [], "subscribe": ["#", "$hub/devices/#"]}
    expect("PUT", f"/hub/mqtt/clients/{root}", body=body)
    device = new_device("telemetry")
    topic = f"$hub/devices/{device['deviceId']}/messages"
    all_topics = Client(root, V5).opened()
    all_topics.subscribe("#")
    kept = Client(f"{root}-kept", kept=True, user=root).opened()
    equal(kept.subscribe(topic), [1], "SUBACK")
    live = Client(f"{root}-live", V5, user=root).opened()
    equal(live.subscribe("$hub/devices/+/messages"), [1], "SUBACK")
    send(device, "first")
    message = live.inbox.next("live")
    while message.topic != topic:
        message = live.inbox.next("live")
    equal(message.payload, b"first", "message")
    equal(kept.texts(1), ["first"], "message")
    kept.end()
    send(device, "while it is away")
    kept = Client(f"{root}-kept", kept=True, user=root).opened()
    equal(kept.texts(1), ["while it is away"], "message")
    while not all_topics.inbox.empty():
        other = all_topics.inbox.next("of another case").topic
        assert not other.startswith("$"), f"# matches {other}"
    for client in (all_topics, kept, live):
        client.end()


@case("topics.events", "lone")
def as_event_hub() -> None:
    """Topics are an event hub for `azure-eventhub`: what matches, in order, with the topic as partition key."""
    root, name = named("machine"), named("hub")
    make_client(root)
    setting = {name: [f"{root}/+/state", f"{root}/all/#"]}
    expect("PUT", "/hub/settings/topic-streams", body=setting, headers={"If-Match": "*"})
    consumer = events_client(TransportType.Amqp, changes={"EntityPath": name})
    reading = Reading(consumer, None, starting_position="-1")
    writer = Client(root).opened()
    telemetry = new_device("topics")
    send(telemetry, "of a device")
    for number in range(100):
        writer.publish(f"{root}/{number % 3}/state", str(number))
        writer.publish(f"{root}/{number % 3}/other", "not wanted")
    found: dict[str, list[str]] = {}
    for _ in range(100):
        event = reading.events.next("an event")
        found.setdefault(event.partition_key.decode(), []).append(event.body_as_str())
    wanted = {f"{root}/{key}/state": [str(number) for number in range(key, 100, 3)] for key in range(3)}
    equal(found, wanted, "events by partition key")
    reading.close()
    writer.end()


@case("topics.paho.groups", "lone")
def groups() -> None:
    """What a client is decides what it may do; whoever loses a right with its group loses the connection."""
    root = named("group")
    for site in ("north", "south"):
        body = {"password": PASSWORD, "publish": [], "subscribe": [], "attributes": {"kind": "pump", "site": site}}
        expect("PUT", f"/hub/mqtt/clients/{root}-{site}", body=body)
    own = [f"{root}/%{{site}}/#"]
    group = {"where": "attributes.kind = 'pump'", "publish": own, "subscribe": own}
    expect("PUT", "/hub/settings/mqtt-groups", body={"pumps": group}, headers={"If-Match": "*"})
    try:
        north = Client(f"{root}-north", V5).opened()
        equal(north.subscribe(f"{root}/south/#"), [0x87], "another site")
        equal(north.subscribe(f"{root}/north/#"), [1], "its own site")
        north.publish(f"{root}/north/1", "here")
        equal(north.texts(1), ["here"], "message")
        south = Client(f"{root}-south", V5).opened()
        lost = Inbox()
        north.mqtt.on_disconnect = lambda *_more: lost.put("lost")
        group["where"] += " AND attributes.site != 'north'"
        expect("PUT", "/hub/settings/mqtt-groups", body={"pumps": group}, headers={"If-Match": "*"})
        lost.next("the end of a connection whose rights are gone")
        south.publish(f"{root}/south/1", "goes on")
        north.end()
        south.end()
    finally:
        expect("PUT", "/hub/settings/mqtt-groups", body={}, headers={"If-Match": "*"})


@case("topics.http.listen")
def listens() -> None:
    """Scripts listen over HTTPS: first what topics retain, then what is published, whatever its bytes are."""
    root = named("listen")
    make_client(root)
    client = Client(root).opened()
    client.publish(f"{root}/kept", "old", retain=True)
    parts = dict(part.split("=", 1) for part in hub()["connectionStrings"]["service"].split(";"))
    key, until_s = parts["SharedAccessKey"], int(time.time()) + 600
    headers = {"Authorization": runner.token(resource=parts["HostName"], key=key, expiry=until_s, policy="service")}
    address, sent = f"https://{parts['HostName']}/hub/mqtt/messages", {"filter": f"{root}/#", "retained": "true"}
    options = {"verify": hub()["authority"], "stream": True, "timeout": WAIT_S}
    with requests.get(address, params=sent, headers=headers, **options) as lines:
        equal(lines.status_code, 200, "status")
        messages = (json.loads(line) for line in lines.iter_lines() if line)
        first = next(messages)
        equal((first["topic"], first["payload"], first["retain"]), (f"{root}/kept", "old", True), "retained")
        client.publish(f"{root}/a", "text")
        client.mqtt.publish(f"{root}/b", b"\xff\x00", qos=1)
        equal([next(messages).get("payload"), next(messages).get("base64")], ["text", "/wA="], "payloads")
    client.end()


@case("topics.mosquitto.bridges_here")
def bridged() -> None:
    """A bridge that Mosquitto has to the hub, both ways on the same topics: nothing comes back, and flags stay."""
    for version in ("mqttv311", "mqttv31"):
        bridge_from_mosquitto(version)


def bridge_from_mosquitto(version: str) -> None:
    root = named("edge")
    make_client(root)
    make_client(f"{root}-here")
    here = Client(f"{root}-here").opened()
    here.subscribe(f"{root}/#")
    bridge = f"""connection hub
address localhost:8883
bridge_cafile {hub()["authority"]}
bridge_protocol_version {version}
remote_clientid {root}
remote_username {root}
remote_password {PASSWORD}
topic {root}/# both 1
"""
    broker = Mosquitto(bridge)
    there = Client("there", port=broker.port).opened()
    there.subscribe("#")
    try:
        here.publish(f"{root}/mode", "night", retain=True)
        equal(here.texts(1), ["night"], "its own")
        equal(there.texts(1), ["night"], "from the hub")
        for number in range(20):
            there.publish(f"{root}/line/{number % 3}", str(number))
        there.publish(f"{root}/line/0", "the end", retain=True)
        wanted = [*(str(number) for number in range(20)), "the end"]
        equal((here.texts(21), there.texts(21)), (wanted, wanted), "what was published there")
        here.publish(f"{root}/line/0", "one more")
        # What had come back would stand before it.
        equal((here.texts(1), there.texts(1)), (["one more"], ["one more"]), "at last")
        later = Client("later", port=broker.port).opened()
        later.subscribe(f"{root}/mode")
        equal(later.texts(1), ["night"], "retained there, too")
        later.end()
    finally:
        there.end()
        here.end()
        broker.end()


class Amqtt(Mosquitto):
    """A broker that speaks only MQTT 3.1.1, and doesn't know bridges."""

    command = str(Path(sys.executable).with_name("amqtt"))
    settings = """listeners:
  default:
    type: tcp
    bind: 127.0.0.1:{port}
plugins:
  amqtt.plugins.authentication.AnonymousAuthPlugin:
    allow_anonymous: true
"""


@case("topics.amqtt.bridge", "lone")
def old_bridge() -> None:
    """A broker of 3.1.1 is joined where nothing that goes there would come back."""
    root, name = named("bridge"), named("old")
    make_client(root)
    here = Client(root).opened()
    broker = Amqtt()
    there = Client("there", port=broker.port).opened()
    there.subscribe("#")
    here.subscribe(f"{root}/plant/#")
    setting = {
        "address": f"mqtt://127.0.0.1:{broker.port}",
        "from": [{"filter": "sensors/#", "prefix": f"{root}/plant/"}],
        "to": [{"filter": f"{root}/site/#"}],
    }
    expect("PUT", "/hub/settings/mqtt-bridges", body={name: setting}, headers={"If-Match": "*"})
    try:
        here.publish(f"{root}/site/1", "from here")
        equal(there.texts(1), ["from here"], "there")
        texts = [str(number) for number in range(100)]
        for text in texts:
            there.mqtt.publish("sensors/1", text, qos=1)
        equal(here.texts(100), texts, "from there")
    finally:
        expect("PUT", "/hub/settings/mqtt-bridges", body={}, headers={"If-Match": "*"})
        there.end()
        here.end()
        broker.end()


@case("topics.mosquitto.bridge", "lone")
def bridge() -> None:
    """Topics here and at Mosquitto are one: both ways, in order, with what they retain, and after it was away."""
    root, name = named("bridge"), named("other")
    make_client(root)
    here = Client(root).opened()
    here.publish(f"{root}/site/mode", "kept", retain=True)
    broker = Mosquitto()
    there = Client("there", V5, port=broker.port).opened()
    there.subscribe("#")
    there.publish("sensors/old", "kept there", retain=True)
    equal(there.texts(1), ["kept there"], "its own")
    here.subscribe(f"{root}/plant/#")
    setting = {
        "address": f"mqtt://127.0.0.1:{broker.port}",
        "from": [{"filter": "sensors/#", "prefix": f"{root}/plant/"}],
        "to": [{"filter": f"{root}/site/#"}, {"filter": f"{root}/plant/sensors/+/back"}],
    }
    expect("PUT", "/hub/settings/mqtt-bridges", body={name: setting}, headers={"If-Match": "*"})
    try:
        equal(here.texts(1), ["kept there"], "what it retained")
        kept = there.inbox.next("what the hub retained")
        equal((kept.topic, kept.payload), (f"{root}/site/mode", b"kept"), "what the hub retained")
        texts = [str(number) for number in range(300)]
        for text in texts:
            there.mqtt.publish("sensors/1/back", text, qos=1)
            here.mqtt.publish(f"{root}/site/1", text, qos=1)
        equal(here.texts(300), texts, "from there")
        # What came from there doesn't go back.
        got = [there.inbox.next("a message") for _ in range(600)]
        topics = {"sensors/1/back": texts, f"{root}/site/1": texts}
        found = {topic: [one.payload.decode() for one in got if one.topic == topic] for topic in topics}
        equal(found, topics, "what the other broker has, by topic")
        # A filter that the setting no longer has would bring a second copy.
        there.publish("other/mark", "subscribed", retain=True)
        setting["from"] = [{"filter": new, "prefix": f"{root}/plant/"} for new in ("sensors/1/#", "other/#")]
        expect("PUT", "/hub/settings/mqtt-bridges", body={name: setting}, headers={"If-Match": "*"})
        while here.texts(1) != ["subscribed"]:
            pass
        for text in ("once", "last"):
            there.publish("sensors/1/new", text)
        equal(here.texts(2), ["once", "last"], "after the filters have changed")
        there.end()
        broker.end()
        for text in texts:
            here.mqtt.publish(f"{root}/site/2", text, qos=1)
        # Retained: the reader there may come later than the bridge.
        here.publish(f"{root}/site/2", "the end", retain=True)
        broker.start()
        there = Client("there", V5, port=broker.port).opened()
        there.subscribe(f"{root}/site/2")
        last = there.texts(1)
        while last[-1] != "the end":
            last += there.texts(1)
        numbers = [int(text) for text in last[:-1]]
        equal(numbers, sorted(numbers), "what was published meanwhile, in order")
    finally:
        expect("PUT", "/hub/settings/mqtt-bridges", body={}, headers={"If-Match": "*"})
        there.end()
        here.end()
        broker.end()


@case("topics.paho.large", "lone")
def large_messages() -> None:
    """A message above 1 MiB passes WebSocket at `/mqtt`, REST, a bridge in both directions, and an event hub."""
    root, name, payload = named("camera"), named("large"), "x" * (3 << 19)
    make_client(root)
    broker = Mosquitto()
    there = Client("there", V5, port=broker.port).opened()
    there.subscribe(f"{root}/out")
    there.publish(f"{root}/in", payload, retain=True)
    here = Client(root).opened()
    here.subscribe(f"{root}/in")
    routes = {"from": [{"filter": f"{root}/in"}], "to": [{"filter": f"{root}/out"}]}
    bridge = {"address": f"mqtt://127.0.0.1:{broker.port}", **routes}
    expect("PUT", "/hub/settings/mqtt-bridges", body={name: bridge}, headers={"If-Match": "*"})
    expect("PUT", "/hub/settings/topic-streams", body={name: [f"{root}/out"]}, headers={"If-Match": "*"})
    reading = Reading(events_client(TransportType.Amqp, changes={"EntityPath": name}), None, starting_position="-1")
    browser = mqtt.Client(f"{root}-web", transport="websockets")
    try:
        equal(len(here.texts(1)[0]), len(payload), "bytes from the bridge")
        browser.tls_set(hub()["authority"])
        browser.username_pw_set(root, PASSWORD)
        browser.connect("localhost", runner.info()["ports"][0]["https"])
        browser.loop_start()
        browser.publish(f"{root}/out", payload, qos=2).wait_for_publish(WAIT_S)
        equal(len(there.texts(1)[0]), len(payload), "bytes at the other broker")
        equal(len(reading.events.next("an event").body_as_str()), len(payload), "bytes in the event hub")
        expect("POST", f"/hub/mqtt/publish?topic={root}/in", body=[payload])
        equal(json.loads(here.texts(1)[0]) == [payload], True, "the message from REST is whole")
    finally:
        expect("PUT", "/hub/settings/mqtt-bridges", body={}, headers={"If-Match": "*"})
        reading.close()
        browser.disconnect()
        browser.loop_stop()
        there.end()
        here.end()
        broker.end()


main()
