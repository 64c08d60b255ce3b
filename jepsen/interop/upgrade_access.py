"""Upgrades a hub with limited policies, IP rules, device CAs, OIDC groups and a hub file, and compares who may do what.

    target/interop/venv/bin/python jepsen/interop/upgrade_access.py RELEASE OLD_BINARY NEW_BINARY

`packaging/upgrade.sh` calls it for each release with a rolling upgrade. Three nodes of the release start with the same
hub file, and some of the file's credentials are then revoked. After each step of the upgrade, every node must allow and
refuse the same requests as before it. A device and a limited service send requests all the time, and are never refused.

The nodes' logs are in `target/interop/run/upgrade-access-RELEASE`.
"""

import argparse
import base64
import contextlib
import datetime
import functools
import hashlib
import http.client
import itertools
import json
import os
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

HERE = Path(__file__).resolve().parent

# The source tree stays as it is.
sys.dont_write_bytecode = True
sys.path += [str(HERE / "python"), str(HERE.parents[1] / ".ci")]

from harness import namespace  # noqa: E402
from harness.catalog import HOME  # noqa: E402
from harness.hub import Hub, Node, until  # noqa: E402
from harness.rest import API_VERSION, Rest, sas_token  # noqa: E402
from kit import WAIT_S, equal  # noqa: E402
from kit_oidc import AUDIENCE, Provider  # noqa: E402
from results import FAILED, SKIPPED, Outcome, report  # noqa: E402
from upgrade import outcome_of  # noqa: E402

type Json = dict[str, Any]
# Whether a request is allowed, by caller and request.
type Matrix = dict[tuple[str, str], bool]

PAUSE_S = 0.1
REFUSED = (401, 403)
SERVICE = ["serviceConnect"]
PAIR = ["registryWrite", "serviceConnect"]
# The policies of the file, as release 0.5.0 writes them.
POLICIES: dict[str, Json] = {
    "plant": {"rights": ["registryRead", *SERVICE], "devices": ["plant-*"]},
    "empty-lists": {"rights": SERVICE, "devices": [], "actions": [], "streams": []},
    "each-device": {"rights": SERVICE, "devices": ["*"]},
    "twin-reader": {"rights": SERVICE, "actions": ["twins/read"]},
    "alarm-reader": {"rights": SERVICE, "streams": ["alarms"]},
    "pair": {"rights": PAIR},
    "pair-without-settings": {"rights": PAIR, "actions": ["!settings/read", "!settings/write"]},
    "pair-of-plant": {"rights": PAIR, "devices": ["plant-*"]},
    "gateway": {"rights": ["deviceConnect"], "devices": ["plant-*"]},
    "rotated": {"rights": SERVICE},
    "deleted": {"rights": SERVICE},
    "narrowed": {"rights": SERVICE, "devices": []},
    "demoted": {"rights": PAIR},
}
# The OIDC groups, each with its policy.
GROUPS = {"plant-staff": "plant", "viewers": "twin-reader", "operators": "empty-lists", "former-staff": "plant"}
KEY_DEVICES = ("plant-1", "other-1", "rotated", "disabled", "deleted")
MQTT_CLIENTS = ("kept", "changed", "disabled", "deleted")
# The fields of each CA. It issues a certificate for the device of the same name.
CAS: dict[str, Json] = {
    "ca-verified": {"verified": True, "devices": []},
    "ca-of-plant": {"verified": True, "devices": ["plant-*"]},
    "ca-unverified": {},
    "ca-deleted": {"verified": True},
}
IP_RULES = [{"mask": "127.0.1.1", "allow": True}, {"mask": "127.0.1.0/24", "allow": False}]
# An allowed address, a denied address, an address that no rule matches, and an address that is denied later.
ADDRESSES = ("127.0.1.1", "127.0.1.2", "127.0.2.1", "127.0.3.1")


class Request(NamedTuple):
    """A REST request that can be repeated."""

    method: str
    path: str
    body: str | None = None


