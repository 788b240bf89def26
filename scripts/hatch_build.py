"""A Hatch build hook that adds precompiled modules to a wheel. See scripts/build-dist.sh for how they are built.

`pip install .` and all other builds leave `QUORATE_COMPILED_MODULES` unset and produce a pure-Python wheel.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class CompiledModulesHook(BuildHookInterface):  # type: ignore[type-arg]
    """Adds the directory named by `QUORATE_COMPILED_MODULES` to the wheel and marks the wheel as platform-specific."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        modules_dir = os.environ.get("QUORATE_COMPILED_MODULES")
        if modules_dir:
            build_data["force_include"][modules_dir] = f"quorate/common/compilation/built/{Path(modules_dir).name}"
            build_data["pure_python"] = False
            build_data["infer_tag"] = True
