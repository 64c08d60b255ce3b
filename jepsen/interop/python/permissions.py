"""Calls every route and AMQP link in the tables of `docs/reference/permissions.md` with every kind of caller, and
follows the security page's steps for revoking credentials.

Rust tests keep the tables equal to the declarations. This file evaluates the tables by itself, and compares the result
with the hub's responses and its audit log. The requests have no body and a wrong ETag, so most of the allowed requests
change nothing.
"""

import base64
import contextlib
import dataclasses
import hmac
import http.client
import json
import re
import ssl
import subprocess
import tempfile
import time
import uuid
from collections.abc import Iterator
from pathlib import Path

from proton import Message

from kit import WAIT_S, case, equal, expect, hub, main, primary_key, runner, token, until
from kit_access import KEY, policy_token, setting, sign_in, with_keys
from kit_amqp import Amqp, Refused, commands_of
from kit_oidc import AUDIENCE, CLIENT, Provider, base64url

MANUAL = Path(__file__).resolve().parents[3] / "docs/reference/permissions.md"
SECURITY_PAGE = Path(__file__).resolve().parents[3] / "docs/operate/security.md"
READ, WRITE, SERVICE, DEVICE = "registryRead", "registryWrite", "serviceConnect", "deviceConnect"
MANAGE = "manage"
ALL = [READ, WRITE, SERVICE, DEVICE, MANAGE]
# Some roles, written as the policies that they stand for.
USER_ROLES = {
    "reader": {
        "rights": [READ, SERVICE],
        "actions": [
            *("twins/read", "statistics/read", "events/read", "functions/read", "workflows/read"),
            *("jobs/read", "configurations/read", "rollouts/read", "enrollments/read", "routes/read"),
        ],
    },
    "operator": {"rights": [WRITE, SERVICE, MANAGE], "actions": ["!settings/read", "!settings/write"]},
    "owner": {"rights": ALL},
}
SERVICE_ROLES = {
    "IoT Hub Registry Contributor": {"rights": [WRITE], "actions": ["devices/read", "devices/write", "devices/delete"]},
    "IoT Hub Twin Contributor": {"rights": [SERVICE], "actions": ["twins/read", "twins/write"]},
    "Azure Event Hubs Data Receiver": {"rights": [SERVICE], "actions": ["events/read"]},
    "Azure Event Hubs Data Sender": {"rights": [SERVICE], "actions": ["events/send/action"]},
}


@dataclasses.dataclass
class Caller:
    """A kind of caller. `audited` is the start of its name in the audit log."""

    name: str
    audited: str
    token: str | None = None
    console_token: str | None = None
    module_token: str | None = None
    query: str = ""
    policy: dict[str, list[str]] | None = None
    # The entry of the tables that names this caller directly.
    entry: str = ""

    def may(self, permission: str, device: str) -> bool:
        """Evaluates a cell of the column Permission."""
        for entry in permission.split("; or "):
            rules, _, scope = entry.partition(", for ")
            if entry in ("anyone", self.entry):
                return True
            if self.policy is None or not rules.startswith(("`", "any policy")):
                continue
            if entry == "any policy or OIDC token":
                return True
            devices = self.policy.get("devices", [])
            covers = not devices or scope == "any device" or (scope == "the device" and device in devices)
            if covers and any(all(map(self.has, re.findall("`(.*?)`", rule))) for rule in rules.split(" or ")):
                # An OIDC token never stands for a device.
                return rules != f"`{DEVICE}`" or self.audited.startswith("policy")
        return False

    def has(self, word: str) -> bool:
        """Whether the policy has a permission or covers an action."""
        assert self.policy is not None
        rights, actions = self.policy["rights"], self.policy.get("actions", [])
        if word in ALL:
            return word in rights or (word == READ and WRITE in rights)
        included = [action for action in actions if not action.startswith("!")]
        is_implied = not included and word != "audit/read"
        return f"!{word}" not in actions and (is_implied or word in included)


def table(name: str) -> list[list[str]]:
    """The rows of a generated table."""
    text = MANUAL.read_text(encoding="utf-8").split(f"<!-- routes: {name} -->")[1].split("<!-- end -->")[0]
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in text.strip().splitlines()[2:]]
    assert rows, f"the table {name} is empty"
    return rows


def console_token(name: str) -> str:
    parts = ({"alg": "HS256"}, {"aud": "console", "sub": name, "exp": int(time.time()) + 3600})
    signed = ".".join(base64url(json.dumps(part).encode()) for part in parts)
    return f"Bearer {signed}.{base64url(hmac.digest(base64.b64decode(KEY), signed.encode(), 'sha256'))}"


