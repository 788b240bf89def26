"""Finds the programs that scripts/install-from-conda.sh installs."""

from __future__ import annotations

import os
import shutil

import pytest

from tests.support.paths import ROOT


def find_program(name: str) -> str:
    """Return the path of a program, preferring the installed version to one on the PATH, or skip the test."""
    directories = [*map(str, (ROOT / ".venv" / "conda").glob("*/bin")), *os.get_exec_path()]
    path = shutil.which(name, path=os.pathsep.join(directories))
    if path is None:
        pytest.skip(f"NOT TESTED WITH {name}: run scripts/install-from-conda.sh, or put the program on the PATH")
    return path
