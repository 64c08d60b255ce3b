"""A campaign in which each of the hub's own readers meets an outage, with restarts and one bad sender.

A route and a function lose their receiver, a bridge loses its remote broker, and a workflow is disabled. An alarm rule
meets only the restarts, because it can't be paused. `INTEROP_OUTAGE_SEED` repeats the choices of an earlier run.
"""

import contextlib
import http.server
import json
import os
import random
import tempfile
import threading
import time
from collections import defaultdict
from pathlib import Path
from typing import Any

import paho.mqtt.publish

from kit import case, equal, expect, hub, main, runner, skip, until
from kit_endpoints import configure, get, try_send
from kit_mosquitto import Mosquitto
from kit_topics import PASSWORD, Steady, make_client
from kit_workflows import chain, deploy

NODES = 3
GOOD_SENDERS = 5
RETENTION_S = 15
# The readers have a backlog, and their pauses between attempts have grown during the outage.
CATCH_UP_S = 600
ROUTE, FUNCTION, WORKFLOW, BRIDGE = "endpoint:db", "function:site/store", "workflow:plant/ticket", "bridge:plant"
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
        self.broker = Mosquitto(
            f"persistence true\npersistence_location {folder}/\nmax_queued_messages 1000000\n"
            f"message_size_limit {padding + 1000}\n"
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

    def reading(self, sender: dict[str, Any], temperature: int) -> dict[str, Any]:
        """The bad sender's temperature is text, and its reading is too large for the remote broker."""
        self.sender_of.append(sender["deviceId"])
        is_bad = sender is self.bad
        return {
            "number": len(self.sender_of) - 1,
            "temperature": "unavailable" if is_bad else temperature,
            # Compression must not make the padding smaller.
            "padding": self.random.randbytes((self.padding + 2000 * is_bad) // 2).hex(),
        }

    def send(self, senders: list[dict[str, Any]], temperature: int = 20) -> None:
        """Sends one reading for each entry as telemetry, and another to the sender's topic."""

        def is_acknowledged(sender: dict[str, Any]) -> bool:
            reading = self.reading(sender, temperature)
            is_stored = try_send(sender, reading)
            (self.acknowledged["devices"] if is_stored else self.uncertain).add(reading["number"])
            return is_stored

        for sender in senders:
            until("the hub accepts a reading", lambda sender=sender: is_acknowledged(sender))
        readings = [(sender["deviceId"], self.reading(sender, temperature)) for sender in senders]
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
        readers = (ROUTE, FUNCTION, WORKFLOW, BRIDGE)

        def all_deliver() -> bool:
            self.send(self.good)
            return all(self.receivers.delivered[reader] for reader in readers)

        # The readers start at the end of the log, so only later readings count.
        until("each reader delivers", all_deliver, pause_max_s=3)
        for numbers in self.acknowledged.values():
            numbers.clear()
        self.send(self.good)
        until("the first readings arrive", lambda: not any(self.missing(reader) for reader in readers))

        print("the outage begins", flush=True)
        self.receivers.is_down = True
        self.broker.stop()
        runner.fleetline(arguments=["workflows", "disable", "plant/ticket"])
        for node in self.random.sample(range(NODES), NODES):
            self.send_round()
            # Without the readers' holds, retention would now delete this round.
            time.sleep(RETENTION_S)
            self.restart(node)
        self.send(self.good, temperature=95)

        print("the outage ends", flush=True)
        self.receivers.is_down = False
        self.broker.start()
        runner.fleetline(arguments=["workflows", "enable", "plant/ticket"])
        self.send([self.bad, *self.good], temperature=95)

    def dead_letters(self, reader: str) -> set[int]:
        numbers, query = set[int](), ""
        while True:
            page = get(f"/routing/endpoints/{DEAD_LETTER_OWNERS[reader]}/dead-letters{query}")
            numbers |= {item["message"]["body"]["number"] for item in page["items"]}
            if not page["next"]:
                return numbers
            query = f"?from={page['next']}"

    def sent_to(self, reader: str) -> set[int]:
        return self.acknowledged["topics" if reader == BRIDGE else "devices"]

    def missing(self, reader: str) -> int:
        """The number of acknowledged readings that are neither delivered, nor dead letters, nor failed runs."""
        undelivered = self.sent_to(reader) - set(self.receivers.delivered[reader])
        if reader == WORKFLOW:
            return len(undelivered) - len(get("/workflows/plant/ticket/runs?status=Failed&$top=250")["value"])
        letters = self.dead_letters(reader)
        given_up = {self.sender_of[number] for number in letters} - {self.bad["deviceId"]}
        equal(given_up, set(), f"the good senders among the dead letters of {reader}")
        return len(undelivered - letters)

    def outdated(self, reader: str) -> list[str]:
        """The good senders whose last delivered reading isn't their newest."""
        last = {self.sender_of[number]: number for number in self.receivers.delivered[reader]}
        newest = {self.sender_of[number]: number for number in sorted(self.sent_to(reader))}
        return [name for name in newest if name != self.bad["deviceId"] and last.get(name) != newest[name]]

    def problems(self) -> list[str]:
        found, losses = [], stored_losses()
        for reader in (ROUTE, FUNCTION, WORKFLOW, BRIDGE):
            missing, lost = self.missing(reader), losses.get(reader, 0)
            # A lost record, or a failed run, may stand for a reading that wasn't acknowledged.
            if not missing <= lost <= missing + (0 if reader == BRIDGE else len(self.uncertain)):
                found.append(f"{reader} misses {missing} messages, and its stored loss is {lost}")
            if outdated := self.outdated(reader):
                found.append(f"{reader} hasn't delivered the newest readings of {outdated} last")
        alarms = sorted(alarm["deviceId"] for alarm in get("/hub/alarms?state=all&rule=hot")["alarms"])
        if alarms != sorted(sender["deviceId"] for sender in self.good):
            found.append(f"the devices with alarms are {alarms}")
        return found

    def check(self) -> None:
        ends = time.monotonic() + CATCH_UP_S
        while (problems := self.problems()) and time.monotonic() < ends:
            print(problems, flush=True)
            time.sleep(5)
        equal(problems, [], "problems")
        counts = {kind: len(numbers) for kind, numbers in self.acknowledged.items()}
        print(f"== acknowledged: {counts}, uncertain: {len(self.uncertain)}, lost: {stored_losses()}", flush=True)


def stored_losses() -> dict[str, int]:
    return {loss["reader"]: loss["records"] for loss in get("/hub/losses")["losses"]}


def run_campaign(padding: int, round_messages: int) -> None:
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as cleanup:
        campaign = Campaign(Path(folder), padding, round_messages)
        cleanup.callback(campaign.broker.end)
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
    equal({ROUTE, FUNCTION, WORKFLOW, BRIDGE} - stored_losses().keys(), set(), "the readers without a loss")
    expect("POST", "/hub/losses/ack", body={"reader": "*"})
    equal(stored_losses(), {}, "the losses after their acknowledgement")


main()
