"""Uses every binding for storage, Cosmos DB and Event Grid. Cosmos DB has the property names of extension 3."""

import json
from typing import Any

import azure.functions as func

app = func.FunctionApp(http_auth_level=func.AuthLevel.ANONYMOUS)
STORAGE = "AzureWebJobsStorage"
COSMOS: dict[str, Any] = {
    "database_name": "plant",
    "collection_name": "read ings",
    "connection_string_setting": "Cosmos",
}


@app.blob_trigger("blob", "uploads/{name}", STORAGE)
@app.queue_output("$return", "jobs", STORAGE)
def upload(blob: func.InputStream) -> str:
    return f"{str(blob.name).removeprefix('uploads/')}: {blob.read().decode()}"


@app.queue_trigger("message", "jobs", STORAGE)
@app.table_output("$return", STORAGE, "jobs")
def job(message: func.QueueMessage) -> str:
    text = f"{message.get_body().decode()} ({message.dequeue_count})"
    return json.dumps({"PartitionKey": "jobs", "RowKey": message.id, "Text": text})


@app.queue_trigger("message", "notes", STORAGE)
@app.blob_output("$return", "notes/{rand-guid}.txt", STORAGE)
def note(message: func.QueueMessage) -> str:
    return f"{message.get_body().decode()} ({message.dequeue_count})"


@app.route("jobs/{id}")
@app.table_input("row", STORAGE, "jobs", partition_key="jobs", row_key="{id}")
def job_row(req: func.HttpRequest, row: str) -> str:
    return json.loads(row)["Text"]


@app.route("uploads/{name}")
@app.blob_input("text", "uploads/{name}", STORAGE)
def read(req: func.HttpRequest, text: str) -> str:
    return f"{req.route_params['name']}: {text}"


@app.event_grid_trigger("event")
@app.event_grid_output("seen", topic_endpoint_uri="TopicUri", topic_key_setting="TopicKey")
def grid(event: func.EventGridEvent, seen: func.Out[func.EventGridOutputEvent]) -> None:
    seen.set(
        func.EventGridOutputEvent(
            id=event.id,
            data=event.get_json(),
            subject=event.subject,
            event_type="Sample.Seen",
            event_time=event.event_time,
            data_version="1",
        )
    )


@app.route("save-documents")
@app.cosmos_db_output_v3("out", **COSMOS, create_if_not_exists=True, partition_key="/site")
def save_documents(req: func.HttpRequest, out: func.Out[func.DocumentList]) -> str:
    out.set(func.DocumentList(func.Document.from_dict(one) for one in req.get_json()))
    return "saved"


@app.route("document")
@app.cosmos_db_input_v3("found", **COSMOS, id="{id}", partition_key="{site}")
def document(req: func.HttpRequest, found: func.DocumentList) -> str:
    return found[0].to_json() if found else "null"


@app.route("documents")
@app.cosmos_db_input_v3("found", **COSMOS, sql_query="SELECT * FROM c WHERE c.site = {site}")
def documents(req: func.HttpRequest, found: func.DocumentList) -> str:
    return json.dumps([one.to_dict() for one in found])
