"""The calls of workflows to other systems: HTTP, mail, chat, functions and forwarding. All servers are on loopback."""

import base64
import json
import pathlib
import urllib.parse
from typing import Any

from kit import case, equal, expect, main, runner, until
from kit_connectors import MAIL_PASSWORD, MailServer, Reply, built_in, managed, parallel, server_certificate, web_server
from kit_workflows import Json, call, chain, deployed, ended, show, source, start, trigger_url

NO_RETRY = {"type": "none"}
ONE_RETRY = {"type": "fixed", "count": 1, "interval": "PT5S"}


def http(uri: str, method: str = "GET", **inputs: Any) -> Json:
    return {"type": "Http", "inputs": {"method": method, "uri": uri, **inputs}}


def failures(steps: dict[str, Json]) -> dict[str, str]:
    """The code of each step that hasn't succeeded."""
    return {name: step["code"] for name, step in steps.items() if step["status"] != "Succeeded"}


@case("workflows.connectors.http")
def requests() -> None:
    """Bodies, queries, retries, polling, and the addresses that a run's data can't reach."""
    now = {"Retry-After": "1"}
    with web_server({}) as other:
        replies: dict[str, list[Reply]] = {
            "/flaky": [(503, now, None), (200, {}, "second")],
            "/slow": [(202, {"Location": "/result", **now}, None)],
            "/result": [(200, {}, "finished")],
            "/away": [(202, {"Location": other.url, **now}, None)],
            "/moved": [(302, {"Location": other.url}, None)],
            "/missing": [(404, {}, {"why": "gone"})],
            "/large": [(200, {}, "x" * 2**20)],
        }
        with web_server(replies) as server:
            url, binary = server.url, {"$content-type": "image/png", "$content": "/wA="}
            definition = parallel(
                Json=http(url + "/@{triggerBody().path}?a=1 2", "post", queries={"b": "ä&="}, body={"z": 1, "a": 2}),
                Binary=http(f"{url}/binary", "POST", body=binary),
                Flaky=http(f"{url}/flaky", retryPolicy=ONE_RETRY),
                Slow=http(f"{url}/slow", "POST", headers={"X-Key": "k"}),
                Away=http(f"{url}/away"),
                Moved=http(f"{url}/moved"),
                Missing=http(f"{url}/missing"),
                Large=http(f"{url}/large"),
                Host=http("@triggerBody().url"),
                Port=http("http://localhost:@{triggerBody().port}/"),
            )
            with deployed({"w": definition}) as app:
                run = start(f"{app}/w", {"path": "json", "url": other.url, "port": other.url.rpartition(":")[2]})
                steps = ended(run, "Failed")
    refused = dict.fromkeys(("Away", "Host", "Port"), "AddressNotAllowed")
    equal(steps.pop("Moved")["outputs"]["statusCode"], 302, "a redirect")
    equal(failures(steps), {**refused, "Missing": "NotFound", "Large": "ResponseTooLarge"}, "failed steps")
    equal(other.requests, [], "requests to a host that only data has named")
    [sent], [raw], [poll] = server.at("/json"), server.at("/binary"), server.at("/result")
    equal((sent.method, sent.query, sent.body), ("POST", "a=1%202&b=%C3%A4%26%3D", b'{"z":1,"a":2}'), "the request")
    equal(sent.headers["x-ms-workflow-run-id"], run, "the run's ID")
    equal((raw.headers["content-type"], raw.body), ("image/png", b"\xff\0"), "binary content")
    equal((poll.method, poll.headers["x-key"]), ("GET", "k"), "the poll")
    first, second = (request.headers["x-ms-action-tracking-id"] for request in server.at("/flaky"))
    assert first == second != sent.headers["x-ms-action-tracking-id"]
    bodies = [steps[name]["outputs"]["body"] for name in ("Flaky", "Slow", "Missing")]
    equal(bodies, ["second", "finished", {"why": "gone"}], "bodies")


