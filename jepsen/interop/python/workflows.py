"""Deploys and operates workflows with the CLI, signed URLs and `azure-mgmt-logic`, and restores a waiting run."""

import json
import os
import re
import subprocess
import tempfile
import textwrap
import time
from pathlib import Path
from typing import Any

from azure.core.credentials import AzureKeyCredential
from azure.core.exceptions import HttpResponseError
from azure.core.pipeline.policies import AzureKeyCredentialPolicy
from azure.mgmt.logic import LogicManagementClient
from azure.mgmt.logic.models import RegenerateActionParameter, Workflow, WorkflowParameter

from kit import case, equal, expect, hub, main, runner, until
from kit_connectors import iot_hub, web_server
from kit_endpoints import send
from kit_workflows import REQUEST, Json, call, chain, deploy, deployed, ended, runs, show, source, start, trigger_url

MANUAL = Path(__file__).resolve().parents[3] / "docs/apps/workflows.md"
RUN_ID = "x-ms-workflow-run-id"
WAIT: Json = {"type": "Wait", "inputs": {"interval": {"count": 1, "unit": "Day"}}}
SECRET = "correct-horse"
SECURE: Json = {"secureData": {"properties": ["inputs"]}}


def compose(inputs: Any) -> Json:
    return {"type": "Compose", "inputs": inputs}


def respond(body: Any, **inputs: Any) -> Json:
    return {"type": "Response", "inputs": {"statusCode": 200, "body": body, **inputs}}


def cli(*arguments: str) -> str:
    return str(runner.fleetline(arguments=["workflows", *arguments])).strip()


def cli_fails(wanted: list[str], *arguments: str) -> None:
    """Runs a command that must fail with each of these texts."""
    info = runner.info()
    command = [info["binary"], "workflows", *arguments, "--context", info["contexts"][0]]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    assert done.returncode != 0, done
    equal([text for text in wanted if text not in done.stderr], [], f"texts that {done.stderr!r} lacks")


def listed(*arguments: str) -> list[str]:
    return [run["name"] for run in json.loads(cli("runs", "--json", *arguments))]


def write_app(directory: str, definitions: dict[str, Json]) -> None:
    for file in source(definitions)["files"]:
        path = Path(directory, file["path"])
        path.parent.mkdir(exist_ok=True)
        path.write_text(file["text"], encoding="utf-8")


def token_of(policy: str) -> str:
    key = (expect("GET", "/hub/settings/policies") or {})[policy]["primaryKey"]
    return str(runner.token(resource="localhost", key=key, expiry=int(time.time()) + 3600, policy=policy))


@case("workflows.manual", "lone")
def manual() -> None:
    """The manual's first workflow works as it is printed."""
    section = MANUAL.read_text(encoding="utf-8").split("## Deploy your first workflow")[1].split("\n## ")[0]
    blocks = [(kind, textwrap.dedent(text)) for kind, text in re.findall(r"```(\w+)\n(.*?) *```", section, re.DOTALL)]
    info = runner.info()
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "fleetline-data").symlink_to(Path(info["contexts"][0]).parent)
        Path(directory, "fleetline").symlink_to(info["binary"])
        script = "".join(text for kind, text in blocks if kind == "sh")
        environment = {"PATH": f"{directory}:{os.environ['PATH']}"}
        output = subprocess.check_output(["bash", "-ec", script], cwd=directory, env=environment, text=True)
    print(output)
    for text in [*(text for kind, text in blocks if kind == "text"), "Confirm: Succeeded", "Ordered: pump"]:
        assert text in output, text
    second, first = runs("plant/order")
    equal([run["properties"]["status"] for run in (first, second)], ["Running", "Cancelled"], "the two runs")
    cli_fails(["--yes", "plant/order"], "delete", "plant")
    cli_fails(["APP/WORKFLOW"], "delete", "plant/", "--yes")
    equal(runner.rest(method="DELETE", path="/workflows/plant/")["status"], 400, "an empty workflow name")
    cli("delete", "plant", "--yes")
    ended(first["name"], "Cancelled")


