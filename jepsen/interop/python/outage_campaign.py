"""A campaign in which each of the hub's own readers meets an outage, with restarts and one bad sender.

A route and a function lose their receiver, a bridge loses its remote broker, and a workflow is disabled. An alarm rule
meets only the restarts, because it can't be paused. `INTEROP_OUTAGE_SEED` repeats the choices of an earlier run.
"""

import contextlib
import http.server
import itertools
import json
import os
import random
import signal
import subprocess
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import paho.mqtt.publish

from kit import case, equal, expect, hub, main, runner, skip, until
from kit_endpoints import configure, get, try_send
from kit_mosquitto import Mosquitto
from kit_topics import PASSWORD, Steady, make_client
from kit_workflows import chain, deploy, show

NODES = 3
GOOD_SENDERS = 5
RETENTION_S = 15
# The readers have a backlog, and their pauses between attempts have grown during the outage.
CATCH_UP_S = 600
ROUTE, FUNCTION, WORKFLOW, BRIDGE = "endpoint:db", "function:site/store", "workflow:plant/ticket", "bridge:plant"
READERS = (ROUTE, FUNCTION, WORKFLOW, BRIDGE)
DEAD_LETTER_OWNERS = {ROUTE: "db", FUNCTION: "function:site.store", BRIDGE: BRIDGE}
FUNCTION_APP = """
import os, urllib.request
import azure.functions as func

app = func.FunctionApp()

@app.event_hub_message_trigger(arg_name="event", event_hub_name="messages/events", connection="Hub")
def store(event: func.EventHubEvent):
    urllib.request.urlopen(os.environ["RECEIVER"], event.get_body()).close()
"""


class Receivers:
    """The receivers of all readers. They refuse a reading whose temperature is no number."""

    def __init__(self) -> None:
        self.is_down = False
        # The numbers of the readings that each reader has delivered, in their order.
        self.delivered: dict[str, list[int]] = defaultdict(list)
        receivers = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_POST(self) -> None:  # noqa: N802
                body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                self.send_response(receivers.accept(self.path[1:], body.get("body", body)))
                self.send_header("Content-Length", "0")
                self.end_headers()

            def log_message(self, format: str, *args: Any) -> None:
                pass

        class Server(http.server.ThreadingHTTPServer):
            request_queue_size = 256

        self.server = Server(("127.0.0.1", 0), Handler)
        threading.Thread(target=self.server.serve_forever, daemon=True).start()

    def url(self, reader: str) -> str:
        return f"http://127.0.0.1:{self.server.server_port}/{reader}"

    def accept(self, reader: str, reading: dict[str, Any]) -> int:
        # The outage of the workflow is that it is disabled. A run that has started may finish.
        if self.is_down and reader != WORKFLOW:
            return 503
        if isinstance(reading["temperature"], str):
            return 400
        self.delivered[reader].append(reading["number"])
        return 200


class DeviceLog:
    """Follows the device partitions, and notes where their records are."""

    def __init__(self) -> None:
        # The partition and the offset of each reading.
        self.places: dict[int, tuple[int, int]] = {}
        # The offsets of the hub's own events, by partition.
        self.events: dict[int, list[int]] = defaultdict(list)
        info = runner.info()
        options = ["--context", info["contexts"][0], "--from", "earliest", "--events", "--json"]
        self.process = subprocess.Popen([info["binary"], "device", "monitor", *options], stdout=subprocess.PIPE)
        threading.Thread(target=self.follow, daemon=True).start()

    def follow(self) -> None:
        assert self.process.stdout
        for record in map(json.loads, self.process.stdout):
            if '"padding"' in record.get("body", ""):
                self.places[json.loads(record["body"])["number"]] = (record["partition"], record["offset"])
            else:
                self.events[record["partition"]].append(record["offset"])

    def has_reached(self, numbers: set[int], sender_of: list[str]) -> bool:
        """Whether it has seen each sender's newest reading among these."""
        assert self.process.poll() is None, "the reader of the log has ended"
        return all(number in self.places for number in {sender_of[n]: n for n in sorted(numbers)}.values())

    def end(self) -> None:
        self.process.kill()
        self.process.wait()


