#!/usr/bin/env python3
"""Operates the Helm chart on a real Kubernetes while devices publish, and reports losses and waits for each step.

It needs helm, kubectl, the Python package paho-mqtt, and a route to the service's cluster IP or load balancer. It works
only in namespaces that it creates. It exits with 1 if a message is lost, if a device waits longer than 5 s in a
step that doesn't stop the hub, or if the first `cluster health` after a rollout fails.

Steps run in the given order. `install` and `upgrade` each begin with a new hub, so the first step is one of them.

  install    installs with a generated key, a data key and a hub file; no pod may log a warning
  upgrade    installs --old-chart with --old-image, and upgrades with --reuse-values
  restart    restarts all pods, one at a time
  spread     sets requireSpread, and unsets it; a pod that finds no machine of its own must stay Pending
  maps       changes the pods and the service with podSpec and serviceSpec; it uses the node port 30083
  enlarge    enlarges the volumes as the manual says, and replaces one volume; the storage class must allow expansion
  scale      scales from 3 nodes to 5, 3 and 5
  rollback   directly after `scale`: rolls back to the revision with 3 nodes
  stop       with 3 nodes: stops them, starts 5 nodes, rolls back to the stopped revision, and starts it
  backup     waits for a scheduled, encrypted backup to a volume
  restore    after `backup`: deletes all volumes of the nodes, and restores that backup
  recover    with 3 nodes: deletes two volumes, and recovers from the third
  reinstall  uninstalls the release, and installs it again on its volumes
"""

import argparse
import base64
import json
import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from kubernetes_devices import Device
from kubernetes_release import CHART, NAME, Failed, Object, Release, manual_commands, run, wait_until

STEPS = [
    "install", "upgrade", "restart", "spread", "maps", "enlarge", "scale", "rollback", "stop", "backup", "restore",
    "recover", "reinstall",
]
NODE_PORT = 30083
WAIT_MAX_S = 5
HUB_NAME = "hub.example"
HUB_FILE = """
devices:
  from-file: { primaryKey: { $file: secrets/DEVICE_KEY } }
  from-variable: { primaryKey: { $env: DEVICE_KEY } }
workflow-apps:
  alerts: { source: apps/alerts }
"""
WORKFLOW = {
    "kind": "Stateful",
    "definition": {
        "triggers": {"request": {"type": "Request", "kind": "Http"}},
        "actions": {"answer": {"type": "Response", "inputs": {"statusCode": 200}, "runAfter": {}}},
    },
}


def random_key() -> str:
    return base64.b64encode(os.urandom(32)).decode()


def image_values(image: str) -> Object:
    repository, _, tag = image.rpartition(":")
    return {"image": {"repository": repository, "tag": tag}}


