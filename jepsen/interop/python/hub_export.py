"""Exports a hub that uses every section of the hub file, applies the export to an empty hub, and uses that hub."""

import base64
import contextlib
import json
import os
import re
import shlex
import socket
import ssl
import subprocess
import tempfile
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from azure.iot.device import IoTHubDeviceClient, ProvisioningDeviceClient
from paho.mqtt import publish

from kit import WAIT_S, authority, case, equal, expect, main, runner, until
from kit_device import within
from kit_workflows import chain, deploy

# SDKs know only the standard ports, so the second hub has another loopback address.
HOST = "127.0.0.2"
WORKERS = Path(__file__).resolve().parents[3] / "target/workers"
KEY = base64.b64encode(bytes(range(32))).decode()
SECRET = "classified"
FUNCTIONS = """
import os
import azure.functions as func

app = func.FunctionApp()

@app.route(route="hello")
def hello(req: func.HttpRequest) -> str:
    return os.environ["GREETING"]

@app.route(route="unused")
def unused(req: func.HttpRequest) -> str:
    return ""
"""
# SERVER stands for a port of this case that refuses connections.
COMMANDS = f"""
stream create alarms --partitions 1 --retention 30d
stream produce --count 1
stream consume --group billing --max 1
mqtt rule set plant/line
mqtt client create meter --password {SECRET} --publish 'site/#' --subscribe '#' --deny-subscribe 'camera/#'
mqtt client create spare --password {SECRET}
hub settings set policies dashboard.rights=serviceConnect dashboard.primaryKey={KEY}
hub settings set access hostNames=hub.test
hub settings set linked-hubs hubs.west.host=west.test hubs.west.weight=0
hub settings set signalr allowedOrigins=https://app.test hubs.chat.transports=WebSockets
hub settings set limits device.messages=500
hub settings set cloud-to-device defaultTtlSeconds=172800
hub settings set alarm-rules silent.silentFor=10m
hub settings set event-hubs partitionKeyHash=deviceId
hub settings set kafka autoCreateTopics=true
hub settings set retention retentionMs=30d retentionBytes=2GiB
hub settings set group-expiry idleSeconds=2592000
hub settings set topic-streams machines=site/+/state
hub settings set mqtt maxSubscriptions=500
hub settings set mqtt-groups "pumps.where=attributes.kind = 'pump'" pumps.publish=pumps/#
hub settings set mqtt-anonymous lab.networks=192.0.2.0/24 lab.subscribe=weather/#
hub settings set mqtt-auth-service url=http://SERVER/auth token={SECRET}
hub settings set mqtt-bridges up.address=mqtt://SERVER up.password={SECRET} 'up.to=[{{"filter":"up/#"}}]'
hub settings set workflows historyDays=9
hub settings set oidc issuer=https://SERVER clientId=hub clientSecret={SECRET} people.roles.admins=owner
hub settings set app-sign-in portal.clientId=portal portal.clientSecret={SECRET} portal.allow=staff
index add properties.reported.firmware
endpoint set copy '{{"kind":"stream","stream":"alarms"}}'
endpoint set pager '{{"kind":"webhook","url":"http://SERVER/hook","token":"{SECRET}"}}'
route set hot --endpoint copy
route set cold --endpoint pager --condition '$body.temp < 0'
hub settings set routing 'enrichments=[{{"key":"site","value":"$twin.tags.site","endpointNames":["copy"]}}]'
device create pump --key {KEY}
device twin pump --tags '{{"site":"north"}}' --desired '{{"interval":30,"gain":1.0,"label":"007","list":[1,"no"]}}'
device create gateway --edge
device create signed --ca --disabled
device create pinned --thumbprint {"AB" * 32}
enroll issuer operations
enroll group plant --tags '{{"site":"b"}}' --issuer operations
enroll device serial-7 --device-id boiler
functions deploy FOLDER/shop --setting GREETING={SECRET}
functions keys shop --new partner
functions disable shop unused
"""


def at_source(line: str) -> str:
    return str(runner.fleetline(arguments=shlex.split(line))).strip()


class Copy:
    """The second hub."""

    def __init__(self, data: Path) -> None:
        self.context = data / "client"

    def attempt(self, line: str) -> subprocess.CompletedProcess[str]:
        command = [runner.info()["binary"], "--context", str(self.context), *shlex.split(line)]
        environment = {**os.environ, "FLEETLINE_HTTPS": f"{HOST}:443"}
        return subprocess.run(command, capture_output=True, text=True, env=environment, check=False)

    def run(self, line: str) -> str:
        done = self.attempt(line)
        assert done.returncode == 0, f"{line}: {done.stdout}{done.stderr}"
        return done.stdout

    def changes(self, arguments: str) -> list[str]:
        report = json.loads(self.run(f"apply --json {arguments}"))
        return [f"{change['action']} {change['section']} {change['name']}" for change in report["changes"]]

    def ca_file(self) -> str:
        return str(self.context / json.loads((self.context / "hub.json").read_text())["authority"])

    def post(self, path: str) -> str:
        tls = ssl.create_default_context(cafile=self.ca_file())
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls))
        with opener.open(f"https://{HOST}{path}", b"", WAIT_S) as response:
            return str(response.read().decode())