REQUESTS = (
    *(
        request
        for device in ("plant-1", "other-1")
        for request in (
            Request("GET", f"/devices/{device}"),
            Request("GET", f"/twins/{device}"),
            Request("PATCH", f"/twins/{device}", '{"tags": {"seen": true}}'),
            Request("DELETE", f"/devices/{device}-absent"),
        )
    ),
    Request("POST", "/devices/query", '{"query": "SELECT deviceId FROM devices"}'),
    Request("GET", "/statistics/service"),
    Request("GET", "/hub/settings/access"),
    Request("POST", "/hub/plan", '{"sections": {}}'),
    Request("DELETE", "/functions/apps/absent"),
    Request("POST", "/alarms/messages", "x"),
)
# What the old release must do, so that the matrix can't be equal for a wrong reason.
EXPECTED: Matrix = {
    ("policy plant", "GET /twins/plant-1"): True,
    ("policy plant", "GET /twins/other-1"): False,
    ("policy empty-lists", "PATCH /twins/other-1"): True,
    ("policy each-device", "GET /statistics/service"): False,
    ("policy twin-reader", "PATCH /twins/plant-1"): False,
    ("policy alarm-reader", "POST /alarms/messages"): True,
    ("policy pair", "GET /hub/settings/access"): True,
    ("policy pair-without-settings", "GET /hub/settings/access"): False,
    ("policy rotated", "GET /twins/plant-1"): False,
    ("policy deleted", "GET /twins/plant-1"): False,
    ("policy narrowed", "GET /twins/plant-1"): True,
    ("policy narrowed", "GET /twins/other-1"): False,
    ("policy demoted", "GET /hub/settings/access"): False,
    ("group plant-staff", "GET /twins/plant-1"): True,
    ("group former-staff", "GET /twins/plant-1"): False,
    ("policy gateway", "telemetry of plant-1"): True,
    **{(f"device {name}", "telemetry"): name.endswith("-1") for name in KEY_DEVICES},
    **{(f"device {name}", "telemetry"): name == "ca-verified" for name in CAS},
    **{(f"MQTT client {name}", "login"): name == "kept" for name in MQTT_CLIENTS},
    **{(f"address {address}", "telemetry"): address in ADDRESSES[::2] for address in ADDRESSES},
}


def key_of(name: str) -> str:
    """The key that the file gives a policy or a device."""
    return base64.b64encode(hashlib.sha256(name.encode()).digest()).decode()


def token_of(name: str, device: str | None = None, is_policy: bool = True) -> str:
    """A token with the file's key."""
    resource = f"localhost/devices/{device}" if device else "localhost"
    return sas_token(resource, key_of(name), int(time.time()) + 3600, name if is_policy else None)


def issue(name: str, folder: Path) -> str:
    """Returns a new CA's certificate, and writes a device's certificate and key to `NAME.pem`."""
    ca_key, key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)

    def sign(subject: str, holder: ec.EllipticCurvePrivateKey) -> bytes:
        issuer, own = (x509.Name.from_rfc4514_string(f"CN={text}") for text in (f"{name} root", subject))
        fields = x509.CertificateBuilder(
            issuer, own, holder.public_key(), x509.random_serial_number(), now - day, now + 365 * day
        )
        fields = fields.add_extension(x509.BasicConstraints(holder is ca_key, None), critical=True)
        return fields.sign(ca_key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)

    secret = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    (folder / f"{name}.pem").write_bytes(sign(name, key) + secret)
    return sign(f"{name} root", ca_key).decode()


def hub_file(folder: Path, provider: Provider) -> Json:
    """The file that every node starts with."""
    devices: Json = {name: {"primaryKey": key_of(name), "status": "enabled"} for name in KEY_DEVICES}
    return {
        "streams": {"alarms": {"partitions": 1}},
        "policies": {name: policy | {"primaryKey": key_of(name)} for name, policy in POLICIES.items()},
        "access": {"ipRules": IP_RULES},
        "authorities": {name: fields | {"pem": issue(name, folder)} for name, fields in CAS.items()},
        "oidc": {"issuer": provider.issuer, "services": {"audiences": [AUDIENCE], "policies": GROUPS}},
        "devices": devices | {name: {"authentication": "certificateAuthority"} for name in CAS},
        "mqtt-clients": {name: {"password": name, "disabled": False, "publish": ["a"]} for name in MQTT_CLIENTS},
    }


