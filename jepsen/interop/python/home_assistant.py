"""Home Assistant as it is installed: a device announces itself by discovery, is read, and is switched."""

import json
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import paho.mqtt.client as mqtt

from kit import WAIT_S, Inbox, case, equal, hub, main, runner, skip
from kit_topics import PASSWORD, make_client, named

# Installed by setup.sh, where it can be.
PROGRAM = Path(__file__).parents[3] / "target/interop/home-assistant/bin/hass"
# It loads its integrations first.
START_S = 4 * WAIT_S


def free_port() -> int:
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        return int(bound.getsockname()[1])


def configure(home: Path, root: str) -> None:
    """What a user enters on its pages, and an automation: it tells what it has seen, and switches the fan."""
    broker = {
        "broker": "localhost",
        "port": 8883,
        "username": root,
        "password": PASSWORD,
        "certificate": Path(hub()["authority"]).read_text(encoding="utf-8"),
        "client_id": f"{root}-ha",
        "keepalive": 15,
        "discovery": True,
        "discovery_prefix": f"{root}/homeassistant",
    }
    entry = {"entry_id": root, "version": 1, "domain": "mqtt", "title": "hub", "source": "user", "data": broker}
    entries = {"version": 1, "minor_version": 1, "key": "core.config_entries", "data": {"entries": [entry]}}
    (home / ".storage").mkdir()
    (home / ".storage/core.config_entries").write_text(json.dumps(entries), encoding="utf-8")
    seen = {"topic": f"{root}/seen", "payload": "{{ trigger.to_state.state }}", "qos": 1}
    automation = {
        "alias": "cooling",
        "mode": "queued",
        "trigger": {"platform": "state", "entity_id": "sensor.room", "not_to": ["unknown", "unavailable"]},
        "action": [
            {"service": "mqtt.publish", "data": seen},
            {"service": "switch.turn_on", "target": {"entity_id": "switch.fan"}},
        ],
    }
    # YAML contains JSON.
    http = {"server_host": "127.0.0.1", "server_port": free_port()}
    (home / "configuration.yaml").write_text(json.dumps({"http": http, "automation": [automation]}), encoding="utf-8")


@contextmanager
def home_assistant(root: str) -> Iterator[None]:
    """Runs it."""
    with tempfile.TemporaryDirectory() as folder:
        configure(Path(folder), root)
        command = [PROGRAM, "--skip-pip", "--config", folder]
        # This process's own output is the runner's.
        process = subprocess.Popen(command, stdout=sys.stderr, stderr=sys.stderr)
        try:
            yield
        finally:
            process.kill()
            process.wait()


class Room:
    """A thermometer and a fan, which know MQTT only."""

    def __init__(self, root: str) -> None:
        self.root = root
        self.seen, self.commands, self.subscribed = Inbox(), Inbox(), Inbox()
        self.client = mqtt.Client(f"{root}-room", clean_session=False)
        self.client.username_pw_set(root, PASSWORD)
        self.client.tls_set(hub()["authority"])
        self.client.reconnect_delay_set(1, 1)
        self.client.on_subscribe = lambda *_: self.subscribed.put(None)
        self.client.on_message = lambda _client, _, message: self.take(message)
        self.client.connect("localhost", 8883)
        self.client.loop_start()
        self.client.subscribe([(f"{root}/seen", 1), (f"{root}/fan/set", 1)])
        self.subscribed.next("SUBACK")

    def take(self, message: mqtt.MQTTMessage) -> None:
        inbox = self.seen if message.topic.endswith("/seen") else self.commands
        inbox.put(message.payload.decode())

    def announce(self) -> None:
        """Says what it is, once for all."""
        root = self.root
        room = {"state_topic": f"{root}/room", "value_template": "{{ value_json.celsius }}"}
        fan = {"state_topic": f"{root}/fan", "command_topic": f"{root}/fan/set"}
        for kind, name, is_like in (("sensor", "room", room), ("switch", "fan", fan)):
            told = json.dumps({"name": name, "object_id": name, "unique_id": f"{root}-{name}", **is_like})
            self.client.publish(f"{root}/homeassistant/{kind}/{name}/config", told, 1, retain=True)

    def measure(self, celsius: float) -> None:
        """Has a temperature seen, and the fan switched on."""
        self.client.publish(f"{self.root}/room", json.dumps({"celsius": celsius}), 1, retain=True)
        # After each connection it sees the temperature of before again.
        while self.seen.next(f"{celsius} is seen", START_S) != str(celsius):
            pass
        equal(self.commands.next("the fan is switched"), "ON", "command")


def new_room() -> Room:
    if not PROGRAM.exists():
        skip("Home Assistant isn't installed; jepsen/interop/setup.sh says why")
    root = named("home")
    make_client(root)
    return Room(root)


@case("topics.home_assistant")
def discovery() -> None:
    """What was announced before it started is found, and works."""
    room = new_room()
    room.announce()
    with home_assistant(room.root):
        room.measure(21.5)
        room.measure(22.5)


@case("cluster.topics.home_assistant", "cluster")
def failover() -> None:
    """Its node is killed: it goes on at another one."""
    runner.target(node=0)
    room = new_room()
    with home_assistant(room.root):
        room.announce()
        room.measure(21.5)
        runner.target(node=1)
        runner.kill(node=0)
        room.measure(22.5)
        runner.start(node=0)


main()
