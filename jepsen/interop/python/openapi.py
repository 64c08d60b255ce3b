"""Calls every operation of the node's OpenAPI description, and checks the real responses against that description."""

import base64
import hashlib
import http.server
import io
import subprocess
import tarfile
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from kit import WAIT_S, case, equal, expect, main, primary_key, runner, token, until
from kit_oidc import Provider
from kit_openapi import Api, send
from kit_raw import Raw, opened, raw
from kit_workflows import chain, source, steps

CONFIRMED = {"fleetline-confirm": "discard"}
ANY_VERSION = {"If-Match": "*"}
APP = b"""
import logging
import azure.functions as func

app = func.FunctionApp()

@app.route(route="hello")
def hello(req: func.HttpRequest) -> str:
    logging.warning("called")
    return "hello"

@app.event_hub_message_trigger(arg_name="event", event_hub_name="messages/events", connection="HUB")
def reader(event: func.EventHubEvent) -> None:
    pass
"""


def identity(api: Api, path: str, *ids: str) -> dict[str, Any]:
    """Creates a device or module, and calls the operations that both have."""
    api.call(f"GET {path}", 404, *ids)
    api.call(f"PUT {path}", 200, *ids, body={"authentication": {"type": "sas"}})
    api.call(f"PUT {path}", 412, *ids, body={}, headers={"If-Match": '"OTk5"'})
    found = api.call(f"GET {path}", 200, *ids).body
    twin = path.replace("/devices", "/twins")
    change = {"tags": {"site": "north"}, "properties": {"desired": {"rate": 5}}}
    api.call(f"PUT {twin}", 200, *ids, body=change)
    api.call(f"PATCH {twin}", 200, *ids, body=change, headers=ANY_VERSION)
    api.call(f"GET {twin}", 200, *ids)
    method(api, f"POST {twin}/methods", found, *ids)
    messages(api, path, token("/modules/".join(ids), primary_key(found), 600), *ids)
    return found


def method(api: Api, name: str, device: dict[str, Any], *ids: str) -> None:
    """Invokes a direct method on a device that is offline, and then online."""
    call = {"methodName": "reboot", "payload": {"delay": 1}, "responseTimeoutInSeconds": WAIT_S}
    api.call(name, 404, *ids, body=call)
    connection = opened(device)
    connection.subscribe("$iothub/methods/POST/#")
    with ThreadPoolExecutor() as pool:
        result = pool.submit(api.call, name, 200, *ids, body=call)
        topic, _ = connection.message("the method call")
        connection.publish("$iothub/methods/res/200/?" + topic.split("?")[1], b'{"ok":true}')
        result.result()
    connection.close()


def digital_twin(api: Api, device: dict[str, Any]) -> None:
    """Updates and reads a digital twin, and invokes both kinds of command."""
    path, name = "/digitaltwins/{device}", device["deviceId"]
    api.call(f"PATCH {path}", 202, name, body=[{"op": "add", "path": "/heater/target", "value": 21}])
    api.call(f"GET {path}", 200, name)
    connection = opened(device)
    connection.subscribe("$iothub/methods/POST/#")
    for place, names in (("", ["reboot"]), ("/components/{component}", ["heater", "report"])):
        with ThreadPoolExecutor() as pool:
            operation, query = f"POST {path}{place}/commands/{{command}}", {"responseTimeoutInSeconds": WAIT_S}
            result = pool.submit(api.call, operation, 200, name, *names, body=5, query=query)
            topic, _ = connection.message("the command")
            connection.publish("$iothub/methods/res/200/?" + topic.split("?")[1], b'{"ok":true}')
            result.result()
    connection.close()


def messages(api: Api, path: str, own: str, *ids: str) -> None:
    """Sends telemetry, and takes cloud-to-device messages through their life."""
    api.call(f"POST {path}/messages/events", 204, *ids, body=b"one", token=own, headers={"iothub-messageid": "m1"})
    batch = {"Content-Type": "application/vnd.microsoft.iothub.json"}
    api.call(f"POST {path}/messages/events", 204, *ids, body=[{"body": "dHdv"}], token=own, headers=batch)
    queue = f"{path}/messages/devicebound"
    api.call(f"GET {queue}", 204, *ids, token=own)
    api.call(f"POST {queue}", 201, *ids, body=b"hello", headers={"iothub-ack": "full"})
    for settle in (f"POST {queue}/{{lock}}/abandon", f"DELETE {queue}/{{lock}}"):
        lock = api.call(f"GET {queue}", 200, *ids, token=own).headers["etag"].strip('"')
        api.call(settle, 204, *ids, lock, token=own)
    api.call(f"POST {queue}", 201, *ids, body=b"withdrawn")
    (waiting,) = api.call(f"GET /hub{path}/commands", 200, *ids).body
    api.call(f"DELETE /hub{path}/commands/{{sequenceNumber}}", 204, *ids, waiting["sequenceNumber"])
    api.call(f"DELETE {path}/commands", 200, *ids)


