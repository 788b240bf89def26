"""Imports a user's Python file and collects the object classes and transactions that it defines."""

from __future__ import annotations

import hashlib
import importlib.util
import inspect
import sys
import traceback
from collections.abc import Iterable
from pathlib import Path
from typing import Any, cast

from quorate.objects.model.base import ObjectBase, is_transaction, public_base
from quorate.objects.model.errors import is_user_file
from quorate.objects.model.openapi import build_openapi
from quorate.objects.model.reflection import ObjectType, RemoteFunction, object_type_of
from quorate.objects.model.schema import describe_code
from quorate.objects.protocol.messages import Catalogue


class LoadError(Exception):
    """Raised when a file cannot be loaded or served. The message gives the location and the cause."""


class UserCode:
    """The object classes and transactions loaded from a user's Python file, indexed by their names in URLs."""

    def __init__(self, definitions: Iterable[object], source: bytes = b"", title: str = "objects") -> None:
        """Collect the classes and transactions among `definitions`, and ignore all other values.

        Raises:
            TypeError: A definition is invalid. The message explains how to fix it.
        """
        self.object_types: dict[str, ObjectType[Any]] = {}
        self.transactions: dict[str, RemoteFunction] = {}
        for definition in definitions:
            if isinstance(definition, type) and issubclass(definition, ObjectBase):
                if (
                    definition is not public_base(definition)
                    and not definition.__name__.startswith("_")
                    and not inspect.isabstract(definition)
                ):
                    self._add_type(object_type_of(definition))
            elif is_transaction(definition) and not isinstance(definition, type):
                name = definition.__name__  # type: ignore[attr-defined]
                self.transactions[name] = RemoteFunction(cast(Any, definition), name)
        if clashes := self.object_types.keys() & self.transactions.keys():
            raise TypeError(f"a class and a transaction would both be served at /{min(clashes)}: rename one of them")
        declarations = [f"{name} {object_type.declaration}" for name, object_type in sorted(self.object_types.items())]
        digest = hashlib.sha256(source + repr([declarations, sorted(self.transactions)]).encode()).hexdigest()
        public = {name: function for name, function in self.transactions.items() if not name.startswith("_")}
        disabled = tuple(
            (name, operation)
            for name, object_type in self.object_types.items()
            for operation in sorted(object_type.disabled)
        )
        eventual = tuple(name for name, object_type in self.object_types.items() if object_type.is_eventual)
        openapi = build_openapi(title, self.object_types, public)
        self.schema = describe_code(self.object_types, self.transactions)
        self.catalogue = Catalogue(
            digest, tuple(self.object_types), tuple(public), openapi, disabled, eventual, self.schema.to_json()
        )

    def _add_type(self, object_type: ObjectType[Any]) -> None:
        existing = self.object_types.setdefault(object_type.name, object_type)
        if existing is not object_type:
            raise TypeError(
                f"{existing.cls.__qualname__} and {object_type.cls.__qualname__} would both be served at "
                f"/{object_type.name}"
            )


def load(file: Path, source: bytes | None = None) -> UserCode:
    """Execute a file as a module, and return its classes and transactions.

    Args:
        file: The path of the Python file.
        source: Source code to use instead of the file's current content.

    Raises:
        LoadError: The file is unreadable, raises an exception, or has an invalid definition or no object class.
    """
    name = file.stem
    if name in sys.stdlib_module_names or name == "quorate":
        raise LoadError(f"{file} would shadow the module {name}: rename the file")
    sys.path.insert(0, str(file.parent))  # as if the file were run as a script
    try:
        source = file.read_bytes() if source is None else source
        spec = importlib.util.spec_from_file_location(name, file)
        if spec is None or spec.loader is None:
            raise LoadError(f"{file} is not a Python file: its name must end with .py")
        module = importlib.util.module_from_spec(spec)
        sys.modules[name] = module
        exec(compile(source, str(file), "exec", dont_inherit=True), vars(module))
        code = UserCode(vars(module).values(), source + _imported_sources(file), name)
    except OSError as error:
        raise LoadError(f"{file} cannot be read: {error.strerror}") from error
    except LoadError:
        raise
    except BaseException as error:  # user code may raise anything, including SystemExit
        raise LoadError(_describe_error(file, error)) from error
    if not code.object_types:
        raise LoadError(f"{file} defines no subclass of quorate.Object or quorate.EventualObject")
    return code


def _imported_sources(file: Path) -> bytes:
    """Return the source of the imported user modules in or below the file's directory.

    These modules may differ between nodes.
    """
    files = {getattr(module, "__file__", None) or "" for module in [*sys.modules.values()]}
    user_files = [
        Path(path) for path in sorted(files) if path.endswith(".py") and is_user_file(path) and path != str(file)
    ]
    return b"".join([path.read_bytes() for path in user_files if path.is_relative_to(file.parent) and path.exists()])


def _describe_error(file: Path, error: BaseException) -> str:
    """Format a load error with the location of the innermost frame in the file's directory."""
    if isinstance(error, SyntaxError) and error.filename:
        return f"{error.filename}:{error.lineno}: {error.msg}"
    user_frames = [
        frame for frame in traceback.extract_tb(error.__traceback__) if Path(frame.filename).parent == file.parent
    ]
    location = f"{user_frames[-1].filename}:{user_frames[-1].lineno}" if user_frames else str(file)
    prefix = "" if type(error) is TypeError and not user_frames else f"{type(error).__name__}: "
    return f"{location}: {prefix}{error}"
