"""An HTTP client that checks every request and response against the OpenAPI description that the node serves.

The schema check is stricter than JSON Schema: an object with `properties` may have no other fields unless it has
`additionalProperties`, so that an undocumented field fails. An unknown keyword fails too.
"""

import http.client
import json
import ssl
import time
import urllib.parse
from dataclasses import dataclass
from typing import Any

from kit import WAIT_S, hub, runner

TYPES: dict[str, tuple[type, ...]] = {
    "object": (dict,),
    "array": (list,),
    "string": (str,),
    "integer": (int,),
    "number": (int, float),
    "boolean": (bool,),
    "null": (type(None),),
}
CHECKED = {"$ref", "anyOf", "type", "enum", "required", "properties", "additionalProperties", "items"}
LIMITS = {"minimum", "maximum", "maxItems", "maxProperties"}
ANNOTATIONS = {
    "title",
    "description",
    "default",
    "format",
    "readOnly",
    "writeOnly",
    "contentMediaType",
    "propertyNames",
    "x-order",
    "x-restriction",
}


@dataclass
class Response:
    """A response. `body` is parsed if it is JSON."""

    status: int
    headers: dict[str, str]
    body: Any


def send(method: str, target: str, body: bytes | None, headers: dict[str, str]) -> Response:
    """Sends one request. Of an endless stream, it reads only the first line."""
    context = ssl.create_default_context(cafile=hub()["authority"])
    connection = http.client.HTTPSConnection("localhost", timeout=WAIT_S, context=context)
    try:
        connection.request(method, target, body, headers)
        response = connection.getresponse()
        found = {name.lower(): value for name, value in response.getheaders()}
        media = media_type(found)
        data = response.readline() if media == "application/x-ndjson" else response.read()
        return Response(
            response.status, found, json.loads(data) if data and media.endswith(("/json", ".json")) else data
        )
    finally:
        connection.close()


def media_type(headers: dict[str, str]) -> str:
    """The content type without its parameters."""
    return headers.get("content-type", "").split(";")[0]


def limit_errors(value: Any, schema: dict[str, Any], where: str) -> list[str]:
    """Checks `minimum`, `maximum`, `maxItems` and `maxProperties`."""
    size = len(value) if isinstance(value, (list, dict)) else value
    if not isinstance(size, (int, float)):
        return []
    highest = min((schema[word] for word in LIMITS - {"minimum"} if word in schema), default=size)
    return [] if schema.get("minimum", size) <= size <= highest else [f"{where}: {size} is out of range"]


