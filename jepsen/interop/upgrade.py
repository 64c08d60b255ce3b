"""Upgrades a hub with routes, a function app, a compacted topic and an uploaded file, under traffic.

    target/interop/venv/bin/python jepsen/interop/upgrade.py rolling|full-stop RELEASE OLD_BINARY NEW_BINARY

`packaging/upgrade.sh` calls it for each release from 0.3.0 on. Three nodes of the release are upgraded, one at a time
or with a full stop, and then the feature level rises to the newest. Devices send the same messages in numbered rounds
all the time. For every acknowledged round, each destination must get the same data as for the device's first round,
which the old release has delivered.

The destinations are paths of one HTTP server. The nodes' logs are in `target/interop/run/upgrade-RELEASE`.
"""

import argparse
import base64
import collections
import contextlib
import functools
import http.client
import http.server
import itertools
import json
import os
import re
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

HERE = Path(__file__).resolve().parent

# The source tree stays as it is.
sys.dont_write_bytecode = True
sys.path += [str(HERE / "python"), str(HERE.parents[1] / ".ci")]

from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic  # noqa: E402

import kit_kafka  # noqa: E402
from harness import control, namespace  # noqa: E402
from harness.catalog import HOME  # noqa: E402
from harness.hub import Hub, until  # noqa: E402
from harness.rest import Rest  # noqa: E402
from kit import WAIT_S, equal, expect, primary_key, runner, token  # noqa: E402
from kit_endpoints import Json, configure, dead_letters  # noqa: E402
from results import FAILED, PASSED, SKIPPED, Outcome, report  # noqa: E402

# Enough devices that every node leads the partition of some.
DEVICES = 8
PAUSE_S = 0.3
TOPIC = "states"
FILE_CONTENT = "a log from before the upgrade"
# The name of a round, which each message contains.
ROUND = re.compile(r"round-\d+")
ID_OR_TIME = re.compile(r'"(id|enqueuedTime)":"[^"]*"')
APP = """
import azure.functions as func

app = func.FunctionApp()


@app.event_hub_message_trigger(arg_name="message", event_hub_name="messages/events", connection="Hub")
@app.blob_output(arg_name="$return", path="BLOB_PATH", connection="Storage")
def store(message: func.EventHubEvent) -> str:
    return "VERSION " + message.get_body().decode()
"""
# In 0.3.0 and today, this is the sender's blob. In 0.4.0 and 0.5.0, a field of the body overrides the sender.
AMBIGUOUS_PATH = "latest/{deviceId}"
SENDER_PATH = "latest/{SystemProperties.iothub-connection-device-id}"


class Message(NamedTuple):
    """A device's message, and the endpoint that a route sends it to. `ROUND` in the body is the round's name."""

    endpoint: str
    body: str


MESSAGES = (
    # The field `deviceId` must not choose the app's blob.
    Message("influxdb", '{"round": "ROUND", "temp": 20.5, "ts": 1767225600123456789, "deviceId": "other"}'),
    Message("notes", "valve closed in ROUND"),
)
# Release 0.3.0 delivers these messages, and release 0.4.0 makes dead letters of them.
INEXACT_MESSAGES = (
    Message("influxdb", '{"round": "ROUND", "sim": 8949020000123456789}'),
    Message("alarms", "valve open in ROUND"),
)


def kafka_settings() -> kit_kafka.Settings:
    """The settings of a client that doesn't log each restart of a node."""
    return kit_kafka.settings("iothubowner") | {"log_level": 2}


class Destinations(http.server.ThreadingHTTPServer):
    """Stands in for InfluxDB, two webhooks and a blob store."""

    request_queue_size = 256

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), DestinationHandler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.app_versions: set[str] = set()
        self._lock = threading.Lock()
        self._received: dict[tuple[str, str], set[str]] = collections.defaultdict(set)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def receive(self, path: str, body: str) -> None:
        """Stores the items of a request, without the IDs and times that differ for each message."""
        destination = path.split("/")[1]
        if destination == "influxdb":
            items = [line.rpartition(" ")[0] for line in body.splitlines()]
        elif destination == "blobs":
            version, _, content = body.partition(" ")
            self.app_versions.add(version)
            items = [f"{path} {content}"]
        else:
            items = [ID_OR_TIME.sub("", body)]
        with self._lock:
            for item in items:
                for name in ROUND.findall(item):
                    self._received[destination, name].add(ROUND.sub("ROUND", item))

    def received(self, destination: str, name: str) -> set[str]:
        """The items of a round. Delivery is at least once, so repeated items count once."""
        with self._lock:
            return set(self._received[destination, name])


