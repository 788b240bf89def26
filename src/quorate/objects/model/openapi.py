"""Generates an OpenAPI 3.1 document from the annotations and docstrings of user classes and transactions."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from types import MappingProxyType
from typing import Annotated, Any, Final

import msgspec

from quorate.crdt.datatypes import is_crdt
from quorate.objects.model.pydantic_json import json_schemas, needs_pydantic
from quorate.objects.model.reflection import DICT_SUBCLASSES, ObjectType, RemoteFunction, walk_types

_RESPONSE_HEADERS: Final = (
    ("quorate-token", "The session token, which includes that of the request. Send it unchanged with the next request"),
    ("quorate-shard", "In a sharded cluster, where to send requests for this key: `SHARD; leader=NODE; map=VERSION`"),
)

_EVENTUAL_ERRORS: Final = MappingProxyType(
    {
        "410": "`session_lost`: no replica has the writes that the token names. Start a new session",
        "503": "`unavailable`: too few replicas were reachable, or a quota is exhausted. Nothing was changed",
        "504": "`unknown`: a write may be stored, and will then reach all replicas. A retry could apply it twice",
    }
)


class Problem(msgspec.Struct):
    """An RFC 9457 error response. `code` is the error category, and `error` is the name of the exception class."""

    type: str
    title: str
    status: int
    detail: str
    code: str
    error: str
    shard: Annotated[int, msgspec.Meta(description="The shard that did not serve the request")] | msgspec.UnsetType = (
        msgspec.UNSET
    )


class Listed(msgspec.Struct):
    """The key, revision and state of one replicated object in the HTTP API's list response."""

    key: str
    revision: int
    state: Any


class Page(msgspec.Struct):
    """One page of the HTTP API's response that lists the objects of a class, in key order."""

    objects: list[Listed]
    next: str | None
    """The path of the next page, or None on the last page."""


def build_openapi(
    title: str, object_types: Mapping[str, ObjectType[Any]], transactions: Mapping[str, RemoteFunction]
) -> bytes:
    """Return the OpenAPI document as JSON. Raises `TypeError` if a declared type cannot be represented in JSON."""
    state_structs = {name: object_type.state_struct for name, object_type in object_types.items()}
    schemas = _SchemaRegistry([Problem, Page, *state_structs.values()])
    for object_type in object_types.values():
        for method, function in object_type.methods.items():
            schemas.add(function, f"{object_type.cls.__name__}.{method}")
    for name, function in transactions.items():
        schemas.add(function, name)
    schemas.build(object_types, state_structs)
    key_parameter = {"name": "key", "in": "path", "required": True, "schema": {"type": "string"}}
    page_parameters = [
        {
            "name": "after",
            "in": "query",
            "schema": {"type": "string"},
            "description": "List only objects whose keys sort after this key",
        },
        {"name": "limit", "in": "query", "schema": {"type": "integer", "minimum": 1, "maximum": 1000, "default": 100}},
    ]
    paths: dict[str, Any] = {}
    for name, object_type in object_types.items():
        tag = object_type.cls.__name__
        if "read" in object_type.disabled:
            # The defaults would reveal the state of every object that was never written.
            for field in schemas.resolve(state_structs[name]).get("properties", {}).values():
                field.pop("default", None)
        if "list" not in object_type.disabled:
            paths[f"/{name}"] = {
                "get": {**_operation(tag, f"List {tag}", schemas.get(Page)), "parameters": page_parameters}
            }
        operations = {}
        if "read" not in object_type.disabled:
            operations["get"] = _operation(tag, "Read", schemas.get(state_structs[name]))
        if "delete" not in object_type.disabled:
            existed_schema = {"type": "boolean", "description": "Whether the object existed"}
            operations["delete"] = _operation(tag, "Delete", existed_schema)
        if operations:
            paths[f"/{name}/{{key}}"] = {"parameters": [key_parameter], **operations}
        for method, function in object_type.methods.items():
            paths[f"/{name}/{{key}}/{method}"] = {
                "parameters": [key_parameter],
                "post": _call_operation(tag, method, function, schemas),
            }
    for path, item in paths.items():
        if object_types[path.split("/")[1]].is_eventual:
            for http_method in item.keys() - {"parameters"}:
                _describe_eventual_consistency(item[http_method])
    for name, function in transactions.items():
        paths[f"/{name}"] = {"post": _call_operation("Transactions", name, function, schemas)}
    headers = {name: {"description": text, "schema": {"type": "string"}} for name, text in _RESPONSE_HEADERS}
    document = {
        "openapi": "3.1.0",
        "info": {"title": title, "version": "1"},
        "paths": paths,
        "components": {"schemas": schemas.components, "headers": headers},
    }
    return msgspec.json.encode(document)


