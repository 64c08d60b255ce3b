"""Health, history and alarms, with Azure's device SDK and paho as devices.

Each rule targets only its case's devices or topics. The cases replace `alarm-rules`, so they run one at a time.
"""

import contextlib
import csv
import itertools
import json
import re
import socket
import tempfile
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from azure.iot.device import IoTHubDeviceClient, Message

from kit import case, equal, expect, main, runner, until
from kit_connectors import MailServer, iot_hub, web_server
from kit_device import TRANSPORTS, client, within
from kit_endpoints import get, routing, try_send
from kit_manual import reading, shows, start_node
from kit_raw import Raw, opened
from kit_topics import PASSWORD, make_client, named
from kit_workflows import Json, chain, deployed, ended, start

TEMPERATURES = [70, 74, 72]
# Sends one message, and ends without a DISCONNECT.
BOILER = """
import os
from pathlib import Path
from azure.iot.device import IoTHubDeviceClient

client = IoTHubDeviceClient.create_from_connection_string(
    Path("boiler-7.txt").read_text().strip(),
    server_verification_cert=Path("fleetline-data/client/hub-authority.pem").read_text())
client.send_message('{"temp": 71}')
os._exit(0)
"""


def answered(method: str, path: str, **options: Any) -> Json:
    """The body of a request that is safe to repeat. A partition's monitor starts in the background."""

    def attempt() -> Json | None:
        response = runner.rest(method=method, path=path, **options)
        if response["status"] >= 500:
            return None
        assert response["status"] in (200, 204), response
        body = json.loads(response["body"] or "{}")
        return None if body.get("missingPartitions") else {"body": body}

    return until(f"a complete answer to {method} {path}", attempt)["body"]


def health(name: str) -> Json:
    return answered("GET", f"/hub/devices/{name}/health")


def history(name: str, query: str = "") -> list[Json]:
    return answered("GET", f"/hub/devices/{name}/history?since=1h&{query}")["rows"]


def alarms(name: str, state: str = "all") -> list[Json]:
    return answered("GET", f"/hub/alarms?deviceId={name}&state={state}")["alarms"]


def trouble(section: str, name: str) -> list[Json]:
    return [row for row in answered("GET", "/hub/trouble?limit=200")[section] if row["deviceId"] == name]


def events(name: str, kind: str, count: int) -> list[Json]:
    """Waits for this many events of one kind, and returns all of them."""
    return until(f"{count} {kind} events", lambda: len(rows := history(name, f"kind={kind}")) >= count and rows)


def report(device: Json, **body: int) -> None:
    until("the message is acknowledged", lambda: try_send(device, body))


@contextlib.contextmanager
def alarm_rules(**rules: Json) -> Iterator[None]:
    answered("PUT", "/hub/settings/alarm-rules", body=rules, headers={"If-Match": "*"})
    try:
        yield
    finally:
        answered("PUT", "/hub/settings/alarm-rules", body={}, headers={"If-Match": "*"})


@contextlib.contextmanager
def hot_alarm(device: Json) -> Iterator[Json]:
    """Adds the rule `hot` for one device, and yields the alarm that the device then causes."""
    name = device["deviceId"]

    def is_raised() -> list[Json]:
        # The monitor loads a new rule in the background, so it can pass the first messages.
        report(device, temp=85)
        return alarms(name)

    with alarm_rules(hot={"target": f"deviceId = '{name}'", "when": "$body.temp > 80", "clear": "$body.temp < 75"}):
        [alarm] = until("the alarm", is_raised)
        yield alarm


def acknowledge(alarm: Json) -> Json:
    return answered("POST", f"/hub/alarms/{alarm['id']}/ack", body={"note": "Technician called"})


def cool_down(device: Json) -> Json:
    """Clears the alarm of the rule `hot`, and returns it. It must be the device's only alarm."""
    report(device, temp=70)
    until("the alarm is cleared", lambda: alarms(device["deviceId"], "cleared"))
    [alarm] = alarms(device["deviceId"])
    equal(alarm["clearReason"], "resolved", "the reason for clearing")
    return alarm


