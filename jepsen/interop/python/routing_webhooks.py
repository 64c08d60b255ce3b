"""Routes to webhooks, verified with the libraries of Standard Webhooks and CloudEvents, and Azure's route tests."""

import base64
import json
import subprocess
import threading
import time
import urllib.parse
from typing import Any

from azure.core.credentials import AzureKeyCredential
from azure.core.pipeline.policies import AzureKeyCredentialPolicy
from azure.iot.device import Message
from azure.mgmt.iothub import IotHubClient, models
from cloudevents.core.bindings.http import HTTPMessage, from_http_event
from standardwebhooks.webhooks import Webhook

from kit import WAIT_S, case, equal, expect, hub, main, runner, until
from kit_device import client, within
from kit_endpoints import dead_letters, get, route, routing, send, wait_for_error
from kit_raw import Raw
from kit_topics import PASSWORD, make_client, named
from kit_webhooks import receiver

SECRET, PREVIOUS_SECRET = ("whsec_" + base64.b64encode(bytes([byte]) * 32).decode() for byte in (1, 2))


@case("routing.webhook.signed", "lone")
def signed() -> None:
    """A condition reads a property, the body and the twin. A message that the webhook refuses is a dead letter."""
    device = runner.device(prefix="hook-signed")
    expect("PATCH", f"/twins/{device['deviceId']}", body={"tags": {"site": "b"}}, headers={"If-Match": "*"})
    hot = route(device, "signed")
    hot["condition"] += " AND level = 'high' AND $body.temp > 80 AND $twin.tags.site = 'b'"
    with receiver(lambda request: 422 if request.json()["body"]["temp"] == 999 else 200) as hook:
        endpoint = hook.endpoint(secret=SECRET, previousSecret=PREVIOUS_SECRET)
        with routing([hot], {"signed": endpoint}):
            sender = client(device)
            for level, temp in (("high", 81), ("low", 82), ("high", 20), ("high", 999), ("high", 83)):
                message = Message(json.dumps({"temp": temp}), content_encoding="utf-8", content_type="application/json")
                message.custom_properties["level"] = level
                within("send", lambda message=message: sender.send_message(message))
            within("shutdown", sender.shutdown)
            requests = hook.events(2)
            equal([letter["message"]["body"] for letter in dead_letters("signed")], [{"temp": 999}], "dead letters")
    for secret in (SECRET, PREVIOUS_SECRET):
        events = [Webhook(secret).verify(request.body, request.headers) for request in requests]
        equal([event["body"] for event in events], [{"temp": 81}, {"temp": 83}], "bodies")
        equal((events[0]["deviceId"], events[0]["properties"]), (device["deviceId"], {"level": "high"}), "the sender")


@case("routing.webhook.templates", "lone")
def templates() -> None:
    """A chat service gets its own JSON, signed. A value that would leave the path makes a dead letter."""
    device = runner.device(prefix="hook-chat")
    note = 'a", "channel": "b&c=d\n'
    chat = route(device, "chat", select="$body.room AS room, $body.note AS note, $body.temp AS temp")
    with receiver() as hook:
        body = '{"text": "${room}: ${note}", "temp": ${temp}}'
        endpoint = hook.endpoint(secret=SECRET, urlSuffix="/rooms/${room}?note=${note}", body=body)
        with routing([chat], {"chat": endpoint}):
            send(device, {"room": "..", "note": "up"}, {"room": "hall 7", "note": note, "temp": 81.5})
            [request] = hook.events(1)
            [letter] = until("the dead letter", lambda: dead_letters("chat"))
            [tested] = (expect("POST", "/routing/test", body={}) or {})["endpoints"]
    equal(request.path, "/hook/rooms/hall%207?note=" + urllib.parse.quote(note, safe=""), "the URL")
    equal(Webhook(SECRET).verify(request.body, request.headers), {"text": f"hall 7: {note}", "temp": 81.5}, "the body")
    equal([sample["defect"] for sample in tested["samples"]], [letter["reason"], None], "the defects in a route test")
    equal(tested["samples"][1]["request"]["body"], request.body.decode(), "the body in a route test")


@case("routing.webhook.cloudevents", "lone")
def cloud_events() -> None:
    """Each element of an MQTT message becomes a CloudEvent, after the handshake."""
    user = named("meter")
    make_client(user)
    meters = {
        "name": "meters",
        "source": "Topics",
        "filter": f"{user}/+/meter",
        "each": "$body.readings",
        "select": "$topic[1] AS site, $item.kw",
        "endpointNames": ["cloud"],
    }
    with receiver() as hook, routing([meters], {"cloud": hook.endpoint(format="cloudevents")}):
        login = ["-h", "localhost", "-p", "8883", "--cafile", hub()["authority"], "-u", user, "-P", PASSWORD]
        message = ["-q", "1", "-t", f"{user}/b/meter", "-m", '{"readings":[{"kw":1.5},{"kw":3}]}']
        subprocess.run(["mosquitto_pub", *login, *message], timeout=WAIT_S, check=True)
        events: list[Any] = [from_http_event(HTTPMessage(request.headers, request.body)) for request in hook.events(2)]
    equal(hook.accepted[0].method, "OPTIONS", "the first request")
    bodies = [event.get_data()["body"] for event in events]
    equal(bodies, [{"site": "b", "kw": 1.5}, {"site": "b", "kw": 3}], "bodies")
    equal((events[0].get_type(), events[0].get_subject()), ("Fleetline.MqttMessage", f"{user}/b/meter"), "attributes")