def revoke(hub: Hub) -> None:
    """Takes away a part of what the file has granted."""
    rules = json.dumps([{"mask": ADDRESSES[-1], "allow": False}, *IP_RULES])
    settings = ("hub", "settings", "set")
    for command in (
        *[("hub", "rotate-key", "rotated"), ("device", "update", "rotated", "--rotate-key")] * 2,
        (*settings, "policies", "narrowed.devices=plant-*", "demoted.rights=serviceConnect", "--remove", "deleted"),
        (*settings, "authorities", "--remove", "ca-deleted"),
        (*settings, "oidc", "--remove", "services.policies.former-staff"),
        (*settings, "access", f"ipRules={rules}"),
        ("device", "update", "disabled", "--disable"),
        ("device", "delete", "deleted"),
        ("mqtt", "client", "password", "changed"),
        ("mqtt", "client", "update", "disabled", "--disable"),
        ("mqtt", "client", "delete", "deleted"),
    ):
        hub.fleetline(*command)


def is_allowed(what: str, send: Callable[[], int]) -> bool:
    """Repeats a request until the node decides it."""

    def decide() -> int | None:
        with contextlib.suppress(http.client.HTTPException):
            status = send()
            return status if status < 500 and status != 429 else None
        return None

    return until(what, decide, WAIT_S) not in REFUSED


class Callers:
    """Sends the requests of the matrix to one node."""

    def __init__(self, hub: Hub, node: Node, folder: Path, provider: Provider) -> None:
        assert hub.rest
        self._node, self._folder = node, folder
        self._rest = Rest(hub.rest.hub, node.https[1], keeps=True)
        self._tokens = {f"policy {name}": token_of(name) for name in POLICIES}
        self._tokens |= {f"group {name}": f"Bearer {provider.token(aud=AUDIENCE, roles=[name])}" for name in GROUPS}

    def matrix(self) -> Matrix:
        """Whether the node allows each request."""
        return {cell: is_allowed(" ".join(cell), send) for cell, send in self._cells()}

    def _cells(self) -> Iterator[tuple[tuple[str, str], Callable[[], int]]]:
        bind = functools.partial
        for (caller, token), request in itertools.product(self._tokens.items(), REQUESTS):
            yield (caller, f"{request.method} {request.path}"), bind(self._send, request, token)
        for device in KEY_DEVICES:
            yield (f"device {device}", "telemetry"), bind(self._post, device, token_of(device, device, False))
            yield ("policy gateway", f"telemetry of {device}"), bind(self._post, device, token_of("gateway", device))
        for device in CAS:
            yield (f"device {device}", "telemetry"), bind(self._post, device, None)
        own = token_of("plant-1", "plant-1", False)
        for address in ADDRESSES:
            yield (f"address {address}", "telemetry"), bind(self._post, "plant-1", own, address)
        for client in MQTT_CLIENTS:
            yield (f"MQTT client {client}", "login"), bind(self._log_in, client)

    def _send(self, request: Request, token: str) -> int:
        return int(self._rest.request(*request, token=token)["status"])

    def _post(self, device: str, token: str | None, address: str = "127.0.0.1") -> int:
        """Sends telemetry. Without a token, the device shows its certificate."""
        context = ssl.create_default_context(cafile=self._rest.hub["authority"])
        if not token:
            context.load_cert_chain(self._folder / f"{device}.pem")
        port, source = self._node.https[1], (address, 0)
        connection = http.client.HTTPSConnection(
            "localhost", port, timeout=WAIT_S, source_address=source, context=context
        )
        with contextlib.closing(connection):
            path = f"/devices/{device}/messages/events?api-version={API_VERSION}"
            try:
                connection.request("POST", path, b"x", {"Authorization": token} if token else {})
                status = connection.getresponse().status
                # A disabled device gets 404.
                return REFUSED[0] if status == 404 else status
            except ssl.SSLEOFError, ConnectionResetError:
                # A node closes the connection of a denied address before the TLS handshake.
                return REFUSED[0]

    def _log_in(self, client: str) -> int:
        """Sends an MQTT 3.1.1 CONNECT, and returns the HTTP status that corresponds to the answer."""
        name = len(client).to_bytes(2) + client.encode()
        # The client ID, the user name and the password are all the client's name.
        body = b"\x00\x04MQTT\x04\xc2\x00\x3c" + name * 3
        with socket.create_connection(self._node.plain, WAIT_S) as connection:
            connection.sendall(bytes([0x10, len(body)]) + body)
            code = connection.recv(4, socket.MSG_WAITALL)[3:]
        return {b"\x00": 200, b"\x04": 401, b"\x05": 401}.get(code, 503)


