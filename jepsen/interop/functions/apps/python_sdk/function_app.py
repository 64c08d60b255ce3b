"""Calls its own hub with the service SDK, without any set-up of certificates or of the network."""

import os
import socket

import azure.functions as func
from azure.iot.hub import IoTHubRegistryManager

app = func.FunctionApp(http_auth_level=func.AuthLevel.ANONYMOUS)


@app.route(route="note/{device}")
def note(req: func.HttpRequest) -> str:
    registry = IoTHubRegistryManager.from_connection_string(os.environ["SERVICE"])
    return registry.get_twin(req.route_params["device"]).tags["note"]


@app.route(route="connect/{port}")
def connect(req: func.HttpRequest) -> str:
    try:
        socket.create_connection(("127.0.0.1", int(req.route_params["port"]))).close()
    except OSError as error:
        return str(error)
    return "connected"