class Campaign:
    """Each reading has a number of its own. Each sender is both a device and an MQTT topic."""

    def __init__(self, folder: Path, padding: int, round_messages: int) -> None:
        seed = int(os.environ.get("INTEROP_OUTAGE_SEED") or random.randrange(1 << 32))
        print(f"INTEROP_OUTAGE_SEED={seed}", flush=True)
        self.random, self.folder = random.Random(seed), folder
        self.padding, self.round_messages = padding, round_messages
        self.ports = runner.info()["ports"]
        # The node that clients and requests use.
        self.healthy = 0
        self.bad, *self.good = (runner.device(prefix="meter") for _ in range(GOOD_SENDERS + 1))
        self.sender_of: list[str] = []
        self.acknowledged: dict[str, set[int]] = {"devices": set(), "topics": set()}
        # Readings of devices whose request has failed with an unknown outcome.
        self.uncertain: set[int] = set()
        self.receivers = Receivers()
        self.log = DeviceLog()
        self.broker_limit = f"message_size_limit {padding + 1000}"
        self.broker = Mosquitto(
            f"persistence true\npersistence_location {folder}/\nmax_queued_messages 1000000\n{self.broker_limit}\n"
        )

    def create_readers(self) -> None:
        route = {"name": "all", "source": "DeviceMessages", "endpointNames": ["db"]}
        configure([route], {"db": {"kind": "webhook", "url": self.receivers.url(ROUTE)}})

        app = self.folder / "site"
        app.mkdir()
        (app / "host.json").write_text('{"version": "2.0"}')
        (app / "function_app.py").write_text(FUNCTION_APP)
        runner.deploy(folder=str(app), app="site", settings={"RECEIVER": self.receivers.url(FUNCTION)})

        telemetry = {"serviceProviderId": "/serviceProviders/iotHub", "operationId": "telemetry"}
        trigger = {
            "type": "ServiceProvider",
            "inputs": {"parameters": {}, "serviceProviderConfiguration": telemetry},
            "conditions": [{"expression": "@greater(triggerBody()['body']['temperature'], 0)"}],
            "runtimeConfiguration": {"concurrency": {"runs": 1}},
        }
        body = {name: f"@triggerBody()['body']['{name}']" for name in ("number", "temperature")}
        post = {"type": "Http", "inputs": {"method": "POST", "uri": self.receivers.url(WORKFLOW), "body": body}}
        deploy("plant", {"ticket": chain(trigger, Post=post)})

        bridge = {"address": f"mqtt://127.0.0.1:{self.broker.port}", "to": [{"filter": "out/#"}]}
        settings = {"mqtt-bridges": {"plant": bridge}, "alarm-rules": {"hot": {"when": "$body.temperature > 80"}}}
        for name, value in settings.items():
            expect("PUT", f"/hub/settings/{name}", body=value, headers={"If-Match": "*"})
        make_client("meters")
        self.subscribe_at_broker()

    def subscribe_at_broker(self) -> None:
        """The session outlasts the broker's outage."""
        client, granted = Steady("collector", clean_session=False), threading.Event()
        numbers = self.receivers.delivered[BRIDGE]
        client.on_message = lambda _client, _data, message: numbers.append(json.loads(message.payload)["number"])
        client.on_subscribe = lambda *_: granted.set()
        client.reconnect_delay_set(1, 2)
        client.connect("127.0.0.1", self.broker.port)
        client.loop_start()
        client.subscribe("out/#", qos=1)
        until("the collector has subscribed", granted.is_set)

    def reading(self, sender: dict[str, Any], temperature: int, padding: int) -> dict[str, Any]:
        """The bad sender's temperature is text, and its reading is too large for the remote broker."""
        self.sender_of.append(sender["deviceId"])
        is_bad = sender is self.bad
        return {
            "number": len(self.sender_of) - 1,
            "temperature": "unavailable" if is_bad else temperature,
            # Compression must not make the padding smaller.
            "padding": self.random.randbytes((self.padding + 2000 if is_bad else padding) // 2).hex(),
        }

    def send(self, senders: list[dict[str, Any]], temperature: int = 20, padding: int | None = None) -> None:
        """Sends one reading for each entry as telemetry, and another to the sender's topic."""
        padding = self.padding if padding is None else padding

        def is_acknowledged(sender: dict[str, Any]) -> bool:
            reading = self.reading(sender, temperature, padding)
            is_stored = try_send(sender, reading)
            (self.acknowledged["devices"] if is_stored else self.uncertain).add(reading["number"])
            return is_stored

        for sender in senders:
            until("the hub accepts a reading", lambda sender=sender: is_acknowledged(sender))
        readings = [(sender["deviceId"], self.reading(sender, temperature, padding)) for sender in senders]
        paho.mqtt.publish.multiple(
            [(f"out/{name}", json.dumps(reading), 1, False) for name, reading in readings],
            port=self.ports[self.healthy]["mqtt"],
            auth={"username": "meters", "password": PASSWORD},
            tls={"ca_certs": hub()["authority"]},
        )
        self.acknowledged["topics"] |= {reading["number"] for _, reading in readings}

    def send_round(self) -> None:
        senders = [self.bad, *self.random.choices(self.good, k=self.round_messages)]
        self.random.shuffle(senders)
        self.send(senders)

    def restart(self, node: int) -> None:
        self.healthy = self.random.choice([other for other in range(NODES) if other != node])
        runner.target(node=self.healthy)
        end = self.random.choice(("kill", "stop"))
        print(f"{end} node {node + 1}", flush=True)
        getattr(runner, end)(node=node)
        self.send_round()
        runner.start(node=node)

    def run(self) -> None:
        self.create_readers()

        def all_deliver() -> bool:
            self.send(self.good)
            return all(self.receivers.delivered[reader] for reader in READERS)

        # The readers start at the end of the log, so only later readings count.
        until("each reader delivers", all_deliver, pause_max_s=3)
        for numbers in (*self.acknowledged.values(), self.uncertain):
            numbers.clear()
        self.send(self.good)
        until("the first readings arrive", lambda: not any(self.missing(reader) for reader in READERS))

        print("the outage begins", flush=True)
        self.receivers.is_down = True
        self.broker.stop()
        runner.fleetline(arguments=["workflows", "disable", "plant/ticket"])
        for node in self.random.sample(range(NODES), NODES):
            self.send_round()
            # Without the readers' holds, retention would now delete this round.
            time.sleep(RETENTION_S)
            self.restart(node)
        self.send(self.good)

        print("the outage ends", flush=True)
        self.receivers.is_down = False
        self.broker.start()
        runner.fleetline(arguments=["workflows", "enable", "plant/ticket"])

    def dead_letters(self, reader: str) -> set[int]:
        numbers, query = set[int](), ""
        while True:
            page = get(f"/routing/endpoints/{DEAD_LETTER_OWNERS[reader]}/dead-letters{query}")
            numbers |= {item["message"]["body"]["number"] for item in page["items"]}
            if not page["next"]:
                return numbers
            query = f"?from={page['next']}"

    def failed_runs(self) -> set[int]:
        runs = get("/workflows/plant/ticket/runs?status=Failed&$top=250")["value"]
        return {show(run["name"])["properties"]["trigger"]["outputs"]["body"]["body"]["number"] for run in runs}

    def raise_broker_limit(self) -> None:
        """The bridge keeps retrying the bad readings, and those that wait in the log are neither listed nor lost."""
        self.broker.config.write_text(self.broker.config.read_text().replace(self.broker_limit, "message_size_limit 0"))
        self.broker.process.send_signal(signal.SIGHUP)
        self.broker_limit = ""
        runner.fleetline(arguments=["endpoint", "resume", BRIDGE])

    def sent_to(self, reader: str) -> set[int]:
        """The acknowledged readings, and those that the hub has stored without acknowledging them."""
        if reader == BRIDGE:
            return self.acknowledged["topics"]
        return self.acknowledged["devices"] | ({number for number in self.uncertain if number in self.log.places})

    def missing(self, reader: str) -> set[int]:
        """The readings that are neither delivered, nor dead letters, nor failed runs."""
        undelivered = self.sent_to(reader) - set(self.receivers.delivered[reader])
        letters = self.failed_runs() if reader == WORKFLOW else self.dead_letters(reader)
        given_up = {self.sender_of[number] for number in letters} - {self.bad["deviceId"]}
        equal(given_up, set(), f"the good senders among the dead letters of {reader}")
        return undelivered - letters

    def catch_up(self, is_last: bool) -> None:
        """Sends a reading of each sender, and waits until all readers have finished the newest readings."""
        known_losses, senders = stored_losses(), [self.bad, *self.good]
        self.send(senders)

        def has_caught_up() -> bool:
            nonlocal known_losses, senders
            if (losses := stored_losses()) != known_losses:
                # The loss may include the newest readings. Many bad readings would fill the budget of dead letters.
                known_losses, senders = losses, senders if is_last else self.good
                self.send(senders, padding=0)
            waiting = {}
            for reader in READERS:
                newest = {self.sender_of[number]: number for number in sorted(self.sent_to(reader))}
                awaited = self.good if reader == BRIDGE and self.broker_limit else senders
                missing = self.missing(reader)
                if names := [sender["deviceId"] for sender in awaited if newest[sender["deviceId"]] in missing]:
                    waiting[reader] = names
            print(f"waiting for {waiting}, lost: {losses}", flush=True)
            if is_last and set().union(*waiting.values()) == {self.bad["deviceId"]}:
                # A reader gives up a reading only while other readings succeed.
                self.send(self.good, padding=0)
            return not waiting

        until("the readers catch up", has_caught_up, within_s=CATCH_UP_S, pause_max_s=5)

    def outdated(self, reader: str, end: int) -> list[str]:
        """The good senders whose last delivered reading before the number `end` isn't the newest of those readings."""
        delivered = [number for number in self.receivers.delivered[reader] if number < end]
        last = {self.sender_of[number]: number for number in delivered}
        newest = {self.sender_of[number]: number for number in sorted(delivered)}
        return [name for name in newest if name != self.bad["deviceId"] and last[name] != newest[name]]

    def describe(self, reader: str, missing: set[int]) -> str:
        """The stored loss and the missing readings of a reader, by partition or by topic."""
        loss = next((loss for loss in get("/hub/losses")["losses"] if loss["reader"] == reader), {"partitions": []})
        stored = {share["partition"]: share["records"] for share in loss["partitions"]}
        if reader == BRIDGE:
            by_sender: dict[str, list[int]] = defaultdict(list)
            # The campaign can't see the offsets of topics.
            for number in sorted(self.sent_to(BRIDGE)):
                by_sender[self.sender_of[number]].append(number)
            topics = [
                f"\n  out/{name} misses its messages {spans(at for at, n in enumerate(numbers) if n in missing)}"
                for name, numbers in by_sender.items()
            ]
            return f"\n  stored by partition: {stored}{''.join(topics)}"
        groups: dict[int, list[int]] = defaultdict(list)
        for partition, offset in (self.log.places[number] for number in missing if number in self.log.places):
            groups[partition].append(offset)
        return "".join(
            f"\n  partition {partition}: {stored.get(partition, 0)} stored, {len(groups[partition])} missing at "
            f"{spans(groups[partition])}, the hub's own events at {spans(self.log.events[partition])}"
            for partition in stored.keys() | groups.keys()
            if stored.get(partition, 0) != len(groups[partition])
        )

    def check(self) -> None:
        self.catch_up(is_last=False)
        end = len(self.sender_of)
        self.raise_broker_limit()
        # A reader may have finished those readings ahead of its position, or before it has stored an earlier loss.
        self.catch_up(is_last=True)
        until("the log is read", lambda: self.log.has_reached(self.acknowledged["devices"], self.sender_of))

        problems, losses = [], stored_losses()
        for reader in READERS:
            missing, lost = self.missing(reader), losses.get(reader, 0)
            if len(missing) != lost:
                details = self.describe(reader, missing)
                problems.append(f"{reader} misses {len(missing)} messages, and its stored loss is {lost}{details}")
            if outdated := self.outdated(reader, end):
                problems.append(f"{reader} hasn't delivered the newest readings of {outdated} last")
        assert not problems, "\n".join(problems)

        # An alarm adds an event to the log. A stored loss counts such an event too, so the alarms come last.
        self.send(self.good, temperature=95)

        def has_all_alarms() -> bool:
            alarms = sorted(alarm["deviceId"] for alarm in get("/hub/alarms?state=all&rule=hot")["alarms"])
            return alarms == sorted(sender["deviceId"] for sender in self.good)

        until("each good sender has one alarm", has_all_alarms)
        counts = {kind: len(numbers) for kind, numbers in self.acknowledged.items()}
        print(f"== acknowledged: {counts}, uncertain: {len(self.uncertain)}, lost: {losses}", flush=True)


def spans(numbers: Iterable[int]) -> str:
    """Numbers as text such as `[3-7, 9]`."""
    runs = itertools.groupby(enumerate(sorted(numbers)), lambda pair: pair[1] - pair[0])
    groups = [[number for _, number in run] for _, run in runs]
    return "[" + ", ".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in groups) + "]"