def send_and_leave(transport: str) -> str:
    """A new device sends with Azure's SDK, and disconnects normally."""
    identity = runner.device(prefix=f"leaving-{transport}")
    device = client(identity, **TRANSPORTS[transport])
    for temp in TEMPERATURES:
        within("send", lambda temp=temp: device.send_message(json.dumps({"temp": temp})))
    equal(health(identity["deviceId"])["connected"], True, "the state while the device is connected")
    within("shutdown", device.shutdown)
    return identity["deviceId"]


def send_and_vanish(transport: str) -> str:
    """A new device sends with paho, and its TCP connection ends without any goodbye."""
    identity = runner.device(prefix=f"vanishing-{transport}")
    name = identity["deviceId"]
    connection = opened(identity, port=443, websocket=True) if transport == "ws" else opened(identity)
    for temp in TEMPERATURES:
        connection.publish(f"devices/{name}/messages/events/", json.dumps({"temp": temp}).encode())
    with socket.fromfd(connection.client.socket().fileno(), socket.AF_INET, socket.SOCK_STREAM) as tcp:
        tcp.shutdown(socket.SHUT_RDWR)
    return name


def check_offline(name: str, reason: str) -> None:
    connected, disconnected = events(name, "connection", 2)
    equal((connected["type"], disconnected["type"]), ("deviceConnected", "deviceDisconnected"), f"events of {name}")
    equal(disconnected["properties"]["disconnectReason"], reason, f"the reason in the event of {name}")
    rows = history(name)
    equal([json.loads(row["body"])["temp"] for row in rows], TEMPERATURES, f"the history of {name}")
    until(f"the last message of {name}", lambda: health(name)["lastMessageAt"] == rows[-1]["time"])
    found = health(name)
    equal((found["connected"], found["disconnectReason"]), (False, reason), f"the health of {name}")
    assert "127.0.0.1" in found["address"], found
    if reason == "clientDisconnect":
        equal(trouble("disconnects", name), [], "trouble after a normal disconnect")
    else:
        [row] = until(f"{name} is in trouble", lambda: trouble("disconnects", name))
        equal((row["reason"], row["count"]), (reason, 1), f"the trouble of {name}")


def check_downsampling(name: str) -> None:
    """The messages can lie on both sides of a full hour, so the expected rows come from their times."""
    wanted = []
    for hour, rows in itertools.groupby(history(name), lambda row: row["time"][:13]):
        values = [json.loads(row["body"])["temp"] for row in rows]
        wanted.append([f"{hour}:00:00", len(values), min(values), sum(values) / len(values), max(values)])
    text = runner.fleetline(arguments=["device", "history", name, "--field", "temp", "--step", "1h", "--csv"])
    header, *lines = csv.reader(text.splitlines())
    equal(header, ["time", "temp.count", "temp.min", "temp.avg", "temp.max"], "the columns")
    equal([[time[:19], *map(float, numbers)] for time, *numbers in lines], wanted, "the downsampled rows")


@case("service.health.devices", "lone")
def devices() -> None:
    """What did a device send, why is it offline, and which devices are in trouble?"""
    left = [send_and_leave(transport) for transport in TRANSPORTS]
    vanished = [send_and_vanish(transport) for transport in TRANSPORTS]
    for name in left:
        check_offline(name, "clientDisconnect")
    for name in vanished:
        check_offline(name, "connectionLost")
    check_downsampling(left[0])

    device = runner.device(prefix="overheating")
    name = device["deviceId"]
    with hot_alarm(device) as alarm:
        equal((alarm["rule"], alarm["state"], list(alarm["values"].values())), ("hot", "active", [85]), "the alarm")
        equal([row["id"] for row in health(name)["alarms"]], [alarm["id"]], "the alarms in the device's health")
        equal([row["id"] for row in trouble("alarms", name)], [alarm["id"]], "the alarms in the list of trouble")
        acknowledged = acknowledge(alarm)
        equal((acknowledged["state"], acknowledged["acknowledgeNote"]), ("active", "Technician called"), "the alarm")
        # None of these messages may clear the alarm, or the last of them would raise a second alarm.
        for body in ({"battery": 9}, {"temp": 78}, {"temp": 90}):
            report(device, **body)
        equal(cool_down(device)["id"], alarm["id"], "the cleared alarm")
        equal(alarms(name, "open"), [], "the alarms that need attention")
    changes = [row["type"] for row in events(name, "alarm", 3)]
    equal(changes, ["alarmRaised", "alarmAcknowledged", "alarmCleared"], "the events of the alarm")


