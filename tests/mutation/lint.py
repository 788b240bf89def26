"""Finds mutants that no longer fit the code around them, without running them.

A mutant's snippet can still match after a name that it uses has changed. The mutant then crashes instead of showing its
bug. Running a type checker for each mutant would take too long, so Ruff finds undefined names, and this module compares
new attributes, calls and `return` statements with the definitions of the same name.
"""

from __future__ import annotations

import ast
import asyncio
import builtins
import collections
import json
import random
import subprocess
import sys
from collections.abc import Iterable, Iterator, Mapping
from inspect import Parameter, Signature
from pathlib import Path
from typing import Final

from quorate.net.wire.etcd import etcd_pb2 as pb
from tests.support.source_modules import Module

Function = ast.FunctionDef | ast.AsyncFunctionDef
_LIBRARIES: Final = (
    builtins,
    type,
    int,
    str,
    bytearray,
    list,
    dict,
    set,
    range,
    collections.deque,
    random.Random,
    asyncio,
    asyncio.AbstractEventLoop,
    asyncio.Task,
    asyncio.Event,
    asyncio.Transport,
)
_LIBRARY_NAMES: Final = frozenset(name for library in _LIBRARIES for name in dir(library)) | {
    *pb.Compare.CompareResult.keys()
}
"""Attributes that need no definition in Quorate, and whose signatures are unknown."""


def find_undefined_names(sources: Mapping[str, str], directory: Path) -> list[str]:
    """Write the sources to an empty directory, and return Ruff's findings, each with the name of its source."""
    for name, source in sources.items():
        (directory / f"{name}.py").write_text(source, encoding="utf-8")
    options = ["--isolated", "--no-cache", "--target-version=py314", "--select=F821,F823", "--output-format=json"]
    output = subprocess.check_output([sys.executable, "-m", "ruff", "check", "--exit-zero", *options, directory])
    return [f"{Path(each['filename']).stem}: {each['message']}" for each in json.loads(output)]


class Definitions:
    """The attribute names and the signatures in some modules."""

    def __init__(self, modules: Iterable[Module]) -> None:
        self.names: set[str] = set()
        self.signatures: collections.defaultdict[str, list[Signature]] = collections.defaultdict(list)
        for module in modules:
            for node in module.statements:
                self._add(node)

    def _add(self, node: ast.AST) -> None:
        if isinstance(node, Function):
            self.names.add(node.name)
            self.signatures[node.name].append(_signature(node.args))
        elif isinstance(node, ast.ClassDef):
            self.names.add(node.name)
            inits = [each for each in node.body if isinstance(each, Function) and each.name == "__init__"]
            self.signatures[node.name].append(_signature(inits[0].args) if inits else _struct_signature(node))
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                self.names.update(map(_name_of, target.elts if isinstance(target, ast.Tuple) else [target]))


def find_misfits(original: Module, mutated: Module, known: Definitions) -> Iterator[str]:
    """Describe the unknown attributes, wrong calls and missing return values that a mutation adds to a module."""
    old_lines, new_lines = (collections.Counter(each.text.splitlines()) for each in (original, mutated))
    lines = [n for n, line in enumerate(mutated.text.splitlines(), 1) if new_lines[line] > old_lines[line]]
    own = Definitions([mutated])

    def visit(node: ast.AST, needs_value: bool, inherits: bool) -> Iterator[str]:
        if isinstance(node, ast.stmt | ast.expr) and not any(node.lineno <= n <= (node.end_lineno or 0) for n in lines):
            return
        if isinstance(node, ast.ClassDef):
            inherits = bool(node.bases)
        elif isinstance(node, Function):
            result = ast.unparse(node.returns) if node.returns else "None"
            needs_value = not any(word in result for word in ("None", "Iterator", "Generator"))
        elif isinstance(node, ast.Return) and node.value is None and needs_value:
            yield "return without a value"
        elif isinstance(node, ast.Attribute) and node.attr not in own.names:
            if _name_of(node.value) == "self" and not inherits and not node.attr.startswith("__"):
                yield f"unknown attribute {ast.unparse(node)}"
            elif not (node.attr in known.names or node.attr in _LIBRARY_NAMES or f".{node.attr}" in original.text):
                yield f"unknown attribute {node.attr}"
        elif isinstance(node, ast.Call) and (name := _name_of(node.func)) not in _LIBRARY_NAMES:
            signatures = own.signatures[name]
            if not (name.startswith("_") and name in own.names):
                signatures = signatures + known.signatures[name]
            if signatures and not any(_accepts(signature, node) for signature in signatures):
                yield f"wrong arguments in {ast.unparse(node)}"
        for child in ast.iter_child_nodes(node):
            yield from visit(child, needs_value, inherits)

    return visit(mutated.tree, False, True)


def _name_of(node: ast.AST) -> str:
    return node.attr if isinstance(node, ast.Attribute) else node.id if isinstance(node, ast.Name) else ""


def _signature(arguments: ast.arguments) -> Signature:
    names = [each.arg for each in (*arguments.posonlyargs, *arguments.args) if each.arg not in ("self", "cls")]
    defaults = [*[Parameter.empty] * (len(names) - len(arguments.defaults)), *arguments.defaults]
    parameters = [
        Parameter(name, Parameter.POSITIONAL_OR_KEYWORD, default=default)
        for name, default in zip(names, defaults, strict=False)
    ]
    if arguments.vararg:
        parameters.append(Parameter(arguments.vararg.arg, Parameter.VAR_POSITIONAL))
    for each, default in zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True):
        parameters.append(Parameter(each.arg, Parameter.KEYWORD_ONLY, default=default or Parameter.empty))
    if arguments.kwarg:
        parameters.append(Parameter(arguments.kwarg.arg, Parameter.VAR_KEYWORD))
    return Signature(parameters)


def _struct_signature(node: ast.ClassDef) -> Signature:
    """Return the signature of a struct or dataclass. That of a class which may inherit fields accepts anything."""
    if any(_name_of(base) not in ("Struct", "NamedTuple") for base in node.bases):
        return Signature.from_callable(lambda *args, **kwargs: None)
    fields = [each for each in node.body if isinstance(each, ast.AnnAssign)]
    return Signature(
        [
            Parameter(_name_of(each.target), Parameter.POSITIONAL_OR_KEYWORD, default=each.value or Parameter.empty)
            for each in sorted(fields, key=lambda each: each.value is not None)
        ]
    )


def _accepts(signature: Signature, call: ast.Call) -> bool:
    keywords = {keyword.arg: None for keyword in call.keywords if keyword.arg}
    if len(keywords) < len(call.keywords) or any(isinstance(argument, ast.Starred) for argument in call.args):
        return True
    try:
        signature.bind(*call.args, **keywords)
    except TypeError:
        return False
    return True
