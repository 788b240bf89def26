"""Describes the public Python interface, with one line for each name and member.

Griffe reads the source without importing it, so the result depends neither on the Python version nor on compilation.
`griffe check` does not replace the golden file: it needs an earlier release, and ignores the types of parameters.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from functools import cache
from typing import Any, Final

import griffe
import yaml
from griffe import Attribute, Class, Expr, Function, Object, ParameterKind

from scripts.docs import python_api
from tests.support.paths import ROOT

PUBLIC_MODULES: Final = (
    "quorate",
    "quorate.celery",
    "quorate.crdt",
    "quorate.django",
    "quorate.pytest_plugin",
    "quorate.simulation",
    "quorate.testing",
    "quorate.twophase",
)

PRIVATE_SPECIAL_MEMBERS: Final = re.compile(
    r"__(slots|post_init|[gs]etstate|reduce|reduce_ex|del|repr|get_pydantic\w+)__"
)
VISIBLE_DECORATORS: Final = frozenset({"asynccontextmanager", "classmethod", "contextmanager", "staticmethod"})
"""The decorators that change how a function is called."""


@cache
def load_package() -> Object:
    """Return the package as the reference shows it."""
    extensions = griffe.load_extensions(python_api.PublicApi())
    return python_api.resolve(
        griffe.load("quorate", search_paths=[ROOT / "src"], extensions=extensions, allow_inspection=False)
    )


def find_definition(path: str) -> Object:
    return python_api.resolve(load_package().modules_collection[path])


@cache
def exports() -> dict[str, Object]:
    """Map the public path of each name in the public modules' `__all__` to its definition."""
    paths = [
        f"{module}.{name}"
        for module in PUBLIC_MODULES
        for name in sorted(map(str, find_definition(module).exports or ()))
    ]
    return {path: find_definition(path) for path in paths}


@cache
def reference_options() -> dict[str, dict[str, Any]]:
    """Map each path that has an entry in the reference to the options of that entry."""
    return {
        path: yaml.safe_load(text)["options"] if text else {} for path, text in python_api.documented_paths().items()
    }


def members(path: str) -> dict[str, Object]:
    """Return the public and special members of an exported class. `__init__` counts if the reference shows it."""
    item = exports()[path]
    if not isinstance(item, Class):
        return {}
    names = {name for name in item.all_members if name.endswith("__") or not name.startswith("_")}
    if not reference_options().get(path, {}).get("merge_init_into_class"):
        names.discard("__init__")
    return {
        name: python_api.resolve(item[name]) for name in sorted(names) if not PRIVATE_SPECIAL_MEMBERS.fullmatch(name)
    }


def parameters(function: Function) -> list[griffe.Parameter]:
    """Return the parameters that a caller can pass."""
    if any(decorator.callable_path == "pytest.fixture" for decorator in function.decorators):
        return []
    # `tracked_exit` supplies a further argument to `__exit__`.
    return list(function.parameters)[: 4 if function.name == "__exit__" else None]


def describe() -> Iterator[str]:
    for path, item in exports().items():
        if isinstance(item, Class):
            bases = ", ".join(public_bases(item))
            yield f"class {path}({bases})".removesuffix("()")
            if bases == "NamedTuple":
                yield f"    {path}._fields = {tuple(item.attributes)}"
            for name, member in members(path).items():
                yield from (f"    {line}" for line in describe_member(f"{path}.{name}", member))
        else:
            yield from describe_member(path, item)


def public_bases(cls: Class) -> Iterator[str]:
    """Yield the base classes, with each private one replaced by its own bases."""
    for base in cls.bases:
        assert isinstance(base, Expr)
        definition = find_definition(base.canonical_path) if base.canonical_path.startswith("quorate.") else None
        if isinstance(definition, Class) and definition not in exports().values():
            yield from (name for name in public_bases(definition) if not name.startswith("Generic["))
        else:
            yield str(base)


def describe_member(path: str, member: Object) -> Iterator[str]:
    if isinstance(member, Function):
        for function in member.overloads or [member]:
            python_api.inline_default_constants(function)
            names = [decorator.callable_path.rpartition(".")[2] for decorator in function.decorators]
            prefix = "".join(f"@{name} " for name in names if name in VISIBLE_DECORATORS)
            keyword = "async def" if "async" in function.labels else "def"
            returns = f" -> {function.returns}" if function.returns else ""
            yield f"{prefix}{keyword} {path}({format_parameters(parameters(function))}){returns}"
    else:
        assert isinstance(member, Attribute)
        annotation = f": {member.annotation}" if member.annotation else ""
        # The value that a constructor assigns is not part of the interface.
        has_value = member.value is not None and member.labels & {"class-attribute", "module-attribute"}
        is_read_only = "property" in member.labels and "writable" not in member.labels
        yield (
            path + annotation + (f" = {member.value}" if has_value else "") + ("  # read-only" if is_read_only else "")
        )


def format_parameters(parameters: Iterable[griffe.Parameter]) -> str:
    by_kind: dict[ParameterKind | None, list[str]] = {kind: [] for kind in ParameterKind}
    for each in parameters:
        stars = (
            "*" if each.kind is ParameterKind.var_positional else "**" if each.kind is ParameterKind.var_keyword else ""
        )
        annotation = f": {each.annotation}" if each.annotation else ""
        default = f" = {each.default}" if each.default is not None and not stars else ""
        by_kind[each.kind].append(stars + each.name + annotation + default)
    if by_kind[ParameterKind.positional_only]:
        by_kind[ParameterKind.positional_only].append("/")
    if by_kind[ParameterKind.keyword_only] and not by_kind[ParameterKind.var_positional]:
        by_kind[ParameterKind.var_positional].append("*")
    return ", ".join(text for texts in by_kind.values() for text in texts)
