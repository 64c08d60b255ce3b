"""An auditor reconstructs a grant from a busy audit log, and OIDC claims map to policies with their limits."""

import contextlib
import http.client
import json
import re
import ssl
import subprocess
import tempfile
import time
import urllib.parse
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from kit import WAIT_S, case, equal, expect, hub, main, runner
from kit_access import KEY, policy_token, setting, sign_in, with_keys
from kit_oidc import AUDIENCE, CLIENT, Provider
from kit_openapi import send

# Concurrent updates share the node's writes to disk.
CONNECTIONS = 25
JSON = {"Content-Type": "application/json"}
TAGS = {"tags": {"checked": True}}
DEVICES = ["north-1", "south-1", "west-1"]

Entry = dict[str, Any]


def call(token: str, method: str, path: str, body: object = None) -> tuple[int, Any]:
    """The status and the body of a request with this credential."""
    target = f"{path}{'&' if '?' in path else '?'}api-version=2021-04-12"
    data = None if body is None else json.dumps(body).encode()
    response = send(method, target, data, {"Authorization": token, **JSON})
    return response.status, response.body


def read(token: str, path: str, body: object = None) -> Any:
    """The body of a request that must succeed."""
    status, found = call(token, "GET" if body is None else "POST", path, body)
    equal(status, 200, f"{path}: {found}")
    return found


def update_routinely(count: int) -> None:
    """A back end with the policy `iothubowner` changes the twins of the meters."""
    key = (expect("GET", "/hub/settings/policies") or {})["iothubowner"]["primaryKey"]
    headers = {"Authorization": policy_token("iothubowner", key), **JSON}
    context = ssl.create_default_context(cafile=hub()["authority"])

    def update(meter: int) -> None:
        with contextlib.closing(http.client.HTTPSConnection("localhost", timeout=WAIT_S, context=context)) as link:
            for number in range(meter, count, CONNECTIONS):
                body = json.dumps({"tags": {"round": number}}).encode()
                link.request("PATCH", f"/twins/meter-{meter}?api-version=2021-04-12", body, headers)
                response = link.getresponse()
                equal(response.status, 200, f"a routine update: {response.read()[:200]!r}")

    with ThreadPoolExecutor(CONNECTIONS) as pool:
        list(pool.map(update, range(CONNECTIONS)))


