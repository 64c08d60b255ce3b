"""A node that the kernel limits to 256 MiB survives clients that stop reading, up to its connection limit.

Each case sends the silent clients more than the node could keep for them. The node may disconnect them. A client that
reads must get everything.
"""

import contextlib
import os
import resource
import struct
import threading
import time
from collections.abc import Callable, Iterator
from functools import cache, partial
from pathlib import Path

import websocket
from proton import Data, Described, symbol, uint, ulong

import kit_hub
from clauses.client import Client
from clauses.links import Link, WebSocket
from clauses.quic import Quic
from clauses.wire import V5, Kind, P, Properties
from kit import WAIT_S, case, equal, hub, main, patch_desired, primary_key, runner, token, until
from kit_amqp import Amqp, policy_token
from kit_kafka import Sender, hub_topic, new_topic, read_until, reader, settings
from kit_memory import anonymous_mib, limited_hub, metric, signalr_client
from kit_raw import user_of
from kit_topics import PASSWORD, make_client

# The limit allows 1,536 connections. The rest is for the runner, and for the clients that work.
CLIENTS = 1520
# A node checks its stalled subscribers once a second, and gives up blocked writes after two.
WATCH_S = 5
# An AMQP window or credit that is never used up.
MANY = uint(100_000)
SIGNALR_PING = '{"type":6}\x1e'
trusted = cache(kit_hub.trusted)


def queued_bytes(ports: set[int], is_received: bool = False) -> int:
    """The bytes in the kernel's send queues of the node's ports, and optionally in their clients' receive queues."""
    total = 0
    for line in Path("/proc/net/tcp").read_text(encoding="ascii").splitlines()[1:]:
        _, local, remote, _, queues, *_ = line.split()
        unsent, unread = (int(count, 16) for count in queues.split(":"))
        total += unsent if int(local[-4:], 16) in ports else 0
        total += unread if is_received and int(remote[-4:], 16) in ports else 0
    return total


@contextlib.contextmanager
def surviving() -> Iterator[dict[str, int]]:
    """Gives the node's ports, and fails if the node is killed during the block or soon after it."""
    _, descriptors_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors_max, descriptors_max))
    info = limited_hub()
    ports, process = info["ports"][0], info["processes"][0]
    samples, is_over = [anonymous_mib(process)], threading.Event()

    def sample() -> None:
        with contextlib.suppress(AssertionError, OSError):
            while not is_over.wait(0.05):
                samples.append(anonymous_mib(process))

    threading.Thread(target=sample, daemon=True).start()
    try:
        yield ports
        time.sleep(WATCH_S)
    finally:
        is_over.set()
        print(f"the node went from {samples[0]} to at most {max(samples)} MiB")
        anonymous_mib(process)
    # Only cgroup version 2 counts these.
    unsent = queued_bytes({ports["mqtt"], ports["https"], ports["kafka"], 5671}) >> 20
    shed = metric(ports["ops"], "fleetline_memory_shed_total")
    print(f"{unsent} MiB are in its sockets; it has turned {shed:.0f} clients away")


def mqtt_client(link: Link, name: str, more: Properties = ()) -> Client:
    client = Client(link, V5, [], name, more)
    client.send(client.wire.connect(name, "fleet", PASSWORD, keep_alive=3600, more=more))
    equal(client.connack.code, 0, f"CONNACK of {name}")
    return client


def read_message(client: Client, number: int) -> None:
    message = client.settle(client.expect(Kind.PUBLISH))
    equal(message.text.strip(), str(number), "the next message")


def publish_maps(port: int, count: int, size: int) -> None:
    """Publishes numbered messages, while one subscriber reads them."""
    sender = mqtt_client(Link(port, trusted()), "sender")
    listener = mqtt_client(Link(port, trusted()), "listener").subscribe("maps")
    for number in range(count):
        sender.publish("maps", str(number).ljust(size))
        read_message(listener, number)


def subscribers(connect: Callable[[], Link], more: Properties = ()) -> Iterator[Client]:
    make_client("fleet")
    return (mqtt_client(connect(), f"van-{number}", more).subscribe("maps") for number in range(CLIENTS))