class Api:
    """Calls operations, and remembers which of them have succeeded."""

    def __init__(self) -> None:
        self.document: dict[str, Any] = send("GET", "/openapi.json", None, {}).body
        self.succeeded: set[str] = set()
        parts = dict(part.split("=", 1) for part in hub()["connectionStrings"]["iothubowner"].split(";"))
        expiry = int(time.time()) + 3600
        self.owner: str = runner.token(
            resource=parts["HostName"], key=parts["SharedAccessKey"], expiry=expiry, policy="iothubowner"
        )

    def operations(self) -> dict[str, dict[str, Any]]:
        """All operations, by method and path."""
        paths = self.document["paths"]
        return {f"{method.upper()} {path}": operation for path in paths for method, operation in paths[path].items()}

    def call(self, name: str, status: int, *arguments: str, body: Any = None, **options: Any) -> Response:
        """Calls the operation `name`, which must respond with `status`. `arguments` fill the path's parameters.

        The options are `query`, `headers` and `token`.
        """
        operation = self.operations()[name]
        method, path = name.split(" ")
        values = iter(arguments)
        path = "/".join(urllib.parse.quote(next(values)) if part.startswith("{") else part for part in path.split("/"))
        headers = {key.lower(): value for key, value in options.get("headers", {}).items()}
        query = options.get("query", {})
        declared = {self.resolve(parameter)["name"].lower() for parameter in operation.get("parameters", [])}
        undeclared = ({*headers, *map(str.lower, query)} - declared) - {"content-type"}
        assert not undeclared, f"{name}: {undeclared} are not described"
        if body is not None:
            headers.setdefault(
                "content-type", "application/octet-stream" if isinstance(body, bytes) else "application/json"
            )
            if status < 400:
                self.check_content(operation["requestBody"], media_type(headers), body, f"request of {name}")
            body = body if isinstance(body, bytes) else json.dumps(body).encode()
        if token := options.get("token", self.owner):
            headers["authorization"] = token
        if "api-version" in declared:
            query = {"api-version": "2021-04-12", **query}
        text = "&".join(
            filter(None, [options.get("signature"), urllib.parse.urlencode(query, quote_via=urllib.parse.quote)])
        )
        response = send(method, f"{path}?{text}" if text else path, body, headers)
        assert response.status == status, f"{name}: wanted {status}, found {response}"
        self.check_response(name, operation, response)
        return response

    def check_response(self, name: str, operation: dict[str, Any], response: Response) -> None:
        """Checks the status, the headers and the body."""
        responses = operation["responses"]
        described = responses.get(str(response.status)) or (response.status >= 400 and responses["default"])
        assert described, f"{name}: the status {response.status} is not described"
        described = self.resolve(described)
        if response.body != b"":
            self.check_content(described, media_type(response.headers), response.body, f"response of {name}")
        if response.status < 400:
            assert ("content" in described) == (response.body != b""), f"{name}: the described body is missing"
            missing = [header for header in described.get("headers", {}) if header.lower() not in response.headers]
            assert not missing, f"{name}: the described headers {missing} are missing"
            self.succeeded.add(name)

    def check_content(self, described: dict[str, Any], media: str, body: Any, where: str) -> None:
        """Checks a body against the schema of its media type."""
        content = described.get("content", {})
        assert media in content or "*/*" in content, f"{where}: the media type {media!r} is not described"
        errors = self.errors(body, content.get(media, {}).get("schema", {}), where)
        assert not errors, "; ".join(errors)

    def resolve(self, item: dict[str, Any]) -> dict[str, Any]:
        """Follows a reference, if `item` is a reference."""
        if "$ref" not in item:
            return item
        _, _, section, name = item["$ref"].split("/")
        return self.document["components"][section][name]

    def errors(self, value: Any, schema: dict[str, Any], where: str) -> list[str]:
        """Lists the ways in which a value differs from a schema."""
        schema = self.resolve(schema)
        unknown = set(schema) - CHECKED - LIMITS - ANNOTATIONS
        assert not unknown, f"{where}: the keywords {unknown} can't be checked"
        if "anyOf" in schema:
            return min((self.errors(value, choice, where) for choice in schema["anyOf"]), key=len)
        names = schema.get("type", list(TYPES))
        if not isinstance(value, bytes) and not any(type(value) in TYPES[name] for name in TYPES if name in names):
            return [f"{where}: {value!r} is not of type {names}"]
        if "enum" in schema and value not in schema["enum"]:
            return [f"{where}: {value!r} is not among {schema['enum']}"]
        found = limit_errors(value, schema, where)
        if isinstance(value, list):
            found += [error for item in value for error in self.errors(item, schema.get("items", {}), f"{where}[]")]
        if isinstance(value, dict):
            found += self.field_errors(value, schema, where)
        return found

    def field_errors(self, value: dict[str, Any], schema: dict[str, Any], where: str) -> list[str]:
        """Checks the fields of an object."""
        found = [f"{where}.{name} is missing" for name in schema.get("required", []) if name not in value]
        others = schema.get("additionalProperties", "properties" not in schema)
        for name, field in value.items():
            described = schema.get("properties", {}).get(name, others)
            if described is False:
                found.append(f"{where}.{name} is not described")
            elif described is not True:
                found += self.errors(field, described, f"{where}.{name}")
        return found
