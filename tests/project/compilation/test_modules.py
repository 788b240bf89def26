"""What may be compiled: rules that mypyc does not check, read off the source."""

from __future__ import annotations

import ast
from collections.abc import Iterator

from quorate.compilation.modules import MODULE_GROUPS, SOURCE_PATHS
from tests.project.test_architecture import MODULES, Module, imports_of

COMPILED = {module for modules in MODULE_GROUPS.values() for module in modules}


def classes_of(module: Module) -> list[ast.ClassDef]:
    return [node for node in module.tree.body if isinstance(node, ast.ClassDef)]


def bases_from_compiled(module: Module) -> Iterator[str]:
    """Classes here whose base is a compiled one: Python makes them, and then refuses to make objects of them."""
    home = {
        alias.asname or alias.name: node.module
        for node in module.tree.body
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
    }
    for node in classes_of(module):
        for base in node.bases:
            name = ast.unparse(base).partition("[")[0]
            if home.get(name) in COMPILED:
                yield f"{module.name}.{node.name}({name})"


def test_no_class_outside_has_a_base_inside() -> None:
    assert [found for name in MODULES.keys() - COMPILED for found in bases_from_compiled(MODULES[name])] == []


def test_such_a_class_would_be_found() -> None:
    text = "from quorate.node.replication.group import ReplicatedGroup\nclass Own(ReplicatedGroup): ..."
    assert list(bases_from_compiled(Module("quorate.own", text))) == ["quorate.own.Own(ReplicatedGroup)"]


def test_no_object_is_made_without_its_init() -> None:
    assert [name for name in COMPILED if ".__new__(" in MODULES[name].text] == []


def test_the_digest_covers_all_that_is_imported() -> None:
    parts = {part.removesuffix(".py") for part in SOURCE_PATHS}
    waiting, seen = list(COMPILED), set(COMPILED)
    while waiting:
        for target, _ in imports_of(MODULES[waiting.pop()]):
            if target in MODULES and target not in seen:
                seen.add(target)
                waiting.append(target)
    assert {name.split(".")[1] for name in seen if "." in name} <= parts
