"""An import hook that loads the mypyc-compiled modules only if their source digest matches the current source."""

from __future__ import annotations

import enum
import hashlib
import sys
from collections.abc import Iterator, Sequence
from importlib import import_module
from importlib.abc import MetaPathFinder
from importlib.machinery import EXTENSION_SUFFIXES, ModuleSpec
from importlib.util import spec_from_file_location
from pathlib import Path
from types import MappingProxyType, ModuleType

from quorate.compilation.modules import MODULE_GROUPS, SOURCE_PATHS

PACKAGE_DIR = Path(__file__).parents[1]
BUILD_DIR = Path(__file__).parent / "built" / EXTENSION_SUFFIXES[0].strip(".").removesuffix(".so")
"""There is one directory for each combination of Python version and platform."""
DIGEST_FILE_NAME = "source.sha256"
LIBRARIES = tuple(f"{group}__mypyc" for group in MODULE_GROUPS)
"""The shared libraries that contain the code of each group of modules."""
EXTENSION_FILES = MappingProxyType(
    {
        name: name.replace(".", "/") + EXTENSION_SUFFIXES[0]
        for name in (*LIBRARIES, *(module for modules in MODULE_GROUPS.values() for module in modules))
    }
)
"""Maps each importable name to the path of its extension file, relative to the build directory."""


class BuildState(enum.Enum):
    """Whether the mypyc-compiled modules can be used. Each value describes, for users, which code a node runs."""

    CURRENT = "compiled modules"
    OUTDATED = "the source, which has changed since it was compiled"
    MISSING = "the source, which is not compiled"
    UNUSABLE = "the source, because the compiled modules cannot be loaded on this system"


def build_state(build_dir: Path = BUILD_DIR, package_dir: Path = PACKAGE_DIR) -> BuildState:
    """Return whether a build exists and matches the source, without trying to load it."""
    try:
        built_digest = (build_dir / DIGEST_FILE_NAME).read_text(encoding="ascii")
    except OSError:
        return BuildState.MISSING
    try:
        return BuildState.CURRENT if built_digest == source_digest(package_dir) else BuildState.OUTDATED
    except OSError:
        return BuildState.OUTDATED  # the source is being modified


def source_digest(package_dir: Path, paths: Sequence[str] = SOURCE_PATHS) -> str:
    """Return a SHA-256 digest of the source files in `paths`, by default those that the compiled code depends on.

    This takes a few milliseconds. Raises `OSError`.
    """
    digest = hashlib.sha256()
    for file in _source_files(package_dir, paths):
        content = file.read_bytes()
        digest.update(f"{file.relative_to(package_dir).as_posix()} {len(content)}\n".encode())
        digest.update(content)
    return digest.hexdigest()


def _source_files(package_dir: Path, paths: Sequence[str]) -> Iterator[Path]:
    for relative_path in paths:
        path = package_dir / relative_path
        if path.is_file():
            yield path
        else:
            # Editors create dangling symbolic links next to the files that are being edited.
            yield from (file for file in sorted(path.rglob("[!.]*.py")) if file.is_file())


def use_compiled(build_dir: Path = BUILD_DIR, package_dir: Path = PACKAGE_DIR) -> BuildState:
    """Install the import hook if the build is current and loadable, and return the state of the build.

    Call this before any of the compiled modules is imported.
    """
    state = build_state(build_dir, package_dir)
    if state is BuildState.CURRENT:
        already_imported = sorted(EXTENSION_FILES.keys() & sys.modules.keys())
        assert not already_imported, (
            "these modules were imported before use_compiled(), which would duplicate their classes: "
            f"{already_imported}"
        )
        finder = _CompiledFinder(build_dir)
        sys.meta_path.insert(0, finder)
        try:
            for library in LIBRARIES:
                import_module(library)
        except ImportError:
            # The build may come from another system, for example one with a newer C library.
            sys.meta_path.remove(finder)
            return BuildState.UNUSABLE
    return state


class _CompiledFinder(MetaPathFinder):
    """An import hook that resolves the mypyc-compiled modules to their extension files in the build directory."""

    def __init__(self, build_dir: Path) -> None:
        self._build_dir = build_dir

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        file = EXTENSION_FILES.get(fullname)
        return None if file is None else spec_from_file_location(fullname, self._build_dir / file)
