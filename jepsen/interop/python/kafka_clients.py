"""The Kafka endpoint with librdkafka: `confluent-kafka` (Python) and `kcat`."""

import json
import subprocess
from typing import Any

from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewPartitions, NewTopic

from kit import WAIT_S, case, equal, expect, main, runner, until
from kit_kafka import (
    KIND,
    Sender,
    group_member,
    hub_topic,
    new_topic,
    read_until,
    reader,
    send_telemetry,
    settings,
    unique,
)


@case("kafka.python.producer", KIND)
def producer() -> None:
    """Keys, values, headers and timestamps come back as they were sent, with every compression."""
    topic, sent = new_topic("py-producer"), []
    for compression in ("none", "gzip", "snappy", "lz4", "zstd"):
        sender = Sender({**settings(), "compression.type": compression})
        for key, value, headers in (
            (b"key", compression.encode() * 500, [("a", b"\xff"), ("a", None)]),
            (None, None, None),
            (b"k" * 600, b"", None),
        ):
            timestamp = 1_700_000_000_000 + len(sent)
            sender.send(topic, key=key, value=value, headers=headers, timestamp=timestamp)
            sent.append((len(sent), key, value, headers, timestamp))
        sender.flush()
    messages = read_until("the records", [reader(settings(), topic, 1)], lambda found: len(found) >= len(sent))
    found = [(one.offset(), one.key(), one.value(), one.headers(), one.timestamp()[1]) for one in messages]
    equal(found, sent, "records")


@case("kafka.python.groups", KIND)
def groups() -> None:
    """Two members share the partitions, and a later member continues at their commits."""
    topic, group, sender = new_topic("py-groups", 2), unique("group"), Sender(settings())
    members = [group_member(settings(), group, topic) for _ in range(2)]
    read_until("one partition for each member", members, lambda _: all(len(one.assignment()) == 1 for one in members))
    for index in range(2):
        sender.send(topic, partition=index, value=b"before")
    sender.flush()
    read_until("the first records", members, lambda found: len(found) >= 2)
    for member in members:
        member.commit(asynchronous=False)
    for member in members:
        member.close()
    for index in range(2):
        sender.send(topic, partition=index, value=b"after")
    sender.flush()
    later = read_until("the later records", [group_member(settings(), group, topic)], lambda found: len(found) >= 2)
    equal([message.value() for message in later], [b"after", b"after"], "records after the commits")
    listed = runner.fleetline(arguments=["stream", "group", "list", "--stream", topic])
    assert listed.startswith(f"{group} (Kafka, "), listed
    equal(runner.fleetline(arguments=["stream", "groups", "--stream", topic]), "", "the groups of other clients")


@case("kafka.python.telemetry", KIND)
def telemetry() -> None:
    """A device's message has its key and stamps. The hub's own event after it doesn't count for the end."""
    device = runner.device(prefix="py-kafka")["deviceId"]
    send_telemetry(device, "21.5", level="high")
    expect("PATCH", f"/twins/{device}", body={"tags": {"site": "b"}})
    runner.made(device=device, source="twinChangeEvents", count=1)
    consumer = reader(settings(), hub_topic(), 4)

    def of_device(messages: list[Any]) -> list[Any]:
        return [message for message in messages if message.key() == device.encode()]

    (message,) = of_device(read_until("the device's message", [consumer], lambda found: bool(of_device(found))))
    headers = dict(message.headers())
    equal((message.value(), headers["level"]), (b"21.5", b"high"), "body and property")
    equal(headers["iothub-connection-device-id"], device.encode(), "sender")
    _, end = consumer.get_watermark_offsets(TopicPartition(hub_topic(), message.partition()), timeout=WAIT_S)
    equal(end, message.offset() + 1, "end of the partition")


def error_of(future: Any) -> int:
    """The error code of an admin request that must fail."""
    try:
        future.result()
    except KafkaException as error:
        return error.args[0].code()
    raise AssertionError("the request has succeeded")


