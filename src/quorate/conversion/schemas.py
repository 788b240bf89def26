"""Converts the registered schemas of the user's object code, and names the classes whose types are refused today."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from copy import deepcopy
from typing import Any, Final

import msgspec

from quorate.common.docs_links import docs_link
from quorate.conversion.source import Source

_DISTINCT_IN_JSON: Final = frozenset({"None", "bool", "int", "float", "Literal", "Any", "JsonValue"})


def convert_schema(text: str) -> tuple[str, str]:
    """Return a schema's digest and JSON. Unchanged code usually has that digest today, and so keeps its number."""
    schema = msgspec.json.decode(text)
    classes, functions = schema["classes"], schema["functions"]
    states = {
        name: {**state, "layout": _without_defaults(state["layout"])} if state["version"] else state
        for name, state in classes.items()
    }
    calls = {
        part: [_without_defaults(each) for each in (functions[part], schema["results"][part])] for part in functions
    }
    structure = schema["digest"] = _hash((states, calls, schema.get("disabled", [])))
    signatures = {part: msgspec.json.encode(layout["records"], order="sorted") for part, layout in functions.items()}
    for state in classes.values():
        if any(record.get("tracks_unset") for record in state["layout"]["records"].values()):
            state["aliases"] = {}  # Those of its pydantic models were not recorded.
    return f"{_hash((structure, signatures))}.{structure}", msgspec.json.encode(schema).decode()


def _hash(value: object) -> str:
    return hashlib.sha256(msgspec.json.encode(value, order="sorted")).hexdigest()[:32]


def _without_defaults(layout: dict[str, Any]) -> dict[str, Any]:
    layout = deepcopy(layout)
    for record in layout["records"].values():
        for field in record.get("fields", {}).values():
            if field[3] or field[2] == "varying":
                field[2:] = "constant", ""
    return layout


def report_refused_types(text: str, source: Source) -> None:
    """Name the stored fields that a node will refuse. A schema does not show other causes, such as serializers."""
    schema = msgspec.json.decode(text)
    for name, state in schema["classes"].items():
        records, is_readable = state["layout"]["records"], [name, "read"] not in schema.get("disabled", [])
        for record_name, record in records.items():
            for field_name, field in record.get("fields", {}).items():
                if problem := next(_problems(field[1], records, is_readable), None):
                    source.report(
                        f"objects: {record_name or state['layout']['name']}.{field_name} of /{name} holds {problem}. "
                        "The objects are kept, but a node starts only once you have changed the class "
                        f"({docs_link('guides/object-values.md')})"
                    )


def _problems(hint: list[Any], records: dict[str, Any], is_readable: bool) -> Iterator[str]:
    name, args, _ = hint
    if name in ("SecretStr", "SecretBytes") and is_readable:
        yield "a secret, which needs allow_read=False"
    kinds = {_json_kind(member, records) for member in args} if name == "|" else set()
    if len(kinds) > len(dict(kinds)):
        yield "a union whose members JSON cannot tell apart"
    if (
        name.lower().endswith(("dict", "mapping", "counter"))
        and args
        and args[0][0] == "|"
        and ["str", [], []] in args[0][1]
    ):
        yield "dict keys of several types"
    for arg in args:
        yield from _problems(arg, records, is_readable)


def _json_kind(hint: list[Any], records: dict[str, Any]) -> tuple[str, str]:
    """Return the JSON type of a union's member, and its name unless its values identify it."""
    name, args, _ = hint
    if (record := records.get(name)) is None:
        if args and name != "Literal":
            return "object" if name.lower().endswith(("dict", "mapping", "counter")) else "array", name
        return name if name in _DISTINCT_IN_JSON else "string", name
    if members := [*record.get("members", {}).values()]:
        return "string" if members[0].startswith('"') else "int", ""
    fields = record.get("fields", {}).values()
    is_tagged = "tag" in record or any(field[1][0] == "Literal" for field in fields)
    return "array" if any(type(field[0]) is int for field in fields) else "object", "" if is_tagged else name