class DestinationHandler(http.server.BaseHTTPRequestHandler):
    """Accepts every request."""

    def do_POST(self) -> None:
        assert isinstance(self.server, Destinations)
        length = int(self.headers["Content-Length"])
        body = self.rfile.read(length)
        if len(body) == length:
            self.server.receive(self.path, body.decode())
            self.send_response(201)
            self.send_header("Content-Length", "0")
            self.end_headers()

    do_PUT = do_POST

    def log_message(self, format: str, *args: Any) -> None:
        pass


class Traffic:
    """Sends rounds from one device after the other. Each round also writes two records to the compacted topic."""

    def __init__(self, hub: Hub, messages: tuple[Message, ...]) -> None:
        assert hub.rest
        self.devices: list[Json] = [runner.device(prefix="pump") for _ in range(DEVICES)]
        # The names of the acknowledged rounds. Round N is from device N modulo DEVICES.
        self.rounds: list[str] = []
        self._messages = messages
        self._nodes = itertools.cycle([Rest(hub.rest.hub, node.https[1]) for node in hub.nodes])
        self._producer = kit_kafka.Sender(kafka_settings())
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def send(self, device: Json, name: str, messages: tuple[Message, ...]) -> None:
        """Sends the messages as one batch, until a node acknowledges it."""
        batch = [
            {
                "body": base64.b64encode(message.body.replace("ROUND", name).encode()).decode(),
                "properties": {"iothub-app-target": message.endpoint, "iothub-app-label": name},
            }
            for message in messages
        ]
        path = f"/devices/{device['deviceId']}/messages/events"
        headers = {"Content-Type": "application/vnd.microsoft.iothub.json"}
        credential = token(device["deviceId"], primary_key(device), 3600)

        def is_acknowledged() -> bool:
            with contextlib.suppress(http.client.HTTPException):
                next(self._nodes).expect("POST", path, body=json.dumps(batch), headers=headers, token=credential)
                return True
            return False

        until(f"the acknowledgement of {name}", is_acknowledged, WAIT_S)

    def wait_for_each_device(self) -> None:
        """Waits until each device has sent another round."""
        wanted = len(self.rounds) + DEVICES
        until("further acknowledged rounds", lambda: len(self.rounds) >= wanted, WAIT_S)

    def stop(self) -> None:
        """Returns when everything that was sent is acknowledged."""
        assert self._thread.is_alive(), "the devices have stopped sending"
        self._stopped.set()
        self._thread.join()
        self._producer.flush()

    def _run(self) -> None:
        while not self._stopped.wait(PAUSE_S):
            name = f"round-{len(self.rounds)}"
            self.send(self.devices[len(self.rounds) % DEVICES], name, self._messages)
            for key in (name, "latest"):
                self._producer.send(TOPIC, key=key, value=name)
            self.rounds.append(name)