@case("kafka.python.admin", KIND)
def admin() -> None:
    """Topics are named streams, which only a policy with that permission can create and delete."""
    owner, service, name = AdminClient(settings("iothubowner")), AdminClient(settings()), unique("py-admin")
    too_safe = owner.create_topics([NewTopic(name, 2, 3)], request_timeout=WAIT_S)[name]
    equal(error_of(too_safe), KafkaError.INVALID_REPLICATION_FACTOR, "three replicas on one node")
    topic = NewTopic(name, num_partitions=2, replication_factor=1, config={"retention.ms": "60000"})
    refused = service.create_topics([topic], request_timeout=WAIT_S)[name]
    equal(error_of(refused), KafkaError.TOPIC_AUTHORIZATION_FAILED, "creation by the policy service")
    owner.create_topics([topic], request_timeout=WAIT_S)[name].result()
    stream = expect("GET", f"/hub/streams/{name}") or {}
    equal((stream["partitions"], stream["retentionMs"]), (2, 60000), "the stream")
    (configs,) = owner.describe_configs([ConfigResource("topic", name)], request_timeout=WAIT_S).values()
    equal(configs.result()["retention.ms"].value, "60000", "retention.ms")
    grown = owner.create_partitions([NewPartitions(name, 3)], request_timeout=WAIT_S)[name]
    equal(error_of(grown), KafkaError.POLICY_VIOLATION, "more partitions")
    owner.delete_topics([name], request_timeout=WAIT_S)[name].result()
    assert name not in owner.list_topics(timeout=WAIT_S).topics


@case("kafka.python.refused", KIND)
def refused() -> None:
    """The client shows why its login was refused."""
    errors: list[str] = []
    password = "Endpoint=sb://localhost/;SharedAccessKeyName=service;SharedAccessKey=wrong"
    client = Producer({**settings(), "sasl.password": password, "error_cb": lambda error: errors.append(error.str())})

    def is_explained() -> bool:
        client.poll(0.1)
        return any('no policy "service" with this key' in error for error in errors)

    until("the reason of the refusal", is_explained)


@case("cluster.kafka.python.failover", "cluster")
def failover() -> None:
    """A partition's leader is killed under an idempotent producer and a group. Each record is stored once, in order."""
    topic, key, count = hub_topic(), unique("failover").encode(), 300
    sender = Sender({**settings(), "batch.num.messages": 5, "linger.ms": 0})
    member = group_member(settings(), unique("group"), topic)
    # A rebalance can deliver an offset again.
    values: dict[tuple[int, int], int] = {}

    def send(numbers: range) -> None:
        for number in numbers:
            sender.send(topic, partition=number % 4, key=key, value=str(number))

    def read(wanted: int) -> None:
        def has_all(messages: list[Any]) -> bool:
            values.update({(one.partition(), one.offset()): int(one.value()) for one in messages if one.key() == key})
            return len(set(values.values())) == wanted

        read_until(f"{wanted} records", [member], has_all)

    send(range(100))
    sender.flush()
    read(100)

    def leader() -> int | None:
        # The leader is -1 during an election.
        number = sender.producer.list_topics(topic, timeout=WAIT_S).topics[topic].partitions[0].leader
        return number if number > 0 else None

    place = runner.info()["numbers"].index(until("the leader of partition 0", leader))
    send(range(100, 200))
    runner.kill(node=place)
    send(range(200, count))
    sender.flush()
    read(count)
    for index in range(4):
        found = [number for (partition, _), number in sorted(values.items()) if partition == index]
        equal(found, list(range(index, count, 4)), f"partition {index}")


@case("kafka.python.large_requests", KIND)
def large_requests() -> None:
    """One client writes and reads more bytes than its share of the node's memory."""
    topic, sender = new_topic("py-large", 2), Sender(settings())
    values = [bytes([number]) * 900_000 for number in range(45)]
    for number, value in enumerate(values):
        sender.send(topic, value=value, partition=number % 2)
    sender.flush()
    messages = read_until("the records", [reader(settings(), topic, 2)], lambda found: len(found) >= len(values))
    assert sorted(one.value() for one in messages) == values, "the values differ"