@case("workflows.connectors.authentication")
def authentication() -> None:
    """Each type sends its header. A token is reused until it is rejected, and no secret is in the history."""
    replies: dict[str, list[Reply]] = {
        "/token": [(200, {}, {"access_token": f"s3cret-{number}", "expires_in": 86000}) for number in (1, 2)],
        "/plant/oauth2/token": [(200, {}, {"access_token": "s3cret-3", "expires_in": "3599"})],
        "/other/oauth2/token": [(401, {}, {"error": "invalid_client"})],
        "/identity": [(200, {}, None), (401, {}, None), (200, {}, None)],
    }
    with web_server(replies) as server:
        url = server.url
        client = {"type": "ActiveDirectoryOAuth", "authority": url, "audience": "erp", "clientId": "c"}
        client["secret"] = "s3cret"
        identity = http(f"{url}/identity", authentication={"type": "ManagedServiceIdentity", "audience": "api://erp/"})
        definition = parallel(
            Basic=http(f"{url}/basic", authentication={"type": "Basic", "username": "a", "password": "s3cret"}),
            Raw=http(f"{url}/raw", authentication={"type": "Raw", "value": "Key s3cret"}),
            Client=http(f"{url}/client", authentication={**client, "tenant": "plant"}),
            Unknown=http(f"{url}/unknown", authentication={**client, "tenant": "other"}),
            First=identity,
            Second={**identity, "runAfter": {"First": ["Succeeded"]}},
            Third={**identity, "runAfter": {"Second": ["Failed"]}},
        )
        oauth = {"kind": "oauth", "tokenUrl": f"{url}/token", "clientId": "hub", "clientSecret": "s3cret&"}
        with deployed({"w": definition}, connections={"identity": oauth}) as app:
            steps = ended(start(f"{app}/w"), "Failed")
    equal(failures(steps), {"Unknown": "TokenRequestFailed", "Second": "Unauthorized"}, "failed steps")
    paths = ("/basic", "/raw", "/client", "/unknown", "/identity")
    sent = [request.headers["authorization"] for path in paths for request in server.at(path)]
    tokens = [f"Bearer s3cret-{number}" for number in (3, 1, 1, 2)]
    equal(sent, [f"Basic {base64.b64encode(b'a:s3cret').decode()}", "Key s3cret", *tokens], "credentials")
    form = dict(urllib.parse.parse_qsl(server.at("/token")[0].body.decode()))
    wanted = {"client_id": "hub", "client_secret": "s3cret&", "scope": "api://erp/.default"}
    equal(form, {"grant_type": "client_credentials", **wanted}, "the token request")
    assert "s3cret" not in json.dumps(steps), steps