def registry(api: Api) -> None:
    """The operations on many identities, and the diagnostics."""
    api.call("POST /devices", 200, body=[{"id": "bulk", "importMode": "create", "tags": {"a": 1}}])
    api.call("POST /devices", 400, body=[{"id": "bulk", "importMode": "create"}])
    api.call(
        "POST /devices/keys/regenerate", 200, body={"policyKey": "swap", "devices": [{"id": "bulk"}, {"id": "none"}]}
    )
    api.call("GET /devices", 200, query={"top": 5})
    api.call("GET /devices", 401, token=None)
    api.call("GET /devices/{device}/modules", 200, "d1")
    for query in ({"since": "1h"}, {"kind": "events", "order": "newest", "limit": "2"}, {"step": "1m"}):
        assert api.call("GET /hub/devices/{device}/history", 200, "d1", query=query).body["rows"], query
    api.call("POST /devices/query", 200, body={"query": "SELECT * FROM devices"}, headers={"x-ms-max-item-count": "1"})
    grouped = "SELECT deviceId, COUNT() AS n FROM devices GROUP BY deviceId"
    api.call("POST /devices/query", 200, body={"query": grouped}, headers={"x-ms-max-item-count": "1"})
    api.call("GET /statistics/devices", 200)
    api.call("GET /statistics/service", 200)
    feedback = "/messages/servicebound/feedback"
    for settle in (f"POST {feedback}/{{lock}}/abandon", f"DELETE {feedback}/{{lock}}"):
        api.call(settle, 204, api.call(f"GET {feedback}", 200).headers["etag"].strip('"'))
    equal(api.call("GET /hub/refusals/{device}", 200, "bulk").body, None, "refusal of a device that never connected")
    stranger = raw(
        {"deviceId": "bulk", "authentication": {"symmetricKey": {"primaryKey": base64.b64encode(b"k" * 32)}}}
    )
    assert stranger.open()[0] != 0, "a wrong key is refused"
    until("the refusal", lambda: api.call("GET /hub/refusals/{device}", 200, "bulk").body)
    equal(api.call("POST /hub/devices/{device}/revoke-keys", 200, "bulk").body["modules"], [], "modules with new keys")
    api.call("GET /hub/loudest", 200)
    equal(api.call("GET /hub/losses", 200).body["losses"], [], "the losses")
    equal(api.call("POST /hub/losses/ack", 200, body={"reader": "*"}).body["losses"], [], "the acknowledged losses")
    api.call("POST /hub/losses/ack", 404, body={"reader": "endpoint:none"})
    assert api.call("GET /hub/audit", 200, query={"limit": 50}).body["entries"], "the changes are audited"


def alarms(api: Api) -> None:
    """Takes a muted manual alarm through its life, and tries and saves a rule for the messages of d1."""
    mute = api.call("POST /hub/alarm-mutes", 201, body={"deviceId": "d*", "for": "1h", "note": "Maintenance"}).body
    equal(api.call("GET /hub/alarm-mutes", 200).body["mutes"], [mute], "the mutes")
    new = {"deviceId": "d1", "name": "leak", "severity": "critical", "description": "Water on the floor"}
    alarm = api.call("POST /hub/alarms", 201, body=new).body["id"]
    equal(api.call("POST /hub/alarms", 200, body=new).body["id"], alarm, "the active alarm")
    equal(api.call("GET /hub/alarms", 200, query={"deviceId": "d1", "limit": 5}).body["total"], 1, "alarms")
    equal(api.call("GET /hub/trouble", 200, query={"since": "1h"}).body["activeAlarms"], 1, "active alarms")
    assert api.call("GET /hub/devices/{device}/health", 200, "d1").body["lastMessageAt"], "d1 has sent"
    until("the alarm is muted", lambda: api.call("GET /hub/alarms/{alarm}", 200, alarm).body.get("isMuted"))
    for status in (204, 404):
        api.call("DELETE /hub/alarm-mutes/{mute}", status, mute["id"])
    equal(api.call("POST /hub/alarms/ack", 200, body={"rule": "leak"}).body["acknowledged"], 1, "acknowledged alarms")
    api.call("POST /hub/alarms/{alarm}/ack", 200, alarm, body={"note": "Technician called"})
    api.call("POST /hub/alarms/{alarm}/clear", 200, alarm)
    equal(api.call("GET /hub/alarms/{alarm}", 200, alarm).body["clearReason"], "manual", "the reason")
    trial = {"rule": {"when": "$body = 'one'"}, "deviceId": "d1"}
    assert api.call("POST /hub/alarm-rules/test", 200, body=trial).body["alarms"], "the rule matches"
    rules = {"never": {"when": "$body.t > 2 AND $body.t < 1"}}
    api.call("PUT /hub/settings/alarm-rules", 400, body=rules, headers=ANY_VERSION)
    api.call("PUT /hub/settings/alarm-rules", 204, body={"doubtful": {"when": "t > 2"}}, headers=ANY_VERSION)
    [rule] = api.call("GET /hub/alarm-rules", 200).body["rules"]
    assert rule["warnings"], rule
    api.call("PUT /hub/settings/alarm-rules", 204, body={}, headers=ANY_VERSION)


