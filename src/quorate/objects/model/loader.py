"""Imports a user's Python file or module, and collects the object classes and transactions that it defines."""

from __future__ import annotations

import ast
import decimal
import hashlib
import importlib.abc
import inspect
import os
import pkgutil
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from importlib.machinery import ModuleSpec
from importlib.util import spec_from_file_location
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any

from quorate.common.user_files import read_bytes
from quorate.objects.model.base import (
    ACTIVITY_ATTR,
    ACTIVITY_NAME_ATTR,
    SCHEDULES_ATTR,
    ObjectBase,
    is_activity,
    is_transaction,
    public_base,
    reject_wrapped_activity,
)
from quorate.objects.model.errors import is_user_file
from quorate.objects.model.openapi import build_openapi
from quorate.objects.model.reflection import ObjectType, RemoteFunction, object_type_of
from quorate.objects.model.schema import describe_code
from quorate.objects.protocol.code_location import CodeLocation, locate_code
from quorate.objects.protocol.messages import Catalogue, JobSchedule


class LoadError(Exception):
    """Raised when a file cannot be loaded or served. The message gives the location and the cause."""


class UserCode:
    """The object classes, transactions and activities loaded from a user's Python file, indexed by name."""

    def __init__(self, definitions: Iterable[object], source: bytes = b"", title: str = "objects") -> None:
        """Collect the classes, transactions and activities among `definitions`.

        Raises:
            TypeError: A definition is invalid. The message explains how to fix it.
        """
        self.decimal_context = decimal.getcontext().copy()
        """The precision and rounding that importing the code has set. Each call gets its own copy."""
        self.object_types: dict[str, ObjectType[Any]] = {}
        self.transactions: dict[str, RemoteFunction] = {}
        self.activities: dict[str, RemoteFunction] = {}
        callables = [*filter(callable, definitions)]  # Inspecting Django's lazy settings would evaluate them.
        for definition in callables:
            if isinstance(definition, type) and issubclass(definition, ObjectBase):
                if (
                    definition is not public_base(definition)
                    and not definition.__name__.startswith("_")
                    and not inspect.isabstract(definition)
                ):
                    self._add_type(object_type_of(definition))
            elif is_transaction(definition) and not isinstance(definition, type):
                self._add_transaction(definition)
            elif is_activity(definition):
                self._add_activity(definition)
        served = {id(function.run) for function in self.activities.values()}
        for definition in callables:
            if id(inspect.getattr_static(definition, "__wrapped__", None)) not in served:
                reject_wrapped_activity(definition)
        if clashes := self.object_types.keys() & self.transactions.keys():
            raise TypeError(f"a class and a transaction would both be served at /{min(clashes)}: rename one of them")
        declarations = [f"{name} {object_type.declaration}" for name, object_type in sorted(self.object_types.items())]
        digest = hashlib.sha256(source + repr([declarations, sorted(self.transactions)]).encode()).hexdigest()
        public = {name: function for name, function in self.transactions.items() if not name.startswith("_")}
        eventual = tuple(name for name, object_type in self.object_types.items() if object_type.is_eventual)
        openapi = build_openapi(title, self.object_types, public)
        self.schema = describe_code(self.object_types, self.transactions, self.activities)
        options = {name: getattr(function.run, ACTIVITY_ATTR) for name, function in self.activities.items()}
        self.catalogue = Catalogue(
            digest,
            tuple(self.object_types),
            tuple(public),
            openapi,
            self.schema.disabled,
            eventual,
            self.schema.to_json(),
            options,
            self._collect_schedules(),
        )

    def _collect_schedules(self) -> tuple[JobSchedule, ...]:
        schedules: dict[tuple[str, str], JobSchedule] = {}
        for function in self.activities.values():
            for each in getattr(function.run, SCHEDULES_ATTR, ()):
                if schedules.setdefault((each.queue, each.name), each) is not each:
                    raise TypeError(
                        f"queue {each.queue!r} has two schedules named {each.name!r}: pass name= to @quorate.periodic"
                    )
        return tuple(schedules.values())

    def _add_transaction(self, function: Any) -> None:
        name = function.__name__
        existing = self.transactions.setdefault(name, RemoteFunction(function, name)).run
        if existing is not function:
            raise TypeError(
                f"{existing.__module__} and {function.__module__} both have a transaction {name}: rename one"
            )

    def _add_activity(self, function: Any) -> None:
        name = getattr(function, ACTIVITY_NAME_ATTR)
        existing = self.activities.setdefault(name, RemoteFunction(function, name)).run
        if existing is not function:
            raise TypeError(
                f"{existing.__module__} and {function.__module__} both have an activity {name}: give one another name "
                "with @quorate.activity(name=...)"
            )

    def _add_type(self, object_type: ObjectType[Any]) -> None:
        if object_type.has_upgrade and object_type.version == 1:
            name = object_type.cls.__name__
            raise TypeError(
                f"{name}.__upgrade__ would never run, because the class has version 1: write "
                f"`class {name}(..., version=2)`"
            )
        existing = self.object_types.setdefault(object_type.name, object_type)
        if existing is not object_type:
            raise TypeError(
                f"{existing.cls.__qualname__} and {object_type.cls.__qualname__} would both be served at "
                f"/{object_type.name}"
            )