class Traffic:
    """A device and a limited service, which send requests to one node after the other."""

    def __init__(self, hub: Hub) -> None:
        assert hub.rest
        self.served = 0
        self.refusals: list[str] = []
        self._nodes = itertools.cycle([Rest(hub.rest.hub, node.https[1]) for node in hub.nodes])
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def wait_until_served(self) -> None:
        """Waits for further successful requests."""
        wanted = self.served + 6
        until("further served requests", lambda: self.served >= wanted, WAIT_S)

    def stop(self) -> None:
        """Fails if a request was refused."""
        self._stopped.set()
        self._thread.join()
        equal(self.refusals, list[str](), "the refused requests")

    def _run(self) -> None:
        requests = (
            (Request("POST", "/devices/plant-1/messages/events", "x"), token_of("plant-1", "plant-1", False)),
            (Request("GET", "/twins/plant-1"), token_of("plant")),
        )
        for request, token in itertools.cycle(requests):
            if self._stopped.wait(PAUSE_S):
                return
            with contextlib.suppress(OSError, http.client.HTTPException):
                response = next(self._nodes).request(*request, token=token)
                self.served += response["status"] < 300
                if response["status"] in REFUSED:
                    self.refusals.append(f"{request.path}: {response['body']}")


class Upgrade:
    """A running hub of the old release, with the matrix that the upgrade must keep."""

    def __init__(self, hub: Hub, folder: Path) -> None:
        provider = Provider()
        self._hub, self._path, self._file = hub, folder / "hub.json", hub_file(folder, provider)
        self._path.write_text(json.dumps(self._file, indent=1), encoding="utf-8")
        os.environ["FLEETLINE_APPLY"] = str(self._path)
        hub.start()
        del os.environ["FLEETLINE_APPLY"]
        revoke(hub)
        self._callers = [Callers(hub, node, folder, provider) for node in hub.nodes]
        self._matrix = self._callers[0].matrix()
        equal(EXPECTED.items() - self._matrix.items(), set[Any](), "the answers that the old release doesn't give")
        self._level = self._levels()["level"]
        self._traffic = Traffic(hub)

    def steps(self, binary: str) -> Iterator[tuple[str, Callable[[], None]]]:
        """Makes each step of the upgrade, and then yields its check."""
        first, *others = self._hub.nodes
        self._restart(first, binary)
        yield "the upgrade names the converted policies", functools.partial(self._check_notices, binary)
        yield "the same access with one new node", self._compare
        for node in others:
            self._restart(node, binary)
        self._hub.binary = binary
        equal(self._levels()["level"], self._level, "the feature level")
        yield "the same access with only new nodes", self._compare
        self._hub.fleetline("cluster", "upgrade", "finish")
        until("the feature level rises", lambda: self._levels()["level"] > self._level, WAIT_S)
        log = Path(f"{first.folder}.log")
        until("the file's digests", lambda: b"its digests are stored" in log.read_bytes(), WAIT_S)
        yield "the same access after the feature level has risen", self._compare
        for node in self._hub.nodes:
            self._restart(node, binary)
        yield "the same access after a restart with the old file", self._compare
        yield "health names the differences from the file", self._check_health
        yield "an edited file changes only what was edited", self._check_edit
        yield "the traffic is never refused", self._traffic.stop

    def _restart(self, node: Node, binary: str, *options: str) -> None:
        node.stop()
        node.binary = binary
        node.start(*options)
        node.wait_ready()
        self._traffic.wait_until_served()

    def _levels(self) -> Json:
        return json.loads(self._hub.fleetline("cluster", "upgrade", "--json"))

    def _compare(self) -> None:
        for number, callers in enumerate(self._callers, 1):
            changed = {cell: now for cell, now in callers.matrix().items() if now != self._matrix[cell]}
            equal(changed, {}, f"the requests that node {number} decides differently")

    def _check_notices(self, binary: str) -> None:
        command = [binary, "cluster", "upgrade", "--context", self._hub.context]
        warnings = subprocess.run(command, capture_output=True, text=True, check=True).stderr
        equal("policies.pair" in warnings, True, f"whether {warnings!r} names the policy pair")

    def _check_health(self) -> None:
        command = [self._hub.binary, "cluster", "health", "--json", "--context", self._hub.context]

        def names_differences() -> bool:
            text = subprocess.run(command, capture_output=True, text=True, check=False).stdout
            return "hub-file-differs" in text and "policies.rotated.primaryKey" in text

        until("the notice hub-file-differs", names_differences, WAIT_S)

    def _check_edit(self) -> None:
        """One node gets a file with a new device key and other fields. Another node then restarts with the old file."""
        for name in ("rotated", "deleted"):
            self._file["policies"][name]["rights"] = ["registryRead", *SERVICE]
            self._file["devices"][name]["tags"] = {"edited": True}
        for client in self._file["mqtt-clients"].values():
            client["publish"] = ["b"]
        self._file["authorities"]["ca-unverified"]["devices"] = ["ca-*"]
        self._file["devices"]["other-1"]["primaryKey"] = key_of("a new key")
        self._matrix["device other-1", "telemetry"] = False
        edited = self._path.with_name("edited.json")
        edited.write_text(json.dumps(self._file, indent=1), encoding="utf-8")
        self._restart(self._hub.nodes[1], self._hub.binary, "--apply", str(edited))
        self._restart(self._hub.nodes[2], self._hub.binary)
        self._compare()


