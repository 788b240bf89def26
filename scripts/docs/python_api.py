"""Griffe extension that prepares Quorate's classes for the Python API reference, which mkdocstrings renders.

Griffe reads the source without running it. This extension adds the information that exists only at run time.
The pages in `docs/reference/python/` choose the documented names with lines of the form `::: quorate.Client`.
"""

from __future__ import annotations

import ast
import re
import textwrap
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from griffe import (
    Attribute,
    Class,
    Docstring,
    ExprCall,
    ExprKeyword,
    ExprName,
    ExprSubscript,
    Extension,
    Function,
    Module,
    Object,
)

REFERENCE: Final = Path(__file__).resolve().parents[2] / "docs" / "reference"
API_PACKAGES: Final = (
    "quorate.celery",
    "quorate.django",
    "quorate.twophase",
    "quorate.client",
    "quorate.common.duration",
    "quorate.common.runtime.random_source",
    "quorate.checking.history",
    "quorate.checking.linearizability",
    "quorate.checking.models",
    "quorate.net.port_reservation",
    "quorate.common.retry_policy",
    "quorate.errors",
    "quorate.objects.model",
    "quorate.statemachine",
    "quorate.pytest_plugin",
    "quorate.simulation.harness",
    "quorate.simulation.user",
    "quorate.testing",
    "quorate.consensus.api",
    "quorate.crdt",
    "quorate.objects.protocol.task_info",
)
"""The packages that define the documented names. Skipping the others saves seconds in every build."""
ITERATOR_WRAPPERS: Final = frozenset({"blocking_iterator", "blocking_page_iterator"})
WRAPPERS: Final = frozenset({"blocking", "passthrough", "wrapping", *ITERATOR_WRAPPERS})
"""The functions of `quorate.client.concurrency.sync_wrapper` that turn an asynchronous method into a blocking one."""
GUARANTEES_LINK: Final = re.compile(r"\s+See\s+`quorate\.client\.(?:recipes|jobs)\.\w+`\s+for\s+the\s+guarantees\.")
EXAMPLE: Final = re.compile(r"^Example:\n((?: {4}.*\n?|\n)+)", re.MULTILINE)
CODE_BLOCK_OR_NAME: Final = re.compile(r"```.*?```|(?<!\[)`(?:quorate\.)?([A-Z]\w+)(\.\w+)?`", re.DOTALL)


def documented_paths() -> dict[str, str]:
    """Map the import path of every name that the reference pages document to the YAML text of its options."""
    pages = (page.read_text(encoding="utf-8") for page in sorted(REFERENCE.rglob("*.md")))
    return dict(entry for text in pages for entry in re.findall(r"^::: (\S+)\n((?: +.*\n)*)", text, re.MULTILINE))


class PublicApi(Extension):
    """Completes the documented classes and functions once Griffe has loaded the package."""

    def on_module_instance(self, *, node: object, mod: Module, **_: Any) -> None:
        is_needed = mod.path in ("quorate", "quorate.simulation") or mod.path.startswith(API_PACKAGES)
        if isinstance(node, ast.Module) and not is_needed:
            node.body.clear()

    def on_package(self, *, pkg: Module, **_: Any) -> None:
        documented = {path: resolve(pkg.modules_collection[path]) for path in documented_paths()}
        for path, item in documented.items():
            if isinstance(item, Class):
                complete_class(item, path)
            if item.docstring is not None and "fixture" not in item.labels:
                module, _dot, name = path.rpartition(".")
                item.docstring.value = item.docstring.value.replace(
                    summary(item), f"{summary(item)}\n\n**Import:** `from {module} import {name}`", 1
                )
        by_name = {item.name: item for item in documented.values()}
        for item in documented.values():
            for member in (item, *public_members(item).values()):
                if isinstance(member, Function):
                    inline_default_constants(member)
                if member.docstring is not None:
                    member.docstring.value = link_names(member.docstring.value, item, by_name)


def resolve(item: Any) -> Object:
    """Return the definition of an imported or inherited name."""
    target: Object = item.final_target if item.is_alias else item
    return target


def public_members(item: Object) -> dict[str, Object]:
    return {name: resolve(member) for name, member in item.all_members.items() if not name.startswith("_")}


def summary(item: Object) -> str:
    return item.docstring.value.partition("\n\n")[0] if item.docstring else ""


