"""Functions that workflows call. `sql` serves the query action of the SQL Server connector from SQLite."""

import contextlib
import json
import sqlite3

import azure.functions as func

app = func.FunctionApp(http_auth_level=func.AuthLevel.FUNCTION)


@app.route(route="sql")
def sql(req: func.HttpRequest) -> func.HttpResponse:
    operation = req.get_json()
    if not operation["path"].endswith("/query/sql"):
        return func.HttpResponse("only queries are supported", status_code=400)
    with contextlib.closing(sqlite3.connect(":memory:")) as database:
        database.row_factory = sqlite3.Row
        rows = [dict(row) for row in database.execute(operation["body"]["query"])]
    return func.HttpResponse(json.dumps({"ResultSets": {"Table1": rows}}), mimetype="application/json")


@app.route(route="describe")
def describe(req: func.HttpRequest) -> func.HttpResponse:
    return func.HttpResponse(json.dumps([req.method, dict(req.params), req.get_json()]), mimetype="application/json")
