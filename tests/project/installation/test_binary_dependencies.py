"""Tests that installation needs no compiler: every run-time dependency has a wheel for every supported platform."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.installation.resolver import uv_pip
from tests.support.marks import soak
from tests.support.paths import ROOT

SYSTEMS = ("manylinux_2_28", "unknown-linux-musl", "apple-darwin", "pc-windows-msvc")


@pytest.mark.integration
@pytest.mark.parametrize("platform", [f"{cpu}-{system}" for system in SYSTEMS for cpu in ("x86_64", "aarch64")])
@pytest.mark.parametrize("versions", ["locked", *soak("newest")])
def test_every_dependency_has_a_wheel(versions: str, platform: str, tmp_path: Path) -> None:
    """Check the versions that `make run` or `pip install` chooses. Neither prefers an older one for its wheels."""
    pins = tmp_path / "requirements.txt"
    constraints = ["--constraint=requirements-dev.txt"] if versions == "locked" else []
    # A universal resolution would apply the upper bounds for one platform to all others.
    target = (f"--python-platform={platform}", "--python-version=3.15")
    pins.write_text(uv_pip("compile", "pyproject.toml", *constraints, *target))
    assert "cryptography==" in uv_pip("compile", pins, "--only-binary=:all:", "--no-deps", "--offline", *target)


@pytest.mark.parametrize("file", ["deploy/Containerfile", "docs/operations/deploy.md", "docs/operations/upgrade.md"])
def test_deployments_install_the_extra_for_regular_expressions(file: str) -> None:
    commands = [line for line in (ROOT / file).read_text().splitlines() if "/opt/quorate/bin/pip install" in line]
    assert commands and all("re2" in command for command in commands)
