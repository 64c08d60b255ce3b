#!/usr/bin/env python3
"""Fills a one-node hub with a release's own binary, and keeps its data directory, a backup and an export.

    packaging/releases/make_hub.py VERSION BINARY

The result is `packaging/releases/VERSION/hub.tar.gz`. README.md describes its contents, and
`jepsen/local-cluster/tests/processes/released_hubs.rs` checks each item that this script creates.

The hub runs in its own namespaces, with a fixed host name, fixed paths and only a loopback interface, so that it stores
nothing about this machine.
"""

import argparse
import base64
import contextlib
import hmac
import json
import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
import tarfile
import tempfile
import time
import urllib.parse
from collections.abc import Callable, Generator
from pathlib import Path

RELEASES = Path(__file__).resolve().parent
# A tmpfs in the script's mount namespace.
ROOT = Path("/mnt")
BYTES_MAX = 300 << 10
WAIT_S = 120
KEY = base64.b64encode(bytes(range(32))).decode()
PASSWORD = "a public test password"
# The hub's own plain MQTT port, and the ports of the outside services. Nothing listens on the webhook's port.
MQTT_PORT, BROKER_PORT, WEBHOOK_PORT = 1883, 1884, 8080
# RocksDB's auxiliary files and the workers' copy of the system's CAs describe the machine. A node writes them again.
MACHINE_FILE = re.compile(r"LOG(\.old\..*)?|OPTIONS-\d+|LOCK|ca-bundle\.pem")

APP = """const { app } = require('@azure/functions');

app.http('hello', { handler: () => ({ body: process.env.GREETING }) });
app.eventHub('count', {
  connection: 'Hub',
  eventHubName: 'messages/events',
  cardinality: 'one',
  handler: (body, context) => context.log('counted', body),
});
"""
WORKFLOW = {
    "triggers": {"manual": {"type": "Request", "kind": "Http"}},
    "actions": {
        "Pause": {"type": "Wait", "inputs": {"interval": {"count": "@triggerBody().minutes", "unit": "Minute"}}},
        "Remind": {
            "type": "Http",
            "runAfter": {"Pause": ["Succeeded"]},
            "inputs": {"method": "POST", "uri": f"http://127.0.0.1:{WEBHOOK_PORT}/run", "body": "@triggerBody().text"},
        },
    },
}


def until(what: str, condition: Callable[[], object]) -> None:
    """Waits until the condition is true."""
    deadline = time.monotonic() + WAIT_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited in vain for {what}")
        time.sleep(0.2)


def run(*command: str | Path) -> str:
    """Runs a command, and returns its standard output."""
    return subprocess.run(command, check=True, text=True, stdout=subprocess.PIPE, timeout=WAIT_S).stdout


def fleetline(line: str) -> str:
    """Runs a command of the release against the hub."""
    return run(ROOT / "fleetline", *shlex.split(line))


def write(name: str, text: str) -> None:
    """Writes a file below the working directory."""
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text(text, encoding="utf-8")


@contextlib.contextmanager
def running(log: str, *command: str | Path) -> Generator[subprocess.Popen[bytes]]:
    """Runs a server, and kills it at the end of the block."""
    with Path(log).open("ab") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
        try:
            yield process
        except Exception:
            print(Path(log).read_text(encoding="utf-8"), file=sys.stderr)
            raise
        finally:
            process.kill()