class Scenario:
    """One hub with its devices. Each step is a method."""

    def __init__(self, args: argparse.Namespace) -> None:
        self.args = args
        self.release = Release(args.context)
        self.devices: list[Device] = []
        self.failures: list[str] = []
        self.step = ""
        self.backup_began: float | None = None
        # Messages that a restore can't bring back, because they are newer than its backup.
        self.after_backup: set[str] = set()
        self.release.kubectl("create", "namespace", self.release.namespace)
        print(f"namespace {self.release.namespace}", flush=True)

    def close(self) -> None:
        for device in self.devices:
            device.stopping.set()
        if not self.args.keep:
            self.release.kubectl("delete", "namespace", self.release.namespace)

    def messages(self, start: float, end: float) -> set[str]:
        return {body for device in self.devices for body in device.messages(start, end)}

    def wait_for_nodes(self) -> None:
        """Checks the health once, as a pipeline does after `kubectl rollout status`. Then waits for the replicas."""
        count = self.release.wait_for_rollout()
        if count:
            try:
                self.release.fleetline("cluster", "health")
            except Failed as error:
                self.failures.append(f"{self.step}: the hub is not healthy after the rollout: {error}")
        self.release.wait_for_members(count)

    @contextmanager
    def measure(self, step: str, stops_hub: bool = False) -> Iterator[None]:
        """Runs a step, and then looks for every message that the hub has acknowledged since its installation."""
        self.step = step
        start = time.monotonic()
        try:
            yield
            self.wait_for_nodes()
            settled = time.monotonic()
            wait_until("devices publish", lambda: all(len(d.messages(settled, float("inf"))) > 3 for d in self.devices))
        except Failed as error:
            waits = [f"{device.longest_wait(start):.1f} s ({device.last_error})" for device in self.devices]
            raise Failed(f"{step}: {error}\nlongest waits and last errors: {', '.join(waits)}") from None
        end = time.monotonic()
        lost = self.release.missing(self.messages(0, end) - self.after_backup)
        wait = max(device.longest_wait(start) for device in self.devices)
        restarts = sum(pod["status"]["containerStatuses"][0]["restartCount"] for pod in self.release.pods())
        print(
            f"{step:<14} {end - start:4.0f} s  {len(self.messages(start, end)):5} acknowledged  {len(lost)} lost  "
            f"longest wait {wait:5.1f} s  {restarts} container restarts",
            flush=True,
        )
        if lost:
            self.failures.append(f"{step}: {len(lost)} messages are lost, such as {sorted(lost)[:5]}")
        if wait > WAIT_MAX_S and not stops_hub:
            self.failures.append(f"{step}: a device waited {wait:.1f} s")
        if restarts:
            self.failures.append(f"{step}: containers have restarted")

    def create_hub(self, chart: Path, image: str, values: Object) -> None:
        small = {
            "hubName": HUB_NAME,
            "options": {"partitions": self.args.partitions},
            "resources": {"requests": {"cpu": "100m", "memory": "256Mi"}},
            "service": {"type": "LoadBalancer" if self.args.load_balancer else "ClusterIP"},
        }
        files = [f"--values={file}" for file in self.args.values]
        self.release.deploy({**small, **image_values(image), **values}, *files, chart=chart)

    def address(self) -> str:
        service = self.release.get("service", NAME)
        if not self.args.load_balancer:
            return service["spec"]["clusterIP"]
        ingress = service["status"]["loadBalancer"].get("ingress", [{}])[0]
        return ingress.get("ip") or ingress.get("hostname", "")

    def start_devices(self, ca: str) -> None:
        wait_until("the service has an address", self.address)
        address = self.address()
        self.devices = [Device(f"device-{number}", HUB_NAME, address, ca) for number in range(self.args.devices)]
        for device in self.devices:
            self.release.fleetline("device", "create", device.name, f"--key={device.key}")
            device.start()

    def stop_and_delete_volumes(self, survivor: str = "") -> None:
        self.release.deploy({"stopped": True})
        self.wait_for_nodes()
        others = [f"--field-selector=metadata.name!={survivor}"] if survivor else []
        self.release.kubectl("delete", "pvc", "--selector=app.kubernetes.io/name=fleetline", *others)

    def install(self) -> None:
        key = random_key()
        self.release.kubectl("label", "ns", self.release.namespace, "pod-security.kubernetes.io/enforce=restricted")
        self.release.create("Secret", "hub-secrets", stringData={"DEVICE_KEY": key})
        self.release.create("Secret", "data-key", stringData={"data.key": random_key()})
        hub = {
            "file": HUB_FILE,
            "files": {"apps/alerts/ping/workflow.json": json.dumps(WORKFLOW)},
            "mounts": {"secrets": {"secret": {"secretName": "hub-secrets"}}},
        }
        with self.measure("install"):
            values = {"hub": hub, "environmentFrom": ["hub-secrets"], "dataKey": {"secret": "data-key"}}
            self.create_hub(CHART, self.args.image, values)
            self.wait_for_nodes()
            self.start_devices(self.release.fleetline("ca-certificate"))
        if self.release.fleetline("device", "export", "-").count(key) != 2:
            self.failures.append("install: the devices of the hub file lack their keys")
        if "ping" not in self.release.fleetline("workflows", "list"):
            self.failures.append("install: the workflow of the hub file is missing")
        log = self.release.kubectl("logs", "--selector=app.kubernetes.io/name=fleetline", "--tail=-1", "--prefix")
        self.failures += [f"install: {line}" for line in log.splitlines() if " WARN " in line or " ERROR " in line]

    def upgrade(self) -> None:
        key = run(self.args.old_binary, "cluster", "prepare")
        self.release.create("Secret", "fleetline-key", stringData={"cluster.key": key})
        self.create_hub(self.args.old_chart, self.args.old_image, {})
        self.release.wait_for_members(self.release.wait_for_rollout())
        self.start_devices(key.partition("-----BEGIN PRIVATE KEY")[0])
        with self.measure("upgrade"):
            self.release.deploy(image_values(self.args.image))
            self.wait_for_nodes()
            self.release.fleetline("cluster", "upgrade", "finish")

    def restart(self) -> None:
        with self.measure("restart"):
            self.release.kubectl("rollout", "restart", f"statefulset/{NAME}")

    def spread(self) -> None:
        def is_refused(pod: Object) -> bool:
            return any("anti-affinity" in state.get("message", "") for state in pod["status"].get("conditions", []))

        def is_decided() -> bool:
            pods = self.release.pods()
            placed = [pod for pod in pods if "affinity" in pod["spec"] and "nodeName" in pod["spec"]]
            return len(placed) == count or any(map(is_refused, pods))

        count = len(self.release.pods())
        with self.measure("spread"):
            self.release.deploy({"requireSpread": True})
            wait_until("each pod has a machine, or a pod is refused", is_decided)
            pods = self.release.pods()
            machines = [pod["spec"].get("nodeName") for pod in pods]
            print(f"  machines: {', '.join(machine or 'Pending' for machine in machines)}", flush=True)
            for pod, machine in zip(pods, machines, strict=True):
                if machine and "affinity" in pod["spec"] and machines.count(machine) > 1:
                    raise Failed(f"{pod['metadata']['name']} shares the machine {machine}")
            self.release.deploy({"requireSpread": False})

    def maps(self) -> None:
        variable = {"name": "FLEETLINE_ZONE", "value": "from-pod-spec"}
        pod = {"automountServiceAccountToken": True, "containers": [{"name": "fleetline", "env": [variable]}]}
        service = {
            "type": "LoadBalancer" if self.args.load_balancer else "NodePort",
            "ports": [{"name": "mqtt", "nodePort": NODE_PORT}],
        }
        with self.measure("maps"):
            self.release.deploy({"podSpec": pod, "serviceSpec": service, "service": {"ports": {"amqp": None}}})
        if variable["value"] not in self.release.fleetline("serve", "--print-config"):
            self.failures.append("maps: the node lacks the variable of podSpec")
        if not all(pod["spec"].get("automountServiceAccountToken") for pod in self.release.pods()):
            self.failures.append("maps: a pod lacks the field of podSpec")
        ports = {port["name"]: port["nodePort"] for port in self.release.get("service", NAME)["spec"]["ports"]}
        if list(ports) != ["mqtt", "https", "kafka"] or ports["mqtt"] != NODE_PORT:
            self.failures.append(f"maps: the service has the node ports {ports}")

    def enlarge(self) -> None:
        def sizes() -> set[str]:
            claims = self.release.get("pvc", "--selector=app.kubernetes.io/name=fleetline")["items"]
            return {claim["spec"]["resources"]["requests"]["storage"] for claim in claims}

        size = f"{int(sizes().pop().removesuffix('Gi')) + 1}Gi"
        with self.measure("enlarge"):
            self.release.shell(manual_commands("Enlarge the volumes").replace("400Gi", size))
        if sizes() != {size}:
            self.failures.append(f"enlarge: the claims ask for {sizes()}")
        with self.measure("new volume"):
            self.release.shell(manual_commands("Replace a volume"))
        if sizes() != {size}:
            self.failures.append(f"new volume: the claims ask for {sizes()}")

    def scale(self) -> None:
        for nodes in 5, 3, 5:
            with self.measure(f"scale to {nodes}"):
                self.release.deploy({"nodes": nodes})

    def rollback(self) -> None:
        with self.measure("rollback"):
            self.release.helm("rollback", "hub")

    def stop(self) -> None:
        with self.measure("stop", stops_hub=True):
            for values in {"stopped": True}, {"stopped": False, "nodes": 5}:
                self.release.deploy(values)
                self.wait_for_nodes()
            self.release.helm("rollback", "hub")
            self.wait_for_nodes()
            self.release.deploy({"stopped": False})

    def backup(self) -> None:
        self.release.create("Secret", "backup-key", stringData={"backup.key": random_key()})
        claim = self.release.get("statefulset", NAME)["spec"]["volumeClaimTemplates"][0]["spec"]
        self.release.create("PersistentVolumeClaim", "backups", spec=claim)
        with self.measure("backup"):
            self.backup_began = time.monotonic()
            self.release.deploy({"backup": {"schedule": "* * * * *", "claim": "backups", "keySecret": "backup-key"}})
            cron_job = ("cronjob", f"{NAME}-backup")
            wait_until("a backup has succeeded", lambda: "lastSuccessfulTime" in self.release.get(*cron_job)["status"])
            self.release.deploy({"backup": {"schedule": "@yearly"}})

    def restore(self) -> None:
        if self.backup_began is None:
            raise Failed("the step `restore` needs the step `backup`")
        with self.measure("restore", stops_hub=True):
            self.stop_and_delete_volumes()
            self.after_backup |= self.messages(self.backup_began, time.monotonic())
            self.release.deploy({"restore": {"enabled": True}}, "--wait", "--wait-for-jobs")
            self.release.deploy({"restore": {"enabled": False}, "stopped": False})
            self.release.wait_for_rollout()
            self.release.fleetline("cluster", "resume")
        print(f"  not counted: {len(self.after_backup)} messages sent after the backup was scheduled", flush=True)

    def recover(self) -> None:
        with self.measure("recover", stops_hub=True):
            self.stop_and_delete_volumes(survivor=f"data-{NAME}-1")
            self.release.deploy({"recover": {"enabled": True, "pod": 1}}, "--wait", "--wait-for-jobs")
            self.release.deploy({"recover": {"enabled": False}, "stopped": False})

    def reinstall(self) -> None:
        values = json.loads(self.release.helm("get", "values", "hub", "--output=json"))
        with self.measure("reinstall", stops_hub=True):
            self.release.helm("uninstall", "hub")
            wait_until("the pods are gone", lambda: not self.release.pods())
            self.release.deploy(values)
            wait_until("the service has an address", self.address)
            address = self.address()
            for device in self.devices:
                device.address = address


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("steps", nargs="+", choices=STEPS, metavar="STEP")
    parser.add_argument("--context", required=True, help="the Kubernetes context; the current one is never assumed")
    parser.add_argument("--image", required=True, metavar="REPOSITORY:TAG")
    parser.add_argument("--old-image", metavar="REPOSITORY:TAG", help="the image of the previous release")
    parser.add_argument("--old-chart", type=Path, metavar="DIR", help="the chart of the previous release")
    parser.add_argument("--old-binary", metavar="FILE", help="the binary of the previous release, to create its key")
    parser.add_argument("--values", action="append", default=[], metavar="FILE", help="such as a storage class")
    parser.add_argument("--load-balancer", action="store_true", help="connect there, instead of to the cluster IP")
    parser.add_argument("--partitions", type=int, default=4)
    parser.add_argument("--devices", type=int, default=8, help="each sends two messages per second")
    parser.add_argument("--keep", action="store_true", help="don't delete the namespaces")
    args = parser.parse_args()
    if not args.context:
        parser.error("--context is empty")
    if args.steps[0] not in ("install", "upgrade"):
        parser.error("the first step must be install or upgrade")
    if "upgrade" in args.steps and not (args.old_image and args.old_chart and args.old_binary):
        parser.error("upgrade needs --old-image, --old-chart and --old-binary")
    return args


def main() -> int:
    args = arguments()
    hubs: list[list[str]] = []
    for step in args.steps:
        if step in ("install", "upgrade"):
            hubs.append([])
        hubs[-1].append(step)
    has_failed = False
    for steps in hubs:
        scenario = Scenario(args)
        try:
            for step in steps:
                getattr(scenario, step)()
        except Failed as error:
            scenario.failures.append(f"{error}\n{scenario.release.kubectl('get', 'pods')}")
        finally:
            for failure in scenario.failures:
                print(f"failed: {failure}", flush=True)
            scenario.close()
        has_failed |= bool(scenario.failures)
    return int(has_failed)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except Failed as error:
        sys.exit(f"failed: {error}")