def streams(api: Api) -> None:
    """Manages a named stream."""
    one = "/hub/streams/{stream}"
    api.call(f"PUT {one}", 201, "described", body={"partitions": 1})
    api.call(f"PUT {one}", 200, "described", body={"retentionMs": 60000})
    api.call(f"PUT {one}", 409, "described", body={}, headers={"If-None-Match": "*"})
    api.call(f"PATCH {one}", 200, "described", body={"retentionMs": None, "keepAll": True})
    api.call(f"GET {one}", 200, "described")
    api.call("GET /hub/streams", 200)
    api.call(f"DELETE {one}", 204, "described")
    api.call(f"GET {one}", 404, "described")


def consumer_groups(api: Api) -> None:
    """Resets and deletes a consumer group, and lists Kafka's groups."""
    one = "/hub/consumer-groups/{group}"
    api.call("POST /hub/apply", 200, body={"sections": {"consumer-groups": {"described": {}}}})
    api.call(f"PATCH {one}/offsets", 200, "described", body={"to": "latest"})
    api.call(f"DELETE {one}", 404, "described", query={"stream": "unknown"})
    api.call(f"DELETE {one}", 204, "described")
    api.call("GET /hub/kafka-groups", 200, query={"group": "described"})


def hub_file(api: Api) -> None:
    """Plans, applies and exports a hub file."""
    assert api.call("POST /hub/plan", 200, body={"sections": {"unknown": {}}}).body["problems"]
    assert api.call("POST /hub/apply", 200, body={"sections": {"devices": {"declared": {}}}}).body["changes"]
    assert api.call("POST /hub/plan", 200, body={"sections": {}}).body["kept"]
    api.call("GET /hub/export", 200, query={"secrets": "true"})


def configurations(api: Api) -> None:
    """Manages a configuration, deploys to an Edge device, and reads that device's scope."""
    one = "/configurations/{id}"
    body = {"targetCondition": "tags.none = 1", "content": {"deviceContent": {"properties.desired.rate": 1}}}
    api.call("POST /configurations/testQueries", 200, body={"targetCondition": "*"})
    api.call(f"PUT {one}", 200, "c1", body=body)
    api.call(f"GET {one}", 200, "c1")
    api.call("GET /configurations", 200, query={"top": 5})
    api.call(f"DELETE {one}", 204, "c1")
    api.call(f"GET {one}", 404, "c1")
    api.call("PUT /devices/{device}", 200, "edge", body={"capabilities": {"iotEdge": True}})
    manifest = {"modulesContent": {"$edgeAgent": {"properties.desired": {"schemaVersion": "1.1"}}}}
    api.call("POST /devices/{device}/applyConfigurationContent", 204, "edge", body=manifest)
    module, ids, target = "/devices/{device}/modules/{module}", ("edge", "$edgeHub"), {"targetDeviceId": "edge"}
    api.call(f"GET {module}/devicesAndModulesInDeviceScope", 200, *ids)
    api.call(f"GET {module}/deviceAndModuleInDeviceScope", 200, *ids, query=target)
    api.call(f"POST {module}/devicesAndModulesInTargetDeviceScope", 200, *ids, body={"authChain": "edge"})
    api.call(f"POST {module}/getDeviceAndModuleOnBehalfOf", 200, *ids, body=target)


