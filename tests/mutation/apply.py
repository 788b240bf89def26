"""Applies a mutant to its target modules at import time.

    apply(mutant)               # must run before any target module is imported
    import quorate...           # executes the mutated source
    check_applied(mutant)       # verifies that every target module was imported

The source is mutated and compiled in memory. No file is written, not even bytecode.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, ModuleType

from tests.mutation.mutant import Mutant


class NotApplicableError(Exception):
    """A mutant cannot be applied.

    A snippet does not occur exactly once, or a module was imported too early or never.
    """


def mutate(mutant: Mutant, module: str, source: str) -> str:
    """Return `source` with the mutant's changes to `module` applied.

    Raises:
        NotApplicableError: A snippet does not occur exactly once. The mutant needs updating.
    """
    for change in mutant.changes:
        if change.module != module:
            continue
        count = source.count(change.before)
        if count != 1:
            raise NotApplicableError(
                f"mutant {mutant.name}: expected once in {module}, found {count} times:\n{change.before}"
            )
        source = source.replace(change.before, change.after)
    return source


class _MutatedLoader(SourceFileLoader):
    """Loads a module from its mutated source."""

    def __init__(self, name: str, path: str, mutant: Mutant) -> None:
        super().__init__(name, path)
        self._mutant = mutant

    def get_code(self, fullname: str) -> CodeType:
        # `super().get_code` would read the unmutated bytecode from the cache, or write to the cache.
        path = self.get_filename(fullname)
        return self.source_to_code(mutate(self._mutant, fullname, self.get_data(path).decode()).encode(), path)


class _MutatingFinder(MetaPathFinder):
    """Import hook that selects `_MutatedLoader` for the modules that a mutant changes."""

    def __init__(self, mutant: Mutant) -> None:
        self._mutant = mutant
        self._modules = mutant.modules()

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname not in self._modules:
            return None
        spec = PathFinder.find_spec(fullname, path, target)
        if spec is not None and spec.origin is not None:
            spec.loader = _MutatedLoader(fullname, spec.origin, self._mutant)
        return spec


def apply(mutant: Mutant) -> None:
    """Install an import hook so that later imports in this process load the mutated modules."""
    already_imported = [module for module in mutant.modules() if module in sys.modules]
    if already_imported:
        raise NotApplicableError(f"mutant {mutant.name}: imported before it was applied: {', '.join(already_imported)}")
    sys.meta_path.insert(0, _MutatingFinder(mutant))


def check_applied(mutant: Mutant) -> None:
    """Raise `NotApplicableError` unless every target module has been imported in its mutated form."""
    missing = [
        module
        for module in mutant.modules()
        if module not in sys.modules or not isinstance(sys.modules[module].__loader__, _MutatedLoader)
    ]
    if missing:
        raise NotApplicableError(f"mutant {mutant.name}: applied but not loaded: {', '.join(missing)}")
