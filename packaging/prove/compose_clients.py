"""The clients of compose.py. They run outside the containers, and use only published ports."""

import json
import math
import socket
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any
from urllib.request import ProxyHandler, build_opener

import kubernetes_devices
import websocket
from azure.iot.device import IoTHubDeviceClient
from compose_shell import TIMEOUT_S, Shell, wait_until
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, TopicPartition
from kubernetes_devices import Device

CA_FILE = "hub-authority.pem"
DEVICES = 6
# Docker closes the connections of a stopped container, so devices need no short timeout to notice. On a slow machine,
# a short timeout makes them repeat messages faster than the hub can store them.
kubernetes_devices.TIMEOUT_S = 60


def send_with_sdk(shell: Shell, body: str, connection_string: str = "") -> None:
    """Sends a message with Azure's device SDK. By default it uses the files that the manual's commands have written."""
    client = IoTHubDeviceClient.create_from_connection_string(
        connection_string or (shell.directory / "thermostat-7.txt").read_text().strip(),
        server_verification_cert=(shell.directory / CA_FILE).read_text(),
        connection_retry=False,
    )
    try:
        client.send_message(body)
    finally:
        client.shutdown()


def stored_messages(shell: Shell, cli: str) -> set[str]:
    """Reads all telemetry with a Kafka client. `cli` runs `fleetline` in a node's container."""
    settings = {
        "bootstrap.servers": "localhost:9093",
        "broker.address.family": "v4",
        "security.protocol": "SASL_SSL",
        "ssl.ca.location": str(shell.directory / CA_FILE),
        "sasl.mechanism": "PLAIN",
        "sasl.username": "$ConnectionString",
        "sasl.password": shell.run(f"{cli} connection-string --policy service"),
        "group.id": "count",
        "enable.auto.commit": False,
        "enable.partition.eof": True,
    }
    bodies: set[str] = set()
    with closing(Consumer(settings)) as consumer:
        unread = set(consumer.list_topics("localhost", TIMEOUT_S).topics["localhost"].partitions)
        consumer.assign([TopicPartition("localhost", partition, OFFSET_BEGINNING) for partition in unread])
        while unread:
            record = consumer.poll(TIMEOUT_S)
            assert record is not None, f"partitions {unread} can't be read"
            if error := record.error():
                assert error.code() == KafkaError._PARTITION_EOF, error
                unread.discard(record.partition())
            else:
                bodies.add(record.value().decode())
    return bodies


def expect_quic(port: int) -> None:
    """A QUIC server answers a reserved version with a version negotiation (RFC 9000 §6)."""
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.settimeout(TIMEOUT_S)
        probe.connect(("127.0.0.1", port))
        probe.send((b"\xc0\x1a\x2a\x3a\x4a" + b"\x08anything" * 2).ljust(1200, b"\0"))
        assert probe.recv(1500)[1:5] == bytes(4), f"UDP port {port} doesn't speak QUIC"


def http(path: str, body: bytes | None = None) -> str:
    with build_opener(ProxyHandler({})).open(f"http://localhost:8088{path}", body, TIMEOUT_S) as response:
        return response.read().decode()


def dashboard_reading() -> dict[str, Any]:
    """Connects to SignalR as the example's page does, and returns the next reading."""
    info = json.loads(http("/apps/dashboard/api/negotiate", b""))
    assert info["url"].startswith("http://localhost:8088/"), info["url"]
    url = f"ws{info['url'].removeprefix('http')}&access_token={info['accessToken']}"
    deadline = time.monotonic() + TIMEOUT_S
    with closing(websocket.create_connection(url, TIMEOUT_S, http_no_proxy=["localhost"])) as connection:
        connection.send('{"protocol":"json","version":1}\x1e')
        while time.monotonic() < deadline:
            for message in map(json.loads, connection.recv().split("\x1e")[:-1]):
                if message.get("target") == "reading":
                    return message["arguments"][0]
            connection.send('{"type":6}\x1e')  # A ping keeps the connection open.
    raise AssertionError("the dashboard gets no reading")


class Fleet:
    """MQTT devices that publish until `close`. After a failure, each device tries the next port."""

    def __init__(self, shell: Shell, cli: str, ports: list[int]) -> None:
        self.shell = shell
        self.cli = cli
        self.devices: list[Device] = []
        ca = (shell.directory / CA_FILE).read_text()
        for number in range(DEVICES):
            first = number % len(ports)
            device = Device(f"sensor-{number}", "localhost", "127.0.0.1", ca, ports=ports[first:] + ports[:first])
            shell.run(f"{cli} device create {device.name} --key {device.key}")
            self.devices.append(device)
        for device in self.devices:
            device.start()
        self.wait_for_all()

    def wait_for_all(self) -> None:
        now = time.monotonic()
        wait_until("all devices publish", lambda: all(len(one.messages(now, math.inf)) > 1 for one in self.devices))

    def acknowledged(self, since: float = 0) -> set[str]:
        return {body for device in self.devices for body in device.messages(since, math.inf)}

    @contextmanager
    def through(self, event: str) -> Iterator[None]:
        """Expects all devices to publish after the event, and prints how long they had to wait."""
        start = time.monotonic()
        yield
        self.wait_for_all()
        print(f"   {event}: longest wait {max(one.longest_wait(start) for one in self.devices):.1f} s", flush=True)

    def expect_stored(self, expected: set[str]) -> None:
        lost = expected - stored_messages(self.shell, self.cli)
        print(f"   {len(expected)} acknowledged messages, {len(lost)} lost", flush=True)
        assert expected and not lost, sorted(lost)

    def close(self) -> None:
        for device in self.devices:
            device.stopping.set()
        for device in self.devices:
            device.join()
