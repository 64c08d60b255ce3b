"""Routes the messages of one device to endpoints. The cases that use this have their hub to themselves."""

import base64
import contextlib
import json
from collections.abc import Iterator
from typing import Any

from kit import expect, primary_key, runner, token, until

Json = dict[str, Any]


def get(path: str) -> Json:
    """The body of a response."""
    return expect("GET", path) or {}


def configure(routes: list[Json], endpoints: dict[str, Json]) -> None:
    """Replaces the setting `routing`. A cluster accepts that only while its control group has a leader."""

    def is_stored() -> bool:
        body = {"routes": routes, "endpoints": endpoints}
        response = runner.rest(method="PUT", path="/hub/settings/routing", body=body, headers={"If-Match": "*"})
        assert response["status"] == 204 or response["status"] >= 500, response
        return response["status"] == 204

    until("the setting is stored", is_stored)


@contextlib.contextmanager
def routing(routes: list[Json], endpoints: dict[str, Json]) -> Iterator[None]:
    """Sets the routes, and removes them afterwards."""
    configure(routes, endpoints)
    try:
        yield
    finally:
        configure([], {})


def route(device: Json, endpoint: str, **fields: str) -> Json:
    """A route from a device to an endpoint."""
    condition = f"$connectionDeviceId = '{device['deviceId']}'"
    return {"name": endpoint, "source": "DeviceMessages", "condition": condition, "endpointNames": [endpoint], **fields}


def try_send(device: Json, *bodies: Json | bytes) -> bool:
    """Sends one batch of messages with the property `line=7`. Returns whether the hub has acknowledged it."""
    encoded = [body if isinstance(body, bytes) else json.dumps(body).encode() for body in bodies]
    batch = [{"body": base64.b64encode(body).decode(), "properties": {"iothub-app-line": "7"}} for body in encoded]
    response = runner.rest(
        method="POST",
        path=f"/devices/{device['deviceId']}/messages/events",
        body=json.dumps(batch),
        headers={"Content-Type": "application/vnd.microsoft.iothub.json"},
        token=token(device["deviceId"], primary_key(device), 3600),
    )
    assert response["status"] == 204 or response["status"] >= 500, response
    return response["status"] == 204


def send(device: Json, *bodies: Json | bytes) -> None:
    """Sends one batch of messages to a hub with one node."""
    assert try_send(device, *bodies), "the messages weren't acknowledged"


def wait_for_error(endpoint: str, text: str) -> None:
    """Waits until the endpoint's status reports an error with this text."""

    def is_reported() -> bool:
        return text in (get(f"/routing/endpoints/{endpoint}")["lastError"] or "")

    until(f"{endpoint} reports {text}", is_reported)


def dead_letters(endpoint: str) -> list[Json]:
    """The dead letters of an endpoint, in the order of their offsets."""
    items = get(f"/routing/endpoints/{endpoint}/dead-letters")["items"]
    return sorted(items, key=lambda item: item["offset"])
