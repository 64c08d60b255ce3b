"""MQTT clients that an HTTP service authenticates, with responses in the format of EMQX 5.

FLEETLINE_AUTH_CLIENTS sets the number of clients in the case `topics.auth_service.reconnects`.
"""

import asyncio
import contextlib
import json
import os
import random
import resource
import ssl
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from clauses.client import Client
from clauses.stage import Server, Stage
from clauses.wire import V5, V311, Kind, P, Will, Writer
from kit import case, equal, expect, hub, main, runner, skip, until
from kit_memory import metric
from kit_topics import PASSWORD, make_client

CLIENTS = int(os.environ.get("FLEETLINE_AUTH_CLIENTS", "10000"))
CALL_S = 0.05
# More logins than concurrent requests, so that some wait at the service and the others in the node.
HELD_LOGINS, REQUESTS_MAX = 200, 64
SECRET = "pass&word=4711"
BAD_LOGIN, NOT_AUTHORIZED = 0x86, 0x87
KEPT = [(P.SESSION_EXPIRY, 600)]


class Service:
    """Accepts the password `SECRET` for each name that isn't revoked."""

    def __init__(self, delay_s: float = 0) -> None:
        self.delay_s = delay_s
        self.requests: list[dict[str, str]] = []
        self.revoked: set[str] = set()
        self.is_down = False
        # These replace the fields of an accepting response.
        self.fields: dict[str, Any] = {}
        self.answering = asyncio.Event()
        self.answering.set()
        self.loop = loop = asyncio.new_event_loop()
        self.server = loop.run_until_complete(asyncio.start_server(self.serve, "127.0.0.1", 0, backlog=1024))
        self.url = f"http://127.0.0.1:{self.server.sockets[0].getsockname()[1]}/auth"
        threading.Thread(target=loop.run_forever, daemon=True).start()

    def hold(self) -> None:
        """Answers no further request until `release`."""
        self.loop.call_soon_threadsafe(self.answering.clear)

    def release(self) -> None:
        self.loop.call_soon_threadsafe(self.answering.set)

    def decide(self, request: dict[str, str]) -> dict[str, Any]:
        if request["password"] != SECRET or request["username"] in self.revoked:
            return {"result": "deny"}
        acl = [
            {"permission": "allow", "action": "all", "topic": "users/${username}/#"},
            {"permission": "allow", "action": "subscribe", "topic": "jobs/#"},
            {"permission": "deny", "action": "all", "topic": "#"},
        ]
        return {"result": "allow", "is_superuser": False, "acl": acl, **self.fields}

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                head = (await reader.readuntil(b"\r\n\r\n")).lower()
                request = json.loads(await reader.readexactly(int(head.partition(b"content-length:")[2].split()[0])))
                self.requests.append(request)
                await asyncio.sleep(self.delay_s)
                await self.answering.wait()
                body = json.dumps(self.decide(request)).encode()
                status = b"503 Service Unavailable" if self.is_down else b"200 OK"
                writer.write(b"HTTP/1.1 %s\r\nContent-Length: %d\r\n\r\n%s" % (status, len(body), body))


def configure(setting: dict[str, Any]) -> None:
    expect("PUT", "/hub/settings/mqtt-auth-service", body=setting, headers={"If-Match": "*"})


def new_stage() -> contextlib.closing[Stage]:
    ports = [node["mqtt"] for node in runner.info()["ports"]]
    tls = ssl.create_default_context(cafile=hub()["authority"])
    return contextlib.closing(Stage(Server(ports, [], tls, "", "", ""), V5, 0, 1))


def knock(stage: Stage, name: str, password: str = SECRET, client_id: str = "", **options: Any) -> Client:
    client = stage.open()
    client.send(client.wire.connect(client_id or name, name, password, **options))
    return client


def come(stage: Stage, name: str, password: str = SECRET, **options: Any) -> Client:
    client = knock(stage, name, password, **options)
    equal(client.connack.code, 0, f"the CONNACK of {name}")
    return client


@case("topics.auth_service.logins", "lone")
def logins() -> None:
    """ACLs, stored clients, revocation of open connections with their wills and shared subscriptions, and an outage."""
    service = Service()
    configure({"url": service.url, "revocationSeconds": 4, "publish": ["#"]})
    try:
        with new_stage() as stage:
            check_logins(stage, service)
    finally:
        configure({})
    log = Path(runner.info()["contexts"][0]).parent.with_suffix(".log").read_text(encoding="utf-8")
    assert "the authentication service has refused the login" in log, "the node's log has no refusal"
    assert SECRET not in log, "the node's log has a password"


