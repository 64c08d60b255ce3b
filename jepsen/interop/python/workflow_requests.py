"""Sends workflows the batches, bodies and callbacks that are partly or wholly invalid."""

from kit import case, equal, expect, main, until
from kit_connectors import web_server
from kit_workflows import REQUEST, Json, call, chain, deployed, ended, runs, show, start, trigger_url

EVENT_GRID = {"aeg-event-type": "Notification"}
LARGE_IN_BASE64 = "x" * 900_000


@case("workflows.request.batches", "lone")
def batches() -> None:
    """Each valid event of a batch starts one run, also behind an invalid event and without an ID."""
    hot = {**REQUEST, "splitOn": "@triggerBody()", "conditions": [{"expression": "@triggerBody()['hot']"}]}
    with deployed({"hot": chain(hot), "all": chain()}) as app:
        events: list[Json] = [{"id": "invalid"}, *({"id": str(number), "hot": True} for number in range(40))]
        for _ in range(2):
            equal(call(trigger_url(f"{app}/hot"), events, headers=EVENT_GRID)["status"], 400, "an invalid event")
            equal(len(runs(f"{app}/hot")), 40, "the runs of the valid events")
        url = trigger_url(f"{app}/all")
        equal(call(url, [{"id": ""}, {"id": None}] * 2, headers=EVENT_GRID)["status"], 202, "events without IDs")
        equal(call(url, [{}] * 10_001, headers=EVENT_GRID)["status"], 413, "too many events")
        equal(len(runs(f"{app}/all")), 4, "the runs of the events without IDs")


@case("workflows.request.bodies", "lone")
def bodies() -> None:
    """A body that a run can't use starts no run, and doesn't use up a callback."""
    refused = [
        ("image/png", LARGE_IN_BASE64, 413),
        ("application/x-www-form-urlencoded", "a&" * 10_001, 413),
        ("Application/JSON", "{", 400),
        ("application/cloudevents+json", "{", 400),
        ("application/json", "[" * 100 + "]" * 100, 400),
    ]
    with web_server({}) as hook:
        subscribe = {"method": "POST", "uri": hook.url, "body": {"url": "@listCallbackUrl()"}}
        with deployed({"w": chain(Ask={"type": "HttpWebhook", "inputs": {"subscribe": subscribe}})}) as app:
            run = start(f"{app}/w")
            callback = until("the subscription", lambda: hook.requests)[0].json()["url"]
            for url in (callback, trigger_url(f"{app}/w")):
                for content_type, body, status in refused:
                    equal(call(url, body, headers={"Content-Type": content_type})["status"], status, content_type)
            equal(call(callback, ["x" * (2**20 - 10)])["status"], 413, "a body that leaves no room for the headers")
            equal(call(callback, ["yes"])["status"], 200, "a valid callback")
            equal(ended(run)["Ask"]["outputs"]["body"], ["yes"], "the step's outputs")
            equal(len(runs(f"{app}/w")), 1, "runs")


@case("workflows.request.ignored", "lone")
def ignored() -> None:
    """An unenforced part of `accessControl` is refused, and a response can't change how browsers reach the hub."""
    headers = {"alt-svc": "clear", "strict-transport-security": "max-age=0", "x-own": "kept"}
    definition = chain(Reply={"type": "Response", "inputs": {"statusCode": 200, "headers": headers}})
    rules = {"triggers": {"sasAuthenticationPolicy": {"state": "Disabled"}}}
    body = {"properties": {"definition": definition, "accessControl": rules}}
    with deployed({"w": chain()}) as app:
        for method, path in (("POST", "w/validate"), ("PUT", "w")):
            refusal = expect(method, f"/workflows/{app}/{path}", (400,), body=body)
            assert "triggers.sasAuthenticationPolicy" in str(refusal), refusal
        expect("PUT", f"/workflows/{app}/w", body={"properties": {"definition": definition}})
        received = call(trigger_url(f"{app}/w"))["headers"]
        equal([name for name, value in headers.items() if received.get(name) == value], ["x-own"], "the headers")


@case("workflows.request.addresses", "lone")
def addresses() -> None:
    """Each address list of `accessControl` restricts its own URLs, also those of a run that has already started."""
    local = [{"addressRange": "127.0.0.0-127.255.255.255"}, {"addressRange": "::1"}]
    sections = ("triggers", "actions", "contents")
    with web_server({}) as hook:
        subscribe = {"method": "POST", "uri": hook.url, "body": {"url": "@listCallbackUrl()"}}
        definition = chain(Ask={"type": "HttpWebhook", "inputs": {"subscribe": subscribe}})
        with deployed({"w": definition}) as app:
            path = f"/workflows/{app}/w"
            run = start(f"{app}/w", {"part": "valve"})
            callback = until("the subscription", lambda: hook.requests)[0].json()["url"]
            link = (expect("GET", f"{path}/runs/{run}") or {})["properties"]["trigger"]["outputsLink"]["uri"]
            for closed in sections:
                lists = {**dict.fromkeys(sections, local), closed: [{"addressRange": "192.0.2.0/24"}]}
                rules = {name: {"allowedCallerIpAddresses": ranges} for name, ranges in lists.items()}
                expect("PUT", path, body={"properties": {"definition": definition, "accessControl": rules}})
                equal((expect("GET", path) or {})["properties"]["accessControl"], rules, "the stored rules")
                statuses = {
                    "triggers": call(trigger_url(f"{app}/w"), headers={"X-Forwarded-For": "192.0.2.1"})["status"],
                    "actions": call(callback, method="OPTIONS")["status"],
                    "contents": call(link, method="GET")["status"],
                }
                equal(statuses, {"triggers": 202, "actions": 200, "contents": 200, closed: 401}, closed)
                equal("valve" in str(show(run)), closed != "contents", "the history shows the request's body")


main()