@case("workflows.cli.apps", "lone")
def apps() -> None:
    """Refusals, connections, secrets, versions, disabling and key rotation."""
    mail = {"host": {"connection": {"referenceName": "office365"}}, "method": "post", "path": "/v2/Mail", "body": {}}
    secure = {"parameters": {"token": {"type": "SecureString"}}}
    with tempfile.TemporaryDirectory() as directory:
        command = ["deploy", directory, "--app", "Shop"]
        notify = chain(Send={"type": "ApiConnection", "inputs": mail})
        write_app(directory, {"notify": notify, "echo": chain(Check=compose("@greather(1, 2)"))})
        cli_fails(["echo/workflow.json:", "Check", "greather", "workflows connect shop office365 smtp"], *command)
        cli_fails(["does not exist", "workflows list"], "runs", "shop")

        password = Path(directory, "password")
        password.write_text(SECRET + "\n", encoding="utf-8")
        fields = ["host=localhost", "from=hub@example.com", "username=hub", f"password@{password}"]
        cli("connect", "shop", "office365", "smtp", *fields)
        for version, values in ((1, ["--set", f"token={SECRET}", "--setting", f"SITE={SECRET}"]), (2, [])):
            reply = respond([version, "@parameters('token')", "@appsetting('SITE')"])
            write_app(directory, {"echo": {**chain(Reply=reply), **secure}})
            cli(*command, *values)
        url = cli("url", "shop/ECHO")
        response = call(url)
        equal(json.loads(response["body"]), [2, SECRET, SECRET], "the secrets of the first deployment")
        run = response["headers"][RUN_ID]
        for path in ("", "/shop", "/shop/echo", "/shop/echo/versions", f"/$runs/{run}", f"/shop/echo/runs/{run}"):
            assert SECRET not in json.dumps(expect("GET", f"/workflows{path}")), path
        cli("rollback", "shop")
        equal(json.loads(call(url)["body"])[0], 1, "the version after the rollback")
        cli_fails(["[1, 2]"], "rollback", "shop")
        cli("disable", "shop/echo")
        cli(*command)
    equal(call(url)["status"], 409, "a disabled workflow after a deployment")
    cli("enable", "shop/echo")
    for status in (200, 401):
        cli("rotate-key", "shop")
        equal(call(url)["status"], status, "the old URL")
    equal(call(cli("url", "shop/echo", "--key", "secondary"))["status"], 200, "a new URL")
    assert "office365 (smtp)" in cli("list")
    cli_fails(["Send"], "disconnect", "shop", "office365")
    cli("delete", "shop/notify", "--yes")
    cli("disconnect", "shop", "office365")
    cli("delete", "shop", "--yes")


@case("workflows.cli.runs", "lone")
def operating_runs() -> None:
    """Filters, both kinds of resubmission, and cancelling in bulk."""
    with deployed({"w": chain(Id=compose("@guid()"), Divide=compose("@div(1, triggerBody())"), Pause=WAIT)}) as app:
        workflow = f"{app}/w"
        failed, live = (cli("start", workflow, "--input", number, "--key", number) for number in "01")
        equal(cli("start", workflow, "--input", "1", "--key", "1"), live, "a repeated key")
        identifier = ended(failed, "Failed")["Id"]["outputs"]
        equal(listed(app), [live, failed], "all runs")
        equal(listed(workflow, "--failed", "--since", "2h"), [failed], "failed runs")
        equal(listed(workflow, "--until", "2h"), [], "old runs")
        [counts] = json.loads(cli("status", app, "--json"))["value"]
        equal([counts[name] for name in ("live", "ended", "failed")], [1, 1, 1], "the counters")
        renamed, unconfirmed = source({"renamed": chain()}), {"fleetline-confirm": "no"}
        refusal = runner.rest(method="PUT", path=f"/workflows/{app}", body=renamed, headers=unconfirmed)
        equal(refusal["status"], 409, "a deployment that would cancel a run")

        deploy(app, {"w": chain(Fixed=compose("@triggerBody()"))})
        equal(ended(cli("resubmit", workflow, "--failed", "--yes"))["Fixed"]["outputs"], 0, "the old trigger")
        equal(ended(cli("resubmit", failed, "--from", "Divide"), "Failed")["Id"]["outputs"], identifier, "a kept step")
        cli_fails(["--yes"], "cancel", workflow)
        equal(json.loads(cli("cancel", workflow, "--yes", "--json"))["runs"], [live], "cancelled runs")
        assert "Pause" in ended(live, "Cancelled")
        cli_fails(["already ended"], "cancel", live)


