"""Durable Functions for `functions/durable.js`. `node_durable` has the same functions."""

import json
import os
import time
from collections.abc import Generator
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import azure.durable_functions as df
import azure.functions as func

app = df.DFApp(http_auth_level=func.AuthLevel.ANONYMOUS)
Steps = Generator[Any, Any, Any]


@app.route(route="client/{operation}")
@app.durable_client_input(client_name="client")
async def manage(req: func.HttpRequest, client: df.DurableOrchestrationClient) -> func.HttpResponse:
    """Calls one method of the client."""
    body = req.get_json()
    instance = body.get("id")
    result = None
    match req.route_params["operation"]:
        case "start":
            instance = await client.start_new(body["name"], instance, body.get("input"))
            return client.create_check_status_response(req, instance)
        case "status":
            result = (await client.get_status(instance)).to_json().get("runtimeStatus")
        case "raise":
            await client.raise_event(instance, body["name"], body["input"])
        case "terminate" | "suspend" | "resume" as method:
            await getattr(client, method)(instance, "by hand")
        case "purge":
            result = (await client.purge_instance_history(instance)).instances_deleted
        case "suspended":
            found = await client.get_status_by(datetime.min, datetime.max, [df.OrchestrationRuntimeStatus.Suspended])
            result = [status.instance_id for status in found]
    return func.HttpResponse(json.dumps(result))


@app.activity_trigger(input_name="value")
def echo(value: Any) -> Any:
    return value


@app.activity_trigger(input_name="job")
def work(job: dict, context: func.Context) -> int:
    """Adds a line to `trace`, waits for the file `gate`, and fails the first `failures` times."""
    trace = Path(job["trace"])
    with trace.open("a") as file:
        file.write(f"{os.getppid()} {context.invocation_id}\n")
    while "gate" in job and not Path(job["gate"]).exists():
        time.sleep(0.05)
    attempt = len(trace.read_text().splitlines())
    if attempt <= job.get("failures", 0):
        raise ValueError(f"attempt {attempt} broke")
    return attempt


@app.activity_trigger(input_name="device")
@app.generic_output_binding(arg_name="twin", type="twin", deviceId="{device}")
def tag(device: str, twin: func.Out[str]) -> str:
    twin.set(json.dumps({"tags": {"durable": True}}))
    return device


@app.orchestration_trigger(context_name="context")
def fan_out(context: df.DurableOrchestrationContext) -> Steps:
    tasks = [context.call_activity("echo", value) for value in context.get_input()["values"]]
    yield context.task_any(tasks)
    values = yield context.task_all(tasks)
    return (yield context.call_activity("echo", values))


@app.orchestration_trigger(context_name="context")
def chain(context: df.DurableOrchestrationContext) -> Steps:
    """Takes the steps of its input one after the other. A step that fails with `caught` has its error as its result."""
    results = []
    for step in context.get_input()["steps"]:
        try:
            results.append((yield task_of(context, step)))
        except Exception as error:
            if not step.get("caught"):
                raise
            results.append(str(error))
    return results


def task_of(context: df.DurableOrchestrationContext, step: dict[str, Any]) -> Any:
    value = step.get("input")
    match step:
        case {"all": steps}:
            return context.task_all([task_of(context, one) for one in steps])
        case {"activity": name, "attempts": attempts}:
            return context.call_activity_with_retry(name, df.RetryOptions(10, attempts), value)
        case {"activity": name}:
            return context.call_activity(name, value)
        case {"child": name, "attempts": attempts}:
            return context.call_sub_orchestrator_with_retry(name, df.RetryOptions(10, attempts), value, step["id"])
        case {"child": name}:
            return context.call_sub_orchestrator(name, value, step.get("id"))
        case {"event": name}:
            return context.wait_for_external_event(name)
        case {"url": url}:
            return context.call_http("POST", url, value, {"x-token": "t"})
        case _:
            return context.call_entity(df.EntityId(step["entity"], "key"), "get")


@app.orchestration_trigger(context_name="context")
def approval(context: df.DurableOrchestrationContext) -> Steps:
    deadline = context.current_utc_datetime + timedelta(milliseconds=context.get_input()["ms"])
    timer, answer = context.create_timer(deadline), context.wait_for_external_event("answer")
    context.set_custom_status("asking")
    if (yield context.task_any([timer, answer])) == timer:
        return {"expired": context.current_utc_datetime >= deadline}
    timer.cancel()
    return (yield context.call_activity("echo", answer.result))


@app.orchestration_trigger(context_name="context")
def collect(context: df.DurableOrchestrationContext) -> Steps:
    items = [*context.get_input()["items"], int((yield context.wait_for_external_event("item")))]
    if len(items) < 3:
        context.continue_as_new({"items": items})
    return items