class _SchemaRegistry:
    """Generates the JSON schemas of user types for OpenAPI in one pass, so that they share components."""

    def __init__(self, types: list[Any]) -> None:
        self._types = types
        self._argument_types: list[Any] = []
        self._labels: dict[int, str] = {}
        self._schemas: dict[int, dict[str, Any]] = {}
        self.components: dict[str, Any] = {}

    def add(self, function: RemoteFunction, label: str) -> None:
        self._types += [function.arguments_struct, function.return_type]
        self._argument_types.append(function.arguments_struct)
        self._labels[id(function.return_type)] = f"the return type of {label}"
        self._labels[id(function.arguments_struct)] = label

    def build(self, object_types: Mapping[str, ObjectType[Any]], state_structs: Mapping[str, Any]) -> None:
        """Generate the schemas of all added types. Raises `TypeError`, naming the first type that has none."""
        pydantic_schemas: dict[type, dict[str, Any]] = {}

        def describe_custom_type(cls: type) -> dict[str, Any]:
            if needs_pydantic(cls):
                return pydantic_schemas.setdefault(cls, {"type": "object"})
            for name, object_type in object_types.items():
                if object_type.cls is cls:
                    return {"$ref": f"#/components/schemas/{state_structs[name].__name__}"}
            if cls in DICT_SUBCLASSES:
                return {"type": "object"}
            if is_crdt(cls):
                raise TypeError(f"declare a plain type, such as int or list[str], instead of crdt.{cls.__name__}")
            raise TypeError(f"{cls.__qualname__} is not a supported type")

        def generate(types: list[Any]) -> Any:
            template = "#/components/schemas/{name}"
            return msgspec.json.schema_components(types, schema_hook=describe_custom_type, ref_template=template)

        try:
            schemas, self.components = generate(self._types)
        except TypeError:
            for hint in self._types:
                try:
                    generate([hint])
                except TypeError as error:
                    label = self._labels.get(id(hint), getattr(hint, "__name__", str(hint)))
                    raise TypeError(f"{label} cannot be represented in JSON: {error}") from error
            raise
        if pydantic_schemas:  # The first pass has only collected these types.
            inputs = [*walk_types(self._argument_types, into_models=False)]
            outputs = {
                *walk_types([hint for hint in self._types if hint not in self._argument_types], into_models=False)
            }
            described, definitions = json_schemas([*pydantic_schemas], inputs, outputs, self.components.keys())
            pydantic_schemas.update(described)
            schemas, self.components = generate(self._types)
            self.components.update(definitions)
        self._schemas = {id(hint): schema for hint, schema in zip(self._types, schemas, strict=True)}

    def get(self, hint: Any) -> dict[str, Any]:
        return self._schemas[id(hint)]

    def resolve(self, hint: Any) -> dict[str, Any]:
        """Return the component that the schema of a Struct refers to."""
        component: dict[str, Any] = self.components[self.get(hint)["$ref"].rpartition("/")[2]]
        return component


def _call_operation(tag: str, name: str, function: RemoteFunction, schemas: _SchemaRegistry) -> dict[str, Any]:
    operation = _operation(tag, name, schemas.get(function.return_type))
    if doc := inspect.getdoc(function.run):
        operation["description"] = doc
    operation["requestBody"] = {"content": {"application/json": {"schema": schemas.get(function.arguments_struct)}}}
    return operation


def _describe_eventual_consistency(operation: dict[str, Any]) -> None:
    """Add the headers and errors of an eventually consistent class to one of its operations."""
    level = {
        "name": "quorate-consistency",
        "in": "header",
        "schema": {"type": "string", "enum": ["one", "session", "quorum", "all", "eventual"]},
        "description": "How many replicas of this eventually consistent class must respond. `eventual` means `one`. "
        "The default is `one`, or `session` if the request has a `quorate-token`",
    }
    token = {
        "name": "quorate-token",
        "in": "header",
        "schema": {"type": "string"},
        "description": "The token of the latest response. Except at level `one`, the request sees what it names",
    }
    operation["parameters"] = [*operation.get("parameters", ()), level, token]
    responses = operation["responses"]
    for status, description in _EVENTUAL_ERRORS.items():
        responses[status] = {**responses["default"], "description": description}


def _operation(tag: str, summary: str, response_schema: dict[str, Any]) -> dict[str, Any]:
    problem = {"application/problem+json": {"schema": {"$ref": "#/components/schemas/Problem"}}}
    headers = {name: {"$ref": f"#/components/headers/{name}"} for name, _ in _RESPONSE_HEADERS}
    return {
        "tags": [tag],
        "summary": summary,
        "responses": {
            "200": {
                "description": "Done",
                "headers": headers,
                "content": {"application/json": {"schema": response_schema}},
            },
            "default": {"description": "Nothing was changed, unless `code` is `unknown`", "content": problem},
        },
    }
