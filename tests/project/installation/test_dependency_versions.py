"""A node, a write and a watch with other versions of the libraries than the newest.

`make thorough` tries the oldest that pyproject.toml allows.  QUORATE_PROTOBUF="4.25.9 5.29.6" tries these too.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests.support.installation import smoke_check
from tests.support.paths import ROOT

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
OLDEST = [re.sub(r">=([\d.]+).*", r"==\1", needed) for needed in PROJECT["dependencies"]]


def write_with(packages: list[str], folder: Path) -> None:
    """In this environment, with these packages in front of the ones that it has."""
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--only-binary", ":all:", "--target"]
    installed = subprocess.run([*install, folder, *packages], capture_output=True, text=True)
    if "from versions: none" in installed.stderr:
        pytest.skip(f"packages cannot be fetched: {installed.stderr[-500:]}")
    assert installed.returncode == 0, installed.stderr
    environment = {**os.environ, "PYTHONPATH": str(folder)}
    done = subprocess.run([sys.executable, smoke_check.__file__], capture_output=True, text=True, env=environment)
    assert done.returncode == 0, done.stderr


@pytest.mark.processes
@pytest.mark.thorough
@pytest.mark.skipif(sys.version_info >= (3, 12), reason="the oldest versions have no wheels for newer Pythons")
def test_the_oldest_versions_that_are_allowed(tmp_path: Path) -> None:
    write_with(OLDEST, tmp_path)


@pytest.mark.processes
@pytest.mark.parametrize("version", os.environ.get("QUORATE_PROTOBUF", "").split())
def test_a_version_of_protobuf(version: str, tmp_path: Path) -> None:
    write_with([f"protobuf=={version}"], tmp_path)
