"""Tests that the source follows the structural rules on purity, module-level state and size.

Each rule is a function from a module's syntax tree to findings, and is also tested on a snippet that violates it. The
rules about which package may import which are import-linter contracts in `pyproject.toml`.
"""

from __future__ import annotations

import ast
import gc
import re
from collections.abc import Callable, Iterator, Mapping

import pytest

from tests.support.paths import ROOT
from tests.support.source_modules import MODULES, Module, imports_of, read_modules

LAZY_IMPORT_EXCEPTIONS = {("quorate", "importlib")}
"""Allowed (module, import) pairs. The root package uses `importlib` to load its public names on first access."""

PURE_PATTERN = re.compile(
    r"quorate\.(consensus|crdt|lab\.textbook|errors|net\.http2|services\.\w+\.(store|mvcc))\b.*"
    r"|quorate\.statemachine\.(base|commands|state_codec|store)"
)
"""Modules that must be deterministic and free of I/O, as must all the modules that they import."""

PURE_LIBRARIES = {
    "__future__",
    "abc",
    "annotationlib",
    "array",
    "base64",
    "bisect",
    "collections",
    "copy",
    "dataclasses",
    "enum",
    "functools",
    "datetime",
    "decimal",
    "hashlib",
    "heapq",
    "hmac",
    "inspect",
    "ipaddress",
    "itertools",
    "math",
    "operator",
    "re",
    "string",
    "urllib.parse",
    "struct",
    "types",
    "typing",
    "binascii",
    "unicodedata",
    "weakref",
    "zlib",
    "msgspec",
    "anycrc",
    "hpack",
    "google",  # google.protobuf
}
"""External modules that pure modules may import. Apart from `CLOCK_METHODS`, none has a clock, randomness or I/O."""

CLOCK_METHODS = {"now", "utcnow", "today", "fromtimestamp", "timestamp", "astimezone"}
"""The methods of `datetime` and `date` that read the clock or the local time zone.

A pure module that imports `datetime` must not refer to them, not even as a `default_factory`.
"""

UNUSED_BY_STORES = {
    ("quorate.services.api", "quorate.common.runtime.scheduler"),
    ("quorate.services.api", "quorate.common.security.outbound_policy"),
    ("quorate.services.api", "quorate.net.server.request_metrics"),
}
"""Imports that need not be pure. `FrontendConfig` shares a module with `Store`, and holds objects of these modules. A
store that imports one of them itself still fails the test.
"""

IMPURE_CALLS = {"open", "print", "input", "exec", "eval", "__import__", "hash", "id"}
"""Built-ins that pure modules must not call. `hash` of a string and `id` vary by process, so replicas would diverge."""

MUTABLE_CALLS = {
    "list",
    "dict",
    "set",
    "bytearray",
    "defaultdict",
    "OrderedDict",
    "Counter",
    "deque",
    "ChainMap",
    "array",
    "count",
    "cycle",
    "iter",
    "WeakKeyDictionary",
    "WeakValueDictionary",
    "WeakSet",
}

ALLOWED_MUTABLE_STATE = {
    ("quorate.client.shared.session", "_BY_LEASE"),
    ("quorate.client.kv.expiry", "_BY_LEASE"),
    ("quorate.client.concurrency.finalizer", "_BY_PROCESS"),
    ("quorate.client.concurrency.redirection", "_ACTIVE"),
    ("quorate.net.resolver", "_LOOKUPS"),
    ("quorate.objects.debugging", "LOCAL_SERVERS"),
    ("quorate.objects.debugging", "_EXCEPTIONS"),
    ("quorate.objects.model.json_values.known_fields", "_dropped"),
}
"""Allowed process-wide state, as (module, name) pairs. The docstring of each variable gives the reason."""

MAX_FUNCTION_LINES = 80
"""Constructors are exempt, because splitting one hides the order in which it builds its parts."""


@pytest.fixture(scope="module", autouse=True)
def free_syntax_trees() -> Iterator[None]:
    """Free the trees after these tests, and disable the garbage collector until then, because scanning them is slow."""
    gc.disable()
    yield
    read_modules.cache_clear()
    for module in MODULES.values():
        for name in ("tree", "nodes", "statements"):
            vars(module).pop(name, None)
    gc.enable()