@contextlib.contextmanager
def second_hub(data: Path, **variables: str) -> Iterator[Copy]:
    ports = {"listen": 7400, "peer-listen": 7401, "ops-listen": 7402, "mqtt-listen": 8883, "https-listen": 443}
    command = [runner.info()["binary"], "serve", "--data", str(data), "--partitions", "1", "--advertise", HOST]
    command += ["--amqp-listen", "off", "--http-plain-listen", "off", "--kafka-listen", "off"]
    command += ["--workers", str(WORKERS.resolve())]
    command += [word for flag, port in ports.items() for word in (f"--{flag}", f"{HOST}:{port}")]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, env={**os.environ, **variables}) as node:
        try:
            copy = Copy(data)
            until("the second hub answers", lambda: copy.attempt("device list").returncode == 0)
            yield copy
        finally:
            node.terminate()


def use_every_feature(folder: Path, port: int) -> None:
    """Sets the first hub up with commands, and with REST requests for the remaining features."""
    (folder / "shop").mkdir()
    (folder / "shop/host.json").write_text('{"version": "2.0"}')
    (folder / "shop/function_app.py").write_text(FUNCTIONS)
    for line in COMMANDS.strip().splitlines():
        at_source(line.replace("SERVER", f"127.0.0.1:{port}").replace("FOLDER", str(folder)))
    expect("PUT", "/devices/child", body={"deviceScope": (expect("GET", "/devices/gateway") or {})["deviceScope"]})
    expect("PUT", "/devices/pump/modules/filter", body={})
    expect("PATCH", "/twins/pump/modules/filter", body={"properties": {"desired": {"threshold": 5}}})
    content = {"deviceContent": {"properties.desired.rpm": 900}}
    expect("PUT", "/configurations/north", body={"targetCondition": "tags.site = 'north'", "content": content})
    until("the configuration applies", lambda: "rpm" in (expect("GET", "/twins/pump") or {})["properties"]["desired"])
    for path, x509 in {
        "/enrollmentGroups/issued": {"caReferences": {"primary": "operations"}},
        "/enrollments/certified": {"clientCertificates": {"primary": {"certificate": authority()}}},
    }.items():
        expect("PUT", path, body={"attestation": {"type": "x509", "x509": x509}})
    function = {"id": "/subscriptions/s/resourceGroups/g/providers/Microsoft.Web/sites/shop/functions/hello"}
    text = "@{parameters('limit')} @{parameters('token')} @{appsetting('REGION')} @{body('greet')}"
    order = chain(
        greet={"type": "Function", "inputs": {"function": function}},
        answer={"type": "Response", "inputs": {"statusCode": 200, "body": text}},
    )
    order["parameters"] = {"limit": {"type": "Int", "defaultValue": 1}, "token": {"type": "SecureString"}}
    mail = {"kind": "smtp", "host": "127.0.0.1", "port": port, "from": "a@b.test", "username": "u", "password": SECRET}
    values = {"parameters": {"limit": 90, "token": SECRET}, "settings": {"REGION": SECRET}}
    deploy("orders", {"order": order, "idle": chain()}, connections={"mail": mail}, **values)
    at_source("workflows disable orders/idle")


def files_in(folder: Path) -> dict[str, bytes]:
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def check_covers_every_section(sections: dict[str, Any]) -> None:
    report = expect("POST", "/hub/plan", body={"sections": {"?": {}}}) or {}
    known = report["problems"][0]["text"].partition("the sections are ")[2].split(", ")
    equal(sorted(sections), sorted(known), "the sections of the export")


def check_clients(copy: Copy, sections: dict[str, Any]) -> None:
    """The credentials and URLs of the first hub work at the second hub."""
    tls = {"server_verification_cert": Path(copy.ca_file()).read_text(encoding="ascii")}
    device = IoTHubDeviceClient.create_from_symmetric_key(KEY, HOST, "pump", **tls)
    equal(within("the twin", device.get_twin)["desired"]["interval"], 30, "the desired property")
    within("send", lambda: device.send_message("overheated"))
    within("shutdown", device.shutdown)
    routed = copy.run("stream consume --stream alarms --max 1 --json")
    equal(json.loads(routed)["body"], "overheated", "the routed message")

    scope, key = at_source("enroll scope"), at_source("enroll key valve --group plant")
    registration = ProvisioningDeviceClient.create_from_symmetric_key(HOST, "valve", scope, key, **tls)
    equal(within("register", registration.register).status, "assigned", "the registration")
    login = {"username": "meter", "password": SECRET}
    publish.single("site/1", "on", 1, hostname=HOST, port=8883, auth=login, tls={"ca_certs": copy.ca_file()})

    code = sections["function-apps"]["shop"]["keys"]["host"]["partner"]
    equal(copy.post(f"/apps/shop/api/hello?code={code}"), SECRET, "the function's response")
    path = re.sub("^https://[^/]+", "", at_source("workflows url orders/order"))
    equal(copy.post(path), f"90 {SECRET} {SECRET} {SECRET}", "the workflow's response")