def jobs(api: Api) -> None:
    """Runs a twin job to its end, and cancels a method job that waits for an offline device."""
    job, target = "/jobs/v2/{job}", {"queryCondition": "deviceId = 'bulk'", "maxDevicesPerSecond": 1000}
    api.call(f"PUT {job}", 200, "t", body={"type": "scheduleUpdateTwin", "updateTwin": {"tags": {"b": 2}}, **target})
    until("the job's end", lambda: api.call(f"GET {job}", 200, "t").body["status"] == "completed")
    call = {"type": "scheduleDeviceMethod", "cloudToDeviceMethod": {"methodName": "reboot"}, **target}
    api.call(f"PUT {job}", 200, "m", body=call)
    api.call(f"PUT {job}", 409, "m", body=call)
    api.call(f"POST {job}/cancel", 200, "m")
    equal(len(api.call("GET /jobs/v2/query", 200, headers={"x-ms-max-item-count": "1"}).body), 1, "jobs of a page")
    api.call("GET /hub/indexes", 200)


def rollouts(api: Api) -> None:
    """Uploads an update, and takes a rollout of it through its life."""
    update, rollout = "/hub/updates/{name}/{version}", "/hub/rollouts/{name}"
    api.call(f"PUT {update}", 200, "t7", "2", body=b"image", query={"sha256": hashlib.sha256(b"image").hexdigest()})
    api.call("GET /hub/updates", 200)
    stages = [{"percent": 0.5, "wait": "manual"}, {"percent": 100}]
    api.call(f"PUT {rollout}", 200, "r", body={"update": "t7 2", "target": "tags.model = 't7'", "stages": stages})
    api.call(f"POST {rollout}/advance", 200, "r", query={"force": "true"})
    api.call("PUT /devices/{device}", 200, "valve", body={"deviceId": "valve"})
    api.call("PATCH /twins/{device}", 200, "valve", body={"tags": {"model": "t7"}})
    api.call("POST /hub/update-tokens", 200, body={"tokens": {"valve": "imported-from-hawkbit"}})

    def offer() -> Any:
        return api.call("GET /twins/{device}", 200, "valve").body["properties"]["desired"].get("update")

    until("the device has the offer", offer)
    deployment = f"/DEFAULT/controller/v1/valve/deploymentBase/{offer()['id']}"
    expect("GET", deployment, token="TargetToken imported-from-hawkbit")
    api.call(f"POST {rollout}/devices/{{id}}/cancel", 200, "r", "valve")
    api.call("DELETE /hub/update-tokens/{device}", 204, "valve")
    api.call("DELETE /devices/{device}", 204, "valve")
    for action in ("pause", "resume", "stop", "retry", "cancel"):
        api.call(f"POST {rollout}/{action}", 200, "r")
    api.call(f"GET {rollout}", 200, "r")
    api.call(f"DELETE {rollout}", 200, "r")
    until("the rollout is removed", lambda: not api.call("GET /hub/rollouts", 200).body)
    api.call(f"DELETE {update}", 204, "t7", "2")


class Container(http.server.BaseHTTPRequestHandler):
    """A blob container that refuses everything."""

    def do_PUT(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        self.send_error(403)


def transfer(api: Api) -> None:
    """Imports and exports lines, and starts and cancels a job."""
    text = {"Content-Type": "text/plain"}
    lines = b'{"id": "imported"}\n{"id": "imported", "importMode": "create"}\n'
    assert api.call("POST /hub/devices/import/check", 200, body=lines + b"x", headers=text).body["errors"]
    assert api.call("POST /hub/devices/import", 200, body=lines, headers=text).body["errors"]
    api.call("GET /hub/devices/export", 200, query={"excludeKeys": "true"})
    setting = {**(api.call("GET /hub/settings/fleet", 200).body or {}), "containerHosts": ["127.0.0.1"]}
    api.call("PUT /hub/settings/fleet", 204, body=setting, headers=ANY_VERSION)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Container) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        job = {"type": "export", "outputBlobContainerUri": f"http://127.0.0.1:{server.server_port}/c?sig=s"}
        job_id = api.call("POST /jobs/create", 200, body=job).body["jobId"]
        api.call("GET /jobs/{id}", 200, job_id)
        api.call("DELETE /jobs/{id}", 200, job_id)
        api.call("GET /jobs", 200)
        server.shutdown()