def pure_closure(modules: Mapping[str, Module] = MODULES) -> dict[str, str]:
    """Map each module that must be pure to the reason: it matches `PURE_PATTERN`, or a pure module imports it."""
    closure = {name: "matches PURE_PATTERN" for name in modules if PURE_PATTERN.fullmatch(name)}
    pending = list(closure)
    while pending:
        name = pending.pop()
        for target, _ in imports_of(modules[name], modules):
            if (name, target) in UNUSED_BY_STORES:
                continue
            # Importing `a.b.c` also runs `a` and `a.b`.
            parts = target.split(".")
            for end in range(1, len(parts) + 1):
                parent = ".".join(parts[:end])
                if parent in modules and parent not in closure:
                    closure[parent] = f"imported by {name}"
                    pending.append(parent)
    return closure


def find_impurities(module: Module, modules: Mapping[str, Module] = MODULES) -> Iterator[str]:
    imports = list(imports_of(module, modules))
    uses_datetime = any(target == "datetime" for target, _ in imports)
    for target, line in imports:
        top = target.split(".")[0]
        if (
            top != "quorate"
            and not {top, target} & PURE_LIBRARIES
            and (module.name, target) not in LAZY_IMPORT_EXCEPTIONS
        ):
            yield f"{module.name}:{line} imports {target}, which is not among the pure libraries"
    for node in module.nodes:
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in IMPURE_CALLS:
            yield f"{module.name}:{node.lineno} calls {node.func.id}"
        if uses_datetime and isinstance(node, ast.Attribute) and node.attr in CLOCK_METHODS:
            yield f"{module.name}:{node.lineno} uses {node.attr}, which reads the clock or the local time zone"
        if isinstance(node, ast.AsyncFunctionDef) and not is_declaration(node):
            yield f"{module.name}:{node.lineno} {node.name} is asynchronous"


def is_declaration(function: ast.AsyncFunctionDef) -> bool:
    """Return whether the body is only a docstring or `...`, as in a method of a `Protocol`."""
    return all(isinstance(step, ast.Expr) and isinstance(step.value, ast.Constant) for step in function.body)


def find_mutable_state(module: Module) -> Iterator[str]:
    """Yield a finding for each mutable value assigned at module or class level, and for each `global` statement."""

    def scan(body: list[ast.stmt], scope: str) -> Iterator[str]:
        for statement in body:
            if isinstance(statement, ast.ClassDef):
                yield from scan(statement.body, f"{scope}.{statement.name}")
            elif isinstance(statement, ast.If | ast.Try | ast.With):
                for inner in ("body", "orelse", "finalbody"):
                    yield from scan(getattr(statement, inner, []), scope)
            elif isinstance(statement, ast.Assign | ast.AnnAssign) and statement.value is not None:
                targets = statement.targets if isinstance(statement, ast.Assign) else [statement.target]
                names = {ast.unparse(target) for target in targets}
                names -= {name for owner, name in ALLOWED_MUTABLE_STATE if owner == scope}
                # msgspec copies an empty literal that is a field's default, and `__all__` is a list by convention.
                empty_default = (
                    isinstance(statement, ast.AnnAssign)
                    and scope != module.name
                    and ast.unparse(statement.value) in ("[]", "{}", "set()")
                )
                if is_mutable(statement.value) and not names <= {"__all__", "__slots__"} and not empty_default:
                    yield f"{scope}:{statement.lineno} keeps mutable state in {', '.join(sorted(names))}"

    yield from scan(module.tree.body, module.name)
    for node in module.statements:
        if isinstance(node, ast.Global):
            yield f"{module.name}:{node.lineno} declares a global variable"


def is_mutable(value: ast.expr) -> bool:
    if isinstance(value, ast.List | ast.Dict | ast.Set | ast.ListComp | ast.DictComp | ast.SetComp):
        return True
    if isinstance(value, ast.Call):
        name = value.func.attr if isinstance(value.func, ast.Attribute) else ast.unparse(value.func)
        return name in MUTABLE_CALLS
    if isinstance(value, ast.BinOp):
        return is_mutable(value.left) or is_mutable(value.right)
    if isinstance(value, ast.BoolOp):
        return any(map(is_mutable, value.values))
    if isinstance(value, ast.IfExp):
        return is_mutable(value.body) or is_mutable(value.orelse)
    if isinstance(value, ast.Tuple):
        return any(map(is_mutable, value.elts))
    return False


def find_style_violations(module: Module) -> Iterator[str]:
    for number, line in enumerate(module.text.splitlines(), 1):
        if "#" in line and re.search(r"#.*\b(TO" + r"DO|FIX" + r"ME|XX" + r"X)\b", line):
            yield f"{module.name}:{number} has a comment that marks unfinished work"
    for node in module.statements:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            size = line_count(node) - sum(line_count(step) for step in node.body if is_docstring(step))
            if size > MAX_FUNCTION_LINES and node.name != "__init__":
                yield f"{module.name}:{node.lineno} {node.name} has {size} lines, more than {MAX_FUNCTION_LINES}"
        if isinstance(node, ast.ExceptHandler):
            yield from find_broad_except(module, node)