@case("workflows.cli.repairs", "lone")
def repairs() -> None:
    """Failures are listed with their errors, and repeated bulk resubmissions repair each of them once."""
    pause = {"type": "Wait", "inputs": {"interval": {"count": 1, "unit": "Second"}}}
    earlier = {"Id": compose("@guid()"), "Pause": pause}
    hidden = {**compose(f"@int(concat(triggerBody(), '{SECRET}'))"), "runtimeConfiguration": SECURE}
    with deployed({"w": chain(None, **earlier, Note=compose("@int('typo')")), "secure": chain(Note=hidden)}) as app:
        workflow, failed = f"{app}/w", start(f"{app}/w")
        identifier = ended(failed, "Failed")["Id"]["outputs"]
        ended(start(f"{app}/secure"), "Failed")
        table = cli("runs", app)
        assert table.count("Note: InvalidTemplate") == 2 and "typo" in table and SECRET not in table, table
        end = show(failed)["properties"]["endTime"]
        equal([listed(workflow, *more, "--since", end) for more in ([], ["--failed"])], [[], [failed]], "by the end")

        bulk = ["resubmit", workflow, "--failed", "--from", "Note", "--current-version", "--yes", "--json"]
        [too_early] = json.loads(cli(*bulk))["runs"]
        ended(too_early, "Failed")
        assert f"successor    {too_early}" in cli("show", failed) and f"predecessor  {failed}" in cli("show", too_early)
        equal(listed(workflow, "--open"), [too_early], "the open failures")
        deploy(app, {"w": chain(None, **earlier, New=pause, Note=compose("@outputs('Id')"))})
        cli_fails(["New would run", "refused: 1"], *bulk)
        deploy(app, {"w": chain(None, **earlier, Note=compose("@outputs('Id')"))})
        [repaired] = json.loads(cli(*bulk))["runs"]
        equal(ended(repaired)["Note"]["outputs"], identifier, "a kept result")
        equal(json.loads(cli(*bulk)), {"runs": [], "skipped": 2}, "a repeated command")
        ended(cli("resubmit", failed))
    refusal = runner.rest(method="POST", path=f"/workflows/$durable/order/triggers/-/histories/{failed}/resubmit")
    assert "restart it with a Durable client" in refusal["body"], refusal


