"""Generates the OpenAPI description from the routes and their declared types."""

import inspect
import re
import typing
from collections.abc import Sequence
from typing import Any

import msgspec
from starlette.responses import Response

from distlog.base.version import __version__
from distlog.server.http.routing import BYTES, EVENTS, JSON, Download, EventStream, Route
from distlog.server.http.schemas import Error, Record

REFERENCE = "#/components/schemas/{name}"


def describe_api(routes: Sequence[Route]) -> dict[str, Any]:
    """Return the description, in OpenAPI 3.1."""
    declared = [route.types.get(name) for route in routes for name in ("query", "body", "return")]
    declared += [each for kind in declared for each in typing.get_args(kind)]
    structs = [each for each in declared if isinstance(each, msgspec.StructMeta)]
    _, schemas = msgspec.json.schema_components([Error, Record, *structs], ref_template=REFERENCE)
    paths: dict[str, dict[str, Any]] = {}
    for route in routes:
        paths.setdefault(route.path, {})[route.method.lower()] = _operation(route, schemas)
    # Queries appear only as parameters.
    for query in filter(None, (route.types.get("query") for route in routes)):
        schemas.pop(query.__name__, None)
    return {
        "openapi": "3.1.0",
        "info": {"title": "distlog", "version": __version__},
        "paths": paths,
        # A cluster without users needs no login.
        "security": [{}, {"password": []}, {"token": []}, {"certificate": []}],
        "components": {
            "schemas": schemas,
            "securitySchemes": {
                "password": {"type": "http", "scheme": "basic"},
                "token": {"type": "http", "scheme": "bearer", "bearerFormat": "JWT"},
                "certificate": {"type": "mutualTLS"},
            },
        },
    }


def _operation(route: Route, schemas: dict[str, Any]) -> dict[str, Any]:
    summary, _, description = (inspect.getdoc(route.handler) or "").partition("\n\n")
    operation: dict[str, Any] = {
        "operationId": route.handler.__name__,
        "summary": summary,
        "description": description,
        "parameters": _parameters(route, schemas),
        "responses": {
            str(route.status): {"description": "Done.", **_content(route.types["return"])},
            "431": {"description": "The head is too large.", "content": {"text/plain": {}}},
            "default": {"description": "Refused or failed.", **_content(Error)},
        },
    }
    if body := route.types.get("body"):
        operation["requestBody"] = {"required": body is not bytes, **_content(body)}
    return operation


def _parameters(route: Route, schemas: dict[str, Any]) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = [
        {"name": name, "in": "path", "required": True, "schema": {"type": "string", "minLength": 1}}
        for name in re.findall(r"{(\w+)}", route.path)
    ]
    found += [
        {"name": name, "in": "header", "description": text, "schema": {"type": "string"}}
        for name, text in route.headers.items()
    ]
    if query := route.types.get("query"):
        fields = schemas[query.__name__]
        found += [
            {"name": name, "in": "query", "required": name in fields["required"], "schema": schema}
            for name, schema in fields["properties"].items()
        ]
    return found


def _content(kind: Any) -> dict[str, Any]:
    if kind is type(None):
        return {}
    if kind in (bytes, Response, Download):
        return {"content": {BYTES: {}}}
    if kinds := typing.get_args(kind):
        choices = [{"$ref": REFERENCE.format(name=each.__name__)} for each in kinds]
        return {"content": {JSON: {"schema": {"anyOf": choices}}}}
    if kind is EventStream:
        return {"content": {EVENTS: {"schema": {"type": "string"}}}}
    schema = {"$ref": REFERENCE.format(name=kind.__name__)}
    return {"content": {JSON: {"schema": schema if kind is not dict else {"type": "object"}}}}