def uploads(api: Api, own: str) -> None:
    """Uploads a file, reads it and deletes it."""
    files = "POST /devices/{device}/files"
    failed = api.call(files, 200, "d1", body={"blobName": "failed"}, token=own).body
    api.call(files + "/notifications/{id}", 204, "d1", failed["correlationId"], body={"isSuccess": False}, token=own)
    upload = api.call(files, 200, "d1", body={"blobName": "report"}, token=own).body
    name = upload["blobName"]
    signed: dict[str, Any] = {"token": None, "signature": upload["sasToken"].lstrip("?")}
    api.call("PUT /uploads/{file}", 201, name, body=b"data", headers={"x-ms-blob-type": "BlockBlob"}, **signed)
    api.call(
        files + "/notifications",
        204,
        "d1",
        body={"correlationId": upload["correlationId"], "isSuccess": True},
        token=own,
    )
    api.call("HEAD /uploads/{file}", 200, name)
    api.call("GET /uploads/{file}", 200, name)
    api.call("GET /uploads/{file}", 206, name, headers={"Range": "bytes=1-2"})
    api.call("DELETE /uploads/{file}", 202, name)
    api.call("GET /uploads/{file}", 404, name)


def settings(api: Api) -> None:
    """Stores a device CA, and then writes every setting back unchanged."""
    with tempfile.TemporaryDirectory() as directory:
        key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", "ca.key"]
        command = ["openssl", "req", "-x509", *key, "-subj", "/CN=plant", "-out", "ca.pem"]
        subprocess.run(command, cwd=directory, check=True, capture_output=True)
        pem = Path(directory, "ca.pem").read_text(encoding="ascii")
    api.call("PUT /hub/settings/authorities", 204, body={"plant": {"pem": pem}}, headers=ANY_VERSION)
    for name in api.call("GET /hub/settings-schema", 200).body:
        current = api.call(f"GET /hub/settings/{name}", 200)
        api.call(f"PUT /hub/settings/{name}", 204, body=current.body, headers={"If-Match": current.headers["etag"]})
    api.call("PUT /hub/settings/mqtt", 400, body={"receiveMaximum": 0}, headers=ANY_VERSION)


def access(api: Api) -> None:
    """Changes a policy's lists, reads the effective permissions, and finds the changes in the audit log."""
    put, policies = "PUT /hub/settings/policies", api.call("GET /hub/settings/policies", 200).body
    limited = {**policies, "described": {**policies["service"], "devices": ["d*"]}}
    emptied = {**policies, "described": {**policies["service"], "devices": []}}
    assert api.call(put, 200, body=limited, headers=ANY_VERSION, query={"report": "true"}).body["access"]
    file = {"sections": {"policies": {"described": {"rights": ["serviceConnect"], "devices": ["*"]}}}}
    assert api.call("POST /hub/plan", 200, body=file).body["access"]
    api.call(put, 400, body=emptied, headers=ANY_VERSION)
    oidc = {"issuer": Provider().issuer, "clientId": "console", "people": {"policies": {"staff": "described"}}}
    api.call("PUT /hub/settings/oidc", 204, body=oidc, headers=ANY_VERSION)
    assert any("claims" in found for found in api.call("GET /hub/permissions/all", 200).body["permissions"])
    assert api.call("POST /hub/policies/{name}/revoke-keys", 200, "described").body["remaining"]
    api.call("GET /hub/permissions", 200)
    api.call("GET /hub/permissions", 401, token=None)
    search = {"since": "2020-01-01T00:00:00Z", "until": 2**42, "skipNodes": "8,9", "limit": 1}
    search |= {"caller": "iothubowner", "action": "change setting", "object": "described", "outcome": "done"}
    before = api.call("GET /hub/audit", 200, query=search).body["next"]
    assert api.call("GET /hub/audit", 200, query={**search, "before": before}).body["entries"][0]["details"]