@contextlib.contextmanager
def all_callers() -> Iterator[tuple[str, list[Caller]]]:
    """A device with the module `m` and an upload `f`, and every kind of caller."""
    identity, other = runner.device(prefix="permissions"), runner.device(prefix="permissions")
    device, module = identity["deviceId"], runner.module(device=identity["deviceId"], module="m")
    own = token(device, primary_key(identity), 3600)
    upload = expect("POST", f"/devices/{device}/files", body={"blobName": "f"}, token=own) or {}
    policies = {
        "p-all": {"rights": ALL},
        **{f"p-{right}": {"rights": [right]} for right in ALL},
        "p-back-end": {"rights": [WRITE, SERVICE]},
        "p-this-device": {"rights": ALL, "devices": [device]},
        "p-other-device": {"rights": ALL, "devices": [other["deviceId"]]},
        "p-included": {"rights": ALL, "actions": ["twins/read", "devices/write", "mqtt/read", "events/send/action"]},
        "p-auditor": {"rights": [], "actions": ["audit/read"]},
        "p-excluded": {
            "rights": ALL,
            "actions": ["!devices/delete", "!functions/write", "!settings/write", "!events/read"],
        },
    }
    provider = Provider()
    mapped = {name: name for name in ("p-this-device", "p-other-device", "p-auditor")}
    oidc = {
        "issuer": provider.issuer,
        "clientId": CLIENT,
        "people": {"roles": {role: role for role in USER_ROLES}, "policies": mapped},
        "services": {"audiences": [AUDIENCE], "roles": {role: [role] for role in SERVICE_ROLES}, "policies": mapped},
    }
    with setting("policies", {name: with_keys(policy) for name, policy in policies.items()}), setting("oidc", oidc):
        module_token = token(f"{device}/modules/m", primary_key(module), 3600)
        callers = [
            Caller("nobody", "nobody"),
            Caller("a wrong key", "policy p-all", policy_token("p-all", primary_key(other))),
            Caller("an expired token", "policy p-all", policy_token("p-all", expiry_s=-3600)),
            Caller("the device", "device", own, module_token=module_token, entry="the device itself"),
            Caller("another device", "device", token(other["deviceId"], primary_key(other), 3600)),
            Caller("a signed URL", "nobody", query="&" + upload["sasToken"][1:], entry="a signed URL"),
        ]
        for name, policy in policies.items():
            callers.append(Caller(name, f"policy {name}", policy_token(name), console_token(name), policy=policy))
        for role, policy in USER_ROLES.items():
            session = sign_in(provider, role, role)
            callers.append(Caller(role, f"person {role}", session, session, policy=policy))
        for name in mapped:
            session, bearer = sign_in(provider, "anna", name), provider.token(aud=AUDIENCE, sub="job", roles=[name])
            callers.append(Caller(f"a user with {name}", "person anna", session, session, policy=policies[name]))
            callers.append(Caller(f"a service with {name}", "service job", f"Bearer {bearer}", policy=policies[name]))
        for role, policy in SERVICE_ROLES.items():
            bearer = "Bearer " + provider.token(aud=AUDIENCE, sub="job", roles=[role])
            callers.append(Caller(role, "service job", bearer, policy=policy))
        yield device, callers


def audit_lines() -> list[dict[str, str]]:
    """The newest lines of the audit log."""
    return (expect("GET", "/hub/audit?limit=100") or {})["entries"]


def audit_problem(line: dict[str, str] | None, action: str, caller: str, is_allowed: bool) -> str:
    """How an audit line differs from the table. It is empty if they agree."""
    if line is None:
        return "no audit line" if action else ""
    is_right = (
        line["action"] == action and line["caller"].startswith(caller) and (line["outcome"] != "refused") == is_allowed
    )
    return "" if is_right else f"audit line {line}"


