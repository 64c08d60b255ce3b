"""Three nodes that the kernel limits to 256 MiB each survive bursts on all services at once.

A node may refuse a request of a burst or close its connection. The burst then tries again, so everything must arrive.
"""

import http.server
import json
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import websocket
from proton import ProtonException

import kit_hub
from kit import case, equal, expect, main, patch_desired, runner, until
from kit_amqp import Amqp, Refused, events_of, own_token
from kit_endpoints import Json, routing
from kit_kafka import Sender, new_topic, reader, settings
from kit_memory import anonymous_mib, limited_hub, signalr_client
from kit_raw import Raw, opened, raw
from kit_workflows import LIVE, REQUEST, chain, deployed, runs, show, start

# A bound for hangs. All bursts share the processors with three unoptimized nodes.
BURST_S = 900
MQTT_DEVICES, AMQP_DEVICES, MESSAGES = 45, 6, 6
MESSAGE = "x" * 200_000
KAFKA_RECORDS, KAFKA_READERS = 300, 3
RUNS = 24
# About 720 kB of small objects, which take 10 MiB when they are parsed.
READINGS = json.dumps([{"t": 1_800_000_000 + i, "v": 20} for i in range(30_000)], separators=(",", ":")).encode()
TWINS, QUERIES = 100, 16
SIGNALR_CLIENTS, SIGNALR_SENDERS, SIGNALR_MESSAGES = 30, 8, 12


class Outside(http.server.ThreadingHTTPServer):
    """Serves the readings to workflows, and counts the distinct messages of a route."""

    request_queue_size = 256

    def __init__(self) -> None:
        self.delivered: set[str] = set()
        delivered = self.delivered

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                self.answer(READINGS)

            def do_POST(self) -> None:
                self.rfile.read(int(self.headers["Content-Length"]))
                delivered.add(self.headers["webhook-id"])
                self.answer(b"{}")

            def answer(self, body: bytes) -> None:
                self.send_response(200)
                self.send_header("Content-Type", "application/json")
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/"
        threading.Thread(target=self.serve_forever, daemon=True).start()


def persistently(what: str, attempt: Callable[[], object]) -> None:
    """Repeats an attempt until it returns something true. The log shows each refusal."""

    def succeeds() -> object:
        try:
            return attempt()
        except (AssertionError, OSError, RuntimeError, Refused, ProtonException, websocket.WebSocketException) as error:
            print(f"{what} is tried again: {error!r:.200}")
            return False

    until(what, succeeds, BURST_S)


def at_once(*tasks: Callable[[], object]) -> None:
    """Runs each task on its own thread, and raises the first error."""
    with ThreadPoolExecutor(len(tasks)) as pool:
        for future in [pool.submit(task) for task in tasks]:
            future.result()


def send_over_mqtt(identity: Json, port: int) -> bool:
    device = raw(identity, life_s=3600, port=port)
    try:
        equal(device.open()[0], 0, "CONNACK")
        for _ in range(MESSAGES):
            device.client.publish(f"devices/{identity['deviceId']}/messages/events/", MESSAGE, 1)
        for _ in range(MESSAGES):
            until("PUBACK", lambda: not (device.pubacks.empty() and device.closed.empty()), BURST_S)
            assert not device.pubacks.empty(), "the node has closed the connection"
            device.pubacks.next("PUBACK")
    finally:
        device.client.disconnect()
    return True


def send_over_amqp(identity: Json) -> bool:
    connection = Amqp(own_token(identity))
    link = connection.attach(events_of(identity["deviceId"]))
    deliveries = [connection.give(link, MESSAGE) for _ in range(MESSAGES)]
    outcomes = {connection.outcome(delivery) for delivery in deliveries}
    connection.close()
    return outcomes == {"accepted"}


def kafka_burst(topic: str) -> None:
    def produce() -> None:
        sender = Sender({**settings(), "message.timeout.ms": BURST_S * 1000})
        for number in range(KAFKA_RECORDS):
            sender.send(topic, value=MESSAGE[:100_000], partition=number % 3)
        sender.producer.flush(BURST_S)
        sender.flush()

    def consume() -> None:
        consumer = reader(settings(), topic, 3)
        seen: set[tuple[int, int]] = set()

        def has_all() -> bool:
            seen.update((one.partition(), one.offset()) for one in consumer.consume(1000, 0.5) if not one.error())
            return len(seen) == KAFKA_RECORDS

        until("all Kafka records are read", has_all, BURST_S)
        consumer.close()

    at_once(produce, *[consume] * KAFKA_READERS)


def workflow_burst(workflow: str) -> None:
    persistently("the start of the runs", lambda: runs(workflow) or start(workflow, list(range(RUNS))))
    found: list[Json] = []

    def have_ended() -> bool:
        found[:] = runs(workflow)
        return len(found) >= RUNS and not any(run["properties"]["status"] in LIVE for run in found)

    persistently("the end of the runs", have_ended)
    equal({run["properties"]["status"] for run in found}, {"Succeeded"}, "the statuses of the runs")
    at_once(*(partial(persistently, "a history", partial(show, run["name"])) for run in found[:6]))