def find_writes_to_groups(module: Module) -> Iterator[str]:
    """Find assignments to the state of a `ReplicatedGroup` from outside. The node names such a variable `group`."""
    for node in module.nodes:
        if (
            isinstance(node, ast.Attribute)
            and isinstance(node.ctx, ast.Store)
            and ast.unparse(node).startswith("group.")
        ):
            yield f"{module.name}:{node.lineno} assigns {ast.unparse(node)}: call a method of the group instead"


def line_count(node: ast.stmt) -> int:
    return (node.end_lineno or node.lineno) - node.lineno + 1


def is_docstring(node: ast.stmt) -> bool:
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str)


def find_broad_except(module: Module, handler: ast.ExceptHandler) -> Iterator[str]:
    caught = ast.unparse(handler.type) if handler.type is not None else ""
    if not caught:
        yield f"{module.name}:{handler.lineno} has a bare except"
    elif caught in ("Exception", "BaseException") and all(isinstance(step, ast.Pass) for step in handler.body):
        yield f"{module.name}:{handler.lineno} swallows every exception"


def find_sleeps(module: Module) -> Iterator[str]:
    """Yield a finding for each use of `time.sleep`. Tests must wait for events instead."""
    if "sleep" not in module.text:
        return
    for node in module.nodes:
        if isinstance(node, ast.Attribute) and node.attr == "sleep" and ast.unparse(node) == "time.sleep":
            yield f"{module.name}:{node.lineno} sleeps"
        if isinstance(node, ast.ImportFrom) and node.module == "time" and any(a.name == "sleep" for a in node.names):
            yield f"{module.name}:{node.lineno} imports sleep"


def find_test_module_imports(module: Module, modules: Mapping[str, Module]) -> Iterator[str]:
    """Yield a finding for each import of a test module, so that any test file can be changed or deleted on its own."""
    for target, line in imports_of(module, modules):
        if target in modules and target.rpartition(".")[2].startswith("test_"):
            yield f"{module.name}:{line} imports {target}; move the shared code to tests/support"


def check_rule(rule: Callable[[Module], Iterator[str]], modules: Mapping[str, Module]) -> None:
    fail_on_findings([finding for module in modules.values() for finding in rule(module)])


def fail_on_findings(findings: list[str]) -> None:
    if findings:
        pytest.fail("\n".join(findings), pytrace=False)


def test_source_modules_are_discovered() -> None:
    assert {"quorate.consensus.api.replica", "quorate.node.config.config", "quorate.cli.main"} <= MODULES.keys()


def test_root_package_imports_no_submodule() -> None:
    """Importing any module runs `quorate/__init__.py`, so its exports must stay lazy."""
    imported = {target for target, _ in imports_of(MODULES["quorate"]) if target.startswith("quorate.")}
    assert imported <= {"quorate._version"}


def test_pure_packages_are_pure() -> None:
    closure = pure_closure()
    assert "quorate.consensus.api.replica" in closure
    fail_on_findings(
        [
            f"{finding} (it must be pure: {reason})"
            for name, reason in closure.items()
            for finding in find_impurities(MODULES[name])
        ]
    )


def test_no_module_has_global_mutable_state() -> None:
    check_rule(find_mutable_state, MODULES)


def test_only_a_group_changes_its_own_state() -> None:
    node_modules = {name: module for name, module in MODULES.items() if name.startswith("quorate.node.")}
    check_rule(find_writes_to_groups, node_modules)


@pytest.mark.parametrize("directory", ["src", "tests", "bench"])
def test_code_follows_style_rules(directory: str) -> None:
    check_rule(find_style_violations, read_modules(ROOT / directory))


def test_tests_do_not_sleep() -> None:
    check_rule(find_sleeps, read_modules(ROOT / "tests"))


def test_test_modules_are_not_imported() -> None:
    modules = read_modules(ROOT / "tests")
    assert "tests.project.test_architecture" in modules
    check_rule(lambda module: find_test_module_imports(module, modules), modules)


# --- each rule detects a violation ---------------------------------------------------------------------


def test_statements_include_every_nested_statement() -> None:
    blocks = (
        "match a:\n case 1:\n  b",
        "try:\n a\nexcept* E:\n b\nelse:\n c\nfinally:\n d",
        "class C:\n def f():\n  with a:\n   for b in c:\n    d\n   else:\n    e",
    )
    module = Module("m", "\n".join(blocks))
    assert {node for node in module.nodes if isinstance(node, ast.stmt | ast.ExceptHandler)} <= {*module.statements}


