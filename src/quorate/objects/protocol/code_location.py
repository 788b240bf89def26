"""Finds the file that `objects.code` names, without running any of the user's code.

The setting is the path of a Python file, or a directory followed by a module name: `/srv/shop.app` means the module
`shop.app`. It is looked up in `/srv`, then in the current directory, and then among the installed packages.
"""

from __future__ import annotations

import importlib.util
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple


class CodeLocation(NamedTuple):
    """The file of the user's module, which may not exist."""

    file: Path
    root: Path | None = None
    """If the module was given by name, the directory that contains its top-level package."""

    @property
    def path(self) -> Path:
        """The module's path without an extension, which is the directory in the case of a package."""
        return self.file.parent if self.file.name == "__init__.py" else self.file.with_suffix("")


def locate_code(code: Path) -> CodeLocation:
    """Return the location of the file or module. A module that is not found is treated as the path of a file."""
    names = code.name.split(".")
    if code.suffix != ".py" and all(map(str.isidentifier, names)):
        for root in _roots(code.parent, names[0]):
            for file in (root.joinpath(*names, "__init__.py"), root.joinpath(*names).with_suffix(".py")):
                with suppress(OSError):
                    if file.is_file():
                        return CodeLocation(file, root)
    return CodeLocation(code)


def _roots(directory: Path, package: str) -> Iterator[Path]:
    yield directory
    with suppress(OSError):
        yield Path.cwd()
    with suppress(ImportError, ValueError):
        if (spec := importlib.util.find_spec(package)) is not None:
            yield from [Path(path).parent for path in spec.submodule_search_locations or [spec.origin or ""]]
