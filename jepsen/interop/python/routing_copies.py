"""Routes to the built-in endpoint and to MQTT topics, read by `azure-eventhub` and `mosquitto_sub`."""

import json
import subprocess

from azure.eventhub import TransportType

from kit import WAIT_S, case, equal, expect, hub, main, runner, until
from kit_endpoints import configure, route, routing, send
from kit_events import Reading, client
from kit_topics import PASSWORD, make_client, named

EVENTS = "/hub/streams/events"


def filled_partition() -> dict[str, int] | None:
    """The partition of the stream `events` that has a record."""
    stream = expect("GET", EVENTS, wanted=(200, 404)) or {}
    return next((one for one in stream.get("partitionDetails", []) if one.get("nextOffset")), None)


@case("routing.copies.built_in", "lone")
def built_in() -> None:
    """With `builtIn: routed`, a consumer of the hub gets only the routed messages, with their sender."""
    device = runner.device(prefix="routed")
    hot = route(device, "events")
    hot["condition"] += " AND $body.temp > 80"
    setting = {"builtIn": "routed", "fallbackRoute": {"isEnabled": False}, "routes": [hot]}
    expect("PUT", "/hub/settings/routing", body=setting, headers={"If-Match": "*"})
    try:
        send(device, {"temp": 20}, {"temp": 90})
        partition = str(until("the copy", filled_partition)["index"])
        reading = Reading(client(TransportType.Amqp), None, partition_id=partition, starting_position="-1")
        event = reading.events.next("the routed message")
        reading.close()
        equal(event.body_as_json(), {"temp": 90}, "the first event")
        equal(event.system_properties[b"iothub-connection-device-id"].decode(), device["deviceId"], "the sender")
    finally:
        configure([], {})
        expect("DELETE", EVENTS, wanted=(204, 404))


@case("routing.copies.topic", "lone")
def topic() -> None:
    """A selected object is published under a topic from a template."""
    device, root = runner.device(prefix="republished"), named("republished")
    make_client(root)
    endpoint = {"kind": "topic", "topic": root + "/${site}", "retain": True}
    with routing([route(device, "panel", select="$body.site AS site, $body.temp AS temp")], {"panel": endpoint}):
        send(device, {"site": "north", "temp": 90, "other": 1})
        login = ["-h", "localhost", "-p", "8883", "--cafile", hub()["authority"], "-u", root, "-P", PASSWORD]
        subscribe = ["mosquitto_sub", *login, "-q", "1", "-C", "1", "-v", "-t", f"{root}/#"]
        line = subprocess.run(subscribe, capture_output=True, text=True, check=True, timeout=WAIT_S).stdout
        name, payload = line.split(" ", 1)
        equal((name, json.loads(payload)), (f"{root}/north", {"site": "north", "temp": 90}), "the message")


if __name__ == "__main__":
    main()