@case("workflows.cli.template", "lone")
def template() -> None:
    """An ARM template reads earlier telemetry with `--from`, and keeps its position when it is saved again."""
    device = runner.device(prefix="template")
    trigger = iot_hub("telemetry", devices="[parameters('device')]")
    definition = chain(trigger, Key=compose("[parameters('key')]"), Number=compose("@triggerBody()['body']['n']"))
    resources = [
        {"type": "Microsoft.Logic/workflows", "name": "watch", "properties": {"definition": definition}},
        {"type": "Microsoft.Storage/storageAccounts", "name": "files"},
    ]
    parameters = {"device": {"type": "string"}, "key": {"type": "securestring"}}
    send(device, {"n": 1})
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "boilers.json")
        path.write_text(json.dumps({"parameters": parameters, "resources": resources}), encoding="utf-8-sig")
        values = ["--set", f"device={device['deviceId']}", "--set", f"key={SECRET}"]
        result = json.loads(cli("deploy", str(path), *values, "--from", "earliest", "--json"))
    equal(result["ignored"], ["Microsoft.Storage/storageAccounts files"], "ignored resources")
    until("a run for the earlier message", lambda: runs("boilers/watch"))
    stored = expect("GET", "/workflows/boilers/watch")
    assert SECRET not in json.dumps(stored), stored
    expect("PUT", "/workflows/boilers/watch", body=stored)
    send(device, {"n": 2})
    until("a second run", lambda: runs("boilers/watch")[1:])
    found = [ended(run) for run in listed("--device", device["deviceId"])]
    equal([steps["Number"]["outputs"] for steps in found], [2, 1], "the messages of the runs")
    assert SECRET not in json.dumps(found), found
    cli("delete", "boilers", "--yes")


@case("workflows.request.responses", "lone")
def responses() -> None:
    """What a run sees of a request, and what its caller gets."""
    routed = {**REQUEST, "inputs": {"method": "PUT", "relativePath": "parts/{part}"}}
    headers = {"X-Part": "yes", "Set-Cookie": "a=b", "Content-Length": "1"}
    definitions = {
        "echo": chain(routed, Reply=respond("@triggerOutputs()", statusCode=201, headers=headers)),
        "later": chain(Reply={**respond("done"), "operationOptions": "Asynchronous"}),
        "broken": chain(Divide=compose("@div(1, triggerBody())"), Reply=respond("never")),
    }
    with deployed(definitions) as app:
        url = trigger_url(f"{app}/echo").replace("{part}", "a%20b") + "&n=1&n=2"
        sent = {"Authorization": "Basic eDp5", "Idempotency-Key": "k", "x-ms-client-tracking-id": "order-7"}
        first, again = (call(url, {"z": number, "a": 0}, "PUT", sent) for number in (1, 2))
        seen = json.loads(first["body"])
        equal((first["status"], first["headers"]["x-part"]), (201, "yes"), "the response")
        equal(list(seen["body"].items()), [("z", 1), ("a", 0)], "the body, in its order")
        equal((seen["queries"], seen["relativePathParameters"]), ({"n": "1,2"}, {"part": "a b"}), "the parameters")
        assert "authorization" not in seen["headers"]
        assert "set-cookie" not in first["headers"]
        assert first["headers"]["content-security-policy"].startswith("sandbox")
        equal(again["body"], first["body"], "the response to a repeated key")
        equal(listed(app, "--tracking-id", "order-7"), [first["headers"][RUN_ID]], "the tracked run")
        equal(call(url)["status"], 405, "another method")
        equal(call(url.replace("/parts/", "/other/"), method="PUT")["status"], 404, "another path")

        accepted = call(trigger_url(f"{app}/later"))
        equal(accepted["status"], 202, "an asynchronous response")
        ended(accepted["headers"][RUN_ID])
        equal(call(accepted["headers"]["location"], method="GET")["body"], "done", "the polled response")
        equal(call(trigger_url(f"{app}/broken"), 0)["status"], 502, "a run without a response")