def mqtt(api: Api) -> None:
    """Manages a standard MQTT client, its session and its messages."""
    api.call("PUT /hub/mqtt/rules", 200, query={"prefix": "plant", "levels": 3})
    assert api.call("GET /hub/mqtt/rules", 200).body, "the rule is listed"
    api.call("DELETE /hub/mqtt/rules", 200, query={"prefix": "plant"})
    client = "/hub/mqtt/clients/{name}"
    permissions = {"password": "a long password", "publish": ["#"], "subscribe": ["#"]}
    api.call(f"PUT {client}", 201, "panel", body=permissions)
    api.call(f"PUT {client}", 200, "panel", body=permissions)
    api.call(f"PATCH {client}", 200, "panel", body={"attributes": {"site": "north"}})
    api.call("GET /hub/mqtt/clients", 200)
    assert Raw("panel-0", "panel", "wrong").open()[0] != 0, "a wrong password is refused"
    until("the refusal", lambda: "lastRefusal" in api.call(f"GET {client}", 200, "panel").body)
    connection = Raw("panel-1", "panel", "a long password")
    equal(connection.open()[0], 0, "CONNACK")
    connection.subscribe("site/#")
    for verb in ("POST", "PUT"):
        api.call(f"{verb} /hub/mqtt/publish", 204, body=b"on", query={"topic": "site/lamp", "retain": "true"})
    assert api.call("GET /hub/mqtt/retained", 200, query={"filter": "site/#"}).body, "the message is retained"
    api.call("GET /hub/mqtt/messages", 200, query={"filter": "site/#", "retained": "true"})
    until("the session", lambda: api.call("GET /hub/mqtt/sessions", 200).body)
    api.call("GET /hub/mqtt/slow", 200)
    assert api.call("GET /hub/mqtt/history", 200, query={"topic": "site/lamp"}).body["rows"], "the messages are stored"
    api.call("POST /hub/mqtt/sessions/{client}/disconnect", 204, "panel-1")
    api.call("DELETE /hub/mqtt/sessions/{client}", 204, "panel-1")
    api.call(f"DELETE {client}", 204, "panel")
    api.call(f"GET {client}", 404, "panel")


def provisioning(api: Api) -> None:
    """Manages both kinds of enrollment, and the registration of a device."""
    keys = {"attestation": {"type": "symmetricKey"}, "initialTwin": {"tags": {"site": "north"}}}
    everything = {"query": "SELECT * FROM enrollments"}
    device = runner.enroll(prefix="openapi", attestation="symmetricKey", group=False)
    resource = f"{device['scope']}/registrations/{device['id']}"
    own = runner.token(resource=resource, key=device["key"], expiry=2**32, policy="registration")
    equal(send("PUT", f"/{resource}/register", None, {}).status, 401, "a registration without a token")
    equal(send("PUT", f"/{resource}/register", None, {"authorization": own}).status, 202, "a registration")
    for collection, field in (("enrollments", "registrationId"), ("enrollmentGroups", "enrollmentGroupId")):
        runner.enroll(prefix="openapi", attestation="x509", group=field != "registrationId")
        one = f"/{collection}/{{id}}"
        etag = api.call(f"PUT {one}", 200, "e1", body=keys).headers["etag"]
        api.call(f"GET {one}", 200, "e1")
        api.call(f"POST {one}/attestationmechanism", 200, "e1")
        api.call(f"POST /{collection}", 200, body={"mode": "create", collection: [{field: "e1", **keys}]})
        api.call(f"POST /{collection}/query", 200, body=everything, headers={"x-ms-max-item-count": "10"})
        api.call(f"DELETE {one}", 204, "e1", headers={"If-Match": etag})
        api.call(f"GET {one}", 404, "e1")
    api.call("GET /enrollments/{id}", 200, device["id"])
    api.call("GET /hub/provisioning", 200)
    assert api.call("GET /hub/provisioning/refusals", 200).body["refusals"], "the refusal is listed"
    assert api.call("GET /hub/provisioning/registrations", 200).body, "the registration is listed"
    api.call("POST /hub/provisioning/moves/{id}", 200, device["id"], body={"step": "inspect", "ticket": "none"})
    api.call("POST /registrations/{id}/query", 200, device["id"])
    api.call("GET /registrations/{id}", 200, device["id"])
    api.call("DELETE /registrations/{id}", 204, device["id"])


def events(api: Api) -> None:
    """Sends events with the APIs of Event Hubs and Event Grid."""
    api.call("PUT /hub/streams/{stream}", 201, "sent", body={"partitions": 1})
    api.call("POST /{stream}/messages", 201, "sent", body=b"1", headers={"BrokerProperties": '{"PartitionKey":"k"}'})
    batch = {"Content-Type": "application/vnd.microsoft.servicebus.json"}
    api.call("POST /{stream}/partitions/{partition}/messages", 201, "sent", "0", body=[{"Body": "2"}], headers=batch)
    api.call("POST /{stream}/publishers/{publisher}/messages", 201, "sent", "pump", body=b"3")
    event = {"specversion": "1.0", "id": "4", "source": "/openapi", "type": "Test"}
    api.call("POST /streams/{stream}/api/events", 200, "sent", body=[event])
    api.call("POST /streams/{stream}/api/events", 404, "missing", body=[event])
    api.call("DELETE /hub/streams/{stream}", 204, "sent", headers=CONFIRMED)


