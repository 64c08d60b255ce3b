"""MQTT over QUIC with independent clients: `mqtt5`, both clients of `flowsdk`, and Paho on `quic-go`."""

import os
import re
import shutil
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path

import paho.mqtt.client as mqtt

from kit import Inbox, case, equal, hub, main, runner, until
from kit_manual import BLOCK, ROOT, reading, start_node
from kit_quic import IDLE_TIMEOUT_S, Client, UdpBalancer, for_each, new_user, publishing_every_second, rust_program
from kit_topics import PASSWORD

# More than the streams that a node allows at a time, and than the 100 that `mqtt5` keeps open.
MANY_STREAMS = 300
FLEET_SIZE = 1000
CAMPAIGN_S = 600
# Longer than each client's idle timeout.
CALM_S = max(IDLE_TIMEOUT_S.values()) + 15


def subscribed_client(name: str, port: int = 8883) -> Client:
    client = Client(name, new_user(), port)
    client.subscribe()
    return client


def each_qos(name: str) -> None:
    """Messages come back once and in order, with their QoS."""
    client = subscribed_client(name)
    sent = [payload for qos in (0, 1, 2) for payload in client.round_trip(qos, count=20)]
    equal(client.received(), sent, "messages")
    client.assert_one_connection()


def many_streams(name: str) -> None:
    """Each message uses a new stream. The subscription outlives the stream that made it."""
    client = subscribed_client(name)
    sent = [payload for qos in (0, 1, 2) for payload in client.round_trip(qos, MANY_STREAMS, topics=MANY_STREAMS)]
    equal(sorted(client.received()), sorted(sent), "messages")
    client.assert_one_connection()


def quiet(name: str, quiet_s: int) -> None:
    """A connection outlasts the client's QUIC idle timeout."""
    client = subscribed_client(name)
    time.sleep(quiet_s)
    client.assert_one_connection()
    client.round_trip(1)
    client.assert_one_connection()


def migrate(name: str) -> None:
    """A connection and its subscription move to a new socket."""
    client = subscribed_client(name)
    client.round_trip(1)
    client.send("migrate")
    client.wait_for("migrated", "socket")
    for qos in (0, 1, 2):
        client.round_trip(qos)
    client.assert_one_connection()


for client_name, idle_s in IDLE_TIMEOUT_S.items():
    case(f"topics.quic.{client_name}.qos")(partial(each_qos, client_name))
    case(f"topics.quic.{client_name}.quiet")(partial(quiet, client_name, idle_s + 45))
for client_name in ("mqtt5", "flowsdk_quic"):
    case(f"topics.quic.{client_name}.migrate")(partial(migrate, client_name))
for client_name in ("mqtt5.stream_per_publish", "mqtt5.stream_per_topic"):
    case(f"topics.quic.{client_name}")(partial(many_streams, client_name))
case("topics.quic.mqtt5.datagrams")(partial(each_qos, "mqtt5.datagrams"))
case("topics.quic.mqtt5.long_keep_alive")(partial(quiet, "mqtt5.long_keep_alive", CALM_S))