@pytest.mark.parametrize(
    "text",
    [
        *(f"import {name}" for name in ("asyncio", "socket", "os", "time", "random", "logging", "threading")),
        "from pathlib import Path",
        "import subprocess",
        "import os.path",
        *(f"from datetime import datetime\ndatetime.{call}" for call in ("now()", "utcnow()", "fromtimestamp(0)")),
        *(f"import datetime as d\n{use}" for use in ("d.date.today()", "f(d.datetime.now)", "value.astimezone()")),
        "def f():\n    import secrets",
        "open('x')",
        "print(1)",
        "hash('x')",
        "async def f():\n    return 1",
    ],
)
def test_impurity_is_detected(text: str) -> None:
    assert list(find_impurities(Module("quorate.consensus.api.replica", text)))


def test_date_classes_are_pure() -> None:
    assert not list(find_impurities(Module("m", "from datetime import date\ndate(2000, 1, 1).isoformat()")))


def test_impurity_is_detected_through_imports() -> None:
    modules = {
        module.name: module
        for module in [
            Module("quorate", "", is_package=True),
            Module("quorate.services", "", is_package=True),
            Module("quorate.services.zookeeper", "import socket", is_package=True),
            Module(
                "quorate.services.zookeeper.store.store", "from quorate.services.zookeeper.store.tree import ZnodeTree"
            ),
            Module("quorate.services.zookeeper.store.tree", "import time"),
            Module("quorate.services.zookeeper.frontend", "import asyncio"),
        ]
    }
    closure = pure_closure(modules)
    assert "quorate.services.zookeeper.frontend" not in closure
    impure_modules = {name for name in closure if list(find_impurities(modules[name], modules))}
    assert impure_modules == {"quorate.services.zookeeper", "quorate.services.zookeeper.store.tree"}


@pytest.mark.parametrize(
    "text",
    [
        "CACHE = {}",
        "SEEN: set[int] = set()",
        "A = B = []",
        "NAMES = [n for n in range(3)]",
        "T = (1, [2])",
        "X = dict(a=1)",
        "Q = collections.deque()",
        "IDS = itertools.count()",
        "E = None or {}",
        "L = [1] * 3",
        "class C:\n    known = {}",
        "class C:\n    known: dict[int, int] = {1: 2}",
        "if True:\n    A = []",
        "def f():\n    global state\n    state = 1",
    ],
)
def test_mutable_state_is_detected(text: str) -> None:
    assert list(find_mutable_state(Module("m", text)))


@pytest.mark.parametrize(
    "text",
    [
        "NAMES = MappingProxyType({1: 2})",
        "SOME = frozenset({1})",
        "T = tuple([1])",
        "N = len([1])",
        "__all__ = ['a']",
        "def f():\n    x = []",
        "class S(Struct):\n    names: list[str] = []",
    ],
)
def test_constants_are_not_reported_as_mutable_state(text: str) -> None:
    assert not list(find_mutable_state(Module("m", text)))


@pytest.mark.parametrize(
    "text",
    [
        "try:\n    f()\nexcept:\n    raise",
        "try:\n    f()\nexcept Exception:\n    pass",
        "x = 1  # TO" + "DO: more",
        "def f():\n" + "    g()\n" * MAX_FUNCTION_LINES,
    ],
)
def test_style_violation_is_detected(text: str) -> None:
    assert list(find_style_violations(Module("m", text)))


@pytest.mark.parametrize("text", ["group.is_asleep = True", "group.proposals.admission.queued_bytes += 1"])
def test_write_to_a_group_is_detected(text: str) -> None:
    assert list(find_writes_to_groups(Module("m", text)))


def test_findings_fail_the_test() -> None:
    with pytest.raises(pytest.fail.Exception, match="keeps mutable state in X"):
        check_rule(find_mutable_state, {"m": Module("m", "X = {}")})


@pytest.mark.parametrize("text", ["import time\ntime.sleep(1)", "from time import sleep"])
def test_sleep_is_detected(text: str) -> None:
    assert list(find_sleeps(Module("m", text)))


@pytest.mark.parametrize(
    "text",
    [
        "import tests.test_a",
        "from tests import test_a",
        "from .test_a import b",
        "def f():\n from tests.test_a import b",
    ],
)
def test_import_of_test_module_is_detected(text: str) -> None:
    assert list(find_test_module_imports(Module("tests.test_b", text), {"tests.test_a": Module("tests.test_a", "")}))