def closed_count() -> float:
    return metric(runner.info()["ports"][0]["ops"], "fleetline_topics_auth_closed_total")


def check_logins(stage: Stage, service: Service) -> None:
    closed_before = closed_count()
    ann = come(stage, "ann", clean=False, more=KEPT, will=Will("users/ann/state", "gone"))
    equal(service.requests[0], {"username": "ann", "password": SECRET, "clientid": "ann"}, "the request")
    equal(ann.subscribe_all(("$share/all/jobs/#", 1), ("users/bob/#", 1)), [1, NOT_AUTHORIZED], "SUBACK")
    knock(stage, "bob", "wrong").ends(BAD_LOGIN)
    knock(stage, "bob", will=Will("users/ann/state")).ends(NOT_AUTHORIZED)
    knock(stage, "bob", client_id="ann").ends(NOT_AUTHORIZED)

    make_client("office")
    office = come(stage, "office", PASSWORD, clean=False, more=KEPT).subscribe("users/#")
    knock(stage, "office").ends(BAD_LOGIN)
    knock(stage, "bob", client_id="office").ends(NOT_AUTHORIZED)
    assert all(request["username"] != "office" for request in service.requests), "a stored client was sent"
    office.publish("jobs/1", "first")
    ann.gets("first")

    service.revoked.add("ann")
    ann.ends(NOT_AUTHORIZED)
    knock(stage, "ann").ends(BAD_LOGIN)
    office.publish("jobs/2", "second")
    service.revoked.clear()
    ann = come(stage, "ann", clean=False, more=KEPT)
    assert ann.connack.present, "the session is gone"
    ann.gets("second")
    ann.publish("users/ann/state", "back")
    equal(office.before("back"), [], "the wills of a revoked client")

    make_client("ann")
    ann.ends(NOT_AUTHORIZED)
    assert not come(stage, "ann", PASSWORD, clean=False, more=KEPT).connack.present, "the session changed its owner"

    bob = come(stage, "bob")
    service.is_down = True
    equal(knock(stage, "eve").ends(), None, "the answer to a login during an outage")
    equal(bob.ends(), None, "the last packet of a connection that an outage ends")
    office.ping()
    equal(closed_count() - closed_before, 2, "the connections that the service has ended")
    service.is_down = False
    come(stage, "bob")


def publish_code(client: Client, topic: str, qos: int, retain: bool = False) -> int:
    client.send(client.wire.publish(topic, "refused", qos, 999, retain=retain))
    return client.expect(Kind.PUBACK if qos == 1 else Kind.PUBREC, 999).code


def check_conditions(stage: Stage, service: Service) -> None:
    service.fields = {"is_superuser": True}
    office = come(stage, "office-app").subscribe("t/#")
    service.fields = {
        "acl": [
            {"id": 1, "permission": "deny", "action": "publish", "topic": "t/#", "retain": True},
            {"id": 2, "permission": "allow", "action": "publish", "topic": "t/#", "qos": [0, 1]},
            {"id": 3, "permission": "allow", "action": "subscribe", "topic": "s/fast/#", "qos": 0},
            {"id": 4, "permission": "allow", "action": "subscribe", "topic": "s/safe/#", "ipaddr": "127.0.0.0/8"},
        ]
    }
    knock(stage, "meter", will=Will("t/state", retain=True)).ends(NOT_AUTHORIZED)
    knock(stage, "meter", will=Will("t/state", qos=2)).ends(NOT_AUTHORIZED)
    meter = come(stage, "meter", will=Will("t/state", "gone"))
    equal([publish_code(meter, "t/1", 2), publish_code(meter, "t/1", 1, True)], [NOT_AUTHORIZED] * 2, "the refusals")
    meter.publish("t/1", "permitted")
    office.gets("permitted")

    equal(meter.subscribe_all(("s/fast/#", 1), ("s/#", 1)), [NOT_AUTHORIZED, 1], "SUBACK")
    office.publish("s/fast/1", "only for QoS 0").publish("s/safe/1", "safe").publish("s/fast/1", "again")
    office.publish("s/safe/1", "end")
    equal(len(meter.before("end")), 1, "the messages of a wider subscription")
    meter.subscribe("s/#", 0)
    office.publish("s/fast/1", "fast")
    meter.gets("fast")
    meter.vanish()
    office.gets("gone")


def check_only_at_login(stage: Stage, service: Service) -> None:
    service.fields = {"is_superuser": True}
    office = come(stage, "screen").subscribe("pump/state")
    service.fields["expire_at"] = int(time.time()) + 8
    pump = come(stage, "pump", will=Will("pump/state", "offline"))
    service.is_down = True
    pump.ends(NOT_AUTHORIZED)
    office.gets("offline")
    equal([request["username"] for request in service.requests], ["screen", "pump"], "the requests")