def contractor_comes_and_goes(routine_updates: int) -> list[str]:
    """Grants, uses, rotates and revokes access, with routine updates after each step. Returns the contractor's keys."""
    keys = []

    def step(*command: str) -> None:
        runner.fleetline(arguments=["hub", *command])
        if policy := (expect("GET", "/hub/settings/policies") or {}).get("contractor"):
            keys.append(policy["primaryKey"])
        for device in ("north-1", "south-1"):
            call(policy_token("contractor", keys[-1]), "PATCH", f"/twins/{device}", TAGS)
        update_routinely(routine_updates // 4)

    step("settings", "set", "policies", "contractor.rights=serviceConnect", "contractor.devices=north-*")
    step("settings", "set", "policies", "contractor.devices=south-*")
    step("rotate-key", "contractor")
    step("settings", "set", "policies", "--remove", "contractor")
    return keys


def all_pages(token: str, **filters: object) -> list[Entry]:
    """Follows `next` through the audit log. The oldest entry comes first."""
    entries: list[Entry] = []
    while True:
        page = read(token, f"/hub/audit?{urllib.parse.urlencode(filters)}")
        equal((page["missing"], page.get("warning")), ([], None), "the gaps of a page")
        entries[:0] = page["entries"]
        if "next" not in page:
            return entries
        filters["before"] = page["next"]


def auditor_runs(*arguments: str) -> str:
    """Runs `fleetline` on a machine that has only the auditor's connection string and the hub's CA certificate."""
    with tempfile.TemporaryDirectory() as directory:
        authority = Path(directory, "ca.pem")
        authority.write_bytes(Path(hub()["authority"]).read_bytes())
        text = f"HostName=localhost;SharedAccessKeyName=auditor;SharedAccessKey={KEY}"
        command = [runner.info()["binary"], *arguments, "--connection-string", text, "--ca-file", str(authority)]
        done = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    equal((done.returncode, done.stderr), (0, ""), f"the status and the warnings of {arguments}")
    return done.stdout


def story(entries: list[Entry]) -> list[str]:
    """What the entries say about the contractor."""
    told = []
    for entry in entries:
        details = "\n".join(entry.get("details", []))
        if entry["caller"].startswith("policy contractor"):
            told.append(f"{entry['object']} {entry['outcome']}")
        elif entry["outcome"] == "done" and "contractor" in details:
            patterns = (
                r"^policies\.contractor is (\w+)$",
                r"^policy contractor (\w+ on the devices \S+): .*twins/write",
                r"^policies\.contractor\.(primaryKey: changed)$",
            )
            facts = [fact for pattern in patterns for fact in re.findall(pattern, details, re.MULTILINE)]
            told.append(f"{entry['caller']}: {', '.join(facts)}")
    return told


STORY = [
    "policy iothubowner: created, gains on the devices north-*, primaryKey: changed",
    *("north-1 done", "south-1 refused"),
    "policy iothubowner: gains on the devices south-*, loses on the devices north-*",
    *("north-1 refused", "south-1 done"),
    "policy iothubowner: primaryKey: changed",
    *("north-1 refused", "south-1 done"),
    "policy iothubowner: deleted, loses on the devices south-*",
    *("north-1 refused", "south-1 refused"),
]


def auditor_reconstructs_a_grant(routine_updates: int) -> None:
    """The auditor's policy alone proves who had which access, and what they did with it."""
    for device in [*DEVICES, *(f"meter-{number}" for number in range(CONNECTIONS))]:
        expect("PUT", f"/devices/{device}", body={"deviceId": device})
    with setting("policies", {"auditor": with_keys({"rights": [], "actions": ["audit/read"]})}):
        keys, token = contractor_comes_and_goes(routine_updates), policy_token("auditor")
        for path in ("/hub/settings/policies", "/hub/export", "/devices/north-1", "/twins/north-1"):
            equal(call(token, "GET", path)[0], 401, f"the auditor reads {path}")

        started = time.monotonic()
        everything = all_pages(token)
        print(f"{len(everything)} entries read in {time.monotonic() - started:.1f} s")
        equal(story(everything), STORY, "the story in the whole log")
        of_twins = [entry for entry in everything if "twin" in entry["action"]]
        routine = [entry["request"] for entry in of_twins if entry["object"].startswith("meter-")]
        equal((len(routine), len(set(routine))), (routine_updates, routine_updates), "each routine update, once")
        shown = json.dumps([everything, read(token, "/hub/permissions/all")])
        equal([key for key in [KEY, *keys] if key in shown], [], "keys that the auditor sees")

        changes = all_pages(token, object="contractor", action="change setting", outcome="done", limit=3)
        equal(story(changes), STORY[::3], "the changes of the policy")
        period = {"since": changes[1]["time"], "until": changes[2]["time"]}
        equal(story(all_pages(token, caller="contractor", **period)), STORY[4:6], "the uses between two changes")

        def printed(*filters: str) -> list[str]:
            lines = auditor_runs("audit", "--since", "1d", "--json", *filters).splitlines()
            return story([json.loads(line) for line in lines])

        equal(printed("--object", "contractor"), STORY[::3], "the CLI's changes of the policy")
        uses = printed("--caller", "contractor", "--outcome", "done", "--until", changes[2]["time"])
        equal(uses, ["north-1 done", "south-1 done"], "the CLI's uses before the rotation")
        equal(printed("--all"), STORY, "the story in the CLI's whole log")
        remaining = auditor_runs("hub", "permissions", "--all")
        equal(["policy auditor" in remaining, "contractor" in remaining], [True, False], "the remaining policies")


@case("service.access.auditor", "lone/auditor")
def auditor_reads_a_short_log() -> None:
    """The log is longer than one page."""
    auditor_reconstructs_a_grant(1_200)


@case("service.access.auditor.long_log", "lone/auditor-long-log")
def auditor_reads_a_long_log() -> None:
    """The few entries about the contractor are spread over many pages."""
    auditor_reconstructs_a_grant(50_000)


POLICIES = {
    "north": {"rights": ["serviceConnect"], "devices": ["north-*"], "actions": ["twins/read", "twins/write"]},
    "south": {"rights": ["serviceConnect"], "devices": ["south-*"], "actions": ["twins/read", "events/read"]},
    "orders": {"rights": ["serviceConnect"], "streams": ["orders"], "actions": ["events/read"]},
}


@contextlib.contextmanager
def mapped_claims() -> Iterator[Provider]:
    """Three devices with an alarm each, two streams, and a claim value `team-NAME` for each policy."""
    for device in DEVICES:
        expect("PUT", f"/devices/{device}", body={"deviceId": device})
        expect("POST", "/hub/alarms", body={"deviceId": device, "name": "leak", "severity": "critical"})
    for stream in ("orders", "salaries"):
        expect("PUT", f"/hub/streams/{stream}", body={"partitions": 1})
    provider, mapping = Provider(), {"policies": {f"team-{name}": name for name in POLICIES}}
    oidc = {"issuer": provider.issuer, "clientId": CLIENT, "people": mapping}
    with (
        setting("policies", {name: with_keys(policy) for name, policy in POLICIES.items()}),
        setting("oidc", {**oidc, "services": {"audiences": [AUDIENCE], **mapping}}),
    ):
        yield provider


def reach(token: str) -> dict[str, list[str]]:
    """The devices and streams that a credential reaches in each way. A way that reaches nothing is left out."""

    def listed(method: str, path: str, body: object = None) -> list[str]:
        status, found = call(token, method, path, body)
        assert status in (200, 401), f"{path}: {status} {found}"
        return [name for name in [*DEVICES, "orders", "salaries"] if status == 200 and f'"{name}"' in json.dumps(found)]

    def each(method: str, path: str, body: object = None) -> list[str]:
        statuses = {device: call(token, method, path.format(device), body)[0] for device in DEVICES}
        assert set(statuses.values()) <= {200, 401}, f"{path}: {statuses}"
        return [device for device in DEVICES if statuses[device] == 200]

    ways = {
        "read": each("GET", "/twins/{}"),
        "write": each("PATCH", "/twins/{}", TAGS),
        "query": listed("POST", "/devices/query", {"query": "SELECT * FROM devices"}),
        "history": each("GET", "/hub/devices/{}/history?since=1h"),
        "alarms": listed("GET", "/hub/alarms"),
        "streams": listed("GET", "/hub/streams"),
    }
    return {way: names for way, names in ways.items() if names}


def check_limits(credentials: dict[str, str]) -> None:
    """The policies add up without mixing their limits, and their changes apply to the next request."""
    north = {way: ["north-1"] for way in ("read", "write", "query")}
    south = {way: ["south-1"] for way in ("read", "query", "history", "alarms")}
    orders = {"streams": ["orders"]}
    together = {**north, **south, **orders, "read": DEVICES[:2], "query": DEVICES[:2]}
    found = {name: reach(token) for name, token in credentials.items()}
    equal(found, {"north": north, "south": south, "orders": orders, "all": together}, "what each credential reaches")
    own = [one for one in read(credentials["all"], "/hub/permissions")["permissions"] if one["actions"]]
    limits = {one["source"]: one["devices"] + one["streams"] for one in own}
    equal(limits, {"policy north": ["north-*"], "policy orders": ["orders"], "policy south": ["south-*"]}, "the limits")

    runner.fleetline(arguments=["hub", "settings", "set", "policies", "north.devices=west-*"])
    equal(reach(credentials["north"]), {way: ["west-1"] for way in north}, "after the policy has changed")
    runner.fleetline(arguments=["hub", "settings", "set", "policies", "--remove", "north"])
    equal([reach(credentials["north"]), reach(credentials["all"])], [{}, south | orders], "after it is deleted")


GROUPS = {**{name: [f"team-{name}"] for name in POLICIES}, "all": [f"team-{name}" for name in POLICIES]}


@case("service.access.oidc_groups", "lone/oidc-groups")
def groups_of_users() -> None:
    """The sessions of users whose groups map to policies, in the REST API and in the console."""
    with mapped_claims() as provider:
        sessions = {name: sign_in(provider, name, *groups) for name, groups in GROUPS.items()}

        def console_devices(name: str) -> list[str]:
            return sorted(device["id"] for device in read(sessions[name], "/console/api/devices")["devices"])

        session = read(sessions["north"], "/console/api/session")
        equal(session["role"], "member", "the role")
        equal(session["permissions"], read(sessions["north"], "/hub/permissions")["permissions"], "the permissions")
        equal(sorted(name for name, may in session["may"].items() if may), ["change", "devices", "twins"], "features")
        equal([console_devices("north"), console_devices("all")], [DEVICES[:1], DEVICES[:2]], "the console's devices")
        equal(call(sessions["all"], "GET", "/console/api/devices/west-1")[0], 403, "another device in the console")
        check_limits(sessions)
        equal(console_devices("all"), ["south-1"], "the console's devices after a policy is deleted")


@case("service.access.oidc_services", "lone/oidc-services")
def roles_of_services() -> None:
    """The access tokens of services whose claims map to policies."""
    with mapped_claims() as provider:
        tokens = {name: provider.token(aud=AUDIENCE, sub=name, roles=groups) for name, groups in GROUPS.items()}
        equal(reach("Bearer " + provider.token(aud=AUDIENCE, sub="x", roles=["north"])), {}, "a policy's own name")
        check_limits({name: f"Bearer {token}" for name, token in tokens.items()})


if __name__ == "__main__":
    main()