class Upgrade:
    """A running hub of the old release, with everything that the upgrade must keep."""

    def __init__(self, hub: Hub) -> None:
        self.hub = hub
        self.is_strict = "cluster at level 3" not in hub.fleetline("cluster", "upgrade")
        messages = MESSAGES if self.is_strict else MESSAGES + INEXACT_MESSAGES
        # The number of items that each destination gets in a round.
        self.counts = collections.Counter(message.endpoint for message in messages)
        self.counts["blobs"] = len(messages)
        self.destinations = Destinations()
        self._create_routes()
        self.blob_path = SENDER_PATH if self.is_strict else AMBIGUOUS_PATH
        self._deploy_app("archive", "first", self.blob_path, "blobs")
        if self.is_strict:
            self._deploy_app("ambiguous", "first", AMBIGUOUS_PATH, "ambiguous")
        self.kafka = AdminClient(kafka_settings())
        topic = NewTopic(TOPIC, 1, config={"cleanup.policy": "compact"})
        self.kafka.create_topics([topic])[TOPIC].result(WAIT_S)
        self.file = self._upload_file()
        self.traffic = Traffic(hub, messages)
        self.traffic.wait_for_each_device()
        until("the old release delivers", lambda: self._has_delivered(self.traffic.rounds[:DEVICES]), WAIT_S)
        # The policy of the topic after each step.
        self.policies = {"before the upgrade": self._policy()}

    def run(self, method: str, binary: str) -> None:
        """Upgrades the nodes, and raises the feature level. The app is deployed again before and after that rise."""
        if method == "rolling":
            self._replace_one_at_a_time(binary)
        else:
            self._replace_all(binary)
        self.hub.binary = binary
        self._redeploy_app("second")
        self.hub.fleetline("cluster", "upgrade", "finish")
        until("the feature level rises", self._has_newest_level, WAIT_S)
        self._finish_step("the feature level has risen")
        self._redeploy_app("third")
        self.traffic.stop()

    def checks(self) -> Iterator[tuple[str, Callable[[], None]]]:
        """The named checks of the upgraded hub."""
        # Each check below says what its destination lacks.
        with contextlib.suppress(RuntimeError):
            until("all deliveries", lambda: self._has_delivered(self.traffic.rounds), WAIT_S)
        for destination in self.counts:
            yield f"the same data in {destination}", lambda name=destination: self._check_destination(name)
        yield "the compacted topic", self._check_topic
        yield "the uploaded file", self._check_file
        if self.is_strict:
            yield "a function whose blobs would change is paused until it is edited", self._check_paused_function
        yield "health", self._check_health
        if self.is_strict:
            # Last, because dead letters are a health issue.
            yield "inexact messages are still dead letters", self._check_dead_letters

    def _replace_one_at_a_time(self, binary: str) -> None:
        for number, node in enumerate(self.hub.nodes, 1):
            node.stop()
            self.traffic.wait_for_each_device()
            node.binary = binary
            node.start()
            node.wait_ready()
            self._finish_step(f"node {number} is upgraded")

    def _replace_all(self, binary: str) -> None:
        for node in self.hub.nodes:
            node.stop()
        for node in self.hub.nodes:
            node.binary = binary
            node.start()
        for node in self.hub.nodes:
            node.wait_ready()
        self._finish_step("all nodes are upgraded")

    def _create_routes(self) -> None:
        url = self.destinations.url
        endpoints: dict[str, Json] = {name: {"kind": "webhook", "url": f"{url}/{name}"} for name in ("notes", "alarms")}
        endpoints["influxdb"] = {"kind": "influxdb", "url": f"{url}/influxdb/write?db=plant"}
        if self.is_strict:
            endpoints["influxdb"]["integers"] = ["ts"]
        selections = {"notes": {"select": "label, $body AS text"}, "alarms": {"select": "label, $body.temp AS temp"}}
        routes = [
            {"name": name, "source": "DeviceMessages", "condition": f"target = '{name}'", "endpointNames": [name]}
            | selections.get(name, {})
            for name in endpoints
        ]
        configure(routes, endpoints)

    def _deploy_app(self, name: str, version: str, blob_path: str, destination: str) -> None:
        folder = Path(self.hub.home, f"{name}-{version}")
        folder.mkdir()
        (folder / "host.json").write_text('{"version": "2.0"}', encoding="utf-8")
        code = APP.replace("VERSION", version).replace("BLOB_PATH", blob_path)
        (folder / "function_app.py").write_text(code, encoding="utf-8")
        key = base64.b64encode(bytes(32)).decode()
        storage = f"AccountName=blobs;AccountKey={key};BlobEndpoint={self.destinations.url}/{destination}"
        self.hub.deploy(str(folder), name, {"Storage": storage})

    def _redeploy_app(self, version: str) -> None:
        self._deploy_app("archive", version, self.blob_path, "blobs")
        until(f"a blob of the app's {version} version", lambda: version in self.destinations.app_versions, WAIT_S)
        self._finish_step(f"the app's {version} version runs")

    def _upload_file(self) -> str:
        device = runner.device(prefix="camera")
        files, credential = f"/devices/{device['deviceId']}/files", token(device["deviceId"], primary_key(device), 3600)
        upload = expect("POST", files, body={"blobName": "log.txt"}, token=credential) or {}
        path = f"/uploads/{upload['blobName']}"
        headers = {"x-ms-blob-type": "BlockBlob"}
        expect("PUT", path + upload["sasToken"], body=FILE_CONTENT, headers=headers, policy=None)
        notification = {"correlationId": upload["correlationId"], "isSuccess": True}
        expect("POST", f"{files}/notifications", body=notification, token=credential)
        return path

    def _finish_step(self, step: str) -> None:
        self.traffic.wait_for_each_device()
        self.policies[step] = self._policy()
        print(f"{step}; {len(self.traffic.rounds)} rounds are acknowledged", flush=True)

    def _has_newest_level(self) -> bool:
        state = json.loads(self.hub.fleetline("cluster", "upgrade", "--json"))
        return all(node["level"] == state["level"] for node in state["nodes"])

    def _policy(self) -> str:
        [response] = self.kafka.describe_configs([ConfigResource("topic", TOPIC)]).values()
        return response.result(WAIT_S)["cleanup.policy"].value

    def _has_delivered(self, rounds: list[str]) -> bool:
        return all(
            len(self.destinations.received(destination, name)) >= count
            for destination, count in self.counts.items()
            for name in rounds
        )

    def _check_destination(self, destination: str) -> None:
        rounds = self.traffic.rounds
        for number, name in enumerate(rounds):
            first = self.destinations.received(destination, rounds[number % DEVICES])
            equal(len(first), self.counts[destination], f"the number of items in {first}")
            equal(self.destinations.received(destination, name), first, f"{name} of {len(rounds)}")

    def _check_topic(self) -> None:
        equal(self.policies, dict.fromkeys(self.policies, "compact"), "cleanup.policy")
        wanted = {name: name for name in self.traffic.rounds} | {"latest": self.traffic.rounds[-1]}

        def are_complete(records: list[Any]) -> bool:
            return {record.key().decode(): record.value().decode() for record in records} == wanted

        with contextlib.closing(kit_kafka.reader(kafka_settings(), TOPIC, 1)) as consumer:
            kit_kafka.read_until("the last value of each key", [consumer], are_complete)

    def _check_file(self) -> None:
        response = runner.rest(method="GET", path=self.file)
        equal((response["status"], response["body"]), (200, FILE_CONTENT), "the download")

    def _check_paused_function(self) -> None:
        def has_issue() -> bool:
            command = [self.hub.binary, "cluster", "health", "--json", "--context", self.hub.context]
            return "function-paused" in subprocess.run(command, capture_output=True, text=True, check=False).stdout

        until("the issue function-paused", has_issue, WAIT_S)
        last = self.traffic.rounds[-1]
        equal(self.destinations.received("ambiguous", last), set[str](), "the blobs of the paused function")
        self._deploy_app("ambiguous", "edited", SENDER_PATH, "ambiguous")

        def has_caught_up() -> bool:
            return all(self.destinations.received("ambiguous", name) for name in self.traffic.rounds)

        until("a blob of the edited function for each round", has_caught_up, WAIT_S)

    def _check_health(self) -> None:
        until("`cluster health` exits with 0", lambda: self.hub.fleetline("cluster", "health"), WAIT_S)

    def _check_dead_letters(self) -> None:
        self.traffic.send(self.traffic.devices[0], f"round-{len(self.traffic.rounds)}", INEXACT_MESSAGES)
        for endpoint, _ in INEXACT_MESSAGES:
            until(f"a dead letter of {endpoint}", lambda name=endpoint: dead_letters(name), WAIT_S)


