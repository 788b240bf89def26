"""Tests Quorate with older versions of its dependencies.

`make integration` tests the oldest versions that `pyproject.toml` allows. `make soak` adds other major versions of
protobuf.
"""

from __future__ import annotations

import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from scripts.install_venv import LOCK_FILE
from tests.support.installation import smoke_check
from tests.support.installation.resolver import create_venv, uv_pip
from tests.support.paths import ROOT
from tests.support.programs import require_namespaces, require_program

pytestmark = [pytest.mark.integration, pytest.mark.processes]

HELP_SCRIPT = """
import click
from quorate.cli.main import main

def show_help(command, path):
    assert main([*path, "--help"], prog_name="quorate", standalone_mode=False) == 0
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            show_help(command.get_command(context, name), [*path, name])

show_help(main, [])
"""


def run(*command: str | Path) -> str:
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Provide an interpreter with the oldest allowed dependencies."""
    if sys.version_info >= (3, 12):
        pytest.skip("the oldest versions have no wheels for newer Pythons")
    # The whole lock file would also upgrade the dependencies that these tools share with Quorate.
    locked = (ROOT / LOCK_FILE).read_text().splitlines()
    tools = [line for line in locked if line.partition("==")[0] in ("kazoo", "pytest", "pytest-timeout")]
    options = ["--resolution", "lowest-direct", "--editable", ".[celery,pydantic]", *tools]
    return create_venv(tmp_path_factory.mktemp("oldest"), sys.executable, *options)


def test_lower_bounds_can_be_installed_together(python: Path) -> None:
    """Otherwise, uv would choose a newer version, and the bound would stay untested."""
    installed = dict(line.split("==") for line in uv_pip("freeze", "--exclude-editable", python=python).split())
    for text in tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]:
        requirement = Requirement(text.replace(">=", "==", 1))
        if requirement.marker is None or requirement.marker.evaluate():
            assert installed[requirement.name] in requirement.specifier, text


def test_every_command_prints_its_help(python: Path) -> None:
    assert "Usage: quorate member add" in run(python, "-c", HELP_SCRIPT)


@pytest.mark.needs("unshare")
def test_readme_examples_run(python: Path) -> None:
    require_namespaces()
    require_program("etcdctl")
    run(python, "-m", "tests.support.doc_pages", "README.md")


def test_smoke_check_passes_with_oldest_allowed_dependencies(python: Path) -> None:
    run(python, smoke_check.__file__)


def test_beat_scheduler_agrees_with_oldest_celery(python: Path) -> None:
    run(
        python,
        "-m",
        "pytest",
        "--noconftest",
        "--assert=plain",
        "-p",
        "no:cacheprovider",
        "tests/components/test_celery.py",
    )


def test_values_work_with_oldest_pydantic(python: Path) -> None:
    files = [f"tests/components/objects/test_{name}.py" for name in ("accepted_types", "pydantic_fidelity", "values")]
    run(python, "-m", "pytest", "--noconftest", "--assert=plain", "-p", "no:cacheprovider", *files)


@pytest.mark.soak
@pytest.mark.parametrize("version", ["4.25.9", "5.29.6"])
def test_smoke_check_passes_with_protobuf_version(version: str, tmp_path: Path) -> None:
    run(create_venv(tmp_path, sys.executable, "--editable", ".", f"protobuf=={version}"), smoke_check.__file__)
