import json
import logging
from pathlib import Path

import azure.functions as func

app = func.FunctionApp()


# A message that still fails after these retries becomes a dead letter.
@app.retry(strategy="fixed_delay", max_retry_count="2", delay_interval="00:00:01")
@app.event_hub_message_trigger(arg_name="event", event_hub_name="messages/events", connection="Hub")
@app.generic_output_binding(arg_name="browsers", type="signalR", hubName="readings")
def telemetry(event: func.EventHubEvent, browsers: func.Out[str]) -> None:
    """Sends each telemetry message to all connected browsers."""
    device = (event.iothub_metadata or {}).get("connection-device-id")
    body = event.get_body().decode(errors="replace")
    logging.info("%s sent %s", device, body)
    browsers.set(json.dumps({"target": "reading", "arguments": [{"deviceId": device, "body": body}]}))


@app.timer_trigger(arg_name="timer", schedule="0 0 * * * *")
def hourly(timer: func.TimerRequest) -> None:
    logging.info("the timer has fired")


@app.route(route="negotiate", methods=["POST"], auth_level=func.AuthLevel.FUNCTION)
@app.generic_input_binding(arg_name="info", type="signalRConnectionInfo", hubName="readings")
def negotiate(req: func.HttpRequest, info) -> func.HttpResponse:
    """Gives a browser access to the telemetry of all devices."""
    return func.HttpResponse(info, mimetype="application/json")


@app.route(route="page", methods=["GET"], auth_level=func.AuthLevel.ANONYMOUS)
def page(req: func.HttpRequest) -> func.HttpResponse:
    return func.HttpResponse(Path(__file__).with_name("index.html").read_bytes(), mimetype="text/html")
