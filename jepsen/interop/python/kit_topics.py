"""Clients of free topics, for every package that speaks MQTT."""

import contextlib
import secrets
import ssl

import paho.mqtt.client as mqtt

from clauses.stage import Server
from kit import expect, hub, runner

PASSWORD = "a secret"


def make_client(name: str, publish: str = "#", subscribe: str = "#") -> None:
    """Gives the hub a client of free topics."""
    body = {"password": PASSWORD, "publish": [publish], "subscribe": [subscribe]}
    expect("PUT", f"/hub/mqtt/clients/{name}", body=body)


def named(prefix: str) -> str:
    """A name that no other case has."""
    return f"{prefix}-{secrets.token_hex(4)}"


def new_server() -> Server:
    """The hub's nodes themselves, not the relays before them, with new logins."""
    user, wide_user, ports = named("clauses"), named("clauses"), runner.info()["ports"]
    body = {"password": PASSWORD, "publish": ["#"], "subscribe": ["#", "$SYS/#"]}
    expect("PUT", f"/hub/mqtt/clients/{wide_user}", body=body)
    make_client(user, f"{user}/#", f"{user}/#")
    tls = ssl.create_default_context(cafile=hub()["authority"])
    return Server([one["mqtt"] for one in ports], [one["https"] for one in ports], tls, user, wide_user, PASSWORD)


class Steady(mqtt.Client):
    """
    paho as it is, but for two faults.

    Its thread ends for good when TLS breaks while it writes: this one goes on. And when a connection breaks before
    CONNACK, it publishes anew, as new messages, what it had only to release.
    """

    def _messages_reconnect_reset_out(self) -> None:
        with self._out_message_mutex:
            for message in self._out_messages.values():
                if message.state == mqtt.mqtt_ms_resend_pubrel:
                    message.state = mqtt.mqtt_ms_wait_for_pubcomp
        super()._messages_reconnect_reset_out()

    def _thread_main(self) -> None:
        while True:
            try:
                self.loop_forever(retry_first_connection=True)
                return
            except OSError:
                with contextlib.suppress(OSError):
                    self.reconnect()
