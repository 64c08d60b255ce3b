"""Runs an unmodified Home Assistant with its MQTT integration connected to the hub, and reads its REST API."""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import requests

from kit import WAIT_S, hub, skip, until
from kit_ports import free_ports
from kit_topics import PASSWORD, make_client, named

# setup.sh installs it, or writes a file that says why it can't.
INSTALLED = Path(__file__).parents[3] / "target/interop"
PROGRAM = INSTALLED / "home-assistant-current/bin/hass"
WHY_MISSING = INSTALLED / "home-assistant.missing"
# It loads its integrations first.
START_S = 4 * WAIT_S


def why_missing() -> str:
    if WHY_MISSING.exists():
        return WHY_MISSING.read_text(encoding="utf-8").strip()
    return "setup.sh hasn't installed it"


def new_home() -> str:
    """Registers an MQTT user. Its name is also the first level of the home's topics."""
    if not PROGRAM.exists():
        skip(f"Home Assistant isn't installed: {why_missing()}")
    root = named("home")
    make_client(root)
    return root


class HomeAssistant:
    """The REST API of a running Home Assistant."""

    def __init__(self, process: subprocess.Popen[bytes], port: int) -> None:
        self._process, self._address = process, f"http://127.0.0.1:{port}"
        self._session = requests.Session()

    def sign_up(self) -> None:
        """Creates the first user, as the welcome page does."""
        until("Home Assistant's welcome page", self._is_welcoming, START_S)
        client = {"client_id": f"{self._address}/"}
        user = {"name": "Ann", "username": "ann", "password": PASSWORD, "language": "en", **client}
        code = self._request("POST", "/api/onboarding/users", json=user)["auth_code"]
        tokens = self._request("POST", "/auth/token", data={"grant_type": "authorization_code", "code": code, **client})
        self._session.headers["Authorization"] = f"Bearer {tokens['access_token']}"

    def version(self) -> str:
        return self._request("GET", "/api/config")["version"]

    def states(self) -> dict[str, str]:
        """The state that it shows for each entity."""
        return {entity["entity_id"]: entity["state"] for entity in self._request("GET", "/api/states")}

    def devices(self) -> int:
        """The number of devices that the MQTT integration has registered."""
        template = "{{ integration_entities('mqtt') | map('device_id') | select | unique | list | count }}"
        return self._request("POST", "/api/template", json={"template": template})

    def _is_welcoming(self) -> bool:
        assert self._process.poll() is None, f"Home Assistant has ended with {self._process.returncode}"
        try:
            return self._session.get(f"{self._address}/api/onboarding", timeout=START_S).ok
        except requests.ConnectionError:
            return False

    def _request(self, method: str, path: str, **options: Any) -> Any:
        answer = self._session.request(method, self._address + path, timeout=START_S, **options)
        answer.raise_for_status()
        return answer.json()


def _configure(folder: Path, root: str, port: int, configuration: dict[str, Any]) -> None:
    """Writes the settings that a user enters on its pages."""

    def store(key: str, version: int, data: dict[str, Any]) -> None:
        stored = {"version": version, "minor_version": 1, "key": key, "data": data}
        (folder / ".storage" / key).write_text(json.dumps(stored), encoding="utf-8")

    broker = {
        "broker": "localhost",
        "port": 8883,
        "username": root,
        "password": PASSWORD,
        "certificate": Path(hub()["authority"]).read_text(encoding="utf-8"),
        "client_id": f"{root}-ha",
        # It misses packets that share a TLS record with earlier ones until more data comes. No ping may hide that.
        "keepalive": 3600,
        "discovery": True,
        "discovery_prefix": f"{root}/homeassistant",
    }
    entry = {"version": 1, "title": "hub", "source": "user"}
    entries = [{**entry, "entry_id": root, "domain": "mqtt", "data": broker}]
    (folder / ".storage").mkdir()
    # These two would use the network beyond this machine.
    for domain in ("analytics", "marketplace"):
        entries.append({**entry, "entry_id": domain, "domain": domain, "data": {}, "disabled_by": "user"})
    # HTTP settings in YAML would count as a trial, which ends with a restart after five minutes.
    store("http", 1, {"server_host": ["127.0.0.1"], "server_port": port})
    store("core.config_entries", 1, {"entries": entries})
    # YAML contains JSON.
    (folder / "configuration.yaml").write_text(json.dumps(configuration), encoding="utf-8")


@contextmanager
def running(root: str, configuration: dict[str, Any]) -> Iterator[HomeAssistant]:
    """Runs it with this content of configuration.yaml."""
    # Compiled modules, which stay in its own folder, save most of the time of the next start.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    with tempfile.TemporaryDirectory() as folder:
        [port] = free_ports(1)
        _configure(Path(folder), root, port, configuration)
        command = [PROGRAM, "--skip-pip", "--config", folder]
        # This process's own output is the runner's.
        process = subprocess.Popen(command, stdout=sys.stderr, stderr=sys.stderr, env=environment)
        try:
            yield HomeAssistant(process, port)
        finally:
            process.kill()
            process.wait()
