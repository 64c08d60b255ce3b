"""Kafka Connect in distributed mode on the hub, and a route from the hub to Apache Kafka."""

import contextlib
import json
import socket
import subprocess
import tempfile
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

from confluent_kafka.admin import AdminClient, NewTopic

from kit import WAIT_S, case, equal, expect, main, runner, until
from kit_kafka import (
    KIND,
    Sender,
    Settings,
    java_security,
    new_topic,
    read_until,
    reader,
    send_telemetry,
    settings,
    unique,
)
from kit_ports import free_ports

# setup.sh installs the packages of kafka/pom.xml here.
LIBRARIES = Path(__file__).resolve().parents[3] / "target/interop/kafka/lib"
JAVA = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx512m", "-cp", f"{LIBRARIES}/*"]
JAVA += ["-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"]
# These servers take long to start on a busy machine. The limit only catches hangs.
START_S = 900


def properties_file(folder: Path, values: Settings) -> str:
    """Writes a server's configuration, and returns the file's path."""
    assert LIBRARIES.is_dir(), "setup.sh could not install Apache Kafka"
    path = folder / "server.properties"
    path.write_text("".join(f"{name}={value}\n" for name, value in values.items()), encoding="utf-8")
    return str(path)


@contextlib.contextmanager
def server(main_class: str, config: str, is_ready: Callable[[], bool]) -> Iterator[None]:
    """Runs a Java server, and waits until it is ready."""
    process = subprocess.Popen([*JAVA, main_class, config], stdin=subprocess.DEVNULL)

    def has_started() -> bool:
        assert process.poll() is None, f"{main_class} has ended with {process.returncode}"
        return is_ready()

    try:
        until(f"{main_class} is ready", has_started, START_S)
        yield
    finally:
        process.kill()
        process.wait()


def status_of(port: int, method: str, path: str, body: Settings | None = None) -> int | None:
    """The status of a request to Kafka Connect, or None while its port is closed."""
    data = None if body is None else json.dumps(body).encode()
    headers = {"Content-Type": "application/json"}
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", data, headers, method=method)
    try:
        with urllib.request.urlopen(request) as response:
            return response.status
    except urllib.error.HTTPError as error:
        print(f"{method} {path}: {error.code} {error.read()!r}")
        return error.code
    except OSError:
        return None


def connect_config(port: int, name: str) -> Settings:
    """The worker's configuration, with the security settings that the manual gives."""
    security = java_security("iothubowner")
    prefixes = ("", "producer.", "consumer.", "admin.")
    return {
        **{prefix + key: value for prefix in prefixes for key, value in security.items()},
        **{f"{kind}.storage.topic": f"{name}-{kind}" for kind in ("config", "offset", "status")},
        **{f"{kind}.storage.replication.factor": -1 for kind in ("config", "offset", "status")},
        "offset.storage.partitions": 2,
        "status.storage.partitions": 1,
        "bootstrap.servers": settings()["bootstrap.servers"],
        "group.id": name,
        "key.converter": "org.apache.kafka.connect.storage.StringConverter",
        "value.converter": "org.apache.kafka.connect.storage.StringConverter",
        "listeners": f"http://127.0.0.1:{port}",
        "plugin.discovery": "service_load",
        "offset.flush.interval.ms": 1000,
        "scheduled.rebalance.max.delay.ms": 0,
    }


@case("kafka.connect", KIND)
def connect() -> None:
    """A worker creates its compacted topics, and copies a file through a topic into another file."""
    (port,), name, topic = free_ports(1), unique("connect"), new_topic("connect-lines")
    lines = [f"line {number}" for number in range(100)]
    with tempfile.TemporaryDirectory() as directory:
        source, sink = Path(directory, "source.txt"), Path(directory, "sink.txt")
        source.write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")
        sink.touch()
        config = properties_file(Path(directory), connect_config(port, name))

        def add(connector: str, values: Settings) -> None:
            def is_accepted() -> bool:
                status = status_of(port, "PUT", f"/connectors/{connector}/config", values)
                # Connect answers 409 during a rebalance, and expects the request again.
                assert status in (200, 201, 409), f"the connector {connector} was refused with {status}"
                return status != 409

            until(f"the connector {connector}", is_accepted)

        def is_copied() -> bool:
            # Connect delivers at least once.
            return list(dict.fromkeys(sink.read_text(encoding="utf-8").splitlines())) == lines

        main_class = "org.apache.kafka.connect.cli.ConnectDistributed"
        with server(main_class, config, lambda: status_of(port, "GET", "/health") == 200):
            add("source", {"connector.class": "FileStreamSource", "file": str(source), "topic": topic})
            add("sink", {"connector.class": "FileStreamSink", "file": str(sink), "topics": topic})
            until("the copy of the file", is_copied, START_S)
    equal((expect("GET", f"/hub/streams/{name}-offset") or {})["keepAll"], True, "keepAll of the offsets topic")


def create_keystore(directory: str, password: str) -> str:
    """Creates `broker.p12` with a certificate for 127.0.0.1, and returns the certificate of its CA."""

    def openssl(*arguments: str) -> None:
        subprocess.run(["openssl", *arguments], cwd=directory, check=True)

    key = ["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    openssl(*key, "-subj", "/CN=Kafka CA", "-keyout", "ca.key", "-out", "ca.pem")
    leaf = ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"]
    signer = ["-CA", "ca.pem", "-CAkey", "ca.key"]
    openssl(*key, "-subj", "/CN=broker", *leaf, *signer, "-keyout", "broker.key", "-out", "broker.pem")
    files = ["-in", "broker.pem", "-inkey", "broker.key", "-out", "broker.p12"]
    openssl("pkcs12", "-export", *files, "-passout", f"pass:{password}")
    return Path(directory, "ca.pem").read_text(encoding="ascii")


@contextlib.contextmanager
def apache_kafka(user: str, password: str) -> Iterator[tuple[str, str, str]]:
    """Runs a broker. Yields the addresses of an open listener and of a listener with TLS and SCRAM, and its CA."""
    plain, scram, controller = (f"127.0.0.1:{port}" for port in free_ports(3))
    with tempfile.TemporaryDirectory() as directory:
        authority = create_keystore(directory, password)
        values = {
            "process.roles": "broker,controller",
            "node.id": 1,
            "controller.quorum.voters": f"1@{controller}",
            "controller.listener.names": "CONTROLLER",
            "listeners": f"PLAINTEXT://{plain},SASL_SSL://{scram},CONTROLLER://{controller}",
            "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,SASL_SSL:SASL_SSL,CONTROLLER:PLAINTEXT",
            "advertised.listeners": f"PLAINTEXT://{plain},SASL_SSL://{scram}",
            "sasl.enabled.mechanisms": "SCRAM-SHA-256",
            "listener.name.sasl_ssl.scram-sha-256.sasl.jaas.config": (
                "org.apache.kafka.common.security.scram.ScramLoginModule required;"
            ),
            "ssl.keystore.type": "PKCS12",
            "ssl.keystore.location": f"{directory}/broker.p12",
            "ssl.keystore.password": password,
            "log.dirs": f"{directory}/data",
            "log.cleaner.dedupe.buffer.size": 2 << 20,
            "offsets.topic.num.partitions": 1,
            "offsets.topic.replication.factor": 1,
            "initial.broker.registration.timeout.ms": START_S * 1000,
            # The controller must not fence a broker that is merely slow.
            "broker.session.timeout.ms": START_S * 1000,
        }
        config = properties_file(Path(directory), values)
        formatting = ["kafka.tools.StorageTool", "format", "--cluster-id", "ZmxlZXRsaW5lLXJvdXRlcw", "--config", config]
        formatting += ["--add-scram", f"SCRAM-SHA-256=[name={user},password={password}]"]
        subprocess.run([*JAVA, *formatting], check=True)

        def is_listening() -> bool:
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", int(plain.partition(":")[2]))) == 0

        with server("kafka.Kafka", config, is_listening):
            yield plain, scram, authority


@case("kafka.route_to_apache_kafka", KIND)
def route() -> None:
    """Routed messages arrive in order, in the partition that Java's producer would choose for the device."""
    device, topic, bodies = runner.device(prefix="to-kafka")["deviceId"], "telemetry", ["1", "2", "3"]
    with apache_kafka("hub", "secret") as (plain, scram, authority):
        client = {"bootstrap.servers": plain}
        admin = AdminClient(client)
        admin.create_topics([NewTopic(topic, 5, 1)], request_timeout=WAIT_S)[topic].result()
        endpoint = {"kind": "kafka", "brokers": [scram], "topic": topic, "authority": authority}
        endpoint |= {"mechanism": "SCRAM-SHA-256", "username": "hub", "password": "secret"}
        rule = {"name": "out", "source": "DeviceMessages", "condition": "copy = 'yes'", "endpointNames": ["kafka"]}
        routing = {"routes": [rule], "endpoints": {"kafka": endpoint}}
        expect("PUT", "/hub/settings/routing", body=routing, headers={"If-Match": "*"})
        try:
            send_telemetry(device, "not routed")
            for body in bodies:
                send_telemetry(device, body, copy="yes")
            consumer = reader(client, topic, 5)
            messages = read_until("the last message", [consumer], lambda found: b"3" in [one.value() for one in found])
        finally:
            expect("PUT", "/hub/settings/routing", body={}, headers={"If-Match": "*"})
        # Delivery is at least once.
        equal(list(dict.fromkeys(message.value().decode() for message in messages)), bodies, "routed messages")
        headers = dict(messages[0].headers())
        equal((headers["copy"], headers["fleetline-connectionDeviceId"]), (b"yes", device.encode()), "headers")
        sender = Sender({**client, "partitioner": "murmur2_random"})
        sender.send(topic, key=device, value="from librdkafka")
        sender.flush()
        places = {(message.key(), message.partition()) for message in messages}
        equal(places, {(device.encode(), sender.stored[0].partition())}, "key and partition")


if __name__ == "__main__":
    main()
