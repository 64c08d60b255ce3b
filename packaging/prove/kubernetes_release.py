"""A Helm release in a new namespace, for kubernetes.py. Every command names its context and that namespace."""

import json
import queue
import secrets
import shlex
import subprocess
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

Object = dict[str, Any]
ROOT = Path(__file__).resolve().parents[2]
CHART = ROOT / "packaging/chart"
MANUAL = ROOT / "docs/deploy/kubernetes.md"
NAME = "hub-fleetline"
TIMEOUT_S = 600
# The stream counts as fully read after this time without one of the expected messages.
READ_TIMEOUT_S = 30


class Failed(Exception):
    """A command has failed, or the hub didn't behave as expected."""


def run(*command: str, text: str = "") -> str:
    done = subprocess.run(command, input=text, capture_output=True, text=True)
    if done.returncode:
        raise Failed(f"{' '.join(command)}\n{done.stdout}{done.stderr}")
    return done.stdout


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise Failed(f"waited {TIMEOUT_S} s until {what}")
        time.sleep(3)


def manual_commands(heading: str) -> str:
    """The first block of shell commands below a heading of the manual."""
    section = MANUAL.read_text().split(f"# {heading}\n")[1]
    return section.split("```sh\n")[1].split("```")[0]


class Release:
    def __init__(self, context: str) -> None:
        self.namespace = f"fleetline-test-{secrets.token_hex(3)}"
        self.kubectl_command = ["kubectl", f"--context={context}", f"--namespace={self.namespace}"]
        self.helm_command = ["helm", f"--kube-context={context}", f"--namespace={self.namespace}"]

    def kubectl(self, *arguments: str, text: str = "") -> str:
        return run(*self.kubectl_command, *arguments, text=text)

    def helm(self, *arguments: str, text: str = "") -> str:
        return run(*self.helm_command, *arguments, text=text)

    def shell(self, script: str) -> str:
        """Runs commands of the manual in the checkout."""
        commands = self.kubectl_command, self.helm_command
        functions = "".join(f'{words[0]}() {{ command {shlex.join(words)} "$@"; }}\n' for words in commands)
        return run("bash", "-ec", f"cd {shlex.quote(str(ROOT))}\n{functions}{script}")

    def fleetline(self, *arguments: str) -> str:
        return self.kubectl("exec", f"{NAME}-0", "--", "fleetline", *arguments)

    def get(self, *arguments: str) -> Object:
        return json.loads(self.kubectl("get", *arguments, "--output=json"))

    def create(self, kind: str, name: str, **fields: Object) -> None:
        manifest = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, **fields}
        self.kubectl("create", "--filename=-", text=json.dumps(manifest))

    def deploy(self, values: Object, *flags: str, chart: Path = CHART) -> None:
        """Installs or upgrades the release. The values of earlier calls stay."""
        flags = ("--install", "--reuse-values", f"--timeout={TIMEOUT_S}s", *flags, "--values=-")
        self.helm("upgrade", "hub", str(chart), *flags, text=json.dumps(values))

    def pods(self) -> list[Object]:
        return self.get("pods", "--selector=app.kubernetes.io/name=fleetline")["items"]

    def wait_for_rollout(self) -> int:
        """Returns the number of pods that the StatefulSet asks for."""
        self.kubectl("rollout", "status", f"statefulset/{NAME}", f"--timeout={TIMEOUT_S}s")
        return self.get("statefulset", NAME)["spec"]["replicas"]

    def wait_for_members(self, count: int) -> None:
        """Waits until each pod is a member that holds replicas, and the cluster has no other member."""
        wait_until(f"there are {count} pods", lambda: len(self.pods()) == count)

        def is_settled() -> bool:
            status = json.loads(self.fleetline("cluster", "status", "--json"))
            return (
                len(status["nodes"]) == count
                and all(node["alive"] and node["replicas"] and not node["draining"] for node in status["nodes"])
                and all(len(group["voters"]) == 3 and not group["learners"] for group in status["partitions"])
            )

        if count:
            wait_until(f"{count} nodes share the replicas", is_settled)

    def missing(self, expected: set[str]) -> set[str]:
        """Reads the stream from its start, and returns the expected bodies that it lacks."""
        left = set(expected)
        command = [*self.kubectl_command, "exec", f"{NAME}-0", "--", "fleetline", "stream", "consume", "--json"]
        lines: queue.SimpleQueue[str] = queue.SimpleQueue()
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as consumer:

            def read() -> None:
                for line in consumer.stdout or []:
                    lines.put(line)

            reader = threading.Thread(target=read)
            reader.start()
            deadline = time.monotonic() + READ_TIMEOUT_S
            try:
                while left:
                    body = json.loads(lines.get(timeout=max(0, deadline - time.monotonic())))["body"]
                    if body in left:
                        left.remove(body)
                        deadline = time.monotonic() + READ_TIMEOUT_S
            except queue.Empty:
                if consumer.poll() is not None:
                    raise Failed("the stream could not be read") from None
            finally:
                consumer.terminate()
                reader.join()
        return left
