"""Structural rules for the source: purity, module-level state and size limits.

Each rule is a function from a module's syntax tree to findings, and is also tested on a snippet that violates it.
The rules about which package may import which are import-linter contracts in `pyproject.toml`.
"""

from __future__ import annotations

import ast
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache, cached_property
from pathlib import Path

import pytest

from tests.support.paths import ROOT

SOURCE = ROOT / "src"

LAZY = {("quorate", "importlib")}
"""The names that users take from the package itself are imported when they ask, so not by importing it."""

PURE_PATTERN = re.compile(
    r"quorate\.(consensus|textbook|errors|net\.http2|services\.\w+\.(store|mvcc))\b.*"
    r"|quorate\.statemachine\.(base|commands|state_codec|store)"
)
"""Modules that must be deterministic and free of I/O, together with everything that they import."""

PURE_LIBRARY = {
    *("__future__", "abc", "array", "base64", "bisect", "collections", "copy", "dataclasses", "enum", "functools"),
    *(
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
    ),
    *("unicodedata", "weakref", "zlib", "msgspec", "google_crc32c", "hpack", "google"),  # google.protobuf
}
"""What pure modules may import from outside.  Anything with a clock, a random source, I/O or a thread stays out."""

IMPURE_CALLS = {"open", "print", "input", "exec", "eval", "__import__", "hash", "id"}
"""`hash` of text and `id` differ from process to process, so replicas would come to differ."""

MUTABLE_CALLS = {
    *("list", "dict", "set", "bytearray", "defaultdict", "OrderedDict", "Counter", "deque", "ChainMap"),
    *("array", "count", "cycle", "iter", "WeakKeyDictionary", "WeakValueDictionary", "WeakSet"),
}

MUTABLE_EXCEPTIONS = {("quorate.client.shared.session", "_BY_LEASE")}
"""Process-wide state that is allowed.  Each one's docstring says why."""

MAX_PACKAGE_MODULES = 15
MAX_FUNCTION_LINES = 80


@dataclass(frozen=True)
class Module:
    """One source file."""

    name: str
    text: str
    is_package: bool = False

    @cached_property
    def tree(self) -> ast.Module:
        """Made when it is first looked at: every process of a test run imports this module."""
        return ast.parse(self.text)

    @cached_property
    def nodes(self) -> tuple[ast.AST, ...]:
        """All of the tree: a walk takes longer than most rules."""
        return tuple(ast.walk(self.tree))


@cache
def read_modules(folder: Path) -> dict[str, Module]:
    modules = {}
    for path in sorted(folder.rglob("*.py")):
        parts = path.relative_to(folder).with_suffix("").parts
        is_package = parts[-1] == "__init__"
        name = ".".join(parts[:-1] if is_package else parts)
        modules[name] = Module(name, path.read_text(encoding="utf-8"), is_package)
    return modules


MODULES = read_modules(SOURCE)


