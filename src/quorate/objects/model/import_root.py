"""Makes the user's directory importable, even if it has modules that are named like those of the standard library.

At the front of `sys.path`, a user's `queue.py` would break every library that imports `queue` later. If the worker had
imported `queue` already, the user's module would be unreachable instead. Such modules are therefore loaded into the
package `USER_PACKAGE`, and only the import statements in the user's own files are redirected to them.
"""

from __future__ import annotations

import builtins
import os
import pkgutil
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from importlib import import_module
from importlib.machinery import FrozenImporter, ModuleSpec, PathFinder
from importlib.util import module_from_spec
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from quorate.objects.model.errors import is_user_file

USER_PACKAGE: Final = "_quorate_user"


def add_import_root(root: Path, module: str) -> str:
    """Make the modules in `root` importable, and return the name under which to import `module`, one of them."""
    top_name = module.partition(".")[0]
    conflicts = {top_name, *(found.name for found in pkgutil.iter_modules([str(root)]))} & sys.stdlib_module_names
    if not conflicts:
        sys.path.insert(0, str(root))
        return module
    standard = [
        n for n, entry in enumerate(sys.path) if entry == os.path.dirname(os.__file__) or entry.endswith("lib-dynload")
    ]
    sys.path.insert(max(standard, default=len(sys.path)) + 1, str(root))
    package = sys.modules[USER_PACKAGE] = module_from_spec(ModuleSpec(USER_PACKAGE, None, is_package=True))
    package.__path__.append(str(root))
    # A script cannot replace the modules that are part of the interpreter either, such as `time` and `os`.
    names = {name for name in conflicts if name not in sys.builtin_module_names and not FrozenImporter.find_spec(name)}
    builtins.__import__ = _ImportRedirector(root, names)
    return f"{USER_PACKAGE}.{module}" if top_name in conflicts else module


class _ImportRedirector:
    """Replaces `__import__`, because a finder is not asked about a module that has already been imported."""

    def __init__(self, root: Path, names: set[str]) -> None:
        self._directory = os.path.join(root, "")
        self._names = names
        self._import = builtins.__import__

    def __call__(
        self,
        name: str,
        globals: Mapping[str, object] | None = None,
        locals: Mapping[str, object] | None = None,
        fromlist: Sequence[str] | None = (),
        level: int = 0,
    ) -> ModuleType:
        top_name, *submodules = name.split(".")
        # An extension module imports with its caller's globals, but unlike a statement, it passes a list.
        is_statement = not isinstance(fromlist, list)
        if top_name in self._names and not level and is_statement and self._is_neighbor(globals or {}, top_name):
            module = import_module(f"{USER_PACKAGE}.{top_name}")
            vars(module).setdefault("__getattr__", partial(self._standard_attribute, module, top_name))
            if not submodules or _has_submodule(module, submodules[0]):
                return self._import(name, {"__package__": USER_PACKAGE}, None, fromlist, 1)
            if not fromlist:
                self._import(name)
                return module
        return self._import(name, globals, locals, fromlist, level)

    def _is_neighbor(self, importer: Mapping[str, object], name: str) -> bool:
        """Return whether these globals belong to one of the user's files, other than the module `name` itself."""
        file = str(importer.get("__file__"))
        return file.startswith(self._directory) and is_user_file(file) and file != f"{self._directory}{name}.py"

    def _standard_attribute(self, module: ModuleType, name: str, attribute: str) -> Any:
        """Look up an attribute that the user's module lacks, as in `from types import SimpleNamespace`."""
        if not attribute.startswith("__") and not _has_submodule(module, attribute):
            with suppress(ImportError):  # This platform lacks the standard module.
                return getattr(self._import(name, None, None, [attribute]), attribute)
        raise AttributeError(f"module {name!r} has no attribute {attribute!r}")


def _has_submodule(module: ModuleType, name: str) -> bool:
    return PathFinder.find_spec(f"{module.__name__}.{name}", vars(module).get("__path__", [])) is not None