def complete_class(cls: Class, path: str) -> None:
    for owner in (cls, *cls.mro()):
        for name, member in list(owner.members.items()):
            if not name.startswith("_") and isinstance(member, Attribute) and (method := unwrap(member)) is not None:
                owner.set_member(name, method)
            elif isinstance(member, Function):
                copy_docstring(member)
    if cls.docstring is None:
        return
    cls.docstring.value = GUARANTEES_LINK.sub("", original := cls.docstring.value)
    if cls.docstring.value != original and cls.module.docstring is not None:
        cls.docstring.value += "\n\n" + cls.module.docstring.value.partition("\n\n")[2]
    twin = cls.module.members.get(f"Async{cls.name}")
    if twin is not None and f"quorate.{twin.name}" not in documented_paths():
        cls.docstring.value += "\n\n" + asyncio_note(cls, resolve(twin), path.rpartition(".")[0])


def copy_docstring(method: Function) -> None:
    """Give a method with a decorator such as `@documented_like(AsyncObjects.call)` the docstring that it names."""
    for decorator in method.decorators:
        if isinstance(call := decorator.value, ExprCall) and str(call.function) == "documented_like":
            source = method.module[str(call.arguments[0])].docstring
            method.docstring = Docstring(source.value, parent=method, parser=source.parser)


def unwrap(attribute: Attribute) -> Function | None:
    """Return the method that an assignment such as `get = blocking(AsyncClient.get)` creates, or None for others."""
    call = attribute.value
    if not isinstance(call, ExprCall) or (wrapper := str(call.function)) not in WRAPPERS:
        return None
    assert isinstance(attribute.parent, Class)
    positional = [argument for argument in call.arguments if not isinstance(argument, ExprKeyword)]
    class_name, _, method_name = str(positional[-1]).partition(".")
    methods = public_members(attribute.module[class_name.partition("[")[0]])
    # `Client.scan` is built on `scan_pages`, but it behaves like `AsyncClient.scan`.
    source = methods[attribute.name if wrapper == "blocking_page_iterator" else method_name]
    assert isinstance(source, Function) and source.docstring is not None
    returns = source.returns
    if wrapper == "wrapping":
        returns = call.arguments[0]
    elif wrapper in ITERATOR_WRAPPERS:
        assert isinstance(returns, ExprSubscript)
        returns = ExprSubscript(ExprName("Iterator"), returns.slice)
    docstring = Docstring(source.docstring.value, parser=source.docstring.parser)
    return Function(
        attribute.name,
        parameters=source.parameters,
        returns=returns,
        docstring=docstring,
        lineno=attribute.lineno,
        endlineno=attribute.endlineno,
    )


def inline_default_constants(function: Function) -> None:
    """Show a default such as `DEFAULT_TTL_S` as its value, because the reference does not list the constants."""
    for parameter in function.parameters:
        if isinstance(default := parameter.default, ExprName) and default.name.isupper():
            constant = resolve(function.modules_collection[default.canonical_path])
            if isinstance(constant, Attribute):
                parameter.default = constant.value


def asyncio_note(cls: Class, twin: Object, module: str) -> str:
    """Return a collapsed note that describes the asyncio counterpart of a blocking class."""
    assert twin.docstring is not None
    description = GUARANTEES_LINK.sub("", twin.docstring.value).partition("\n\n")[2]
    paragraphs = [
        f"**Import:** `from {module} import {twin.name}`",
        "It has the methods below. Await those that contact the cluster, and use `async with` and `async for`.",
        EXAMPLE.sub(lambda match: textwrap.dedent(match[1]), description),
    ]
    for name, member in public_members(twin).items():
        if name not in cls.all_members:
            paragraphs.append(f"It also has `{name}`: {summary(member)}")
    return f'??? note "With asyncio: `{twin.name}`"\n\n' + textwrap.indent("\n\n".join(paragraphs), "    ")


def link_names(text: str, current: Object, documented: Mapping[str, Object]) -> str:
    """Turn mentions of other documented names, such as `Refused` or `Client.lock`, into links."""

    def link(match: re.Match[str]) -> str:
        item, member = documented.get(match[1]), match[2] or ""
        if item is None or item is current or current.module.imports.get(item.name, item.path) != item.path:
            return match[0]
        # The link is optional, because the pages omit the asyncio methods that have a blocking counterpart.
        return f'<autoref identifier="{item.path}{member}" optional>{match[0]}</autoref>'

    return CODE_BLOCK_OR_NAME.sub(link, text)
