"""Identifies the code that runs a simulation, because a seed gives the same run only with the same code."""

from __future__ import annotations

import platform
import sys
from functools import cache

from quorate.common.compilation.finder import PACKAGE_DIR, source_digest


@cache
def code_identity() -> str:
    """Return the Python version and a digest of all of Quorate's source, as of the first call in this process."""
    python = f"{platform.python_implementation()} {platform.python_version()}"
    if sys.flags.optimize:
        python += " (assertions disabled)"  # Such a process would miss the violations that assertions detect.
    return f"{python} with Quorate source {source_digest(PACKAGE_DIR, ['.'])[:16]}"
