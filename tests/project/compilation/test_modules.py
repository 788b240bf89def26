"""Tests that the source follows the rules for compiled modules that mypyc does not check."""

from __future__ import annotations

import ast
from collections.abc import Iterator

import pytest

from quorate.common.compilation.modules import MODULE_GROUPS, SIMULATOR_GROUPS, SOURCE_PATHS
from tests.support.source_modules import MODULES, Module, imports_of

COMPILED_MODULES = {module for modules in MODULE_GROUPS.values() for module in modules}
SIMULATOR_MODULES = {module for modules in SIMULATOR_GROUPS.values() for module in modules}


def classes_of(module: Module) -> list[ast.ClassDef]:
    return [node for node in module.tree.body if isinstance(node, ast.ClassDef)]


def subclasses_defined_in(module: Module, base_modules: set[str] = COMPILED_MODULES) -> Iterator[str]:
    """Yield the classes in `module` that have a base class from `base_modules`.

    If that base is compiled, Python can define them but not instantiate them.
    """
    imported_from = {
        alias.asname or alias.name: node.module
        for node in module.tree.body
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
    }
    for node in classes_of(module):
        for base in node.bases:
            name = ast.unparse(base).partition("[")[0]
            if imported_from.get(name) in base_modules:
                yield f"{module.name}.{node.name}({name})"


@pytest.mark.integration
def test_no_interpreted_class_inherits_from_a_compiled_class() -> None:
    assert [
        subclass for name in MODULES.keys() - COMPILED_MODULES for subclass in subclasses_defined_in(MODULES[name])
    ] == []


@pytest.mark.integration
def test_simulator_modules_have_no_subclasses_outside_their_build() -> None:
    """The demos, the laboratory and the exercises are exempt, because `quorate simulate` does not run them."""
    assert [
        subclass
        for name in MODULES.keys() - SIMULATOR_MODULES - COMPILED_MODULES
        if not name.startswith(("quorate.lab.demos", "quorate.lab.interactive", "quorate.lab.exercises"))
        for subclass in subclasses_defined_in(MODULES[name], SIMULATOR_MODULES)
    ] == []


def test_subclass_of_a_compiled_class_is_detected() -> None:
    text = "from quorate.node.replication.group import ReplicatedGroup\nclass Own(ReplicatedGroup): ..."
    assert list(subclasses_defined_in(Module("quorate.own", text))) == ["quorate.own.Own(ReplicatedGroup)"]


def test_no_compiled_exception_inherits_from_an_uncompiled_one() -> None:
    """Such an exception crashes the garbage collector. See `quorate.common.compilation.modules`."""
    for compiled in (COMPILED_MODULES, COMPILED_MODULES | SIMULATOR_MODULES):
        uncompiled = MODULES.keys() - compiled
        subclasses = [each for name in compiled for each in subclasses_defined_in(MODULES[name], uncompiled)]
        assert [subclass for subclass in subclasses if "Error" in subclass] == []


def test_compiled_modules_do_not_call_new_directly() -> None:
    assert [name for name in COMPILED_MODULES | SIMULATOR_MODULES if ".__new__(" in MODULES[name].text] == []


def test_source_digest_covers_all_imports_of_compiled_modules() -> None:
    covered = {path.removesuffix(".py") for path in SOURCE_PATHS}
    pending, seen = list(COMPILED_MODULES), set(COMPILED_MODULES)
    while pending:
        for target, _ in imports_of(MODULES[pending.pop()]):
            if target in MODULES and target not in seen:
                seen.add(target)
                pending.append(target)
    assert {name.split(".")[1] for name in seen if "." in name} <= covered


def test_compiled_code_does_not_await_in_an_exception_handler() -> None:
    """mypyc would leave the exception current, so that it becomes the context of every later one in the thread."""
    assert [
        f"{name}:{handler.lineno}"
        for name in COMPILED_MODULES | SIMULATOR_MODULES
        for handler in ast.walk(MODULES[name].tree)
        if isinstance(handler, ast.ExceptHandler)
        and any(isinstance(node, ast.Await | ast.AsyncWith | ast.AsyncFor) for node in ast.walk(handler))
    ] == []
