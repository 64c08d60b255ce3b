"""A device and a browser for the function app in examples/compose. They need azure-iot-device and websocket-client.

As a program, this checks that a message from the device SDK passes through the app to a SignalR client. The current
directory must have the connection string and the CA certificate, and the hub must serve HTTP on port 8088.
"""

import json
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, build_opener

import websocket
from azure.iot.device import IoTHubDeviceClient

CA_FILE = "hub-authority.pem"
TIMEOUT_S = 600


def send_with_sdk(directory: Path, body: str, connection_string: str = "") -> None:
    """Sends a message with Azure's device SDK. By default it uses the files that the manual's commands have written."""
    client = IoTHubDeviceClient.create_from_connection_string(
        connection_string or (directory / "thermostat-7.txt").read_text().strip(),
        server_verification_cert=(directory / CA_FILE).read_text(),
        connection_retry=False,
    )
    try:
        client.send_message(body)
    finally:
        client.shutdown()


def http(path: str, body: bytes | None = None) -> str:
    with build_opener(ProxyHandler({})).open(f"http://localhost:8088{path}", body, TIMEOUT_S) as response:
        return response.read().decode()


def dashboard_reading(when_connected: Callable[[], None] = lambda: None) -> dict[str, Any]:
    """Connects to SignalR as the example's page does, and returns the next reading."""
    info = json.loads(http("/apps/dashboard/api/negotiate", b""))
    assert info["url"].startswith("http://localhost:8088/"), info["url"]
    url = f"ws{info['url'].removeprefix('http')}&access_token={info['accessToken']}"
    deadline = time.monotonic() + TIMEOUT_S
    with closing(websocket.create_connection(url, TIMEOUT_S, http_no_proxy=["localhost"])) as connection:
        connection.send('{"protocol":"json","version":1}\x1e')
        connection.recv()  # The answer to the handshake.
        when_connected()
        while time.monotonic() < deadline:
            for message in map(json.loads, connection.recv().split("\x1e")[:-1]):
                if message.get("target") == "reading":
                    return message["arguments"][0]
            connection.send('{"type":6}\x1e')  # A ping keeps the connection open.
    raise AssertionError("the dashboard gets no reading")


if __name__ == "__main__":
    reading = dashboard_reading(lambda: send_with_sdk(Path(), '{"temperature": 30}'))
    assert reading == {"device": "thermostat-7", "temperature": 30, "limit": 24, "alarm": True}, reading
    print(reading)