@case("workflows.connectors.mail")
def mail() -> None:
    """Three connectors over the three kinds of encryption, and the ways in which a mail fails."""
    starttls, tls, plain = (MailServer(security) for security in ("starttls", "tls", "none"))
    connections = {
        "office365": starttls.connection,
        "sendgrid": tls.connection,
        "Smtp": plain.connection,
        "downgraded": {**plain.connection, "security": "starttls"},
        "untrusted": {**starttls.connection, "authority": server_certificate()[1]},
        "locked": {**starttls.connection, "password": "wrong"},
    }
    full = {
        "To": "a@example.com;b@example.com",
        "Cc": "c@example.com",
        "Bcc": "d@example.com",
        "Subject": "95 °C",
        "Body": "<p>Too <b>hot</b></p>",
        "Importance": "High",
        "Attachments": [{"Name": "log.bin", "ContentBytes": "/wA="}],
    }
    grid = {"to": "busy@example.com", "from": "grid@example.com", "subject": "s", "body": "<b>", "ishtml": False}
    definition = parallel(
        Office=managed("office365", "/v2/Mail", body=full),
        Grid=managed("sendgrid", "/api/mail.send.json", body=grid, retryPolicy=ONE_RETRY),
        BuiltIn=built_in("Smtp", "sendEmail", to="e@example.com", subject="built in", body="text"),
        Unknown=managed("office365", "/Mail", body={"To": "unknown@example.com"}),
        Locked=managed("locked", "/v2/Mail", body=full, retryPolicy=NO_RETRY),
        Downgraded=managed("downgraded", "/v2/Mail", body=full, retryPolicy=NO_RETRY),
        Untrusted=managed("untrusted", "/v2/Mail", body=full, retryPolicy=NO_RETRY),
    )
    with deployed({"w": definition}, connections=connections) as app:
        run = start(f"{app}/w")
        steps = ended(run, "Failed")
        assert MAIL_PASSWORD not in json.dumps([show(run), expect("GET", f"/workflows/{app}")])
    reasons = {"Unknown": "no such user", "Locked": "535", "Downgraded": "STARTTLS", "Untrusted": "certificate"}
    equal(set(failures(steps)), set(reasons), f"failed steps of {steps}")
    for name, reason in reasons.items():
        assert reason in steps[name]["error"]["message"] and not steps[name].get("retryHistory"), steps[name]
    message = starttls.mails.next("the mail of Office 365")
    equal(message["X-Recipients"].split(), [f"{name}@example.com" for name in "abcd"], "recipients")
    headers = [message[name] for name in ("From", "Subject", "Importance", "Bcc")]
    equal(headers, ["Plant <plant@example.com>", "95 °C", "high", None], "headers")
    texts = [message.get_body([kind]).get_content().strip() for kind in ("html", "plain")]
    equal(texts, [full["Body"], "Too hot"], "texts")
    files = [(part.get_filename(), part.get_content()) for part in message.iter_attachments()]
    equal(files, [("log.bin", b"\xff\0")], "attachments")
    message = tls.mails.next("the mail of SendGrid")
    equal((message["From"], message.get_content_type()), ("grid@example.com", "text/plain"), "sender and type")
    equal(message["Message-ID"], tls.deferred[0]["Message-ID"], "the ID of a repeated mail")
    equal(plain.mails.next("the mail of the built-in connector")["Subject"], "built in", "the subject")
    assert all(server.mails.empty() for server in (starttls, tls, plain))


@case("workflows.connectors.chat")
def chat() -> None:
    """Each service gets its own format, and a channel gets its own webhook."""
    teams = {"recipient": {"groupId": "g", "channelId": "19:a"}, "messageBody": "<p>Too <b>hot</b></p>"}
    definition = chain(
        Slack=managed("chat", "/chat.postMessage", queries={"channel": "#ops", "text": "Too hot"}),
        Teams=managed("chat", "/beta/teams/conversation/message/poster/Flow bot/location/Channel", body=teams),
    )
    with web_server({}) as server:
        connection = {"kind": "chat", "url": f"{server.url}/all", "channels": {"ops": f"{server.url}/ops"}}
        with deployed({"w": definition}, connections={"chat": connection}) as app:
            assert server.url not in json.dumps(ended(start(f"{app}/w")))
    equal([request.json() for request in server.at("/ops")], [{"text": "Too hot"}], "Slack")
    equal(server.at("/all")[0].json()["attachments"][0]["content"]["body"][0]["text"], "Too hot", "Teams")