def check_errors(copy: Copy, folder: Path) -> None:
    """Each service finds its own errors before anything is written."""
    broken = {
        "devices": {"unwritten": {}},
        "mqtt-rules": {"a/#": {}},
        "mqtt-clients": {"meter": {"publish": ["a", "#/b"]}},
        "enrollment-groups": {"g": {"attestation": {"type": "x509", "x509": {"caReferences": {"primary": "none"}}}}},
        "configurations": {"north": {"content": {"deviceContent": {"properties.desired.rpm": 1}}}},
        "function-apps": {"shop": {"source": "shop", "disabled": ["missing"]}},
        "workflow-apps": {"orders": {"connections": {"mail": {"kind": "smtp"}}}},
        "consumer-groups": {"$own": {}},
    }
    lines = [f"{section}: {json.dumps(value)}\n" for section, value in broken.items()]
    (folder / "broken.yaml").write_text("".join(lines))
    errors = copy.attempt(f"apply {folder}/broken.yaml").stderr
    equal({int(line) for line in re.findall(r"broken\.yaml:(\d+)", errors)}, set(range(2, 9)), errors)
    assert "unwritten" not in copy.run("device list")


def check_updates(copy: Copy, folder: Path) -> None:
    """Entries change once, and stay prunable when the file replaces their keys."""
    updates = {
        "streams": {"alarms": {"keepAll": True}},
        "mqtt-clients": {"meter": {"password": "another"}},
        "enrollments": {"serial-7": {"attestation": {"type": "symmetricKey", "symmetricKey": {"primaryKey": KEY}}}},
        "configurations": {"north": {"priority": 3, "content": {"deviceContent": {"properties.desired.rpm": 900}}}},
        "function-apps": {"shop": {"source": "shop", "keys": {"master": KEY}}},
        "workflow-apps": {"orders": {"keys": {"primary": KEY}, "workflows": {"idle": {"enabled": True}}}},
    }
    (folder / "updates.json").write_text(json.dumps(updates))
    expected = [f"update {section} {name}" for section, entries in updates.items() for name in entries]
    equal(copy.changes(f"{folder}/updates.json"), expected, "the updates")
    equal(copy.changes(f"{folder}/updates.json"), [], "the same updates again")


def check_pruning(copy: Copy, folder: Path, created: list[str]) -> None:
    """Pruning deletes all created entries, except for a client that was replaced by hand."""
    copy.run("mqtt client delete spare")
    copy.run("mqtt client create spare")
    (folder / "empty.json").write_text('{"devices": {}}')
    expected = {line.replace("create", "delete", 1) for line in created if line.startswith("create")}
    expected.remove("delete mqtt-clients spare")
    equal(sorted(copy.changes(f"--prune --yes {folder}/empty.json")), sorted(expected), "the pruned entries")
    left = json.loads(copy.run("export --json"))
    equal((list(left["devices"]), list(left["mqtt-clients"])), (["valve"], ["spare"]), "the remaining clients")
    assert not {"streams", "routing", "enrollments", "function-apps", "workflow-apps", "consumer-groups"} & set(left)


@case("https.hub_export", "tiers/export")
def export_and_apply() -> None:
    with tempfile.TemporaryDirectory() as name, socket.socket() as server:
        folder = Path(name)
        folder.chmod(0o755)
        server.bind(("127.0.0.1", 0))
        use_every_feature(folder, server.getsockname()[1])
        for part in ("first", "second", "public"):
            (folder / part).mkdir()
        at_source(f"export {folder}/first/hub.yaml --secrets")
        at_source(f"export {folder}/public/hub.yaml")
        sections = (expect("GET", "/hub/export?secrets=true") or {})["sections"]
        check_covers_every_section(sections)
        public = b"".join(files_in(folder / "public").values()).decode(errors="replace")
        equal(re.findall(rf"{SECRET}|\w+Key:|[kK]eys:\n|Secret:|password|PRIVATE", public), [], "exported secrets")

        with second_hub(folder / "data") as copy:
            created = copy.changes(f"{folder}/first/hub.yaml")
            copy.run(f"export {folder}/second/hub.yaml --secrets")
            equal(files_in(folder / "second"), files_in(folder / "first"), "the export of the second hub")
            for part in ("first", "public"):
                equal(copy.changes(f"--prune {folder}/{part}/hub.yaml"), [], f"the changes of the {part} export")
            check_clients(copy, sections)
            check_errors(copy, folder)
            check_updates(copy, folder)
            check_pruning(copy, folder, created)
            copy.run(f"functions deploy {folder}/shop")

        with second_hub(folder / "data", FLEETLINE_FUNCTIONS="false") as copy:
            partial = copy.attempt("export")
            equal(partial.returncode, 1, "the status of an export without functions")
            assert "function-apps.shop is missing" in partial.stderr, partial.stderr
            assert "valve" in partial.stdout, partial.stdout


if __name__ == "__main__":
    main()