def upgrade_and_check(hub: Hub, new_binary: str, outcomes: list[Outcome]) -> None:
    """Starts the hub, upgrades it, and adds the outcome of each check."""
    with tempfile.TemporaryDirectory() as folder:
        outcomes.extend(outcome_of(name, check) for name, check in Upgrade(hub, Path(folder)).steps(new_binary))


def main() -> int:
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument("release")
    parser.add_argument("old_binary", type=os.path.abspath)
    parser.add_argument("new_binary", type=os.path.abspath)
    options = parser.parse_args()
    os.environ["no_proxy"] = "*"
    outcomes: list[Outcome] = []
    if not (namespace.is_allowed() and namespace.enter()) and (problem := namespace.shared_ports_problem()):
        outcomes.append(Outcome(SKIPPED, "all steps", problem))
    else:
        hub = Hub(options.old_binary, os.path.join(HOME, "run"), "cluster", HOME, f"upgrade-access-{options.release}")
        with contextlib.closing(hub):
            steps = functools.partial(upgrade_and_check, hub, options.new_binary, outcomes)
            outcomes.append(outcome_of("all steps", steps))
    report([one._replace(name=f"access in an upgrade from {options.release}: {one.name}") for one in outcomes])
    return int(any(outcome.status == FAILED for outcome in outcomes))


if __name__ == "__main__":
    sys.exit(main())