def outcome_of(name: str, check: Callable[[], None]) -> Outcome:
    """Runs a check. Any exception is its failure."""
    try:
        check()
    except Exception as error:
        traceback.print_exc()
        return Outcome(FAILED, name, f"{type(error).__name__}: {error}")
    return Outcome(PASSED, name)


def upgrade_and_check(hub: Hub, method: str, new_binary: str, outcomes: list[Outcome]) -> None:
    """Starts the hub, upgrades it, and adds the outcome of each check."""
    hub.start()
    os.environ.update(INTEROP_CONTROL=control.serve(control.Commands(hub)), INTEROP_HUB=hub.path)
    upgrade = Upgrade(hub)
    upgrade.run(method, new_binary)
    outcomes.extend(outcome_of(name, check) for name, check in upgrade.checks())


def main() -> int:
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument("method", choices=("rolling", "full-stop"))
    parser.add_argument("release")
    parser.add_argument("old_binary", type=os.path.abspath)
    parser.add_argument("new_binary", type=os.path.abspath)
    options = parser.parse_args()
    os.environ["no_proxy"] = "*"
    outcomes: list[Outcome] = []
    if not (namespace.is_allowed() and namespace.enter()) and (problem := namespace.shared_ports_problem()):
        outcomes.append(Outcome(SKIPPED, "all steps", problem))
    else:
        hub = Hub(options.old_binary, os.path.join(HOME, "run"), "tiers-cluster", HOME, f"upgrade-{options.release}")
        with contextlib.closing(hub):
            steps = functools.partial(upgrade_and_check, hub, options.method, options.new_binary, outcomes)
            outcomes.append(outcome_of("all steps", steps))
    report([one._replace(name=f"upgrade from {options.release}: {one.name}") for one in outcomes])
    return int(any(outcome.status == FAILED for outcome in outcomes))


if __name__ == "__main__":
    sys.exit(main())
