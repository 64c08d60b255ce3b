"""A rolling restart under steady load repeats no call, and fails no run and no job."""

import collections
import concurrent.futures
import contextlib
import http.server
import itertools
import json
import shutil
import tempfile
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from kit import at_some_pace, case, equal, main, runner, until
from kit_connectors import iot_hub
from kit_endpoints import Json, get, routing, try_send
from kit_raw import raw
from kit_workflows import chain, deployed

DEVICES = 9
CALL_S = 3
# The time between two messages of a device. It is shorter than a call, so that the route has a backlog.
MESSAGE_INTERVAL_S = 2.5
PATHS = ("/retried", "/first", "/second", "/route", "/function", "/activity")
DURABLE_APP = Path(__file__).parents[3] / "target" / "interop" / "apps" / "python_durable"
FUNCTIONS = """
import json, os, typing, urllib.request
import azure.durable_functions as df
import azure.functions as func

app = df.DFApp()

def call(path, ids):
    urllib.request.urlopen(os.environ["RECEIVER"] + path, json.dumps([{"id": id} for id in ids]).encode()).close()

@app.event_hub_message_trigger("events", event_hub_name="messages/events", connection="Hub", cardinality="many")
def readings(events: typing.List[func.EventHubEvent]):
    ids = [event.get_body().decode() for event in events]
    call("/function", [json.loads(id)["id"] for id in ids if os.environ["PREFIX"] in id])

@app.route("start")
@app.durable_client_input(client_name="client")
async def start(req: func.HttpRequest, client):
    return await client.start_new("order", None, req.get_json()["id"])

@app.orchestration_trigger(context_name="context")
def order(context):
    yield context.call_activity("work", context.get_input())

@app.activity_trigger(input_name="id")
def work(id):
    call("/activity", [id])
"""


class Receiver(http.server.ThreadingHTTPServer):
    """Counts the IDs in each request by path, and answers after `call_s`."""

    request_queue_size = 256

    def __init__(self, call_s: float) -> None:
        self.call_s = call_s
        self.calls: list[tuple[str, str]] = []
        receiver = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                messages = body if isinstance(body, list) else [body.get("body", body)]
                receiver.calls.extend((self.path, message["id"]) for message in messages)
                time.sleep(receiver.call_s)
                self.send_response(204)
                self.end_headers()

            def log_message(self, format: str, *args: Any) -> None:
                pass

        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, daemon=True).start()


class Load:
    """Sends messages, runs one method job after another, and answers the methods."""

    def __init__(self, prefix: str, receiver: Receiver) -> None:
        self.prefix, self.receiver = prefix, receiver
        self.devices = [runner.device(prefix=prefix) for _ in range(DEVICES)]
        self.ports = [ports["mqtt"] for ports in runner.info()["ports"]]
        self.acknowledged: list[str] = []
        self.jobs: list[Json] = []
        self.is_ending, self.has_ended = threading.Event(), threading.Event()

    def send(self) -> None:
        # An ID is never sent again, because a message without an acknowledgement may have been stored.
        for number, device in enumerate(itertools.cycle(self.devices)):
            if self.is_ending.wait(MESSAGE_INTERVAL_S / DEVICES):
                return
            with contextlib.suppress(OSError, RuntimeError):
                if try_send(device, {"id": f"{self.prefix}-{number}"}):
                    self.acknowledged.append(f"{self.prefix}-{number}")

    def devices_seen_by(self, path: str) -> int:
        return len({int(id.partition("-")[2]) % DEVICES for one, id in self.receiver.calls.copy() if one == path})

    def run_jobs(self) -> None:
        while not self.is_ending.is_set():
            job = uuid.uuid4().hex
            method = {"methodName": "work", "payload": job, "responseTimeoutInSeconds": 60}
            condition = f"STARTS_WITH(deviceId, '{self.prefix}')"
            body = {"type": "scheduleDeviceMethod", "queryCondition": condition, "cloudToDeviceMethod": method}
            until("a job is created", lambda job=job, body=body: job_request("PUT", job, body) is not None)
            self.jobs.append(until("a job has ended", lambda job=job: completed(job)))

    def answer_methods(self, index: int) -> None:
        for port in itertools.islice(itertools.cycle(self.ports), index, None):
            if self.has_ended.wait(0.1):
                return
            with contextlib.suppress(OSError):
                self.serve_connection(self.devices[index], port)

    def serve_connection(self, identity: Json, port: int) -> None:
        connection = raw(identity, port=port, life_s=3600)
        client = connection.client

        def on_method(_client: Any, _data: Any, message: Any) -> None:
            self.receiver.calls.append(("method", f"{identity['deviceId']} {message.payload.decode()}"))
            topic = "$iothub/methods/res/200/?" + message.topic.partition("?")[2]
            threading.Timer(self.receiver.call_s, client.publish, (topic, "{}")).start()

        client.on_message = on_method
        client.on_connect = lambda *_: client.subscribe("$iothub/methods/POST/#")
        client.connect("localhost", port)
        while not self.has_ended.is_set() and client.loop(0.05) == 0:
            pass
        client.disconnect()

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        with concurrent.futures.ThreadPoolExecutor(DEVICES + 2) as pool:
            devices = [pool.submit(self.answer_methods, index) for index in range(DEVICES)]
            sources = [pool.submit(self.send), pool.submit(self.run_jobs)]
            try:
                yield
            finally:
                self.is_ending.set()
                concurrent.futures.wait(sources)
                self.has_ended.set()
            for task in sources + devices:
                task.result()