def check_route(
    connection: http.client.HTTPSConnection, row: list[str], device: str, callers: list[Caller]
) -> list[str]:
    """Calls a route with each caller. Returns the differences from the table."""
    request, _, permission, action = row
    method, pattern = request.replace("`", "").replace("any ", "POST ").split()
    if pattern == "/hub/export":
        # The manual names these permissions below the table.
        permission = f"`{WRITE}` + `{SERVICE}` + {permission}"
    values = dict.fromkeys(re.findall(r"{(\w+)}", pattern), "x")
    path = pattern.format_map({**values, "device": device, "module": "m", "file": f"{device}/f"})
    path = path.replace("*", "x") + "?api-version=2022-06-01"
    if pattern == "/hub/mqtt/messages":
        # The invalid filter makes an allowed listener fail at once, instead of streaming.
        path += "&filter=%23/x"
    elif not pattern.startswith(("/hub/", "/routing/", "/functions/", "/workflows")):
        path += "&hub=x"
    problems, expected = [], []
    for caller in callers:
        is_allowed, credential, name = caller.may(permission, device), caller.token, caller.audited
        if pattern.startswith("/console/"):
            # Failed sign-ins would block this address, so callers without a console token present nothing.
            credential = caller.console_token
            if credential is None:
                is_allowed, name = permission == "anyone", "nobody"
        elif "{module}" in pattern and DEVICE in permission:
            credential = caller.module_token or credential
        headers = {"If-Match": '"wrong"', **({"Authorization": credential} if credential else {})}
        connection.request(method, path + caller.query, headers=headers)
        response = connection.getresponse()
        response.read()
        # The Blob Storage API refuses to delete by a signed URL with 405.
        if (response.status not in (401, 403, 405)) != is_allowed:
            problems.append(f"{request} by {caller.name}: status {response.status}")
        expected.append((caller.name, response.headers["x-ms-request-id"], name, is_allowed))
    lines = {line["request"]: line for line in audit_lines()}
    for caller_name, request_id, name, is_allowed in expected:
        if problem := audit_problem(lines.get(request_id), action, name, is_allowed):
            problems.append(f"{request} by {caller_name}: {problem}")
    return problems


@case("service.permissions.https", "lone")
def https() -> None:
    """Every route answers and audits as its table says."""
    context = ssl.create_default_context(cafile=hub()["authority"])
    connection = http.client.HTTPSConnection("localhost", timeout=WAIT_S, context=context)
    tables = ("hub", "configurations", "jobs", "transfer", "topics", "alarms", "functions", "realtime", "console")
    rows = [row for name in tables for row in table(name)]
    rows += table("history")
    # A device that registers has no principal either. The cases `provisioning.*` test its credentials.
    rows += [row for row in table("provisioning") if "`/{scope}/" not in row[0]]
    # A webhook's validation URL has a code instead of a principal.
    rows += [row for row in table("delivery") if "/validate`" not in row[0]]
    # Devices use the other routes with credentials of their own, which the fleet service's tests cover.
    rows += [row for row in table("firmware") if "`/hub/" in row[0]]
    # Signed URLs have no principal. The cases `workflows.*` test them.
    rows += [row for row in table("workflows") if "signature" not in row[2]]
    # This request ends the credentials of the device and of its signed URL, so it comes last.
    rows.sort(key=lambda row: "{device}/revoke-keys" in row[0])
    with all_callers() as (device, callers):
        # An app's own routes have no principal. The cases `functions.*` test their keys.
        problems = [
            text for row in rows if "`/apps/" not in row[0] for text in check_route(connection, row, device, callers)
        ]
    print(*problems, sep="\n")
    equal(problems[:3], [], f"{len(problems)} differences")


def may_use_link(connection: Amqp, direction: str, address: str, device: str, message_id: str) -> bool:
    """Whether the hub allows a link, and for some links also a message."""
    try:
        link = connection.attach(address, receives=direction == "receive")
    except Refused as refusal:
        assert refusal.condition in ("amqp:unauthorized-access", "amqp:link:redirect"), (
            f"{address}: {refusal.condition}"
        )
        return refusal.condition == "amqp:link:redirect"
    if direction == "request":
        replies = connection.attach(address, receives=True, credit=1)
        properties = {"operation": "READ", "type": "com.microsoft:eventhub", "name": "localhost"}
        link.send(Message(id=message_id, properties=properties))
        return int(connection.next(replies)[0].properties["status-code"]) != 401
    if address == "/messages/devicebound":
        return connection.send(link, "x", id=message_id, address=commands_of(device)) == "accepted"
    return True


@case("service.amqp.permissions", "lone")
def amqp() -> None:
    """Every link is allowed and audited as its table says."""
    problems = []
    with all_callers() as (device, callers):
        values = {"device": device, "…": "messages/events", "hub": "localhost", "group": "$Default", "partition": "0"}
        for caller in callers:
            connection = Amqp()
            is_known = caller.token is not None and connection.put_token(caller.token) == 200
            for link, permission, action in table("amqp"):
                direction, address = link.split()[0], link.split("`")[1].format_map(values)
                known, message_id = audit_lines(), str(uuid.uuid4())
                is_allowed = caller.may(permission, device)
                if may_use_link(connection, direction, address, device, message_id) != is_allowed:
                    problems.append(f"{link} by {caller.name}: should be {'allowed' if is_allowed else 'refused'}")
                added = [line for line in audit_lines() if line not in known and line["action"] != "read audit log"]
                line = added[0] if added else None
                name = caller.audited if is_known and caller.policy else "nobody"
                if problem := audit_problem(line, action, name, is_allowed):
                    problems.append(f"{link} by {caller.name}: {problem}")
            connection.close()
    print(*problems, sep="\n")
    equal(problems[:3], [], f"{len(problems)} differences")