def routing(api: Api) -> None:
    """Tests routes, and handles a message that becomes a dead letter because it lacks a value for its topic."""
    route = {"name": "r", "condition": "$body.routed = true", "endpointNames": ["out"]}
    setting = {"routes": [route], "endpoints": {"out": {"kind": "topic", "topic": "out/${$body.missing}"}}}
    api.call("PUT /hub/settings/routing", 204, body=setting, headers=ANY_VERSION)
    device = runner.device(prefix="routed")
    own = token(device["deviceId"], primary_key(device), 600)
    message = [{"body": base64.b64encode(b'{"routed": true}').decode()}]
    batch = {"Content-Type": "application/vnd.microsoft.iothub.json"}
    api.call("POST /devices/{device}/messages/events", 204, device["deviceId"], body=message, token=own, headers=batch)
    endpoint = "/routing/endpoints/{name}"
    until("a dead letter", lambda: api.call(f"GET {endpoint}/dead-letters", 200, "out", query={"top": 5}).body["items"])
    api.call("GET /routing/status", 200)
    api.call(f"GET {endpoint}", 200, "out")
    api.call(f"GET {endpoint}", 404, "missing")
    assert api.call("POST /routing/test", 200, body={"routing": setting}).body["endpoints"][0]["samples"]
    resource = "/subscriptions/{subscription}/resourceGroups/{group}/providers/Microsoft.Devices/IotHubs/{hub}"
    question = {"message": {"body": '{"routed": true}'}}
    for prefix, names in (("", []), (resource, ["subscription", "group", "hub"])):
        assert api.call(f"POST {prefix}/routing/routes/$testall", 200, *names, body=question).body["routes"]
        api.call(f"POST {prefix}/routing/routes/$testnew", 200, *names, body={"route": {**route, "condition": "("}})
        api.call(f"GET {prefix}/routingEndpointsHealth", 200, *names)
    for action in ("resend", "delete"):
        headers = CONFIRMED if action == "delete" else {}
        api.call(f"POST {endpoint}/dead-letters/{action}", 200, "out", body={"all": True}, headers=headers)
        api.call(f"GET /hub{endpoint}/resend", 200, "out")
    api.call(f"POST {endpoint}/skip", 200, "out")
    api.call(f"POST /hub{endpoint}/pause", 204, "out")
    api.call(f"POST {endpoint}/resume", 204, "out")
    api.call(f"POST {endpoint}/replay", 200, "out", body={"sinceMs": 0})
    api.call(f"POST /hub{endpoint}/discard", 200, "out", headers=CONFIRMED)
    api.call("PUT /hub/settings/routing", 204, body={}, headers=ANY_VERSION | CONFIRMED)


def functions(api: Api) -> None:
    """Deploys an app twice, and manages it."""
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w:gz") as tar:
        for name, data in (("host.json", b'{"version": "2.0"}'), ("function_app.py", APP)):
            entry = tarfile.TarInfo(name)
            entry.size = len(data)
            tar.addfile(entry, io.BytesIO(data))
    app = "/functions/apps/{app}"
    for _ in range(2):
        api.call(f"POST {app}", 201, "demo", body=archive.getvalue(), headers={"Content-Type": "application/gzip"})
    api.call(f"POST {app}/archive", 201, "demo", body=archive.getvalue(), headers={"Content-Type": "application/gzip"})
    api.call(f"GET {app}/archive", 200, "demo")
    api.call(f"POST {app}/rollback", 200, "demo", body={"version": 1})
    api.call("POST /hub/functions/{app}/restart", 200, "demo")
    api.call(f"PUT {app}/settings", 204, "demo", body={"LIMIT": "7"})
    api.call(f"PUT {app}/settings", 200, "demo", query={"warnings": "true"}, body={"LIMIT": "7"})
    api.call(f"GET {app}/settings", 200, "demo")
    key = api.call(f"POST {app}/keys", 201, "demo", body={"name": "second"}).body["value"]
    api.call(f"GET {app}/keys", 200, "demo")
    until("the function responds", lambda: send("GET", f"/apps/demo/api/hello?code={key}", None, {}).status == 200)
    until("a log line", lambda: api.call(f"GET {app}/logs", 200, "demo", query={"tail": 10}).body["lines"])
    assert api.call(f"GET {app}", 200, "demo").body["functions"], "the function is listed"
    api.call("GET /functions/apps", 200)
    assert api.call("GET /hub/functions/platforms", 200).body["platforms"], "the runtimes are listed"
    api.call(f"POST {app}/functions/{{function}}/disable", 204, "demo", "hello")
    api.call(f"POST {app}/functions/{{function}}/enable", 204, "demo", "hello")
    api.call(f"POST {app}/functions/{{function}}/disable", 204, "demo", "reader")
    move = "PATCH /hub/functions/{app}/{function}/checkpoints"
    api.call(move, 200, "demo", "reader", body={"to": "latest"}, headers=CONFIRMED)
    api.call(f"DELETE {app}", 204, "demo", headers=CONFIRMED)
    api.call(f"GET {app}", 404, "demo")