def imports_of(module: Module, known: Mapping[str, Module] = MODULES) -> Iterator[tuple[str, int]]:
    """Every module imported anywhere in this one, and the line.

    `from quorate.a import b` imports `quorate.a.b` where that is a module, else `quorate.a`.  What only type checkers
    read counts too, but for the package itself, which every module imports.
    """
    for_types = {
        inner
        for node in (module.nodes if module.name == "quorate" else ())
        if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"
        for inner in ast.walk(node)
    }
    for node in module.nodes:
        if node in for_types:
            continue
        if isinstance(node, ast.Import):
            yield from ((alias.name, node.lineno) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = node.module or ""
            if node.level:
                parents = module.name.split(".")
                kept = len(parents) - node.level + (1 if module.is_package else 0)
                base = ".".join([*parents[:kept], *([node.module] if node.module else [])])
            for alias in node.names:
                inner = f"{base}.{alias.name}"
                yield (inner if inner in known else base), node.lineno


def pure_closure(known: Mapping[str, Module] = MODULES) -> dict[str, str]:
    """Each module that must be pure -> why: it is pure by its place, or a pure module imports it."""
    closure = {name: "by its place" for name in known if PURE_PATTERN.fullmatch(name)}
    waiting = list(closure)
    while waiting:
        name = waiting.pop()
        for target, _ in imports_of(known[name], known):
            # Importing a.b.c runs a and a.b as well.
            parts = target.split(".")
            for end in range(1, len(parts) + 1):
                parent = ".".join(parts[:end])
                if parent in known and parent not in closure:
                    closure[parent] = f"imported by {name}"
                    waiting.append(parent)
    return closure


def impurities(module: Module, known: Mapping[str, Module] = MODULES) -> Iterator[str]:
    for target, line in imports_of(module, known):
        top = target.split(".")[0]
        if top != "quorate" and not {top, target} & PURE_LIBRARY and (module.name, target) not in LAZY:
            yield f"{module.name}:{line} imports {target}, which is not among the pure libraries"
    for node in module.nodes:
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in IMPURE_CALLS:
            yield f"{module.name}:{node.lineno} calls {node.func.id}"
        if isinstance(node, ast.AsyncFunctionDef) and not is_declaration(node):
            yield f"{module.name}:{node.lineno} {node.name} is asynchronous"


def is_declaration(function: ast.AsyncFunctionDef) -> bool:
    """Only a docstring or `...`: a method of a Protocol, which runs nothing."""
    return all(isinstance(step, ast.Expr) and isinstance(step.value, ast.Constant) for step in function.body)


def mutable_state(module: Module) -> Iterator[str]:
    """Assignments of something changeable to a name of the module or of a class, and `global`."""

    def scan(body: list[ast.stmt], where: str) -> Iterator[str]:
        for statement in body:
            if isinstance(statement, ast.ClassDef):
                yield from scan(statement.body, f"{where}.{statement.name}")
            elif isinstance(statement, ast.If | ast.Try | ast.With):
                for inner in ("body", "orelse", "finalbody"):
                    yield from scan(getattr(statement, inner, []), where)
            elif isinstance(statement, ast.Assign | ast.AnnAssign) and statement.value is not None:
                targets = statement.targets if isinstance(statement, ast.Assign) else [statement.target]
                names = {ast.unparse(target) for target in targets}
                names -= {name for owner, name in MUTABLE_EXCEPTIONS if owner == where}
                # msgspec copies an empty display that is a field's default; __all__ is a list by custom.
                empty_default = (
                    isinstance(statement, ast.AnnAssign)
                    and where != module.name
                    and ast.unparse(statement.value) in ("[]", "{}", "set()")
                )
                if is_mutable(statement.value) and not names <= {"__all__", "__slots__"} and not empty_default:
                    yield f"{where}:{statement.lineno} keeps mutable state in {', '.join(sorted(names))}"

    yield from scan(module.tree.body, module.name)
    for node in module.nodes:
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


def oversized_packages(modules: Mapping[str, Module]) -> Iterator[str]:
    """Yield a finding for each package with too many modules, not counting subpackages and `__init__.py`."""
    sizes = Counter(name.rpartition(".")[0] for name, module in modules.items() if not module.is_package)
    for package, size in sizes.items():
        if size > MAX_PACKAGE_MODULES:
            yield f"{package} has {size} modules, more than {MAX_PACKAGE_MODULES}"


def house_rules(module: Module) -> Iterator[str]:
    for number, line in enumerate(module.text.splitlines(), 1):
        if re.search(r"#.*\b(TO" + r"DO|FIX" + r"ME|XX" + r"X)\b", line):
            yield f"{module.name}:{number} puts work off in a comment"
    for node in module.nodes:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            size = (node.end_lineno or node.lineno) - node.lineno + 1
            if size > MAX_FUNCTION_LINES:
                yield f"{module.name}:{node.lineno} {node.name} has {size} lines, more than {MAX_FUNCTION_LINES}"
        if isinstance(node, ast.ExceptHandler):
            yield from swallowed(module, node)


def swallowed(module: Module, handler: ast.ExceptHandler) -> Iterator[str]:
    caught = ast.unparse(handler.type) if handler.type is not None else ""
    if not caught:
        yield f"{module.name}:{handler.lineno} has a bare except"
    elif caught in ("Exception", "BaseException") and all(isinstance(step, ast.Pass) for step in handler.body):
        yield f"{module.name}:{handler.lineno} swallows every exception"


def sleeps(module: Module) -> Iterator[str]:
    """Tests wait for events, not for time."""
    for node in module.nodes:
        if isinstance(node, ast.Attribute) and node.attr == "sleep" and ast.unparse(node) == "time.sleep":
            yield f"{module.name}:{node.lineno} sleeps"
        if isinstance(node, ast.ImportFrom) and node.module == "time" and any(a.name == "sleep" for a in node.names):
            yield f"{module.name}:{node.lineno} imports sleep"


def check(rule: Callable[[Module], Iterator[str]], modules: Mapping[str, Module]) -> None:
    report([finding for module in modules.values() for finding in rule(module)])


def report(findings: list[str]) -> None:
    if findings:
        pytest.fail("\n".join(findings), pytrace=False)


def test_there_is_something_to_check() -> None:
    assert {"quorate.consensus.api.replica", "quorate.node.config.config", "quorate.cli.main"} <= MODULES.keys()


def test_root_package_imports_no_submodule() -> None:
    """Importing any module runs `quorate/__init__.py`, so its exports must stay lazy."""
    imported = {target for target, _ in imports_of(MODULES["quorate"]) if target.startswith("quorate.")}
    assert imported <= {"quorate._version"}


def test_packages_are_small() -> None:
    report(list(oversized_packages(MODULES)))


def test_pure_packages_are_pure() -> None:
    closure = pure_closure()
    assert "quorate.consensus.api.replica" in closure
    report(
        [
            f"{finding} (it must be pure: {why})"
            for name, why in closure.items()
            for finding in impurities(MODULES[name])
        ]
    )


def test_no_module_keeps_mutable_state() -> None:
    check(mutable_state, MODULES)


@pytest.mark.parametrize("folder", ["src", "tests", "bench"])
def test_house_rules(folder: str) -> None:
    check(house_rules, read_modules(ROOT / folder))


def test_tests_do_not_sleep() -> None:
    check(sleeps, read_modules(ROOT / "tests"))


# --- every rule can fail ---------------------------------------------------------------------


def test_oversized_package_is_found() -> None:
    names = [f"package.module{number}" for number in range(MAX_PACKAGE_MODULES + 1)]
    assert list(oversized_packages({name: Module(name, "") for name in names}))
    assert not list(oversized_packages({name: Module(name, "") for name in names[1:]}))


@pytest.mark.parametrize(
    "text",
    [
        *(f"import {name}" for name in ("asyncio", "socket", "os", "time", "random", "logging", "threading")),
        *("from pathlib import Path", "import subprocess", "import os.path", "from datetime import datetime"),
        *("def f():\n    import secrets", "open('x')", "print(1)", "hash('x')", "async def f():\n    return 1"),
    ],
)
def test_an_impurity_is_found(text: str) -> None:
    assert list(impurities(Module("quorate.consensus.api.replica", text)))


def test_impurity_is_found_through_imports() -> None:
    modules = {
        module.name: module
        for module in [
            Module("quorate", "", is_package=True),
            Module("quorate.services", "", is_package=True),
            Module("quorate.services.zookeeper", "import socket", is_package=True),
            Module("quorate.services.zookeeper.store.store", "from quorate.services.zookeeper.store.tree import Tree"),
            Module("quorate.services.zookeeper.store.tree", "import time"),
            Module("quorate.services.zookeeper.frontend", "import asyncio"),
        ]
    }
    closure = pure_closure(modules)
    assert "quorate.services.zookeeper.frontend" not in closure
    found = {name for name in closure if list(impurities(modules[name], modules))}
    assert found == {"quorate.services.zookeeper", "quorate.services.zookeeper.store.tree"}


@pytest.mark.parametrize(
    "text",
    [
        *("CACHE = {}", "SEEN: set[int] = set()", "A = B = []", "NAMES = [n for n in range(3)]", "T = (1, [2])"),
        *("X = dict(a=1)", "Q = collections.deque()", "IDS = itertools.count()", "E = None or {}", "L = [1] * 3"),
        *("class C:\n    known = {}", "class C:\n    known: dict[int, int] = {1: 2}", "if True:\n    A = []"),
        "def f():\n    global state\n    state = 1",
    ],
)
def test_mutable_state_is_found(text: str) -> None:
    assert list(mutable_state(Module("m", text)))


@pytest.mark.parametrize(
    "text",
    [
        *("NAMES = MappingProxyType({1: 2})", "SOME = frozenset({1})", "T = tuple([1])", "N = len([1])"),
        *("__all__ = ['a']", "def f():\n    x = []", "class S(Struct):\n    names: list[str] = []"),
    ],
)
def test_constants_are_left_alone(text: str) -> None:
    assert not list(mutable_state(Module("m", text)))


@pytest.mark.parametrize(
    "text",
    [
        "try:\n    f()\nexcept:\n    raise",
        "try:\n    f()\nexcept Exception:\n    pass",
        "x = 1  # TO" + "DO: more",
        "def f():\n" + "    g()\n" * MAX_FUNCTION_LINES,
    ],
)
def test_a_broken_house_rule_is_found(text: str) -> None:
    assert list(house_rules(Module("m", text)))


def test_findings_fail_a_test() -> None:
    with pytest.raises(pytest.fail.Exception, match="keeps mutable state in X"):
        check(mutable_state, {"m": Module("m", "X = {}")})


@pytest.mark.parametrize("text", ["import time\ntime.sleep(1)", "from time import sleep"])
def test_a_sleep_is_found(text: str) -> None:
    assert list(sleeps(Module("m", text)))