def alarm_command(*arguments: str) -> list[Json]:
    """Runs `fleetline alarm`, and returns the JSON documents that it prints. Each starts in the first column."""
    text = runner.fleetline(arguments=["alarm", *arguments, "--json"])
    return [json.loads(document) for document in re.split(r"\n(?=\{)", text) if document]


def counts(rule: str) -> Json:
    return next(row for row in answered("GET", "/hub/alarm-rules")["rules"] if row["name"] == rule)


def measure(device: IoTHubDeviceClient, temperature: object, properties: dict[str, str]) -> None:
    """Sends a reading as Microsoft's Plug and Play samples do."""
    body = json.dumps({"temperature": temperature})
    message = Message(body, content_encoding="utf-8", content_type="application/json")
    message.custom_properties.update(properties)
    within("send", lambda: device.send_message(message))


def check_components(device: IoTHubDeviceClient, name: str) -> None:
    """Neither the cool thermostat nor a failed reading clears the alarm of the hot thermostat."""
    before = counts("thermostat")["skipped"]
    for temperature in (95, None, "95.0", None, 96):
        measure(device, temperature, {"$.sub": "thermostat1"})
        measure(device, 20, {"$.sub": "thermostat2"})
    measure(device, 21, {"$.sub": "thermostat1"})
    until("the last reading clears the alarm", lambda: alarms(name, "cleared"))
    [alarm] = alarms(name)
    equal((alarm["series"], alarm["clearedAt"]), ("thermostat1", history(name)[-1]["time"]), "the only alarm")
    until("both nulls count as skipped", lambda: counts("thermostat")["skipped"] == before + 2)