def check_catching_up(clients: list[Client], count: int) -> None:
    """Some of the clients read again. They are still connected, and get every message once and in order."""
    for client in clients[:: CLIENTS // 10]:
        for number in range(count):
            read_message(client, number)


@case("fault.memory.unacknowledged", "limited-node/unacknowledged")
def unacknowledged() -> None:
    """The subscribers take one message at a time, and don't acknowledge the first. So the others wait in the node."""
    with surviving() as ports:
        clients = list(subscribers(partial(Link, ports["plain"], None), [(P.RECEIVE_MAX, 1)]))
        publish_maps(ports["mqtt"], 40, 8000)
    check_catching_up(clients, 40)


@case("fault.memory.silent.subscribers", "limited-node/subscribers")
def silent_subscribers() -> None:
    with surviving() as ports:
        clients = list(subscribers(partial(Link, ports["mqtt"], trusted())))
        publish_maps(ports["mqtt"], 100, 8000)
    check_catching_up(clients, 100)


@case("fault.memory.silent.large_messages", "limited-node/large")
def silent_subscribers_of_large_messages() -> None:
    """One message for each subscriber exceeds the limit, so the node has to disconnect some."""
    with surviving() as ports:
        _clients = list(subscribers(partial(Link, ports["mqtt"], trusted())))
        sender = mqtt_client(Link(ports["mqtt"], trusted()), "sender")
        for _ in range(4):
            sender.publish("maps", bytes(250_000))
    publish_maps(ports["mqtt"], 4, 1000)


@case("fault.memory.silent.websockets", "limited-node/websockets")
def silent_websockets() -> None:
    with surviving() as ports:
        clients = list(subscribers(partial(WebSocket, ports["https"], trusted(), "mqtt")))
        publish_maps(ports["mqtt"], 100, 8000)
    check_catching_up(clients, 100)


class Vanishing(Quic):
    """A QUIC connection that can lose its coverage."""

    def vanish(self) -> None:
        """Sends nothing more, not even acknowledgements."""
        with self._changed:
            self._is_over = True


@case("fault.memory.silent.quic", "limited-node/quic")
def silent_quic() -> None:
    with surviving() as ports:
        for client in subscribers(partial(Vanishing, ports["mqtt"], hub()["authority"])):
            assert isinstance(client.link, Vanishing)
            client.link.vanish()
        publish_maps(ports["mqtt"], 100, 8000)


def mqtt_device(port: int, name: str, key: str) -> Client:
    device = Client(Link(port, trusted()), 4, [], name)
    device.send(device.wire.connect(name, user_of(name), token(name, key, 3600), keep_alive=1000))
    equal(device.connack.code, 0, f"CONNACK of {name}")
    return device.subscribe("$iothub/twin/res/#", 0)


@case("fault.memory.silent.devices", "limited-node/devices")
def silent_devices() -> None:
    """Each device asks for its large twin many times, and reads no answer."""
    with surviving() as ports:
        devices: list[Client] = []
        for _ in range(CLIENTS):
            identity = runner.device(prefix="van")
            patch_desired(identity["deviceId"], {f"part{part}": "x" * 4000 for part in range(7)})
            devices.append(mqtt_device(ports["mqtt"], identity["deviceId"], primary_key(identity)))
        for device in devices:
            device.send(*(device.wire.publish(f"$iothub/twin/GET/?$rid={rid}", "", 0) for rid in range(16)))
        wait_for_blocked_output(ports["ops"], ports["mqtt"])
    identity = runner.device(prefix="late")
    late = mqtt_device(ports["mqtt"], identity["deviceId"], primary_key(identity))
    late.publish(f"devices/{identity['deviceId']}/messages/events/", "small")


def wait_for_blocked_output(ops: int, port: int) -> None:
    """Waits until the node has blocked output, and has stopped writing to the clients of a port."""

    def is_steady() -> bool:
        before = queued_bytes({port}, is_received=True)
        time.sleep(WATCH_S)
        return before == queued_bytes({port}, is_received=True) and metric(ops, "fleetline_memory_output_bytes") > 0

    until("the node has written all that the sockets take", is_steady, 10 * WAIT_S)


def amqp_frame(code: int, *fields: object, is_sasl: bool = False) -> bytes:
    data = Data()
    data.put_object(Described(ulong(code), list(fields)))
    body = data.encode()
    return struct.pack(">IBBH", 8 + len(body), 2, is_sasl, 0) + body


def skip_to_amqp_frame(link: Link, code: int) -> None:
    """Reads up to the frame with this descriptor, past any protocol header."""
    while True:
        head = link.take(8)
        if not head.startswith(b"AMQP") and link.take(int.from_bytes(head[:4]) - 8)[2:3] == bytes([code]):
            return


def amqp_session(password: str) -> Link:
    """Opens a connection and a session. Proton's own connections can't have more than 1,024 descriptors."""
    link = Link(5671, trusted())
    login = f"\0service@sas.root.{hub_topic()}\0{password}".encode()
    link.send(b"AMQP\3\1\0\0" + amqp_frame(0x41, symbol("PLAIN"), login, is_sasl=True))
    skip_to_amqp_frame(link, 0x44)
    link.send(b"AMQP\0\1\0\0" + amqp_frame(0x10, "silent", "localhost") + amqp_frame(0x11, None, uint(0), MANY, MANY))
    return link


def attach_receivers(links: list[Link], address: str) -> None:
    """Attaches all at once, because attached receivers keep the node busy with their leases. Each gets ample credit."""
    for number, link in enumerate(links):
        source, target = Described(ulong(0x28), [address.format(number)]), Described(ulong(0x29), [])
        link.send(amqp_frame(0x12, "events", uint(0), True, None, None, source, target))
    for link in links:
        skip_to_amqp_frame(link, 0x12)
        link.send(amqp_frame(0x13, uint(0), MANY, uint(0), MANY, uint(0), uint(0), MANY))


def fill(topic: str, count: int, size: int) -> None:
    sender = Sender(settings())
    for _ in range(count):
        sender.send(topic, value=os.urandom(size))
    sender.flush()


@case("fault.memory.silent.receivers", "limited-node/receivers")
def silent_amqp_receivers() -> None:
    with surviving() as ports:
        topic, password = new_topic("maps"), policy_token()
        address = f"{topic}/ConsumerGroups/van-{{}}/Partitions/0"
        fill(topic, 100, 8000)
        links = [amqp_session(password) for _ in range(CLIENTS)]
        attach_receivers(links, address)
        wait_for_blocked_output(ports["ops"], 5671)
    for silent in links:
        silent.close()
    connection = Amqp(password)
    link = connection.attach(address.format("late"), receives=True, credit=100)
    numbers = [connection.next(link)[0].annotations["x-opt-sequence-number"] for _ in range(100)]
    equal(numbers, list(range(100)), "the events")


def kafka_request(key: int, version: int, body: bytes) -> bytes:
    return struct.pack(">IhhIh", 10 + len(body), key, version, 0, 0) + body


def kafka_consumer(port: int, topic: str, password: str) -> Link:
    """Logs in, and sends a few requests for the whole topic."""
    link, login = Link(port, trusted()), f"\0$ConnectionString\0{password}".encode()
    for request in (kafka_request(17, 1, b"\0\5PLAIN"), kafka_request(36, 0, len(login).to_bytes(4) + login)):
        link.send(request)
        equal(link.take(int.from_bytes(link.take(4)))[4:6], b"\0\0", "the error code of a login")
    limits = struct.pack(">iiiibih", -1, 500, 1, 1 << 20, 0, 1, len(topic))
    link.send(kafka_request(1, 4, limits + topic.encode() + struct.pack(">iiqi", 1, 0, 0, 1 << 20)) * 4)
    return link


@case("fault.memory.silent.consumers", "limited-node/consumers")
def silent_kafka_consumers() -> None:
    with surviving() as ports:
        topic, password = new_topic("maps"), hub()["connectionStrings"]["service"]
        fill(topic, 100, 8000)
        links = [kafka_consumer(ports["kafka"], topic, password) for _ in range(CLIENTS)]
        until("responses are blocked", lambda: metric(ports["ops"], "fleetline_kafka_buffer_bytes") > 500_000)
        fill(topic, 1, 8000)
    # Consumers with the same policy and address wait in one queue.
    for link in links:
        link.close()
    read_until("all records are read", [reader(settings(), topic, 1)], lambda records: len(records) == 101)


def keep_alive(clients: list[websocket.WebSocket]) -> None:
    """Keeps SignalR clients from timing out. The node may have disconnected some."""
    while True:
        for client in list(clients):
            with contextlib.suppress(OSError, websocket.WebSocketException):
                client.send(SIGNALR_PING)
        time.sleep(5)


def broadcast(name: str, listener: websocket.WebSocket, label: str, size: int) -> None:
    listener.send(SIGNALR_PING)
    kit_hub.send(name, label, "x" * size)
    until(f"the client that reads gets {label}", lambda: label in str(listener.recv()))


@case("fault.memory.silent.browsers", "limited-node/browsers")
def silent_signalr_clients() -> None:
    """The clients get broadcasts, and then every fourth gets a message of its own."""
    with surviving():
        name, url, access_token = kit_hub.fresh()
        key, clients = kit_hub.service()[1], list[websocket.WebSocket]()
        threading.Thread(target=keep_alive, args=[clients], daemon=True).start()
        clients.extend(signalr_client(url, kit_hub.token(url, key, nameid=f"u{user}")) for user in range(CLIENTS))
        listener = signalr_client(url, access_token)
        for number in range(4):
            broadcast(name, listener, f"map-{number}", 900_000)
        for user in range(0, CLIENTS, 4):
            listener.send(SIGNALR_PING)
            kit_hub.ask(f"/api/hubs/{name}/users/u{user}/:send", "news", "x" * 250_000)
        broadcast(name, listener, "afterwards", 0)


main()
