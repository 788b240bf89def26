"""Parses the repository's modules and lists their imports, for tests of structural rules."""

from __future__ import annotations

import ast
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cache, cached_property
from pathlib import Path

from tests.support.paths import ROOT

SOURCE = ROOT / "src"


@dataclass(frozen=True)
class Module:
    """A source file and its syntax tree."""

    name: str
    text: str
    is_package: bool = False

    @cached_property
    def tree(self) -> ast.Module:
        """The syntax tree. It is parsed lazily, because every process of a test run imports this module."""
        return ast.parse(self.text)

    @cached_property
    def nodes(self) -> tuple[ast.AST, ...]:
        """All nodes of the syntax tree. They are cached, because walking the tree takes longer than most rules."""
        nodes: list[ast.AST] = [self.tree]
        for node in nodes:  # The same order as `ast.walk`, without the cost of its three nested generators.
            for value in vars(node).values():
                if isinstance(value, list):
                    nodes += [item for item in value if isinstance(item, ast.AST)]
                elif isinstance(value, ast.AST):
                    nodes.append(value)
        return tuple(nodes)

    @cached_property
    def statements(self) -> tuple[ast.AST, ...]:
        """The statements and `except` clauses at any depth. Without expressions, this is much faster than `nodes`."""
        statements: list[ast.AST] = [*self.tree.body]
        for statement in statements:
            for block in ("body", "orelse", "finalbody", "handlers", "cases"):
                statements += getattr(statement, block, ())
        return tuple(statements)


@cache
def read_modules(directory: Path) -> dict[str, Module]:
    modules = {}
    for path in sorted(directory.rglob("*.py")):
        parts = path.relative_to(SOURCE if directory == SOURCE else ROOT).with_suffix("").parts
        is_package = parts[-1] == "__init__"
        name = ".".join(parts[:-1] if is_package else parts)
        modules[name] = Module(name, path.read_text(encoding="utf-8"), is_package)
    return modules


MODULES = read_modules(SOURCE)


def imports_of(module: Module, modules: Mapping[str, Module] = MODULES) -> Iterator[tuple[str, int]]:
    """Yield the name and line number of every import in `module`.

    `from quorate.a import b` counts as `quorate.a.b` if that is a module, and as `quorate.a` otherwise. Imports under
    `TYPE_CHECKING` count too. So do lazy ones, except in the root package, which every module imports.
    """
    for node in module.statements:
        if module.name == "quorate" and getattr(node, "is_lazy", False):
            continue
        if isinstance(node, ast.Import):
            yield from ((alias.name, node.lineno) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = node.module or ""
            if node.level:
                parents = module.name.split(".")
                parent_count = len(parents) - node.level + (1 if module.is_package else 0)
                base = ".".join([*parents[:parent_count], *([node.module] if node.module else [])])
            for alias in node.names:
                candidate = f"{base}.{alias.name}"
                yield (candidate if candidate in modules else base), node.lineno
