"""Tests that the public modules export everything that a user needs, and that the reference documents all of it."""

from __future__ import annotations

import importlib
import pkgutil
import re
from collections.abc import Iterator
from typing import ParamSpec, TypeVar

import pytest
from griffe import Attribute, Class, Expr, ExprName, Function, Object

from scripts.docs.python_api import public_members
from tests.project.interface.python_names import (
    PUBLIC_MODULES,
    exports,
    members,
    parameters,
    reference_options,
)
from tests.support.paths import DOCS

pytestmark = pytest.mark.xdist_group("interface")  # Only one worker parses the package.


def docstring(item: Object) -> str:
    return item.docstring.value if item.docstring else ""


def blocking_twin(path: str) -> Object:
    """Return the blocking counterpart of an asyncio class, or else the exported object itself."""
    return exports()[path.replace(".Async", ".")]


def test_type_checkers_and_the_interpreter_see_the_same_names() -> None:
    for path, item in exports().items():
        assert pkgutil.resolve_name(":".join(path.rsplit(".", 1))) is getattr(
            importlib.import_module(item.module.path), item.name
        ), path


def test_stability_page_lists_the_public_modules() -> None:
    page = (DOCS / "reference" / "stability.md").read_text(encoding="utf-8")
    assert tuple(re.findall(r"^\| `(quorate[\w.]*)` \|", page, re.MULTILINE)) == PUBLIC_MODULES


def test_reference_has_exactly_the_exported_names() -> None:
    in_notes = {
        path for path, item in exports().items() if f"With asyncio: `{item.name}`" in docstring(blocking_twin(path))
    }
    assert reference_options().keys() | in_notes == exports().keys()
    assert [path for path, item in exports().items() if not docstring(item)] == []


def undocumented_members(path: str, cls: Class) -> Iterator[str]:
    options, owners, twin = reference_options().get(path, {}), (cls, *cls.mro()), blocking_twin(path)
    assert "filters" not in options, f"{path}: make the members private instead of hiding them"
    is_listed_enum = options.get("show_if_no_docstring") and str(cls.bases[0]).endswith("Enum")
    for name, member in public_members(cls).items():
        is_described = docstring(member) or any(f"\n    {name}: " in docstring(owner) for owner in owners)
        is_shown = name in options.get("members", [name]) or (twin is not cls and name in twin.all_members)
        if not (is_shown and (is_described or is_listed_enum)):
            yield name
    # Griffe finds only the attributes that the class body or `__init__` assigns.
    for owner in owners:
        code = re.sub(r'""".*?"""', "", owner.source, flags=re.DOTALL)
        yield from set(re.findall(r"\bself\.([a-z]\w*)(?:: .+)? = ", code)) - cls.all_members.keys()


def test_every_public_member_is_documented() -> None:
    """Give an internal member a leading underscore, even if other modules of Quorate use it."""
    classes = {path: item for path, item in exports().items() if isinstance(item, Class)}
    assert [f"{path}.{name}" for path, cls in classes.items() for name in undocumented_members(path, cls)] == []


def mentioned_types(item: Object) -> Iterator[str]:
    """Yield the path of each of Quorate's classes and type aliases in a signature, an attribute or a type alias."""
    expressions: list[str | Expr | None] = []
    if isinstance(item, Function):
        for function in item.overloads or [item]:
            expressions += [function.returns, *(parameter.annotation for parameter in parameters(function))]
    elif isinstance(item, Attribute):
        expressions = [item.value if str(item.annotation) == "TypeAlias" else item.annotation]
    for expression in expressions:
        if not isinstance(expression, Expr):
            continue
        for name in expression.iterate(flat=True):
            if isinstance(name, ExprName) and name.canonical_path.startswith("quorate."):
                path = name.canonical_path
                # Skip `P.args`, the type parameter in `f[T]`, and the built-in `list`, which Griffe takes for a method.
                if name.name.islower() or path.endswith("]"):
                    continue
                if not isinstance(pkgutil.resolve_name(path), TypeVar | ParamSpec):
                    yield path


def test_signatures_mention_only_exported_types() -> None:
    exported = {item.path for item in exports().values()}
    missing = {
        f"{member.path} mentions {name}"
        for path, item in exports().items()
        for member in (item, *members(path).values())
        for name in mentioned_types(member)
        if name not in exported
    }
    assert missing == set()
