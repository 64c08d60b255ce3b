"""Workflow runs continue on another node when their leader is killed in the middle of their calls."""

import http.server
import json
import threading

from kit import case, equal, main, runner, until
from kit_connectors import iot_hub
from kit_endpoints import get, try_send
from kit_workflows import Json, call, chain, deployed, ended, runs, trigger_url

READINGS = 3


class HeldServer(http.server.ThreadingHTTPServer):
    """Records the tracking ID and the body of each request by its path, and answers only after `released` is set."""

    request_queue_size = 64

    def __init__(self) -> None:
        self.released = released = threading.Event()
        self.calls: dict[str, list[tuple[str, str]]] = {"/repeat": [], "/once": [], "/hook": []}
        calls = self.calls

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                calls[self.path].append((self.headers["x-ms-action-tracking-id"], body["value"]))
                released.wait()
                self.send_response(204)
                self.end_headers()

        super().__init__(("127.0.0.1", 0), Handler)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def inputs(self, path: str, value: str = "@guid()") -> Json:
        return {"method": "POST", "uri": f"http://127.0.0.1:{self.server_port}{path}", "body": {"value": value}}


@case("workflows.cluster.failover", "cluster")
def failover() -> None:
    """Each reading starts one run with one command. Open calls are repeated unchanged, unless they have no retries."""
    identity, server = runner.device(prefix="failover"), HeldServer()
    device = identity["deviceId"]
    after_command = {"runAfter": {"Command": ["Succeeded"]}}
    once = {**server.inputs("/once"), "retryPolicy": {"type": "none"}}
    hook = {"subscribe": server.inputs("/hook", "@listCallbackUrl()")}
    alarm = chain(
        iot_hub("telemetry", devices=device),
        Command=iot_hub("sendCommand", deviceId=device, body="@triggerBody().body"),
        Once={"type": "Http", "inputs": once},
        Handle={"type": "Compose", "inputs": 1, "runAfter": {"Once": ["Failed"]}},
        Hook={"type": "HttpWebhook", "inputs": hook, **after_command},
        Repeat={"type": "Http", "inputs": server.inputs("/repeat"), **after_command},
        Pause={"type": "Wait", "inputs": {"interval": {"count": 1, "unit": "Second"}}},
        Child={"type": "Workflow", "inputs": {"host": {"workflow": {"id": "reply"}}}},
    )
    reply = chain(Reply={"type": "Response", "inputs": {"statusCode": 200, "body": "@guid()"}})
    with deployed({"alarm": alarm, "reply": reply}) as app:
        url, key = trigger_url(f"{app}/reply"), {"Idempotency-Key": "order-1"}
        first = call(url, {}, headers=key)
        assert try_send(identity, *({"number": number} for number in range(READINGS)))
        until("all calls are open", lambda: all(len(set(calls)) == READINGS for calls in server.calls.values()))
        leader = runner.leader(device=device)
        runner.target(node=(leader + 1) % 3)
        runner.kill(node=leader)
        until("the new leader repeats the calls", lambda: len(server.calls["/repeat"]) >= 2 * READINGS)
        server.released.set()
        for _, callback in set(server.calls["/hook"]):
            assert call(callback, {"approved": True})["status"] in (200, 202)
        alarms = [ended(run["name"]) for run in runs(f"{app}/alarm")]
        equal([steps["Once"]["error"]["code"] for steps in alarms], ["OutcomeUnknown"] * READINGS, "open single calls")
        first_attempts = [steps["Repeat"]["retryHistory"][0]["code"] for steps in alarms]
        equal(first_attempts, ["Interrupted"] * READINGS, "the attempts of repeated calls")
        equal(len(server.calls["/once"]), READINGS, "calls without retries")
        equal(len(set(server.calls["/repeat"])), READINGS, "different tracking IDs and bodies")
        equal(get(f"/devices/{device}")["cloudToDeviceMessageCount"], READINGS, "commands")
        second = call(url, {}, headers=key)
        equal((second["status"], second["body"]), (200, first["body"]), "the response to a repeated key")
        equal(len(runs(f"{app}/reply")), READINGS + 1, "child runs, and the run of the request")


main()