def workflows(api: Api) -> None:
    """Deploys a workflow app, and manages it and a run that waits in a loop."""
    app = "/workflows/{app}"
    workflow = f"{app}/{{workflow}}"
    trigger, run, names = f"{workflow}/triggers/{{trigger}}", f"{workflow}/runs/{{run}}", ("plant", "w")
    pause = {"Pause": {"type": "Wait", "inputs": {"interval": {"count": 1, "unit": "Day"}}}}
    definition = chain(Each={"type": "Foreach", "foreach": "@triggerBody()", "actions": pause})
    draft, invalid = {"properties": {"definition": definition}}, source({"w": chain(Map={"type": "Xslt"})})
    assert api.call(f"POST {app}/$check", 200, "plant", body=invalid).body["problems"]
    api.call(f"PUT {app}", 400, "plant", body=invalid)
    api.call(f"PUT {app}/$connections/{{name}}", 204, "plant", "forms", body={"kind": "request"})
    api.call(f"PUT {app}", 200, "plant", body=source({"w": definition}))
    api.call(f"POST {workflow}/validate", 200, *names, body=draft)
    for status in (200, 412):
        api.call(f"PUT {workflow}", status, *names, body=draft, headers={"If-Match": "1"})
    api.call(f"POST {app}/$rollback", 200, "plant", body={"version": 1})
    api.call(f"POST {app}/$rotateKey", 204, "plant")
    for verb in ("disable", "enable", "regenerateAccessKey"):
        api.call(f"POST {workflow}/{verb}", 200, *names)
    api.call(f"POST {trigger}/listCallbackUrl", 200, *names, "manual", body={"keyType": "Secondary"})
    [started] = api.call(f"POST {trigger}/run", 200, *names, "manual", body=[1]).body["runs"]
    until("the run waits", lambda: "Pause" in steps(started))
    trial = api.call(f"POST {workflow}/try", 200, *names, body={**draft, "run": started}).body
    equal(trial["properties"]["status"], "Succeeded", "the same trigger on virtual time")
    values = {"app": "plant", "workflow": "w", "version": "1", "trigger": "manual", "run": started}
    values |= {"action": "Pause", "repetition": "000000"}
    for name in api.operations():
        if name.startswith("GET /workflows"):
            api.call(name, 200, *(values[part[1:-1]] for part in name.split("/") if part.startswith("{")))
    api.call(f"POST {run}/cancel", 200, *names, started)
    api.call(f"POST {trigger}/histories/{{run}}/resubmit", 202, *names, "manual", started)
    api.call(f"DELETE {app}/$connections/{{name}}", 204, "plant", "forms")
    api.call(f"DELETE {workflow}", 409, *names)
    api.call(f"DELETE {workflow}", 204, *names, headers=CONFIRMED)
    api.call(f"DELETE {app}", 204, "plant")


@case("https.openapi", "tiers/openapi")
def responses_match_the_description() -> None:
    """Every route is described, and every described operation succeeds once with a matching response."""
    api = Api()
    equal(api.document.get("x-undescribed-routes", []), [], "routes that operations.json lacks")
    api.call("GET /openapi.json", 200, token=None)
    device = identity(api, "/devices/{device}", "d1")
    identity(api, "/devices/{device}/modules/{module}", "d1", "m1")
    digital_twin(api, device)
    registry(api)
    alarms(api)
    streams(api)
    consumer_groups(api)
    hub_file(api)
    configurations(api)
    jobs(api)
    transfer(api)
    uploads(api, token("d1", primary_key(device), 600))
    api.call("DELETE /devices/{device}/modules/{module}", 204, "d1", "m1")
    api.call("DELETE /devices/{device}", 204, "d1")
    provisioning(api)
    rollouts(api)
    mqtt(api)
    routing(api)
    events(api)
    functions(api)
    workflows(api)
    settings(api)
    access(api)
    equal(sorted(set(api.operations()) - api.succeeded), [], "operations that this case doesn't call")


if __name__ == "__main__":
    main()