@case("topics.auth_service.emqx", "lone")
def emqx() -> None:
    """Rules with conditions. Then a client outlasts an outage, and gets the will of a login that has expired."""
    try:
        for check in (check_conditions, check_only_at_login):
            service = Service()
            configure({"url": service.url, "revocationSeconds": 3, "checkOnlyAtLogin": True})
            with new_stage() as stage:
                check(stage, service)
    finally:
        configure({})


@case("topics.auth_service.gains", "lone")
def gains() -> None:
    """An open connection gets a rule that the service adds, and ends when the service takes it away."""
    service = Service()
    rules = [{"permission": "allow", "action": "all", "topic": f"cars/{number}/#"} for number in (1, 2)]
    service.fields = {"acl": rules[:1]}
    configure({"url": service.url, "revocationSeconds": 4})
    try:
        with new_stage() as stage:
            ann = come(stage, "driver").subscribe("cars/#")
            equal(publish_code(ann, "cars/2/horn", 1), NOT_AUTHORIZED, "the PUBACK without the rule")
            service.fields = {"acl": rules}
            until("the rule applies", lambda: ann.subscribe_all(("cars/2/state", 1)) == [1])
            ann.publish("cars/2/horn", "on").gets("on")
            service.fields = {"acl": rules[:1]}
            ann.ends(NOT_AUTHORIZED)
    finally:
        configure({})


async def connect(port: int, number: int) -> asyncio.StreamWriter:
    """Tries again while the node is busy, as devices do."""
    while True:
        with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError), contextlib.ExitStack() as cleanup:
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            cleanup.callback(writer.close)
            writer.write(Writer(V311).connect(f"meter-{number}", f"meter-{number}", SECRET, keep_alive=3600))
            equal((await reader.readexactly(4))[3], 0, "the code of a CONNACK")
            cleanup.pop_all()
            return writer
        await asyncio.sleep(random.uniform(1, 5))


async def connect_twice(port: int) -> None:
    for _ in range(2):
        begun = time.monotonic()
        writers = await asyncio.gather(*(connect(port, number) for number in range(CLIENTS)))
        print(f"{CLIENTS} clients have connected in {time.monotonic() - begun:.1f} s", flush=True)
        for writer in writers:
            writer.transport.abort()


def check_held_logins(stage: Stage) -> None:
    """A connected client exchanges messages while the service holds its answers."""
    service = Service()
    # This is the longest timeout that the setting allows.
    configure({"url": service.url, "maxRequests": REQUESTS_MAX, "timeoutSeconds": 30})
    ops = runner.info()["ports"][0]["ops"]
    bob = come(stage, "bob").subscribe("users/bob/#", 0)
    service.hold()
    waiting = [knock(stage, f"held-{number}") for number in range(HELD_LOGINS)]
    until("all logins wait", lambda: metric(ops, "fleetline_topics_logins") >= HELD_LOGINS)
    until("the service holds requests", lambda: len(service.requests) >= 1 + REQUESTS_MAX)
    for number in range(10):
        bob.publish("users/bob/echo", str(number), 0).gets(str(number))
    equal(metric(ops, "fleetline_topics_logins"), HELD_LOGINS, "the logins that wait after the round trips")
    service.release()
    # These clients don't retry. If the messages had waited for a login to time out, that login would be refused.
    equal({client.connack.code for client in waiting}, {0}, "the CONNACKs of the held logins")


@case("topics.auth_service.reconnects", "lone")
def reconnects() -> None:
    """Waiting logins don't hold up a connected client. Then all clients connect twice, without the cache."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= most < CLIENTS + 1000:
        skip(f"needs a limit of {CLIENTS + 1000} open files")
    resource.setrlimit(resource.RLIMIT_NOFILE, (CLIENTS + 1000, most))
    service = Service(CALL_S)
    try:
        with new_stage() as stage:
            check_held_logins(stage)
        configure({"url": service.url, "cacheSeconds": 0})
        with new_stage() as stage, ThreadPoolExecutor(1) as pool:
            eve = come(stage, "eve").subscribe("users/eve/#", 0)
            fleet = pool.submit(asyncio.run, connect_twice(runner.info()["plain"]))
            while not fleet.done():
                eve.publish("users/eve/echo", "x", 0).gets("x")
                time.sleep(0.01)
            fleet.result()
    finally:
        configure({})
    assert len(service.requests) > 2 * CLIENTS, len(service.requests)


main()