@case("routing.webhook.eventgrid", "lone")
def event_grid() -> None:
    """Events wait in the log until somebody opens the validation URL."""
    name = named("hook-grid")
    created = {
        "name": "created",
        "source": "DeviceLifecycleEvents",
        "condition": f"deviceId = '{name}'",
        "endpointNames": ["grid"],
    }
    with receiver() as hook, routing([created], {"grid": hook.endpoint(format="eventgrid")}):
        expect("PUT", f"/devices/{name}", body={"deviceId": name})
        wait_for_error("grid", "without its code")
        purposes = {request.headers["aeg-event-type"] for request in hook.accepted.copy()}
        equal(purposes, {"SubscriptionValidation"}, "requests before the validation")
        url = hook.accepted[-1].json()[0]["data"]["validationUrl"]
        path = url.removeprefix(f"https://{hub()['hostName']}")
        equal(runner.rest(method="GET", path=path, policy=None)["status"], 200, "the validation URL")
        [event] = hook.events(1)[0].json()
    equal((event["eventType"], event["subject"]), ("Microsoft.Devices.DeviceCreated", f"devices/{name}"), "the event")
    equal(event["data"]["twin"]["deviceId"], name, "the twin")


def management_client() -> Any:
    """Azure's management client, with a policy's token instead of a token from Microsoft Entra ID."""
    parts = dict(part.split("=", 1) for part in hub()["connectionStrings"]["iothubowner"].split(";"))
    expiry = int(time.time()) + 3600
    token = runner.token(resource="localhost", key=parts["SharedAccessKey"], expiry=expiry, policy="iothubowner")
    credential: Any = AzureKeyCredential(token)
    return IotHubClient(
        credential,
        "subscription",
        base_url="https://localhost",
        authentication_policy=AzureKeyCredentialPolicy(credential, "Authorization"),
        connection_verify=hub()["authority"],
    ).iot_hub_resource


@case("routing.webhook.outage", "lone")
def outage() -> None:
    """A message with QoS 0 waits in the log while the webhook is down and the node is killed. A replay repeats it."""
    user, is_up = named("outage"), threading.Event()
    make_client(user)
    alarms = {"name": user, "source": "Topics", "filter": f"{user}/#", "endpointNames": [user]}
    with receiver(lambda _: 200 if is_up.is_set() else 503) as hook, routing([alarms], {user: hook.endpoint()}):
        publisher = Raw(user, user, PASSWORD, clean=True)
        equal(publisher.open()[0], 0, "CONNACK")
        publisher.publish(f"{user}/alarm", b'{"level": 3}', qos=0)
        wait_for_error(user, "503")
        publisher.close()
        runner.kill()
        is_up.set()
        runner.start()
        equal([request.json()["body"] for request in hook.events(1)], [{"level": 3}], "bodies")
        until("the delivery is counted", lambda: get(f"/routing/endpoints/{user}")["delivered"] > 0)
        delivered = len(hook.accepted)
        expect("POST", f"/routing/endpoints/{user}/replay", body={"sinceMs": 3_600_000})
        until("the replay", lambda: len(hook.accepted) > delivered)
        equal(len(hook.events(1)), 1, "different IDs")


@case("routing.management.python", "lone")
def management() -> None:
    """`azure-mgmt-iothub` tests routes and reads the health of endpoints."""
    device = runner.device(prefix="hook-managed")
    hot = {"name": "hot", "condition": "$body.temp > 80 AND $twin.tags.site = site", "endpointNames": ["managed"]}
    resource = management_client()
    place = {"iot_hub_name": "hub", "resource_group_name": "group"}
    message = models.RoutingMessage(body='{"temp": 81}', app_properties={"site": "b"})
    twin = models.RoutingTwin(tags={"site": "b"})

    def test_new(condition: str) -> Any:
        new = models.RouteProperties(
            name="new", source="DeviceMessages", condition=condition, endpoint_names=["managed"], is_enabled=True
        )
        return resource.test_route(**place, input=models.TestRouteInput(route=new, message=message, twin=twin))

    def health() -> dict[str, str]:
        return {entry.endpoint_id: entry.health_status for entry in resource.get_endpoint_health(**place)}

    with receiver() as hook, routing([hot, route(device, "managed")], {"managed": hook.endpoint()}):
        question = models.TestAllRoutesInput(routing_source="DeviceMessages", message=message, twin=twin)
        matched = resource.test_all_routes(**place, input=question).routes
        equal([found.properties.name for found in matched], ["hot"], "matching routes")
        equal([test_new(text).result for text in ("site = 'b'", "site = 'c'")], ["true", "false"], "results")
        [error] = test_new("site = 'b' AND\n  $body.temp >").details.compilation_errors
        equal((error.location.start.line, error.location.start.column), (2, 15), "the position of the mistake")
        send(device, {"temp": 1})
        until("the endpoint is healthy", lambda: health() == {"managed": "healthy"})


if __name__ == "__main__":
    main()
