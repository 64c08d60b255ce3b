"""Deploys workflows through the REST API, starts runs and waits for them. A workflow is named `APP/NAME`."""

import contextlib
import json
import urllib.parse
import uuid
from collections.abc import Iterator
from typing import Any

from kit import equal, expect, runner, until

Json = dict[str, Any]
REQUEST: Json = {"type": "Request", "kind": "Http"}
LIVE = ("Running", "Waiting", "Suspended")


def chain(trigger: Json | None = None, **actions: Json) -> Json:
    """A definition whose actions run one after the other. Its trigger is named `manual`."""
    linked: Json = {}
    for name, action in actions.items():
        linked[name] = {"runAfter": {before: ["Succeeded"] for before in list(linked)[-1:]}, **action}
    return {"triggers": {"manual": trigger or REQUEST}, "actions": linked}


def source(definitions: dict[str, Json], **fields: Any) -> Json:
    """The body of a deployment. `fields` can be `parameters`, `settings` and `connections`."""
    files = [
        {"path": f"{name}/workflow.json", "text": json.dumps({"definition": definition, "kind": "Stateful"}, indent=1)}
        for name, definition in definitions.items()
    ]
    return {"files": files, **fields}


def deploy(app: str, definitions: dict[str, Json], **fields: Any) -> Json:
    """Replaces all workflows of an app."""
    return expect("PUT", f"/workflows/{app}", body=source(definitions, **fields)) or {}


@contextlib.contextmanager
def deployed(definitions: dict[str, Json], **fields: Any) -> Iterator[str]:
    """Deploys a new app, yields its name, and deletes it."""
    app = f"app-{uuid.uuid4().hex[:8]}"
    deploy(app, definitions, **fields)
    try:
        yield app
    finally:
        runner.rest(method="DELETE", path=f"/workflows/{app}")


def trigger_url(workflow: str, trigger: str = "manual") -> str:
    """The signed URL of a request trigger."""
    return str((expect("POST", f"/workflows/{workflow}/triggers/{trigger}/listCallbackUrl") or {})["value"])


def call(url: str, body: Any = None, method: str = "POST", headers: dict[str, str] | None = None) -> Json:
    """Calls a signed URL of the hub without a token. Returns `status`, `headers`, and `body` as text."""
    parts = urllib.parse.urlsplit(url)
    return runner.rest(method=method, path=f"{parts.path}?{parts.query}", body=body, headers=headers, policy=None)


def start(workflow: str, body: Any = None, trigger: str = "manual") -> str:
    """Starts a run with any kind of trigger, and returns its ID."""
    return str((expect("POST", f"/workflows/{workflow}/triggers/{trigger}/run", body=body) or {})["runs"][0])


def runs(workflow: str) -> list[Json]:
    """The newest 250 runs of a workflow, newest first. A run's ID is its `name`."""
    return (expect("GET", f"/workflows/{workflow}/runs?$top=250") or {})["value"]


def show(run: str) -> Json:
    """A run with its `steps`."""
    return expect("GET", f"/workflows/$runs/{run}") or {}


def steps(run: str) -> dict[str, Json]:
    """The last step of each action that has begun, with `status`, `inputs`, `outputs` and `error`."""
    return {step["name"]: step for step in show(run)["steps"]}


def ended(run: str, status: str = "Succeeded") -> dict[str, Json]:
    """Waits until a run has ended, checks its status, and returns its steps."""
    until(f"the run {run} has ended", lambda: show(run)["properties"]["status"] not in LIVE)
    found = steps(run)
    errors = {name: step["error"] for name, step in found.items() if step.get("error")}
    equal(show(run)["properties"]["status"], status, f"the status of the run (errors: {errors})")
    return found