def job_request(method: str, job: str, body: Json | None = None) -> Json | None:
    """The response's body, or `None` if the request has to be repeated."""
    try:
        response = runner.rest(method=method, path=f"/jobs/v2/{job}", body=body)
    except (OSError, RuntimeError):
        return None
    assert response["status"] in (200, 409) or response["status"] >= 500, response
    return json.loads(response["body"]) if response["status"] < 500 else None


def completed(job: str) -> Json | None:
    found = job_request("GET", job) or {}
    return found if found.get("status") == "completed" else None


@contextlib.contextmanager
def function_app(prefix: str, receiver: Receiver) -> Iterator[None]:
    with tempfile.TemporaryDirectory() as folder:
        shutil.copytree(DURABLE_APP, folder, dirs_exist_ok=True)
        Path(folder, "function_app.py").write_text(FUNCTIONS)
        runner.deploy(folder=folder, app=prefix, settings={"RECEIVER": receiver.url, "PREFIX": prefix})
    try:
        yield
    finally:
        runner.functions(arguments=["delete", prefix, "--yes"])


def workflows(prefix: str, receiver: Receiver) -> dict[str, Json]:
    def post(path: str, **inputs: Any) -> Json:
        request = {"method": "POST", "uri": receiver.url + path, "body": "@triggerBody().body"}
        return {"type": "Http", "inputs": {**request, **inputs}}

    trigger, once = iot_hub("telemetry", devices=f"{prefix}*"), {"retryPolicy": {"type": "none"}}
    function = {"id": f"/subscriptions/s/resourceGroups/g/providers/Microsoft.Web/sites/{prefix}/functions/start"}
    order = {"type": "Function", "inputs": {"function": function, "body": "@triggerBody().body"}}
    return {
        "retried": chain(trigger, Call=post("/retried"), Order=order),
        "once": chain(trigger, First=post("/first", **once), Second=post("/second", **once)),
    }


def runs_with(app: str, status: str) -> list[Json]:
    pages = (get(f"/workflows/{app}/{name}/runs?$filter=status%20eq%20'{status}'") for name in ("retried", "once"))
    return [run for page in pages for run in page["value"]]


def leaders_are_balanced() -> bool:
    status = json.loads(runner.fleetline(arguments=["cluster", "status", "--output", "json"]))
    led = collections.Counter(partition["leader"] for partition in status["partitions"])
    return len(led) == 3 and None not in led and max(led.values()) - min(led.values()) <= 1


def new_calls(receiver: Receiver) -> Callable[[], bool]:
    """A condition that holds when each kind of call has been made from now on."""
    before = len(receiver.calls)
    return lambda: {path for path, _ in receiver.calls[before:]} == {*PATHS, "method"}


def restart_under_load(pace: int) -> None:
    prefix, receiver = f"roll{uuid.uuid4().hex[:6]}", Receiver(CALL_S / pace)
    load = Load(prefix, receiver)
    condition = f"STARTS_WITH($connectionDeviceId, '{prefix}')"
    route = {"name": "hook", "source": "DeviceMessages", "condition": condition, "endpointNames": ["hook"]}
    endpoint = {"kind": "webhook", "url": receiver.url + "/route"}
    with (
        function_app(prefix, receiver),
        deployed(workflows(prefix, receiver)) as app,
        routing([route], {"hook": endpoint}),
    ):
        with load.running():
            # A new function starts at the end of each partition, and may miss the first messages.
            until("the function has every device", lambda: load.devices_seen_by("/function") == DEVICES)
            load.acknowledged.clear()
            for node in range(3):
                runner.target(node=(node + 1) % 3)
                until("all kinds of calls are made", new_calls(receiver))
                runner.stop(node=node)
                runner.start(node=node)
                until("the leaders have returned", leaders_are_balanced)
            until("all kinds of calls are made", new_calls(receiver))
            receiver.call_s = 0
        wanted = set(itertools.product(PATHS, load.acknowledged))
        until("all runs have ended", lambda: not runs_with(app, "Running"))
        equal(len(runs_with(app, "Failed")), 0, "failed runs")
        with contextlib.suppress(AssertionError):
            until("all calls have arrived", lambda: wanted <= set(receiver.calls))
        equal(sorted(wanted - set(receiver.calls)), [], "missing calls")
    repeated = [path for (path, _), count in collections.Counter(receiver.calls).items() if count > 1]
    print(f"{len(receiver.calls)} calls, {len(load.jobs)} jobs", flush=True)
    equal(dict(collections.Counter(repeated)), {}, "repeated calls")
    equal({job["deviceJobStatistics"]["succeededCount"] for job in load.jobs}, {DEVICES}, "successful devices of jobs")


@case("cluster.rolling_restart.open_calls", "tiers-cluster/python")
def open_calls() -> None:
    """Workflows, a route, a function, Durable activities and method jobs make calls of three seconds.

    A busy machine can add more than the two seconds that the node's wait leaves, so a further pace has shorter calls.
    """
    at_some_pace(restart_under_load, paces=(1, 3))


if __name__ == "__main__":
    main()
