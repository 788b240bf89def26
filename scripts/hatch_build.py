"""A Hatch build hook that adds the course and precompiled modules (see scripts/build-dist.sh) to a wheel.

`pip install .` and all other builds leave `QUORATE_COMPILED_MODULES` unset and produce a pure-Python wheel.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

COURSE_PATHS = ("docs/images/concepts", "docs/images/shop-partition.png")
"""The files that `quorate.lab.reading` serves. An editable installation reads them from the clone."""


class WheelHook(BuildHookInterface):  # type: ignore[type-arg]
    """Adds the course, and the directory named by `QUORATE_COMPILED_MODULES`, which makes a wheel platform-specific."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version != "editable":
            pages = (page.relative_to(self.root).as_posix() for page in Path(self.root).glob("docs/**/*.md"))
            build_data["force_include"].update({path: f"quorate/lab/{path}" for path in (*pages, *COURSE_PATHS)})
        modules_dir = os.environ.get("QUORATE_COMPILED_MODULES")
        if modules_dir:
            build_data["force_include"][modules_dir] = f"quorate/common/compilation/built/{Path(modules_dir).name}"
            build_data["pure_python"] = False
            build_data["infer_tag"] = True
