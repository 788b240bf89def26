"""A Hatch build hook that adds the documentation to a wheel, and compiled modules if `QUORATE_COMPILE_WHEEL` is "yes".

cibuildwheel, `make dist` and the Containerfile set that variable. `pip install .` needs no compiler.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

DOCS_PATTERNS = ("docs/**/*.md", "docs/images/concepts", "docs/images/shop-partition.png")
"""The files for `quorate docs` and `quorate lab`. An editable installation reads them from the clone."""

COMPILE_SCRIPT = """
from quorate.common.compilation import build, finder
build.build()
print(finder.BUILD_DIR.name)
"""


class WheelHook(BuildHookInterface):  # type: ignore[type-arg]
    """Adds the files that are not in `src/`, or not in the repository."""

    @property
    def _compiles(self) -> bool:
        return os.environ.get("QUORATE_COMPILE_WHEEL") == "yes"

    def dependencies(self) -> list[str]:
        """Return the tested version of mypyc, and Quorate's dependencies, whose types it reads."""
        if not self._compiles:
            return []
        lock = Path(self.root, "requirements-dev.txt").read_text(encoding="utf-8")
        (version,) = re.findall(r"(?m)^mypy==(\S+)", lock)
        return [f"mypy[mypyc]=={version}", *self.metadata.core.dependencies]

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version == "editable":
            return
        root = Path(self.root)
        paths = (path.relative_to(root).as_posix() for pattern in DOCS_PATTERNS for path in root.glob(pattern))
        build_data["force_include"].update({path: f"quorate/lab/{path}" for path in sorted(paths)})
        if self._compiles:
            name = subprocess.check_output([sys.executable, "-c", COMPILE_SCRIPT], cwd=root / "src", text=True).strip()
            modules = f"quorate/common/compilation/built/{name}"
            build_data["force_include"][f"src/{modules}"] = modules
            build_data["pure_python"] = False
            build_data["infer_tag"] = True