def with_activities(definitions: Sequence[Any]) -> list[object]:
    """Add the activities that the modules of the classes and transactions among `definitions` define or import."""
    # `isinstance` would evaluate a lazy proxy, such as Django's settings.
    classes = [each for each in definitions if issubclass(type(each), type) and issubclass(each, ObjectBase)]
    functions = [each for each in definitions if type(each) is FunctionType and is_transaction(each)]
    modules = dict.fromkeys([sys.modules.get(each.__module__) for each in (*classes, *functions)])
    return [
        *definitions,
        *(each for module in modules if module for each in vars(module).values() if is_activity(each)),
    ]


def load(code: Path, source: bytes | None = None) -> UserCode:
    """Import a module, and return its classes and transactions.

    Args:
        code: The path of a Python file, or a module name in a directory (see `code_location`).
        source: Source code to use instead of the file's current content.

    Raises:
        LoadError: The file is unreadable, raises an exception, or has an invalid definition or no object class.
    """
    with _imported(code, source) as (module, release):
        user_code = UserCode(with_activities([*vars(module).values()]), *release())
    if not user_code.object_types:
        raise LoadError(f"{module.__file__} defines no subclass of quorate.Object or quorate.EventualObject")
    return user_code


def load_activities(modules: Sequence[str]) -> UserCode:
    """Import modules or files, and return only the activities that they define or import. Raises `LoadError`."""
    definitions: list[object] = []
    if (directory := str(Path.cwd())) not in sys.path:
        sys.path.append(directory)  # A script or an installed module may import the application, or its settings.
    for name in modules:
        with _imported(Path(name), None, may_reuse=True) as (module, _):
            definitions += job_definitions(module)
            user_code = UserCode(definitions)  # An error then names the module that has added its cause.
    if not any(map(is_activity, definitions)):
        raise LoadError(f"no function in {', '.join(modules)} is decorated with @quorate.activity")
    return user_code


def job_definitions(module: ModuleType) -> list[object]:
    """Return a module's activities, and the callables that may wrap one. `quorate.django` computes its own."""
    values = vars(module).get("__activities__", vars(module).values)()
    # `isinstance` would evaluate a lazy proxy, such as Django's settings.
    values = [each for each in values if callable(each) and not issubclass(type(each), type)]
    return [each for each in values if type(each) is not FunctionType or is_activity(each)]


@contextmanager
def _imported(
    code: Path, source: bytes | None, *, may_reuse: bool = False
) -> Iterator[tuple[ModuleType, Callable[[], tuple[bytes, str]]]]:
    """Import a module, and turn any exception, also of the `with` block, into a `LoadError`.

    Yields the module, and a function that returns the application's source and title. With `may_reuse`, a module that
    another has already imported does not run again.
    """
    location = locate_code(code.absolute())
    file = location.file
    if file.suffix != ".py":
        raise LoadError(_describe_missing_module(file))
    try:
        source = read_bytes(file) if source is None else source
    except OSError as error:
        raise LoadError(f"{file} cannot be read: {error.strerror}") from error
    root = file.parent
    try:
        root = _find_root(location, source)
        names = location.path.relative_to(root).parts
        module_name = ".".join([name.replace(".", "_") for name in names])
        _add_import_root(root, module_name)
        if location.root is None and file.parent != root:
            sys.path.append(str(file.parent))  # A file can import its neighbors like a script, even in a package.
        module = sys.modules.get(module_name) if may_reuse else None
        if module is None or Path(getattr(module, "__file__", None) or "").resolve() != file.resolve():
            module = _import(module_name, file, source)
        yield module, lambda: (_application_source(names, file, source, root), names[-1])
    except LoadError:
        raise
    except BaseException as error:  # user code may raise anything, including SystemExit
        raise LoadError(_describe_error(file, root, error)) from error


def _add_import_root(root: Path, module_name: str) -> None:
    """Make the modules in `root` importable. Raises `LoadError` if one of them would replace a standard module."""
    if str(root) in sys.path and not is_user_file(str(root / module_name)):
        return  # Installed packages follow the standard library.
    names = {module_name.partition(".")[0], *(found.name for found in pkgutil.iter_modules([str(root)]))}
    if name := module_name if module_name == "quorate" else min(names & sys.stdlib_module_names, default=""):
        path = root / f"{name}.py" if (root / f"{name}.py").exists() else root / name
        raise LoadError(
            f"{path} would shadow the module {name}: rename {path.name}, or serve a package that contains it"
        )
    sys.path.insert(0, str(root))


def _describe_missing_module(code: Path) -> str:
    if code.is_file():
        return f"{code} is not a Python file: its name must end with .py"
    if ":" in code.name:
        return f"{code.name}: the whole module is loaded, so give only its name: {code.name.partition(':')[0]}"
    return (
        f"there is no module {code.name} in {code.parent} or among the installed packages: give a module name such as "
        "shop.app, or a file such as shop/app.py"
    )


