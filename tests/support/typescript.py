"""Generates TypeScript declarations for the JSON form of msgspec structs."""

from __future__ import annotations

import json
from types import ModuleType

import msgspec
from msgspec import inspect

SCALARS = {
    inspect.AnyType: "any",
    inspect.BoolType: "boolean",
    inspect.FloatType: "number",
    inspect.IntType: "number",
    inspect.NoneType: "null",
    inspect.StrType: "string",
}


def declare_structs(module: ModuleType, namespace: str) -> str:
    """Return a global namespace with an interface for each struct in `module`."""
    structs = [each for each in vars(module).values() if isinstance(each, type) and issubclass(each, msgspec.Struct)]
    lines = [f"// Generated from {module.__name__}. Do not edit.", f"declare namespace {namespace} {{"]
    for struct in inspect.multi_type_info(structs):
        assert isinstance(struct, inspect.StructType) and not struct.array_like and struct.tag is None, struct
        fields = (f"    {field.encode_name}: {_format_type(field.type)};" for field in struct.fields)
        lines += [f"  interface {struct.cls.__name__} {{", *fields, "  }"]
    return "\n".join([*lines, "}", ""])


def _format_type(info: inspect.Type) -> str:
    match info:
        case inspect.StructType():
            return info.cls.__name__
        case inspect.EnumType():
            return " | ".join(json.dumps(member.value) for member in info.cls)
        case inspect.LiteralType():
            return " | ".join(map(json.dumps, info.values))
        case inspect.UnionType():
            return " | ".join(map(_format_type, info.types))
        case inspect.TupleType():
            return f"[{', '.join(map(_format_type, info.item_types))}]"
        case inspect.CollectionType():
            return f"Array<{_format_type(info.item_type)}>"
        case inspect.DictType():
            return f"Record<string, {_format_type(info.value_type)}>"
    return SCALARS[type(info)]