@case("workflows.connectors.forwarding")
def forwarding() -> None:
    """A trigger, actions and a webhook action of connectors that the hub doesn't have."""
    definition = chain(
        {**managed("files", "/onnewfile", "get"), "recurrence": {"frequency": "Minute", "interval": 1}},
        Query=managed("sql", "/v2/datasets/a,b/query/sql", queries={"top": 1}, body={"query": "@triggerBody().q"}),
        BuiltIn=built_in("sql", "executeQuery", query="@body('Query').value"),
        Ask=managed("sql", "/ask/$subscriptions", body={}),
    )
    with web_server({"/sql": [(200, {}, {"value": 7})]}) as server:
        sql = {"kind": "url", "url": f"{server.url}/sql?code=1", "headers": {"X-Key": "k"}}
        with deployed({"w": definition}, connections={"sql": sql, "files": {"kind": "request"}}) as app:
            run = call(trigger_url(f"{app}/w"), {"q": "SELECT 7"})["headers"]["x-ms-workflow-run-id"]
            until("the subscription", lambda: len(server.requests) >= 3)
            query, other, subscription = server.requests
            assert call(subscription.json()["callbackUrl"], {"answer": 42})["status"] < 300
            equal(ended(run)["Ask"]["outputs"]["body"], {"answer": 42}, "the callback")
            run = start(f"{app}/w", {"q": "SELECT 7"})
            until("the second subscription", lambda: len(server.requests) >= 6)
            expect("POST", f"/workflows/{app}/w/runs/{run}/cancel")
            equal(call(server.requests[5].json()["callbackUrl"], {})["status"], 409, "a callback after cancelling")
    equal((query.method, query.query, query.headers["x-key"]), ("POST", "code=1", "k"), "the request")
    wanted = {"connection": "sql", "method": "post", "path": "/v2/datasets/a,b/query/sql", "queries": {"top": 1}}
    equal(query.json(), {**wanted, "body": {"query": "SELECT 7"}}, "a managed operation")
    equal(other.json(), {"connection": "sql", "operationId": "executeQuery", "parameters": {"query": 7}}, "built-in")


@case("workflows.connectors.unsubscribe")
def unsubscribe() -> None:
    """A cancelled `HttpWebhook` withdraws its subscription."""
    with web_server({}) as server:
        inputs = {
            name: {"method": "POST", "uri": f"{server.url}/{name}", "body": "@listCallbackUrl()"}
            for name in ("subscribe", "unsubscribe")
        }
        with deployed({"w": chain(Wait={"type": "HttpWebhook", "inputs": inputs})}) as app:
            run = start(f"{app}/w")
            [first] = until("the subscription", lambda: server.at("/subscribe"))
            expect("POST", f"/workflows/{app}/w/runs/{run}/cancel")
            [last] = until("the end of the subscription", lambda: server.at("/unsubscribe"))
    assert first.body == last.body and run in first.body.decode(), (first, last)


@case("workflows.connectors.functions", "tiers/python")
def functions() -> None:
    """A function that needs a key is called by its ID and through a connection, and serves a forwarded connector."""
    folder = pathlib.Path(__file__).parent.parent / "functions" / "apps" / "python_connector"
    runner.functions(arguments=["deploy", str(folder), "--app", "connector"])
    site = "/subscriptions/s/resourceGroups/g/providers/Microsoft.Web/sites/connector"

    def function(target: Json, **inputs: Any) -> Json:
        return {"type": "Function", "inputs": {"function": target, **inputs}}

    definition = chain(
        ById=function({"id": f"{site}/functions/describe"}, method="PUT", queries={"a": "b c"}, body=[1]),
        ByConnection=function({"connectionName": "describe"}, body=[2]),
        Sql=managed("sql", "/v2/datasets/a,b/query/sql", body={"query": "SELECT 6 * 7 AS answer"}),
    )
    missing = source({"w": chain(Missing=function({"id": f"{site}/functions/missing"}))})
    connections = {name: {"kind": "function", "app": "connector", "function": name} for name in ("describe", "sql")}
    with deployed({"w": definition}, connections=connections) as app:
        try:
            refusal = runner.rest(method="PUT", path="/workflows/missing", body=missing)
            steps = ended(start(f"{app}/w"), "Succeeded")
        finally:
            runner.functions(arguments=["delete", "connector", "--yes"])
        until("the function is gone", lambda: call("/apps/connector/api/describe", method="GET")["status"] == 404)
        equal(failures(ended(start(f"{app}/w"), "Failed"))["ById"], "NotFound", "the call of a deleted function")
    assert refusal["status"] == 400 and "connector/missing is not deployed" in refusal["body"], refusal
    equal(steps["ById"]["outputs"]["body"], ["PUT", {"a": "b c"}, [1]], "by ID")
    equal(steps["ByConnection"]["outputs"]["body"], ["POST", {}, [2]], "by connection")
    equal(steps["Sql"]["outputs"]["body"], {"ResultSets": {"Table1": [{"answer": 42}]}}, "forwarded")


main()
