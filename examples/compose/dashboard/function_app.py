"""An Azure Functions app that checks temperatures, sends them to browsers through SignalR, and serves the page."""

import json
import os
from pathlib import Path
from urllib.parse import urlsplit

import azure.functions as func

app = func.FunctionApp(http_auth_level=func.AuthLevel.ANONYMOUS)
LIMIT = float(os.environ["TEMPERATURE_LIMIT"])
FILES = {"index.html": "text/html", "dashboard.js": "text/javascript"}


@app.event_hub_message_trigger(arg_name="event", event_hub_name="messages/events", connection="Hub")
@app.generic_output_binding(arg_name="browsers", type="signalR", hubName="fleet")
def check_temperature(event: func.EventHubEvent, browsers: func.Out[str]) -> None:
    """Compares a temperature with the limit, and sends the result to all browsers. Ignores other messages."""
    try:
        temperature = float(json.loads(event.get_body())["temperature"])
    except (ValueError, KeyError, TypeError):
        return
    device = event.iothub_metadata["connection-device-id"]
    reading = {"device": device, "temperature": temperature, "limit": LIMIT, "alarm": temperature > LIMIT}
    browsers.set(json.dumps({"target": "reading", "arguments": [reading]}))


@app.route(route="negotiate", methods=["POST"])
@app.generic_input_binding(arg_name="info", type="signalRConnectionInfo", hubName="fleet")
def negotiate(req: func.HttpRequest, info: str) -> func.HttpResponse:
    """Gives a browser the URL of the SignalR hub and an access token."""
    # The binding's URL uses HTTPS, but your browser doesn't trust the hub's CA. So stay on the page's own port.
    answer = {**json.loads(info), "url": f"http://{urlsplit(req.url).netloc}/client/?hub=fleet"}
    return func.HttpResponse(json.dumps(answer), mimetype="application/json")


@app.route(route="{name}", methods=["GET"])
def page(req: func.HttpRequest) -> func.HttpResponse:
    """Serves the page and its script."""
    name = req.route_params["name"]
    if name not in FILES:
        return func.HttpResponse(status_code=404)
    return func.HttpResponse(Path(__file__).with_name(name).read_bytes(), mimetype=FILES[name])