def _find_root(location: CodeLocation, source: bytes) -> Path:
    """Return the directory from which the module is imported, which contains its top-level package."""
    root = location.root or location.path.parent
    # A namespace package has no `__init__.py`, so only the file's imports show that it is in one.
    for statement in ast.walk(ast.parse(source, str(location.file))):
        if (package := _imported_parent(statement, location.file, root)) is not None and root.is_relative_to(package):
            root = package.parent
    while location.root is None and (root / "__init__.py").is_file() and _is_package_name(root.name):
        root = root.parent
    return root


def _imported_parent(statement: ast.AST, file: Path, root: Path) -> Path | None:
    """Return the directory above `file` that an import statement treats as a package, if any."""
    if isinstance(statement, ast.ImportFrom) and statement.level:
        return file.parents[min(statement.level, len(file.parents)) - 1]
    if isinstance(statement, ast.Import | ast.ImportFrom):
        prefix = f"{statement.module}." if isinstance(statement, ast.ImportFrom) else ""
        for package, *names in [(prefix + alias.name).split(".") for alias in statement.names]:
            parent = next((parent for parent in file.parents if parent.name == package), None)
            if parent and names and not _has_module(root, package) and _has_module(parent, names[0]):
                return parent
    return None


def _has_module(directory: Path, name: str) -> bool:
    return (directory / name).is_dir() or (directory / f"{name}.py").is_file()


def _is_package_name(name: str) -> bool:
    return name.isidentifier() and name not in sys.stdlib_module_names


class _SourceImporter(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Imports one module from given source code, even if it is its package that imports it first."""

    def __init__(self, name: str, file: Path, source: bytes) -> None:
        self._name = name
        self._file = file
        self._source = source

    def find_spec(self, fullname: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if fullname != self._name:
            return None
        locations = [str(self._file.parent)] if self._file.name == "__init__.py" else None
        loader: Any = self  # The type stubs demand `load_module`, which Python no longer has.
        return spec_from_file_location(fullname, self._file, loader=loader, submodule_search_locations=locations)

    def exec_module(self, module: ModuleType) -> None:
        exec(compile(self._source, str(self._file), "exec", dont_inherit=True), vars(module))


def _import(name: str, file: Path, source: bytes) -> ModuleType:
    importer = _SourceImporter(name, file, source)
    sys.modules.pop(name, None)
    sys.meta_path.insert(0, importer)
    try:
        return importlib.import_module(name)
    finally:
        sys.meta_path.remove(importer)


def _application_source(module: tuple[str, ...], file: Path, source: bytes, root: Path) -> bytes:
    """Return the source of a module, and of the application's modules that its import statements lead to.

    The result identifies a release. `sys.modules` would depend on the host, and would miss imports inside functions.
    """
    directories = [root, *(Path(entry) for entry in sys.path if not any(Path(entry).glob("*.dist-info")))]
    sources, seen, pending = {file: source}, {module}, [(module, file)]
    for importer, path in pending:
        for name in _imported_names(sources[path], importer if path.name == "__init__.py" else importer[:-1]):
            if name in seen:
                continue
            seen.add(name)
            files = (Path(each, "/".join(name) + suffix) for each in directories for suffix in ("/__init__.py", ".py"))
            found = next((each for each in files if os.access(each, os.R_OK)), None)
            if found and found not in sources and (name[0] == module[0] or is_user_file(str(found))):
                sources[found] = found.read_bytes()
                pending.append((name, found))
    return b"\0".join(sources.values()).replace(b"\r\n", b"\n")


def _imported_names(source: bytes, package: tuple[str, ...]) -> list[tuple[str, ...]]:
    """Return the absolute names that a module in `package` may import, including all their parents."""
    names = [package]
    with suppress(SyntaxError, ValueError):  # The module may never be imported.
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Import):
                names += [tuple(alias.name.split(".")) for alias in node.names]
            elif isinstance(node, ast.ImportFrom):
                parent = package[: len(package) + 1 - node.level] if node.level else ()
                names += [(*parent, *filter(None, (node.module or "").split(".")), each.name) for each in node.names]
    return sorted({name[: index + 1] for name in names for index in range(len(name))})


def _describe_error(file: Path, root: Path, error: BaseException) -> str:
    """Format a load error with the location of the innermost frame in the user's code below `root`."""
    if isinstance(error, SyntaxError) and error.filename:
        return f"{error.filename}:{error.lineno}: {error.msg}"
    user_frames = [
        frame
        for frame in traceback.extract_tb(error.__traceback__)
        if Path(frame.filename).parent == file.parent
        or (Path(frame.filename).is_relative_to(root) and is_user_file(frame.filename))
    ]
    location = f"{user_frames[-1].filename}:{user_frames[-1].lineno}" if user_frames else str(file)
    prefix = "" if type(error) is TypeError and not user_frames else f"{type(error).__name__}: "
    return f"{location}: {prefix}{error}"