@case("workflows.request.refusals", "lone")
def refusals() -> None:
    """A refused request starts no run."""
    strict = {
        **REQUEST,
        "inputs": {"schema": {"type": "object", "required": ["go"]}},
        "operationOptions": "EnableSchemaValidation",
        "conditions": [{"expression": "@triggerBody()['go']"}],
        "runtimeConfiguration": {"concurrency": {"runs": 1, "maximumWaitingRuns": 1}},
    }
    with deployed({"strict": chain(strict, Pause=WAIT), "other": chain()}) as app:
        url, go = trigger_url(f"{app}/strict"), {"go": True}
        path = f"/workflows/{app}/strict/triggers/manual/listCallbackUrl"
        expired = (expect("POST", path, body={"notAfter": "2020-01-01T00:00:00Z"}) or {})["value"]
        for wrong in (url.split("&sig")[0], url.replace("/strict/", "/other/"), url.replace(app, "none"), expired):
            equal(call(wrong, go)["status"], 401, wrong)
        equal(call(url, {})["status"], 400, "a body that fails the schema")
        as_json = {"Content-Type": "application/json"}
        equal(call(trigger_url(f"{app}/other"), "{", headers=as_json)["status"], 400, "malformed JSON")
        equal(call(url, headers={"Content-Length": str(2**20 + 1)})["status"], 413, "a large body")
        equal(call(url, {"go": False})["status"], 202, "a false condition")
        equal(listed(app), [], "runs")
        equal([call(url, go)["status"] for _ in range(3)], [202, 202, 429], "requests beyond the concurrency limit")
        equal(len(listed(app, "--status", "Waiting")), 1, "queued runs")


@case("workflows.content_permission", "lone")
def content_permission() -> None:
    """Without `workflows/content/read`, a caller sees statuses, and no data or links to data."""
    path, headers = "/hub/settings/policies", {"If-Match": "*"}
    before = expect("GET", path) or {}
    viewer = {**before["iothubowner"], "actions": ["workflows/read"]}
    expect("PUT", path, body={**before, "viewer": viewer}, headers=headers)
    try:
        with deployed({"w": chain(Fixed=compose(SECRET), Parse=compose("@int(triggerBody()[0])"))}) as app:
            run, token = start(f"{app}/w", [SECRET]), token_of("viewer")
            ended(run, "Failed")
            for below in (f"{app}/w", f"$runs/{run}", f"{app}/w/runs/{run}", f"{app}/w/runs/{run}/actions"):
                texts = [json.dumps(expect("GET", f"/workflows/{below}", token=who)) for who in (None, token)]
                equal([SECRET in text or "sig=" in text for text in texts], [True, False], f"data in {below}")
    finally:
        expect("PUT", path, body=before, headers=headers)


@case("workflows.management.python", "lone")
def management_sdk() -> None:
    """Azure's management client creates a workflow, and reads and controls its runs."""
    credential: Any = AzureKeyCredential(token_of("iothubowner"))
    client: Any = LogicManagementClient(
        credential,
        "any",
        base_url="https://localhost",
        authentication_policy=AzureKeyCredentialPolicy(credential, "Authorization"),
        connection_verify=hub()["authority"],
    )
    names = ("My_Group", "Scale")
    body = {"Times": compose("@mul(item(), parameters('factor'))")}
    definition: Any = chain(Each={"type": "Foreach", "foreach": "@triggerBody()", "actions": body}, Pause=WAIT)
    definition["parameters"] = {"factor": {"type": "Int"}}
    try:
        client.workflows.validate_by_resource_group(*names, Workflow(definition=definition))
        refusal = ""
    except HttpResponseError as error:
        refusal = str(error)
    assert "factor" in refusal, refusal
    factor: Any = 3
    wanted = Workflow(location="here", definition=definition, parameters={"factor": WorkflowParameter(value=factor)})
    created = client.workflows.create_or_update(*names, wanted)
    equal((created.state, created.definition), ("Enabled", definition), "the new workflow")
    client.workflows.create_or_update(*names, Workflow(definition=definition))
    equal(client.workflows.get(*names).parameters["factor"].value, 3, "a parameter that the update has omitted")
    equal([version.name for version in client.workflow_versions.list(*names)], ["2", "1"], "versions")
    assert "Scale" in [workflow.name for workflow in client.workflows.list_by_subscription()]

    url = client.workflow_triggers.list_callback_url(*names, "manual").value
    started = [call(url, [1, 2])["headers"][RUN_ID] for _ in range(3)]
    client.workflow_triggers.run(*names, "manual")
    until("a failed run", lambda: list(client.workflow_runs.list(*names, filter="status eq 'Failed'")))
    pages = client.workflow_runs.list(*names, top=1, filter="status eq 'Running'")
    equal([run.name for run in pages], sorted(started, reverse=True), "the pages of live runs")
    run = (*names, started[0])
    until("the loop has ended", lambda: "Pause" in [action.name for action in client.workflow_run_actions.list(*run)])
    repetitions = client.workflow_run_action_repetitions.list(*run, "Times")
    equal([call(each.outputs_link.uri, method="GET")["body"] for each in repetitions], ["3", "6"], "linked outputs")
    client.workflow_runs.cancel(*run)
    cancelled = client.workflow_runs.get(*run)
    equal((cancelled.status, cancelled.end_time >= cancelled.start_time), ("Cancelled", True), "the cancelled run")
    client.workflow_trigger_histories.resubmit(*names, "manual", cancelled.name)
    equal(len(list(client.workflow_trigger_histories.list(*names, "manual"))), 5, "the trigger's history")
    client.workflows.regenerate_access_key(*names, RegenerateActionParameter(key_type="Primary"))
    equal(call(url, [])["status"], 401, "the URL of the old key")
    client.workflows.delete(*names)
    equal(list(client.workflows.list_by_resource_group(names[0])), [], "workflows after the deletion")
    ended(started[1], "Cancelled")
    audited = [(line["action"], line["object"]) for line in (expect("GET", "/hub/audit?limit=100") or {})["entries"]]
    assert ("cancel run", "/".join(run)) in audited, audited
    expect("DELETE", f"/workflows/{names[0]}")