@case("topics.quic.quic_go.fleet_after_crash", "lone")
def fleet_after_crash() -> None:
    """Prints how soon 99 % of a fleet have reconnected after their node is back. The goal is five seconds."""
    fleet = Client(f"fleet-{FLEET_SIZE}", new_user())
    for count in range(100, FLEET_SIZE + 1, 100):
        until(f"{count} clients are connected", lambda count=count: len(fleet.connected_at) >= count)
    time.sleep(3)
    lost_before = len(fleet.events["lost"])

    runner.kill()
    killed = time.monotonic()
    runner.start()
    back = time.monotonic()
    until("the fleet has reconnected", lambda: min(fleet.connected_at.values()) > killed)
    delays = sorted(max(0, moment - back) for moment in fleet.connected_at.values())
    half, most = delays[FLEET_SIZE // 2 - 1], delays[FLEET_SIZE * 99 // 100 - 1]
    print(f"== The node was ready {back - killed:.1f} s after the crash.")
    print(f"== Reconnected after that: 50 % in {half:.1f} s, 99 % in {most:.1f} s, all in {delays[-1]:.1f} s.")
    reasons = Counter(fleet.events["lost"][lost_before:])
    print(f"== Lost connections: {reasons.most_common(5)}")
    # Without a stateless reset, a client waits for a timeout. A slow machine doesn't change that reason.
    resets = sum(count for reason, count in reasons.items() if "stateless reset" in reason)
    assert resets >= FLEET_SIZE * 0.9, f"only {resets} clients got a stateless reset: {reasons.most_common(3)}"


@case("cluster.topics.quic.balancer", "cluster")
def balancer() -> None:
    """A new flow keeps the connection if it reaches the same node. At another node, the client has to reconnect."""
    first, second, _ = (ports["mqtt"] for ports in runner.info()["ports"])
    udp_balancer = UdpBalancer(first)
    client = subscribed_client("quic_go", udp_balancer.port)
    udp_balancer.forget_flows(first)
    client.round_trip(1)
    client.assert_one_connection()

    udp_balancer.forget_flows(second)
    moved = time.monotonic()
    client.recover()
    print(f"== The client worked again after {time.monotonic() - moved:.0f} s.")
    equal(len(client.events["connected"]), 2, "connections")


def read_session(user: str, on_message: Callable[[str], None]) -> mqtt.Client:
    """Connects a persistent session over TLS, which receives all messages of a user."""
    reader, subscribed = mqtt.Client(f"{user}.reader", clean_session=False), Inbox()
    reader.tls_set(hub()["authority"])
    reader.username_pw_set(user, PASSWORD)
    reader.on_message = lambda _client, _data, message: on_message(message.payload.decode())
    reader.on_subscribe = lambda *_: subscribed.put(True)
    reader.connect("localhost", 8883)
    reader.subscribe(f"{user}/#", qos=1)
    reader.loop_start()
    subscribed.next("the reader's SUBACK")
    return reader


def stay_connected(clients: list[Client], seconds: float) -> None:
    """For this long, no client loses its connection, no request fails, and all acknowledged messages come back."""
    for_each(clients, lambda client: client.round_trip(1))
    before = [{event: len(client.events[event]) for event in ("lost", "failed", "published")} for client in clients]
    print(f"== No faults for {seconds:.0f} s.")
    time.sleep(seconds)
    for_each(clients, lambda client: client.round_trip(1))
    for client, counts in zip(clients, before, strict=True):
        for event in ("lost", "failed"):
            equal(client.events[event][counts[event] :], [], f"{client.id} without a fault: {event}")
        published = set(client.events["published"][counts["published"] :])
        client.wait_for_messages(published)


def restart(node: int, end_node: Callable[..., None], clients: list[Client]) -> None:
    end_node(node=node)
    runner.start(node=node)
    back = time.monotonic()
    for_each(clients, Client.recover)
    print(f"== All clients were seen working {time.monotonic() - back:.0f} s after node {node} was back.")


@case("cluster.topics.quic.campaign", "cluster")
def campaign() -> None:
    """All clients run with their defaults for ten minutes, through a rolling restart and a crash.

    Each node has two of each client. One publishes every second, and the other only around the faults.
    """
    user, ports = new_user(), [node["mqtt"] for node in runner.info()["ports"]]
    busy, idle = (
        [Client(name, user, port, f"{role}{node}") for name in IDLE_TIMEOUT_S for node, port in enumerate(ports)]
        for role in ("busy", "idle")
    )
    clients = busy + idle
    # The reader is away during the campaign, so it gets only what the cluster has stored.
    stored: list[str] = []
    reader = read_session(user, stored.append)
    reader.disconnect()
    reader.loop_stop()
    for_each(clients, Client.subscribe)

    end = time.monotonic() + CAMPAIGN_S
    with publishing_every_second(busy):
        stay_connected(clients, CALM_S)
        for node in range(len(ports)):
            print(f"== Restarting node {node}.")
            restart(node, runner.stop, clients)
        stay_connected(clients, CALM_S)
        print("== Killing node 1.")
        restart(1, runner.kill, clients)
        stay_connected(clients, max(CALM_S, end - time.monotonic()))

    acknowledged = {payload for client in clients for payload in client.events["published"]}
    read_session(user, stored.append)
    until(f"all {len(acknowledged)} acknowledged messages are read", lambda: acknowledged <= set(stored))
    for client in clients:
        counts = {event: len(client.events[event]) for event in ("connected", "published", "failed")}
        print(f"== {client.id}: {counts}")
    print(f"== {len(acknowledged)} acknowledged messages, none lost, {len(stored) - len(set(stored))} duplicates.")


@case("manual.quic")
def manual() -> None:
    """The example is built with the pinned and compiled dependencies of `quic/rust`."""
    package = ROOT / "jepsen/interop/quic/rust"
    os.environ |= {"CARGO_TARGET_DIR": str(rust_program().parents[1]), "CARGO_NET_OFFLINE": "true"}
    with reading("docs/mqtt/quic.md", terminals=2) as (page, (node, shell)):
        manifest = (package / "Cargo.toml").read_text()
        (version,) = re.findall(r"cargo add mqtt5@(\S+)", page.text)
        assert f'mqtt5 = {{ version = "={version}"' in manifest, f"the tests don't use mqtt5 {version}"
        Path("Cargo.toml").write_text(manifest.replace("interop-quic", "truck"))
        shutil.copy(package / "Cargo.lock", ".")
        Path("src").mkdir()
        (source,) = (code for _, _, language, code in BLOCK.findall(page.text) if language == "rust")
        Path("src/main.rs").write_text(source)

        start_node(node, page["fleetline serve"])
        shell.run(page["mqtt client create"])
        shell.expect(page["received"], exact=True)


main()
