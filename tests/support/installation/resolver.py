"""Runs uv, which can resolve and install dependencies for another platform or interpreter."""

from __future__ import annotations

import os
import subprocess
import sys
from functools import cache
from pathlib import Path

from uv import find_uv_bin

from scripts.install_venv import uv_environment
from tests.support.paths import ROOT


@cache
def _pip_config() -> str:
    return subprocess.check_output([sys.executable, "-m", "pip", "config", "list"], text=True)


def uv(*arguments: str | Path, **variables: str) -> str:
    """Run uv in the repository's root with pip's package index, and return the output."""
    environment = {**os.environ, **(uv_environment(_pip_config()) or {}), **variables}
    command = [find_uv_bin(), "--no-config", *arguments]
    result = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    return result.stdout


def uv_pip(*arguments: str | Path, python: str | Path = sys.executable) -> str:
    """Run `uv pip` for an interpreter, and return the output."""
    return uv("pip", *arguments, "--python", python)


def create_venv(directory: Path, base_python: str, *install_arguments: str) -> Path:
    """Create a virtual environment, run `uv pip install` in it, and return its interpreter."""
    subprocess.run([base_python, "-m", "venv", "--without-pip", directory], check=True)
    python = directory / "bin" / "python"
    uv_pip("install", *install_arguments, python=python)
    return python