@case("workflows.restore", "relayed")
def restore() -> None:
    """A run that waits for a callback survives a crash and a restore. It continues only after `cluster resume`."""
    with web_server({}) as hook, tempfile.TemporaryDirectory() as backup:
        subscribe = {"method": "POST", "uri": hook.url, "body": {"url": "@listCallbackUrl()"}}
        ask = chain(Ask={"type": "HttpWebhook", "inputs": {"subscribe": subscribe}}, Result=compose("@body('Ask')"))
        with deployed({"ask": ask, "pause": chain(Pause=WAIT)}) as app:
            url, asking, pausing = trigger_url(f"{app}/pause"), start(f"{app}/ask"), start(f"{app}/pause")
            callback = until("the subscription", lambda: hook.requests)[0].json()["url"]
            runner.kill()
            runner.start()
            runner.fleetline(arguments=["backup", "create", backup])
            runner.lose_all(place=backup, resumes=False)
            equal(sorted(listed(app, "--status", "Suspended")), sorted([asking, pausing]), "suspended runs")
            equal([call(target, ["early"])["status"] for target in (url, callback)], [503, 503], "calls while paused")
            cli("cancel", pausing)
            runner.fleetline(arguments=["cluster", "resume"])
            equal(show(asking)["properties"]["status"], "Running", "the resumed run")
            equal([call(callback, [answer])["status"] for answer in ("yes", "no")], [200, 409], "two callbacks")
            equal(ended(asking)["Result"]["outputs"], ["yes"], "the first callback's body")
            ended(pausing, "Cancelled")
            equal(call(url)["status"], 202, "the trigger's URL from before the backup")


@case("cluster.workflows.any_node", "cluster")
def any_node() -> None:
    """Each node serves what another node has just acknowledged."""
    for node in range(3):
        runner.target(node=node)
        with deployed({"w": chain(Reply=respond("hello"), Pause=WAIT)}) as app:
            url = trigger_url(f"{app}/w")
            runner.target(node=(node + 1) % 3)
            response = call(url)
            equal(response["body"], "hello", "the response")
            runner.target(node=(node + 2) % 3)
            equal([run["name"] for run in runs(f"{app}/w")], [response["headers"][RUN_ID]], "the runs")
        ended(response["headers"][RUN_ID], "Cancelled")


main()