def stored_losses() -> dict[str, int]:
    return {loss["reader"]: loss["records"] for loss in get("/hub/losses")["losses"]}


def run_campaign(padding: int, round_messages: int) -> None:
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as cleanup:
        campaign = Campaign(Path(folder), padding, round_messages)
        cleanup.callback(campaign.broker.end)
        cleanup.callback(campaign.log.end)
        campaign.run()
        campaign.check()


@case("cluster.outage_campaign.beyond_retention", "tiers-cluster/outage")
def beyond_retention() -> None:
    """Every acknowledged message is delivered or is a dead letter, and each sender's newest reading arrives last."""
    runner.fleetline(arguments=["cluster", "retention", f"{RETENTION_S}s", "10GiB", "--yes"])
    run_campaign(padding=100, round_messages=30)
    equal(stored_losses(), {}, "the stored losses")


@case("cluster.outage_campaign.small_disks", "tiers-small-disks")
def small_disks() -> None:
    """With the default retention, more arrives than a disk holds. The hub goes on, and stores exactly what was lost."""
    if problem := runner.info()["limitProblem"]:
        skip(f"needs the permission to mount small file systems: {problem}")
    run_campaign(padding=100_000, round_messages=250)
    equal(set(READERS) - stored_losses().keys(), set(), "the readers without a loss")
    expect("POST", "/hub/losses/ack", body={"reader": "*"})
    equal(stored_losses(), {}, "the losses after their acknowledgement")


main()