def is_ready() -> bool:
    """Whether the node's operations port reports readiness."""
    with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", 4480)) as connection:
        connection.sendall(b"GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        return b" 200 " in connection.makefile("rb").readline()
    return False


@contextlib.contextmanager
def node() -> Generator[subprocess.Popen[bytes]]:
    """Runs the hub's node, and kills it at the end of the block."""
    options = f"--data data --partitions 2 --workers {ROOT}/workers --mqtt-plain-listen 127.0.0.1:{MQTT_PORT}"
    with running("node.log", ROOT / "fleetline", "serve", *options.split()) as process:
        until("the node to be ready", is_ready)
        yield process


def publish_as_pump(topic: str, body: str) -> None:
    """Publishes a message as the device `pump`."""
    resource, expiry = urllib.parse.quote_plus("localhost/devices/pump"), int(time.time()) + 3600
    signature = base64.b64encode(hmac.digest(base64.b64decode(KEY), f"{resource}\n{expiry}".encode(), "sha256"))
    token = f"SharedAccessSignature sr={resource}&sig={urllib.parse.quote_plus(signature)}&se={expiry}"
    login = ["-i", "pump", "-u", "localhost/pump/?api-version=2021-04-12", "-P", token]
    run("mosquitto_pub", "-p", str(MQTT_PORT), *login, "-q", "1", "-t", topic, "-m", body)


def send_telemetry(body: str) -> None:
    """Sends a message from the device `pump`."""
    publish_as_pump("devices/pump/messages/events/", body)


def add_devices() -> None:
    """Creates devices with twins and telemetry."""
    fleetline(f"device create pump --key {KEY}")
    fleetline("device create valve --disabled")
    fleetline("""device twin pump --tags '{"site": "north"}' --desired '{"interval": 30}'""")
    publish_as_pump("$iothub/twin/PATCH/properties/reported/?$rid=1", '{"firmware": "1.10"}')
    until("the reported property", lambda: "1.10" in fleetline("device twin pump"))
    send_telemetry("reading 1")


def add_mqtt() -> None:
    """Creates a retained message, and a persistent session with waiting messages."""
    fleetline(f"mqtt client create panel --subscribe 'site/#' --password '{PASSWORD}'")
    login = ["-i", "panel", "-u", "panel", "-P", PASSWORD]
    run("mosquitto_sub", "-p", str(MQTT_PORT), *login, "-c", "-q", "1", "-t", "site/orders", "-E")
    fleetline("mqtt publish site/mode night --retain")
    for number in (1, 2):
        fleetline(f"mqtt publish site/orders 'order {number}'")


def add_bridges() -> dict[str, str]:
    """Creates an importing and an exporting bridge, whose broker then fails. Returns their client IDs."""
    address = f"mqtt://127.0.0.1:{BROKER_PORT}"
    bridges = {
        "import": {"address": address, "username": "import", "from": [{"filter": "down/#"}]},
        "export": {"address": address, "username": "export", "to": [{"filter": "up/#"}]},
    }
    write("bridges.json", json.dumps(bridges))
    write("mosquitto.conf", f"listener {BROKER_PORT} 127.0.0.1\nallow_anonymous true\nlog_type all\nuser root\n")

    def log() -> str:
        return Path("broker.log").read_text(encoding="utf-8")

    def client_ids() -> dict[str, str]:
        return {name: client for client, name in re.findall(r"connected from \S+ as (\S+) .*u'(\w+)'", log())}

    with running("broker.log", "mosquitto", "-c", "mosquitto.conf"):
        fleetline("hub settings set mqtt-bridges bridges.json")
        until("the bridges to connect", lambda: client_ids().keys() == bridges.keys())
        fleetline("mqtt publish up/state exported")
        until("the first export", lambda: "'up/state'" in log())
    fleetline("mqtt publish up/state 'waiting export'")
    return client_ids()


def add_app() -> None:
    """Deploys a function app, and lets it process a record."""
    write("shop/host.json", '{"version": "2.0"}')
    write("shop/package.json", '{"main": "index.js"}')
    write("shop/index.js", APP)
    fleetline("functions deploy shop --setting GREETING=welcome")
    send_telemetry("reading 2")
    until("the app to process a record", lambda: "reading 2" in fleetline("functions logs shop"))


def add_stream(release: tuple[int, ...]) -> None:
    """Creates a named stream with records, and a policy that can only send to it."""
    fleetline("stream create alarms --partitions 1")
    subprocess.run([ROOT / "fleetline", "stream", "produce", "--stream", "alarms"], input=b"hot\ncold\n", check=True)
    action = "streams/write" if release < (0, 4, 0) else "events/send/action"
    parts = ["rights=serviceConnect", "streams=alarms", f"actions={action}", f"primaryKey={KEY}"]
    fleetline("hub settings set policies " + " ".join(f"sender.{part}" for part in parts))


def add_route(release: tuple[int, ...]) -> None:
    """Creates a route for all further telemetry, whose webhook is down."""
    if release < (0, 4, 0):
        # A new endpoint of this release also gets the messages of the last five seconds.
        time.sleep(6)
    endpoint = json.dumps({"kind": "webhook", "url": f"http://127.0.0.1:{WEBHOOK_PORT}/route"})
    fleetline(f"endpoint set pager '{endpoint}'")
    fleetline("route set all --endpoint pager")


def add_runs() -> dict[str, str]:
    """Starts a workflow run that waits for ten minutes, and another that waits for a week. Returns their IDs."""
    write("plant/remind/workflow.json", json.dumps({"definition": WORKFLOW}))
    fleetline("workflows deploy plant")
    runs: dict[str, str] = {}
    for name, minutes in (("short", 10), ("long", 7 * 24 * 60)):
        body = json.dumps({"minutes": minutes, "text": f"{name} reminder"})
        run_id = runs[name] = fleetline(f"workflows start plant/remind --input '{body}'").strip()
        until("the run to wait", lambda run_id=run_id: "Pause" in fleetline(f"workflows show {run_id}"))
    return runs


def fill_hub(release: tuple[int, ...]) -> None:
    """Creates `data`, `backup`, `export` and `facts.json` in the working directory."""
    has_routes = release >= (0, 3, 0)
    # The stop flushes these rows. All later rows must be replayed from the log.
    with node() as process:
        add_devices()
        process.terminate()
        process.wait(WAIT_S)
    with node():
        fleetline("device send pump 'open the valve' --expires 86400")
        policy = ["rights=serviceConnect", "devices=pump", f"primaryKey={KEY}"]
        fleetline("hub settings set policies " + " ".join(f"pumps.{part}" for part in policy))
        add_mqtt()
        facts: dict[str, object] = {"bridges": add_bridges()}
        add_app()
        if has_routes:
            add_stream(release)
            facts["runs"] = add_runs()
            add_route(release)
            Path("export").mkdir()
            fleetline("export --secrets export/hub.yaml")
        send_telemetry("reading 3")
        send_telemetry("reading 4")
        if has_routes:
            until("a failed delivery", lambda: "refused" in fleetline("endpoint show pager"))
        fleetline("backup create backup")
        fleetline("device create late")
        send_telemetry("reading 5")
    write("facts.json", json.dumps(facts | {"killedAt": int(time.time())}, indent=2) + "\n")


def pack(archive: Path, forbidden: list[str]) -> None:
    """Writes the archive, unless it is too large or contains a forbidden text."""

    def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        if MACHINE_FILE.fullmatch(Path(member.name).name):
            return None
        content = Path(member.name).read_bytes() if member.isfile() else member.linkname.encode()
        if found := [text for text in forbidden if text.encode() in content]:
            raise ValueError(f"{member.name} contains {found}")
        return member.replace(uid=0, gid=0, uname="", gname="", mtime=int(member.mtime), deep=False)

    packed = Path(archive.name)
    with tarfile.open(packed, "w:gz") as tar:
        for name in ("facts.json", "data", "backup", "export"):
            if Path(name).exists():
                tar.add(name, filter=anonymous)
    if packed.stat().st_size > BYTES_MAX:
        raise ValueError(f"{packed.stat().st_size} bytes are too many to keep")
    shutil.copyfile(packed, archive)


def make_in_namespaces(version: str, binary: Path, workers: Path) -> None:
    """Prepares the new namespaces, and makes the archive."""
    forbidden = [str(RELEASES.parents[1]), str(binary.parent), str(workers), f"{Path.home()}/"]
    socket.sethostname("fleetline")
    run("ip", "link", "set", "lo", "up")
    run("mount", "-t", "tmpfs", "fleetline", ROOT)
    shutil.copy(binary, ROOT / "fleetline")
    shutil.copytree(workers, ROOT / "workers", symlinks=True)
    os.chdir(ROOT)
    path = os.environ["PATH"]
    os.environ.clear()
    options = {"CONTEXT": "data/client", "FLUSH_EVERY": "1h", "LOG_SEGMENT": "1MiB", "FUNCTIONS_TRUSTED": "true"}
    os.environ.update({f"FLEETLINE_{name}": value for name, value in options.items()}, PATH=path)
    fill_hub(tuple(map(int, version.split("."))))
    pack(RELEASES / version / "hub.tar.gz", forbidden)


def main() -> None:
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument("version")
    parser.add_argument("binary", type=lambda text: Path(text).resolve())
    # The script calls itself with this option in the new namespaces.
    parser.add_argument("--workers", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.workers:
        return make_in_namespaces(options.version, options.binary, options.workers)
    # An ordinary user's PATH lacks `ip` and `mosquitto`.
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    (RELEASES / options.version).mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as workers:
        install = [options.binary, "functions", "workers", "install", workers]
        subprocess.run(install, check=True, env=os.environ | {"WORKER_LANGUAGES": "node"})
        namespaces = ["unshare", "--map-root-user", "--uts", "--net", "--mount", "--pid", "--fork", "--mount-proc"]
        subprocess.run([*namespaces, sys.executable, __file__, *sys.argv[1:], "--workers", workers], check=True)


if __name__ == "__main__":
    main()
