"""Copies Quorate's source, and gives every top-level class another name and module, and `@stored_as` its old ones."""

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
            has_stored_name = any(ast.unparse(each).startswith("stored_as(") for each in node.decorator_list)
            keep = "" if has_stored_name else f"keep_name({node.name!r}, module=__name__)({renamed})"
            # Aliases keep the references to the class working, and let `typing` find its module.
            lines[node.end_lineno - 1] += (
                f"\nfrom quorate._stored_names import stored_as as keep_name\n{keep}"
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
