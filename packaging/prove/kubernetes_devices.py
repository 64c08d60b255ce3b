"""MQTT devices for kubernetes.py and compose.py. Each sends numbered messages, and records their acknowledgements."""

import base64
import hmac
import itertools
import os
import ssl
import threading
import time
from collections.abc import Sequence
from urllib.parse import quote

from paho.mqtt import client as mqtt

INTERVAL_S = 0.5
RECONNECT_S = 0.2
# After this time without an answer, a device opens a new connection.
TIMEOUT_S = 3


class Device(threading.Thread):
    """Sends one message at a time with QoS 1, and repeats it until the hub acknowledges it."""

    def __init__(self, name: str, hub_name: str, address: str, ca: str, ports: Sequence[int] = (8883,)) -> None:
        super().__init__(name=name, daemon=True)
        self.key = base64.b64encode(os.urandom(32)).decode()
        self.hub_name = hub_name
        self.address = address
        self.ports = itertools.cycle(ports)
        self.tls = ssl.create_default_context(cadata=ca)
        # The address is the service's IP address. The certificate must still come from the hub's CA.
        self.tls.check_hostname = False
        self.stopping = threading.Event()
        # For each message, when it was first sent and when it was acknowledged.
        self.acknowledged: list[tuple[float, float]] = []
        self.waiting_since: float | None = None
        self.last_error = ""

    def messages(self, start: float, end: float) -> set[str]:
        """The bodies of the messages that were acknowledged in this period."""
        return {f"{self.name}/{number}" for number, (_, at) in enumerate(self.acknowledged) if start <= at < end}

    def longest_wait(self, start: float) -> float:
        """The longest wait for an acknowledgement since `start`, including a wait that hasn't ended."""
        since = self.waiting_since
        waits = [at - sent for sent, at in self.acknowledged if at >= start]
        return max([*waits, time.monotonic() - since if since else 0])

    def run(self) -> None:
        while not self.stopping.is_set():
            self.waiting_since = self.waiting_since or time.monotonic()
            client = mqtt.Client(client_id=self.name)
            client.tls_set_context(self.tls)
            client.username_pw_set(f"{self.hub_name}/{self.name}/?api-version=2021-04-12", self.token())
            try:
                client.connect(self.address, next(self.ports), keepalive=10)
                self.publish(client)
            except (OSError, RuntimeError) as error:
                self.last_error = str(error)
            client.disconnect()
            self.stopping.wait(RECONNECT_S)

    def publish(self, client: mqtt.Client) -> None:
        while not self.stopping.is_set():
            since = self.waiting_since = self.waiting_since or time.monotonic()
            deadline = time.monotonic() + TIMEOUT_S
            while not client.is_connected():
                receive(client, deadline)
            sent = client.publish(f"devices/{self.name}/messages/events/", f"{self.name}/{len(self.acknowledged)}", 1)
            while not sent.is_published():
                receive(client, deadline)
            self.acknowledged.append((since, time.monotonic()))
            self.waiting_since = None
            self.stopping.wait(INTERVAL_S)

    def token(self) -> str:
        resource = quote(f"{self.hub_name}/devices/{self.name}", safe="")
        expiry = int(time.time()) + 86400
        signature = hmac.digest(base64.b64decode(self.key), f"{resource}\n{expiry}".encode(), "sha256")
        return f"SharedAccessSignature sr={resource}&sig={quote(base64.b64encode(signature), safe='')}&se={expiry}"


def receive(client: mqtt.Client, deadline: float) -> None:
    if time.monotonic() > deadline:
        raise TimeoutError("the hub didn't answer")
    if code := client.loop(0.1):
        raise ConnectionError(mqtt.error_string(code))
