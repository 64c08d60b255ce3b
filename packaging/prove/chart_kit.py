"""Renders the Helm chart for chart_tests.py, either offline or against a mock API server with installed objects."""

import json
import os
import subprocess
import tempfile
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import yaml

Object = dict[str, Any]
CHART = Path(__file__).resolve().parents[1] / "chart"
KINDS = {
    "v1": ["Secret", "Service", "PersistentVolumeClaim"],
    "apps/v1": ["StatefulSet"],
    "batch/v1": ["Job", "CronJob"],
    "policy/v1": ["PodDisruptionBudget"],
}


class Refused(Exception):
    """Helm has failed. The message is its error output."""


def api_responses(installed: list[Object]) -> dict[str, Object]:
    """What an API server answers, by path, if the namespace `iot` holds these objects."""
    responses: dict[str, Object] = {
        "/version": {"major": "1", "minor": "34", "gitVersion": "v1.34.0"},
        "/api": {"versions": ["v1"]},
        "/apis": {"groups": []},
    }
    for version, kinds in KINDS.items():
        root = "/api/v1" if version == "v1" else f"/apis/{version}"
        responses[root] = {"groupVersion": version, "resources": []}
        if version != "v1":
            versions = [{"groupVersion": version, "version": "v1"}]
            responses["/apis"]["groups"].append({"name": version.removesuffix("/v1"), "versions": versions})
        for kind in kinds:
            plural = f"{kind.lower()}s"
            responses[root]["resources"].append({"name": plural, "kind": kind, "namespaced": True})
            items = [{"apiVersion": version, **item} for item in installed if item["kind"] == kind]
            path = f"{root}/namespaces/iot/{plural}"
            responses[path] = {"apiVersion": version, "kind": f"{kind}List", "items": items}
            responses.update({f"{path}/{item['metadata']['name']}": item for item in items})
    return responses


def helm(arguments: list[str], values: Object, installed: list[Object]) -> str:
    """Runs Helm with a configuration that names only the mock, never the user's own cluster."""
    responses = api_responses(installed)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            found = responses.get(self.path.partition("?")[0])
            self.send_response(200 if found else 404)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(found or {}).encode())

        def log_message(self, format: str, *args: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server, tempfile.TemporaryDirectory() as home:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        config = Path(home, "kubeconfig")
        config.touch(0o600)
        config.write_text(json.dumps({
            "current-context": "mock",
            "contexts": [{"name": "mock", "context": {"cluster": "mock"}}],
            "clusters": [{"name": "mock", "cluster": {"server": f"http://127.0.0.1:{server.server_port}"}}],
        }))
        env = {"PATH": os.environ["PATH"], "HOME": home, "KUBECONFIG": str(config)}
        command = ["helm", *arguments, "--namespace=iot", "--values=-"]
        done = subprocess.run(command, input=json.dumps(values), env=env, capture_output=True, text=True)
        server.shutdown()
    if done.returncode:
        raise Refused(done.stderr or done.stdout)
    return done.stdout


def render(
    values: Object,
    installed: list[Object] | None = None,
    chart: Path = CHART,
    release: str = "hub",
    kubernetes: str = "1.34.0",
) -> list[Object]:
    """The chart's objects. Without `installed`, as `helm template` and Argo CD render them."""
    arguments = ["template", release, str(chart), f"--kube-version={kubernetes}"]
    if installed is not None:
        arguments += ["--dry-run=server", "--disable-openapi-validation", "--is-upgrade", "--take-ownership"]
    return [item for item in yaml.safe_load_all(helm(arguments, values, installed or [])) if item]


def notes(values: Object) -> str:
    """What `helm install` prints in an empty namespace."""
    arguments = ["install", "hub", str(CHART), "--dry-run=server", "--disable-openapi-validation"]
    return helm(arguments, values, []).partition("\nNOTES:")[2]


def existing(kind: str, name: str, **fields: Object) -> Object:
    return {"kind": kind, "metadata": {"name": name}, **fields}


def of_kind(objects: list[Object], kind: str) -> list[Object]:
    return [item for item in objects if item["kind"] == kind]


def one(objects: list[Object], kind: str) -> Object:
    (found,) = of_kind(objects, kind)
    return found


def pod(objects: list[Object], kind: str = "StatefulSet") -> Object:
    workload = one(objects, kind)
    return workload["spec"].get("jobTemplate", workload)["spec"]["template"]


def containers(template: Object) -> list[Object]:
    return template["spec"].get("initContainers", []) + template["spec"]["containers"]


def main_container(template: Object) -> Object:
    return template["spec"]["containers"][0]


def variables(template: Object) -> dict[str, str]:
    return {entry["name"]: entry["value"] for entry in main_container(template)["env"] if "value" in entry}


def volume_at(template: Object, path: str) -> Object:
    """The volume in which the pod's main container finds `path`."""
    mounts = main_container(template)["volumeMounts"]
    mounts = [mount for mount in mounts if Path(path).is_relative_to(mount["mountPath"])]
    name = max(mounts, key=lambda mount: len(mount["mountPath"]))["name"]
    (volume,) = (volume for volume in template["spec"]["volumes"] if volume["name"] == name)
    return volume