def query_all_twins() -> bool:
    query = {"query": "SELECT * FROM devices WHERE properties.desired.large = true"}
    count, headers = 0, {"x-ms-max-item-count": "1000"}
    while True:
        page = runner.rest(method="POST", path="/devices/query", body=query, headers=headers)
        equal(page["status"], 200, "the status of a page")
        count += len(json.loads(page["body"]))
        if not (continuation := page["headers"].get("x-ms-continuation")):
            return count == TWINS
        headers["x-ms-continuation"] = continuation


def signalr_burst(name: str) -> None:
    def broadcast() -> bool:
        kit_hub.send(name, MESSAGE * 2)
        return True

    def send_all() -> None:
        for _ in range(SIGNALR_MESSAGES):
            persistently("a SignalR message", broadcast)

    at_once(*[send_all] * SIGNALR_SENDERS)


def check_signalr_delivers() -> None:
    name, url, token = kit_hub.fresh()
    client = signalr_client(url, token)
    kit_hub.send(name, "afterwards")
    until("a SignalR message arrives", lambda: "afterwards" in str(client.recv()))
    client.close()


def serve_during(device: Raw, processes: list[int], bursts: list[Callable[[], object]]) -> None:
    """Until the bursts end, the device sends small messages on its one connection, and each must be acknowledged."""
    # The pool isn't shut down, so that a failure ends the case without waiting for the other bursts.
    pool = ThreadPoolExecutor(len(bursts))
    running = [pool.submit(burst) for burst in bursts]
    peaks, delays = [0] * len(processes), list[float]()

    def is_answered() -> bool:
        peaks[:] = [max(peak, anonymous_mib(process)) for peak, process in zip(peaks, processes, strict=True)]
        assert device.closed.empty(), "the node has closed the connection of the device"
        return not device.pubacks.empty()

    try:
        while running:
            began = time.monotonic()
            device.client.publish(f"devices/{device.client_id}/messages/events/", "small", 1)
            until("the device's message is acknowledged", is_answered)
            device.pubacks.next("PUBACK")
            delays.append(time.monotonic() - began)
            for future in [future for future in running if future.done()]:
                future.result()
                running.remove(future)
            time.sleep(0.1)
    finally:
        print(f"peaks: {peaks} MiB; {len(delays)} small messages, the slowest in {max(delays, default=0):.1f} s")


@case("cluster.memory.bursts_on_all_services", "limited")
def bursts_on_all_services() -> None:
    """MQTT, AMQP, Kafka, a route, workflows, queries and SignalR all get bursts, while a device is served."""
    info = limited_hub()
    ports = info["ports"]

    outside, watched = Outside(), runner.device(prefix="watched")
    devices = [runner.device(prefix="burst") for _ in range(TWINS)]
    for identity in devices:
        patch_desired(identity["deviceId"], {"large": True, **{f"part{part}": "x" * 4000 for part in range(7)}})
    topic = new_topic("burst", 3)
    hub_name, url, token = kit_hub.fresh()
    # These clients never read.
    stalled = [signalr_client(url, token) for _ in range(SIGNALR_CLIENTS)]
    report = chain(
        {**REQUEST, "splitOn": "@triggerBody()"},
        Get={"type": "Http", "inputs": {"method": "GET", "uri": outside.url}},
        Count={"type": "Compose", "inputs": "@length(body('Get'))"},
    )
    condition = f"$connectionDeviceId <> '{watched['deviceId']}'"
    route = {"name": "burst", "source": "DeviceMessages", "condition": condition, "endpointNames": ["burst"]}
    routed = (MQTT_DEVICES + AMQP_DEVICES) * MESSAGES

    with deployed({"report": report}) as app, routing([route], {"burst": {"kind": "webhook", "url": outside.url}}):
        over_mqtt = [partial(send_over_mqtt, devices[one], ports[one % 3]["mqtt"]) for one in range(MQTT_DEVICES)]
        over_amqp = [partial(send_over_amqp, identity) for identity in devices[-AMQP_DEVICES:]]
        bursts: list[Callable[[], object]] = [
            *(partial(persistently, "an MQTT burst", send) for send in over_mqtt),
            *(partial(persistently, "an AMQP burst", send) for send in over_amqp),
            partial(kafka_burst, topic),
            partial(until, "the route delivers everything", lambda: len(outside.delivered) >= routed, BURST_S),
            partial(workflow_burst, f"{app}/report"),
            *[partial(persistently, "a query", query_all_twins)] * QUERIES,
            partial(signalr_burst, hub_name),
        ]
        serve_during(opened(watched, life_s=3600, keep_alive=600, port=ports[0]["mqtt"]), info["processes"], bursts)

    for client in stalled:
        client.shutdown()
    check_signalr_delivers()
    expect("GET", f"/twins/{watched['deviceId']}")
    print(f"at the end: {[anonymous_mib(process) for process in info['processes']]} MiB")


main()
