"""Takes a job of an analytics engine through killed leaders, retention, quiet partitions and restores.

Used by `analytics.py`, which has the engines. INTEROP_ANALYTICS_ROUNDS sets the rounds before the first restore.

Invariant: retention is short only while the job has read every message. So a slow job loses nothing, and each
difference in its results is a fault of the hub.
"""

import abc
import dataclasses
import os
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Self

from confluent_kafka import OFFSET_INVALID, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient, OffsetSpec

from kit import expect, runner, until
from kit_kafka import hub_topic, java_security, read_until, reader, settings

INTEROP = Path(__file__).resolve().parents[1]
# setup.sh installs the engines here.
PACKAGES = INTEROP.parents[1] / "target/interop"
ROUNDS = int(os.environ.get("INTEROP_ANALYTICS_ROUNDS", "4"))
# The engines take long to start on a busy machine. The limit only catches hangs.
JOB_S = 600
PARTITIONS, DEVICES, MINUTES = 4, 12, 3
MINUTE_MS = 60_000
# The devices' clocks are in the past, and within the first MINUTES after this time.
FIRST_MS = (int(time.time()) // 60 - 60) * MINUTE_MS


def engine_environment() -> dict[str, str]:
    """Variables that find `spark-submit`, keep Spark on loopback, and start each JVM quickly."""
    options = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Dorg.slf4j.simpleLogger.defaultLogLevel=warn"
    return {
        "PATH": f"{PACKAGES}/pyspark/bin{os.pathsep}{os.environ['PATH']}",
        "SPARK_LOCAL_IP": "127.0.0.1",
        "JAVA_TOOL_OPTIONS": f"{options} -Dspark.ui.enabled=false",
    }


@dataclasses.dataclass
class Message:
    """An acknowledged message. Each attempt to send it may have stored a copy."""

    device: str
    number: int
    attempts: int = 0

    @property
    def time_ms(self) -> int:
        """The time in the message. Every round adds to every minute, so a job that loses state has wrong results."""
        return FIRST_MS + self.number % MINUTES * MINUTE_MS

    @property
    def body(self) -> str:
        return f"{self.number} {self.time_ms}"


class Topics:
    """The offsets that the hub reports. Requests are repeated while a leader is missing."""

    def __init__(self) -> None:
        self.connect()

    def connect(self) -> None:
        """Starts a new client. librdkafka remembers a group's coordinator, even after a restore has removed it."""
        self.admin = AdminClient(settings("iothubowner"))

    def answer(self, what: str, request: Callable[[], Any]) -> Any:
        """The first result of `request` that is neither empty nor an error."""

        def attempt() -> Any:
            try:
                return request()
            except KafkaException as error:
                print(f"{what}: {error}")
                self.connect()
                return None

        return until(what, attempt)

    def starts(self, topic: str, partitions: int) -> list[int]:
        return self._offsets(topic, partitions, OffsetSpec.earliest())

    def ends(self, topic: str, partitions: int) -> list[int]:
        return self._offsets(topic, partitions, OffsetSpec.latest())

    def _offsets(self, topic: str, partitions: int, spec: Any) -> list[int]:
        asked = [TopicPartition(topic, index) for index in range(partitions)]

        def request() -> list[int]:
            answers = self.admin.list_offsets(dict.fromkeys(asked, spec), request_timeout=10)
            offsets = [answers[partition].result().offset for partition in asked]
            # For a partition without a leader, librdkafka returns its own placeholder and no error.
            return [] if OFFSET_INVALID in offsets else offsets

        return self.answer(f"the offsets of {topic}", request)

    def leader(self, partition: int) -> int:
        """The number of the node that leads a device partition."""

        def request() -> int | None:
            known = self.admin.list_topics(hub_topic(), timeout=10).topics[hub_topic()].partitions
            return known[partition].leader if partition in known and known[partition].leader > 0 else None

        return self.answer(f"the leader of partition {partition}", request)


class Job(abc.ABC):
    """The process of an engine, and the check of its results."""

    def __init__(self, directory: Path, policy: str, command: list[str]) -> None:
        self.directory, self.topics = directory, Topics()
        client = {**java_security(policy), "bootstrap.servers": settings()["bootstrap.servers"]}
        # The job has to wait while the whole hub is restored.
        client["default.api.timeout.ms"] = JOB_S * 1000
        properties = directory / "client.properties"
        properties.write_text("".join(f"{name}={value}\n" for name, value in client.items()), encoding="utf-8")
        self._command = [*command, str(properties), hub_topic(), str(directory / "job")]
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._process:
            self._process.kill()
            self._process.wait()

    def start(self) -> None:
        variables = os.environ | engine_environment()
        self._process = subprocess.Popen(self._command, cwd=self.directory, env=variables, stdin=subprocess.DEVNULL)

    def stop(self) -> None:
        if self._process:
            self._process.terminate()
            self._process.wait(JOB_S)
            self._process = None

    def wait(self, what: str, problem: Callable[[], str | None]) -> None:
        """Waits until `problem` finds none. Fails at once if the job ends."""
        last = None

        def is_solved() -> bool:
            nonlocal last
            assert self._process and self._process.poll() is None, "the job has ended"
            last = problem()
            return not last

        try:
            until("the job", is_solved, JOB_S)
        except AssertionError as error:
            raise AssertionError(f"{what}: {error}; {last}") from None

    @abc.abstractmethod
    def before_messages(self, devices: list[str]) -> None:
        """Prepares the next messages of these devices. The job has read all earlier messages."""

    @abc.abstractmethod
    def wait_for(self, messages: list[Message]) -> None:
        """Waits until the results are those of `messages`, and the job has nothing left to write to the hub."""


class Campaign:
    """The devices, their acknowledged messages, and the steps that a job has to survive."""

    def __init__(self, job: Job) -> None:
        self.job, self.topics = job, job.topics
        self.begun = time.monotonic()
        self.devices: list[str] = [runner.device(prefix="meter")["deviceId"] for _ in range(DEVICES)]
        self.messages: list[Message] = []
        self.partition_of: dict[str, int] = {}
        self.ends = [0] * PARTITIONS

    def run(self) -> None:
        self.job.before_messages(self.devices)
        self.job.start()
        self.send(self.devices)
        self.locate_devices()
        self.check("the first messages")
        quiet, *busy = sorted(set(self.partition_of.values()))
        assert len(busy) > 1, f"the devices use too few partitions: {self.partition_of}"
        for number in range(ROUNDS):
            # One partition is quiet in all rounds, and the others take turns.
            resting, failing = busy[number % len(busy)], busy[(number + 1) % len(busy)]
            self.round(self.devices_outside(quiet, resting), failing if number % 2 else None)

        self.deliver(self.devices_outside(quiet), "messages that the backup retains")
        self.restore()
        self.round(self.devices_outside(quiet), None)
        self.round(self.devices, quiet)

        self.job.before_messages(self.devices)
        self.job.stop()
        self.send(self.devices)
        self.restore()
        # In one partition, the backlog ends at the restore. In the others, it continues with new offsets.
        self.send(self.devices_outside(quiet))
        self.job.start()
        self.check("the backlog of the stopped job")
        self.deliver(self.devices, "the last messages")

    def report(self, step: str) -> None:
        print(f"== {time.monotonic() - self.begun:.0f} s, {len(self.messages)} messages, ends {self.ends}: {step}")

    def locate_devices(self) -> None:
        consumer = reader(settings(), hub_topic(), PARTITIONS)
        found = read_until("each device", [consumer], lambda read: len({one.key() for one in read}) == DEVICES)
        consumer.close()
        self.partition_of = {one.key().decode(): one.partition() for one in found}

    def devices_outside(self, *partitions: int) -> list[str]:
        return [device for device in self.devices if self.partition_of[device] not in partitions]

    def send(self, devices: list[str]) -> None:
        for device in devices:
            for _ in range(MINUTES):
                self.send_one(Message(device, len(self.messages)))

    def send_one(self, message: Message) -> None:
        def is_acknowledged() -> bool:
            message.attempts += 1
            answer = runner.rest(method="POST", path=f"/devices/{message.device}/messages/events", body=message.body)
            assert answer["status"] == 204 or answer["status"] >= 500, f"{message}: {answer}"
            return answer["status"] == 204

        until(f"the acknowledgement of {message}", is_acknowledged)
        self.messages.append(message)

    def check(self, step: str) -> None:
        self.job.wait_for(self.messages)
        self.check_ends(step)

    def check_ends(self, step: str) -> None:
        before, self.ends = self.ends, self.topics.ends(hub_topic(), PARTITIONS)
        has_decreased = any(map(int.__gt__, before, self.ends, strict=True))
        assert not has_decreased, f"{step}: an end has decreased from {before} to {self.ends}"
        self.report(step)

    def deliver(self, devices: list[str], step: str) -> None:
        self.job.before_messages(devices)
        self.send(devices)
        self.check(step)

    def round(self, devices: list[str], failing: int | None) -> None:
        """Sends messages and lets retention delete them. Meanwhile, the leader of the partition `failing` is killed."""
        if failing is None:
            self.deliver(devices, "messages")
        else:
            info = runner.info()
            node = info["numbers"].index(self.topics.leader(failing))
            runner.target(node=(node + 1) % info["nodes"])
            self.job.before_messages(devices)
            self.send(devices)
            runner.kill(node=node)
            self.topics.connect()
            self.send(devices)
            self.check(f"messages without the leader of partition {failing}")
            runner.start(node=node)
        self.expire()

    def expire(self) -> None:
        """Lets retention delete every message, and events of the hub that follow the last message of each partition."""
        one_of_each = {partition: device for device, partition in self.partition_of.items()}
        # Retention keeps the newest batch, so it takes two events to delete one.
        for count in range(2):
            for device in one_of_each.values():
                self.change_twin(device, count)
        self.set_retention("1s")

        def is_deleted() -> bool:
            starts = self.topics.starts(hub_topic(), PARTITIONS)
            return all(starts[partition] >= self.ends[partition] for partition in one_of_each)

        until("retention deletes the messages", is_deleted)
        self.set_retention("1d")
        self.check_ends("retention")

    def change_twin(self, device: str, count: int) -> None:
        body = {"tags": {"change": f"{len(self.messages)}-{count}"}}
        # A node that has just started can leave the outcome unknown.
        until("a twin change", lambda: "tags" in (expect("PATCH", f"/twins/{device}", (200, 503), body=body) or {}))

    def set_retention(self, duration: str) -> None:
        def is_set() -> bool:
            try:
                runner.fleetline(arguments=["cluster", "retention", duration, "1GiB", "--yes"])
            except RuntimeError as error:
                # A change of leader can leave the outcome unknown.
                print(error)
                return False
            return True

        until(f"a retention of {duration}", is_set)

    def restore(self) -> None:
        """Replaces all nodes with a hub that is restored from a backup of everything acknowledged."""
        place = str(self.job.directory / f"backup-{len(self.messages)}")
        runner.fleetline(arguments=["backup", "create", place])
        runner.lose_all(place=place)
        self.topics.connect()
        self.check_ends("restore")
