"""Copies Quorate's source, and gives every top-level class another name and another module."""

from __future__ import annotations

import ast
import shutil
from pathlib import Path

import quorate


def _rename_classes(source: str) -> str:
    lines = source.split("\n")
    for node in ast.parse(source).body:
        if isinstance(node, ast.ClassDef) and node.end_lineno is not None:
            renamed = f"{node.name}Renamed"
            lines[node.lineno - 1] = lines[node.lineno - 1].replace(f"class {node.name}", f"class {renamed}")
            # Aliases keep the references to the class working, and let `typing` find its module.
            lines[node.end_lineno - 1] += (
                f"\n{node.name} = {renamed}\n{renamed}.__module__ = __name__ + '_moved'"
                "\nimport sys\nsys.modules[__name__ + '_moved'] = sys.modules[__name__]"
            )
    return "\n".join(lines)


def copy_with_renamed_classes(directory: Path) -> None:
    """Write the package into `directory`, which can then be used as `PYTHONPATH`."""
    ignore = shutil.ignore_patterns("built", "__pycache__")
    package = shutil.copytree(Path(quorate.__file__).parent, directory / "quorate", ignore=ignore)
    for path in package.rglob("*.py"):
        path.write_text(_rename_classes(path.read_text(encoding="utf-8")), encoding="utf-8")