@case("kafka.python.retention", "lone/kafka-retention")
def retention() -> None:
    """After retention, `auto.offset.reset` applies only to a consumer that has lost a record."""
    device, topic = runner.device(prefix="retention")["deviceId"], hub_topic()
    send_telemetry(device, "deleted")
    watcher = reader(settings(), topic, 4)
    [first] = read_until("the first message", [watcher], bool)
    # Retention keeps the newest batch, so it takes two events to delete one.
    for count in (1, 2):
        expect("PATCH", f"/twins/{device}", body={"tags": {"count": count}})
        runner.made(device=device, source="twinChangeEvents", count=count)
    runner.fleetline(arguments=["cluster", "retention", "1s", "1GiB", "--yes"])
    partition, caught_up = TopicPartition(topic, first.partition()), first.offset() + 1

    def start_of_log() -> int:
        partitions = json.loads(runner.fleetline(arguments=["cluster", "status", "--json"]))["partitions"]
        return next(one["start"] for one in partitions if one["partition"] == first.partition())

    until("the deletion of the twin event", lambda: start_of_log() > caught_up)
    # Kafka's consumers never see twin events, so their deletion moves neither the start nor the end.
    equal(watcher.get_watermark_offsets(partition, WAIT_S), (caught_up, caught_up), "the start and the end")
    runner.fleetline(arguments=["cluster", "retention", "1d", "1GiB"])
    send_telemetry(device, "kept")

    def next_message(offset: int) -> Any:
        consumer = Consumer({**settings(), "group.id": unique("group"), "auto.offset.reset": "error"})
        consumer.assign([TopicPartition(topic, first.partition(), offset)])
        return consumer.poll(WAIT_S)

    equal(next_message(caught_up).value(), b"kept", "the message of a consumer that had caught up")
    error = next_message(first.offset()).error()
    equal(error and error.name(), "_AUTO_OFFSET_RESET", "the error of a consumer that has lost a message")


def kcat(*arguments: str, text: str = "") -> str:
    """The output of `kcat`."""
    options = [word for name, value in settings().items() for word in ("-X", f"{name}={value}")]
    command = ["kcat", "-q", "-m", str(WAIT_S), *options, *arguments]
    return subprocess.run(command, input=text, stdout=subprocess.PIPE, text=True, timeout=WAIT_S, check=True).stdout


@case("kafka.kcat.producer.groups", KIND)
def kcat_produces_and_consumes() -> None:
    """`kcat` lists a topic, writes it, reads it to its end, and reads it in a group and without TLS."""
    topic = new_topic("kcat")
    equal([one["topic"] for one in json.loads(kcat("-L", "-J", "-t", topic))["topics"]], [topic], "listed topics")
    kcat("-P", "-t", topic, "-K:", "-H", "unit=C", text="a:1\nb:2\n")
    equal(kcat("-C", "-t", topic, "-e", "-f", r"%o %k %s %h\n"), "0 a 1 unit=C\n1 b 2 unit=C\n", "records")
    in_group = kcat("-G", unique("group"), "-X", "auto.offset.reset=earliest", "-c", "2", topic)
    equal(in_group, "1\n2\n", "records in a group")
    plain = ["-b", f"127.0.0.1:{runner.info()['kafkaPlain']}", "-X", "security.protocol=SASL_PLAINTEXT"]
    equal(kcat(*plain, "-C", "-t", topic, "-e"), "1\n2\n", "records without TLS")


@case("kafka.kcat.telemetry", KIND)
def kcat_reaches_the_end() -> None:
    """`kcat -e` exits although the partition ends with one of the hub's own events."""
    device = runner.device(prefix="kcat")["deviceId"]
    send_telemetry(device, "hello")
    expect("PATCH", f"/twins/{device}", body={"tags": {"site": "b"}})
    runner.made(device=device, source="twinChangeEvents", count=1)
    lines = kcat("-C", "-t", hub_topic(), "-e", "-f", r"%k %s\n").splitlines()
    equal([line for line in lines if line.startswith(f"{device} ")], [f"{device} hello"], "records of the device")


if __name__ == "__main__":
    main()