def check_upload(device: IoTHubDeviceClient, name: str) -> None:
    """Six hours have a spike of 4 minutes and a plateau of 92 minutes. The rule needs 5 minutes."""
    first = datetime.now(UTC).replace(microsecond=0) - timedelta(hours=6)
    for minute in range(0, 360, 2):
        is_hot = 30 <= minute < 34 or 200 <= minute < 292
        created = first + timedelta(minutes=minute)
        measure(device, 95 if is_hot else 20, {"iothub-creation-time-utc": created.isoformat()})
    until("the upload raises and clears its alarm", lambda: alarms(name, "cleared"))
    [alarm], rows = alarms(name), history(name)[-180:]
    equal(datetime.fromisoformat(alarm["measuredAt"]), first + timedelta(minutes=200), "the start of the plateau")
    equal((alarm["raisedAt"], alarm["clearedAt"]), (rows[206 // 2]["time"], rows[292 // 2]["time"]), "its times")
    [trial] = alarm_command("test", "--when=$body.temperature > 80", "--for=5m", "--time=device", f"--device={name}")
    equal([row["measuredAt"] for row in trial["alarms"]], [alarm["measuredAt"]], "the alarms of a trial")


def check_mute(device: IoTHubDeviceClient, name: str) -> None:
    """An alarm that is raised during a mute gets its event when the mute ends."""
    [mute] = alarm_command("mute", "--device", name, "--for", "1h", "--note", "Maintenance")
    equal(alarm_command("mutes"), [mute], "the mutes")
    earlier = len(events(name, "alarm", 2))
    measure(device, 95, {"$.sub": "thermostat2"})
    [alarm] = until("the muted alarm", lambda: alarms(name, "active"))
    equal((alarm["series"], alarm.get("isMuted")), ("thermostat2", True), "the muted alarm")
    assert "series thermostat2, muted" in runner.fleetline(arguments=["device", "health", name])
    equal(len(history(name, "kind=alarm")), earlier, "the events during the mute")
    runner.fleetline(arguments=["alarm", "unmute", mute["id"]])
    [event] = events(name, "alarm", earlier + 1)[earlier:]
    equal((event["type"], json.loads(event["body"])["id"]), ("alarmRaised", alarm["id"]), "the event after the mute")


def check_topic(root: str) -> None:
    """A standard MQTT client publishes with QoS 0, and falls silent."""
    make_client(root)
    topic, connection = f"{root}/boiler/SENSOR", Raw(root, root, PASSWORD, clean=True)
    equal(connection.open()[0], 0, "the CONNACK")

    def found(rule: str, state: str) -> list[Json]:
        return [alarm for alarm in alarms(f"mqtt/{topic}", state) if alarm["rule"] == rule]

    def publish_until(temp: int, rule: str, state: str) -> list[Json]:
        def attempt() -> list[Json]:
            connection.publish(topic, json.dumps({"temp": temp}).encode(), qos=0)
            return found(rule, state)

        return until(f"the alarm {rule} is {state}", attempt)

    [alarm] = publish_until(90, "topic-hot", "active")
    equal(alarm["topic"], topic, "the topic of the alarm")
    until("the topic is silent", lambda: found("topic-silent", "active"))
    publish_until(70, "topic-hot", "cleared")
    publish_until(70, "topic-silent", "cleared")
    [listed] = alarm_command("list", f"--device=mqtt/{topic}", "--rule=topic-hot")
    equal(listed["id"], alarm["id"], "the alarm that the CLI lists")
    connection.close()


@case("service.health.sensors", "lone")
def sensors() -> None:
    """Rules understand components, nulls, buffered uploads and topics. An operator mutes and acknowledges alarms."""
    identities, root = [runner.device(prefix=prefix) for prefix in ("controller", "logger")], named("plant")
    names, (controller, logger) = [identity["deviceId"] for identity in identities], map(client, identities)
    hot = {"when": "$body.temperature > 80"}
    rules = {
        "thermostat": {**hot, "target": f"deviceId = '{names[0]}'"},
        "buffered": {**hot, "target": f"deviceId = '{names[1]}'", "for": "5m", "time": "device"},
        "topic-hot": {"topic": f"{root}/+/SENSOR", "when": "$body.temp > 80"},
        "topic-silent": {"topic": f"{root}/+/SENSOR", "silentFor": 10, "grace": 0},
    }
    with alarm_rules(**rules):
        # The monitor loads a new rule in the background, so it can pass the first messages.
        until("thermostat is in force", lambda: measure(controller, 20, {}) or counts("thermostat")["evaluated"])
        until("buffered is in force", lambda: measure(logger, 20, {}) or counts("buffered")["evaluated"])
        check_components(controller, names[0])
        check_upload(logger, names[1])
        check_mute(controller, names[0])
        check_topic(root)

        [status] = alarm_command("rules")
        active = {row["name"]: row["active"] for row in status["rules"] if row["name"] != "topic-silent"}
        equal(active, {"thermostat": 1, "buffered": 0, "topic-hot": 0}, "the active alarms of the rules")
        for wanted in (2, 0):
            [result] = alarm_command("ack", "--rule", "thermostat", "--note", "Seen")
            equal(result["acknowledged"], wanted, "the acknowledged alarms")
        equal([alarm["acknowledgeNote"] for alarm in alarms(names[0])], ["Seen", "Seen"], "the notes")
        equal([alarm["acknowledgedAt"] for alarm in alarms(names[1])], [None], "the alarm of another rule")
    for device in (controller, logger):
        within("shutdown", device.shutdown)


@case("service.health.restore", "relayed")
def restore() -> None:
    """A restored hub has the history, the alarm and the rule of its backup, and continues the incident."""
    device = runner.device(prefix="restored-boiler")
    name = device["deviceId"]
    with hot_alarm(device) as alarm, tempfile.TemporaryDirectory() as backup:
        acknowledged, rows = acknowledge(alarm), history(name)
        runner.fleetline(arguments=["backup", "create", backup])
        cool_down(device)
        runner.lose_all(place=backup)
        equal(alarms(name), [acknowledged], "the restored alarms")
        equal(history(name), rows, "the restored history")
        report(device, temp=90)
        equal(cool_down(device)["id"], alarm["id"], "the alarm that the restored rule has cleared")
        added = [json.loads(row["body"]) for row in history(name)[len(rows) :]]
        equal(added, [{"temp": 90}, {"temp": 70}], "the history after the restore")


@case("routing.webhook.alarms", "lone")
def webhook() -> None:
    """A webhook gets each change of an alarm in order, without the operator's note."""
    device = runner.device(prefix="paged-boiler")
    name = device["deviceId"]
    page = {"name": "page", "source": "AlarmEvents", "condition": f"deviceId = '{name}'", "endpointNames": ["pager"]}
    with web_server({}) as hook, routing([page], {"pager": {"kind": "webhook", "url": f"{hook.url}/page"}}):

        def distinct() -> list[Json]:
            # Delivery is at least once.
            return list({request.headers["webhook-id"]: request.json() for request in hook.at("/page")}.values())

        with hot_alarm(device) as alarm:
            acknowledge(alarm)
            cool_down(device)
        until("three events", lambda: len(distinct()) >= 3)
        equal(get("/routing/endpoints/pager/dead-letters")["items"], [], "dead letters")
    found = [(event["properties"]["opType"], event["body"]["id"], event["body"]["state"]) for event in distinct()]
    changes = [("alarmRaised", "active"), ("alarmAcknowledged", "active"), ("alarmCleared", "cleared")]
    equal(found, [(change, alarm["id"], state) for change, state in changes], "the events")
    assert "Technician" not in json.dumps(distinct()), distinct()


@case("workflows.hub.raise_alarm", "lone")
def raise_alarm() -> None:
    """Two runs raise one alarm. After an operator has cleared it, a third run raises a new alarm."""
    name = runner.device(prefix="leaking")["deviceId"]
    action = iot_hub("raiseAlarm", deviceId=name, name="leak", severity="critical", description="Wet floor")
    definition = chain(Raise=action, Keep={"type": "Compose", "inputs": "@body('Raise')"})
    with deployed({"w": definition}) as app:

        def raised() -> str:
            return ended(start(f"{app}/w"))["Keep"]["outputs"]["id"]

        first = raised()
        equal(raised(), first, "the alarm of the second run")
        [alarm] = alarms(name)
        wanted = {"id": first, "rule": "leak", "kind": "manual", "severity": "critical", "description": "Wet floor"}
        equal({field: alarm[field] for field in wanted}, wanted, "the stored alarm")
        expect("POST", f"/hub/alarms/{first}/clear")
        second = raised()
        equal({row["id"]: row["state"] for row in alarms(name)}, {first: "cleared", second: "active"}, "the alarms")
        expect("POST", f"/hub/alarms/{second}/clear")


@case("manual.device_health")
def manual() -> None:
    """The page works as written, with ten seconds instead of ten minutes, and with a mail server on loopback."""
    with reading("docs/devices/health.md", terminals=2) as (page, (node, shell)):
        server = MailServer("starttls")
        Path("password.txt").write_text(server.connection["password"])
        Path("mail.pem").write_text(server.connection["authority"])
        Path("boiler.py").write_text(BOILER)
        start_node(node, "fleetline serve --https-listen 127.0.0.1:8443")
        shell.run("fleetline device create boiler-7 > boiler-7.txt")

        # A stall of a busy machine would otherwise postpone the alarm by five minutes.
        shell.run(page["silentFor=10m"].replace("silentFor=10m", "silentFor=10s silent.grace=0s"))
        shell.run(page["workflow.json"])
        own_server = f"127.0.0.1 port={server.connection['port']} authority@mail.pem"
        shell.run(page["workflows connect"].replace("mail.example.com", own_server))
        shell.run("python3 boiler.py")
        mail = server.mails.next("the mail")
        equal((mail["X-Recipients"], mail["Subject"]), ("operator@example.com", "boiler-7 is silent"), "the mail")

        alarm = json.loads(shell.run("fleetline alarm list --json").removesuffix("[done]\n"))["id"]
        assert alarm in mail.get_body().get_content(), mail
        equal(shell.run(page["device trouble"]).count(alarm), 2, "the alarm in both lists")
        assert '{"temp": 71}' in shell.run(page["--newest"]), shell.output()
        shell.expect(page["temp.count"])
        assert shows(shell.run(page["device health"]), page["offline since"]), shell.output()
        assert "alarms: 0" in shell.run(page["alarm test"]), shell.output()
        shell.run(page["hot.when"])
        assert shows(shell.run(page["alarm rules"]), page["EVALUATED"]), shell.output()
        for rule in ("tank.series", "hot.time", "plug.topic"):
            assert "warning:" not in shell.run(page[rule]), shell.output()
        assert "Maintenance" in shell.run(page["alarm mute"]), shell.output()
        assert "acknowledged: 1" in shell.run(page["alarm ack"]), shell.output()

        def has_cleared() -> bool:
            return alarm in shell.run("fleetline alarm list --state cleared")

        shell.run("python3 boiler.py")
        until("the next message clears the alarm", has_cleared)


main()
