"""The clients of compose.py. They run outside the containers, and use only published ports."""

import math
import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPSConnection

import kubernetes_devices
from app_clients import CA_FILE
from compose_shell import TIMEOUT_S, Shell, wait_until
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, TopicPartition
from kubernetes_devices import Device

DEVICES = 6
# Docker closes the connections of a stopped container, so devices need no short timeout to notice. On a slow machine,
# a short timeout makes them repeat messages faster than the hub can store them.
kubernetes_devices.TIMEOUT_S = 60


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


def https_status(shell: Shell, path: str) -> int:
    context = ssl.create_default_context(cafile=shell.directory / CA_FILE)
    with closing(HTTPSConnection("localhost", timeout=TIMEOUT_S, context=context)) as connection:
        connection.request("GET", path)
        return connection.getresponse().status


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