def fleetline(*arguments: str) -> str:
    """Runs a command that the manual's table of revocations names."""
    steps = SECURITY_PAGE.read_text(encoding="utf-8").split("### Revoking credentials")[1].split("\n## ")[0]
    assert f"fleetline {arguments[0]} {arguments[1]}" in steps, f"the manual no longer names {arguments}"
    return runner.fleetline(arguments=arguments)


@case("service.revocation.keys", "lone")
def revoked_keys() -> None:
    """A key of a policy or a device survives the first rotation, and not the second."""
    with setting("policies", {"leaked": with_keys({"rights": [SERVICE]})}):
        for status in (200, 401):
            fleetline("hub", "rotate-key", "leaked")
            found = runner.rest(method="GET", path="/statistics/service", token=policy_token("leaked"))
            equal(found["status"], status, "the policy's old key")
    identity = runner.device(prefix="leaked")
    device, old = identity["deviceId"], token(identity["deviceId"], primary_key(identity), 3600)
    for status in (204, 401):
        upload = expect("POST", f"/devices/{device}/files", body={"blobName": "f"}, token=old) or {}
        fleetline("device", "update", device, "--rotate-key")
        equal(runner.rest(method="GET", path=commands_of(device), token=old)["status"], status, "the device's old key")
        path, headers = f"/uploads/{device}/f{upload['sasToken']}", {"x-ms-blob-type": "BlockBlob"}
        equal(
            runner.rest(method="PUT", path=path, headers=headers, policy=None)["status"], 403, "an earlier upload URL"
        )


@case("service.revocation.stolen_keys", "lone")
def stolen_keys() -> None:
    """One command revokes both keys of a policy or a device, and another command ends the console's links."""

    def status(path: str, credential: str) -> int:
        return runner.rest(method="GET", path=path, token=credential)["status"]

    with setting("policies", {"leaked": with_keys({"rights": [SERVICE]})}):
        equal(status("/console/api/session", console_token("leaked")), 200, "the console before")
        fleetline("hub", "rotate-key", "leaked", "--stolen")
        equal(status("/statistics/service", policy_token("leaked")), 401, "the policy's old key")
        equal(status("/console/api/session", console_token("leaked")), 401, "the console's session")
    identity = runner.device(prefix="leaked")
    device, old = identity["deviceId"], token(identity["deviceId"], primary_key(identity), 3600)
    path = f"/devices/{device}/modules/own"
    module = expect("PUT", path, body={}, token=old) or {}
    new = fleetline("device", "update", device, "--rotate-key", "--stolen").strip().split("SharedAccessKey=")[1]
    equal([status(path, old), status(path, token(device, new, 3600))], [401, 200], "the old and the new key")
    assert primary_key(expect("GET", path) or {}) != primary_key(module), "the module has a new key"

    def link() -> str:
        return "Bearer " + runner.console().split()[0].split("#token=")[1]

    earlier = link()
    equal(status("/console/api/session", earlier), 200, "a link")
    fleetline("hub", "end-sessions")
    equal([status("/console/api/session", one) for one in (earlier, link())], [401, 200], "an old and a new link")


@case("service.revocation.cluster", "lone")
def revoked_cluster_credentials() -> None:
    """A client certificate and a join token."""
    with tempfile.TemporaryDirectory() as directory:
        context = f"{directory}/leaked"
        runner.fleetline(arguments=["client", "create", "leaked", "--admin", "--folder", context])
        command = [runner.info()["binary"], "cluster", "tokens", "--context", context]
        equal(subprocess.run(command, capture_output=True, check=False).returncode, 0, "a valid certificate")
        fleetline("client", "revoke", f"{context}/client.pem")
        until(
            "the certificate is refused", lambda: subprocess.run(command, capture_output=True, check=False).returncode
        )

    def token_ids() -> set[str]:
        return set(re.findall(r"\b[0-9a-f]{16}\b", fleetline("cluster", "tokens")))

    before = token_ids()
    runner.fleetline(arguments=["cluster", "token"])
    (new,) = token_ids() - before
    fleetline("cluster", "tokens", "--revoke", new)
    equal(token_ids(), before, "the valid join tokens")


main()
