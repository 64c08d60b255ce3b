"""The nodes of the kinds `limited` and `limited-node`, which the kernel kills at their memory limit."""

import urllib.request
from pathlib import Path
from typing import Any

import websocket

import kit_hub
from kit import WAIT_S, equal, runner, skip

LIMIT_BYTES = 256 << 20


def anonymous_mib(process: int) -> int:
    """Fails if the node has ended."""
    status = Path(f"/proc/{process}/status").read_text(encoding="utf-8")
    assert "RssAnon:" in status, f"the node with process ID {process} has ended, or was killed at its memory limit"
    return int(status.partition("RssAnon:")[2].split()[0]) // 1024


def metric(port: int, name: str) -> float:
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=WAIT_S) as response:
        lines = response.read().decode().splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith((f"{name} ", f"{name}{{")))


def limited_hub() -> dict[str, Any]:
    """The runner's information about the hub. Skips the case if the nodes run without their limit."""
    info = runner.info()
    if problem := info["limitProblem"]:
        skip(f"needs the permission to create control groups with a memory limit: {problem}")
    limits = [metric(node["ops"], "fleetline_memory_bytes_max") for node in info["ports"]]
    equal(limits, [LIMIT_BYTES] * info["nodes"], "the nodes' limits")
    return info


def signalr_client(url: str, token: str) -> websocket.WebSocket:
    client = websocket.WebSocket(sslopt={"context": kit_hub.trusted()})
    client.connect(f"{url.replace('https', 'wss', 1)}&access_token={token}", timeout=WAIT_S)
    client.send('{"protocol":"json","version":1}\x1e')
    client.recv()
    return client
