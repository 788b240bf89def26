"""OpenAPI 3.1 of a user's classes and transactions, from their annotations and docstrings."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from typing import Any

import msgspec

from quorate.objects.model.reflection import DICTS, Function, Kind


class Problem(msgspec.Struct):
    """RFC 9457.  `code` says what kind of problem it is; `error` is the name of the class that was raised."""

    type: str
    title: str
    status: int
    detail: str
    code: str
    error: str


class Listed(msgspec.Struct):
    """One object of a list."""

    key: str
    revision: int
    state: Any


class Page(msgspec.Struct):
    """Some objects of a class, by key."""

    objects: list[Listed]
    next: str | None
    """Path of the next page."""


def describe(title: str, kinds: Mapping[str, Kind[Any]], transactions: Mapping[str, Function]) -> bytes:
    """Raises TypeError where a type has no JSON form."""
    states = {name: kind.shape for name, kind in kinds.items()}
    schemas = _Schemas([Problem, Page, *states.values()])
    for kind in kinds.values():
        for method, its in kind.methods.items():
            schemas.add(its, f"{kind.made.__name__}.{method}")
    for name, its in transactions.items():
        schemas.add(its, name)
    schemas.build(kinds, states)
    key = {"name": "key", "in": "path", "required": True, "schema": {"type": "string"}}
    pages = [
        {"name": "after", "in": "query", "schema": {"type": "string"}, "description": "Only objects behind this key"},
        {"name": "limit", "in": "query", "schema": {"type": "integer", "minimum": 1, "maximum": 1000, "default": 100}},
    ]
    paths: dict[str, Any] = {}
    for name, kind in kinds.items():
        tag = kind.made.__name__
        if "read" in kind.disabled:
            # The defaults are the fields of every object that was never written.
            for field in schemas.resolve(states[name]).get("properties", {}).values():
                field.pop("default", None)
        if "list" not in kind.disabled:
            paths[f"/{name}"] = {"get": {**_operation(tag, f"List {tag}", schemas.of(Page)), "parameters": pages}}
        operations = {}
        if "read" not in kind.disabled:
            operations["get"] = _operation(tag, "Read", schemas.of(states[name]))
        if "delete" not in kind.disabled:
            existed = {"type": "boolean", "description": "Whether there was such an object"}
            operations["delete"] = _operation(tag, "Delete", existed)
        if operations:
            paths[f"/{name}/{{key}}"] = {"parameters": [key], **operations}
        for method, its in kind.methods.items():
            paths[f"/{name}/{{key}}/{method}"] = {
                "parameters": [key],
                "post": _call(tag, method, its, schemas),
            }
    for name, its in transactions.items():
        paths[f"/{name}"] = {"post": _call("Transactions", name, its, schemas)}
    document = {
        "openapi": "3.1.0",
        "info": {"title": title, "version": "1"},
        "paths": paths,
        "components": {"schemas": schemas.components},
    }
    return msgspec.json.encode(document)


class _Schemas:
    def __init__(self, types: list[Any]) -> None:
        self._types = types
        self._names: dict[int, str] = {}
        self._schemas: dict[int, dict[str, Any]] = {}
        self.components: dict[str, Any] = {}

    def add(self, function: Function, what: str) -> None:
        self._types += [function.shape, function.returns]
        self._names[id(function.returns)] = f"{what}: what it returns"
        self._names[id(function.shape)] = what

    def build(self, kinds: Mapping[str, Kind[Any]], states: Mapping[str, Any]) -> None:
        def describe_other(made: type) -> dict[str, Any]:
            for name, kind in kinds.items():
                if kind.made is made:
                    return {"$ref": f"#/components/schemas/{states[name].__name__}"}
            if made in DICTS:
                return {"type": "object"}
            raise TypeError(f"{made.__qualname__} is none of its types")

        def schemas_of(types: list[Any]) -> Any:
            template = "#/components/schemas/{name}"
            return msgspec.json.schema_components(types, schema_hook=describe_other, ref_template=template)

        try:
            found, self.components = schemas_of(self._types)
        except TypeError:
            for each in self._types:
                try:
                    schemas_of([each])
                except TypeError as error:
                    what = self._names.get(id(each), getattr(each, "__name__", str(each)))
                    raise TypeError(f"{what} has no JSON form: {error}") from error
            raise
        self._schemas = {id(each): schema for each, schema in zip(self._types, found, strict=True)}

    def of(self, each: Any) -> dict[str, Any]:
        return self._schemas[id(each)]

    def resolve(self, each: Any) -> dict[str, Any]:
        """Return the component that the schema of a Struct refers to."""
        component: dict[str, Any] = self.components[self.of(each)["$ref"].rpartition("/")[2]]
        return component


def _call(tag: str, name: str, function: Function, schemas: _Schemas) -> dict[str, Any]:
    operation = _operation(tag, name, schemas.of(function.returns))
    if doc := inspect.getdoc(function.run):
        operation["description"] = doc
    operation["requestBody"] = {"content": {"application/json": {"schema": schemas.of(function.shape)}}}
    return operation


def _operation(tag: str, summary: str, answer: dict[str, Any]) -> dict[str, Any]:
    problem = {"application/problem+json": {"schema": {"$ref": "#/components/schemas/Problem"}}}
    return {
        "tags": [tag],
        "summary": summary,
        "responses": {
            "200": {"description": "Done", "content": {"application/json": {"schema": answer}}},
            "default": {"description": "Nothing was changed, unless `code` is `unknown`", "content": problem},
        },
    }
