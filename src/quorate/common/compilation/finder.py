"""An import hook that loads the mypyc-compiled modules only if their source digest matches the current source."""

from __future__ import annotations

import enum
import hashlib
import sys
import warnings
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from importlib import import_module
from importlib.abc import MetaPathFinder
from importlib.machinery import EXTENSION_SUFFIXES, ModuleSpec
from importlib.util import spec_from_file_location
from pathlib import Path
from types import MappingProxyType, ModuleType

from quorate.common.compilation.modules import MODULE_GROUPS, SIMULATOR_GROUPS, SOURCE_PATHS

PACKAGE_DIR = Path(__file__).parents[2]
BUILD_DIR = Path(__file__).parent / "built" / EXTENSION_SUFFIXES[0].strip(".").removesuffix(".so")
"""There is one directory for each combination of Python version and platform."""
DIGEST_FILE_NAME = "source.sha256"


@dataclass(frozen=True, slots=True)
class Target:
    """A set of modules that mypyc compiles together, and the directory that holds the result."""

    name: str
    module_groups: Mapping[str, tuple[str, ...]]
    source_paths: tuple[str, ...]
    build_dir: Path

    def libraries(self) -> list[str]:
        """Return the names of the shared libraries that contain the code of each group of modules."""
        return [f"{group}__mypyc" for group in self.module_groups]

    def extension_files(self) -> dict[str, str]:
        """Map each importable name to the path of its extension file, relative to the build directory."""
        names = (*self.libraries(), *(module for modules in self.module_groups.values() for module in modules))
        return {name: name.replace(".", "/") + EXTENSION_SUFFIXES[0] for name in names}


NODE = Target("node", MODULE_GROUPS, SOURCE_PATHS, BUILD_DIR)
SIMULATOR = Target(
    "simulator", {**MODULE_GROUPS, **SIMULATOR_GROUPS}, (".",), BUILD_DIR.with_name(f"simulator-{BUILD_DIR.name}")
)
"""A superset of `NODE`. The modules are compiled together, so that the calls between them are direct."""
TARGETS = MappingProxyType({target.name: target for target in (NODE, SIMULATOR)})


class BuildState(enum.Enum):
    """Whether the mypyc-compiled modules can be used. Each value describes, for users, which code a node runs."""

    CURRENT = "compiled modules"
    OUTDATED = "the source, which has changed since it was compiled"
    MISSING = "the source, which is not compiled"
    UNUSABLE = "the source, because the compiled modules cannot be loaded on this system"


def build_state(target: Target = NODE, package_dir: Path = PACKAGE_DIR) -> BuildState:
    """Return whether a build exists and matches the source, without trying to load it."""
    try:
        built_digest = (target.build_dir / DIGEST_FILE_NAME).read_text(encoding="ascii")
    except OSError:
        return BuildState.MISSING
    try:
        is_current = built_digest == source_digest(package_dir, target.source_paths)
        return BuildState.CURRENT if is_current else BuildState.OUTDATED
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


def use_compiled(target: Target = NODE, package_dir: Path = PACKAGE_DIR) -> BuildState:
    """Install the import hook if the build is current and loadable, and return the state of the build.

    Call this before any of the compiled modules is imported.
    """
    if loaded_target() == target.name:
        return BuildState.CURRENT
    state = build_state(target, package_dir)
    if state is BuildState.CURRENT:
        already_imported = sorted(target.extension_files().keys() & sys.modules.keys())
        assert not already_imported, (
            "these modules were imported before use_compiled(), which would duplicate their classes: "
            f"{already_imported}"
        )
        finder = _CompiledFinder(target)
        sys.meta_path.insert(0, finder)
        try:
            for library in target.libraries():
                import_module(library)
        except ImportError:
            # The build may come from another system, for example one with a newer C library.
            sys.meta_path.remove(finder)
            for library in target.libraries():
                sys.modules.pop(library, None)
            return BuildState.UNUSABLE
        # mypyc's runtime passes a cancellation to the awaited future in a way that Python 3.12 deprecated. Under
        # `-W error`, the warning would replace the cancellation.
        warnings.filterwarnings("ignore", r"the \(type, exc, tb\) signature of throw", DeprecationWarning)
    return state


def use_compiled_for_simulator() -> None:
    """Use the simulator's build if possible, and otherwise that of the nodes. Neither changes the result of a run."""
    if loaded_target() is None and use_compiled(SIMULATOR) is not BuildState.CURRENT:
        use_compiled(NODE)


def loaded_target() -> str | None:
    """Return the name of the target whose compiled modules this process uses, if any."""
    return next((finder.target.name for finder in sys.meta_path if isinstance(finder, _CompiledFinder)), None)


class _CompiledFinder(MetaPathFinder):
    """An import hook that resolves the mypyc-compiled modules to their extension files in the build directory."""

    def __init__(self, target: Target) -> None:
        self.target = target
        self._files = target.extension_files()

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        file = self._files.get(fullname)
        return None if file is None else spec_from_file_location(fullname, self.target.build_dir / file)
