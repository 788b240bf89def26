"""Tests Quorate with older versions of its dependencies.

`make integration` tests the oldest versions that `pyproject.toml` allows. Importing a library proves little, so each
has tests that call it. `make soak` adds the extras with slow tests, and other major versions of protobuf.
"""

from __future__ import annotations

import subprocess
import sys
import tomllib
from collections.abc import Iterable
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from quorate.common.compilation.finder import NODE
from scripts.install_venv import LOCK_FILE
from tests.support.installation import smoke_check
from tests.support.installation.resolver import create_venv, uv_pip
from tests.support.paths import ROOT
from tests.support.programs import require_namespaces, require_program

pytestmark = [pytest.mark.integration, pytest.mark.processes]

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
EXTRAS = PROJECT["optional-dependencies"]
TOOLS = (
    "google-crc32c",
    "httpx",
    "hypothesis",
    "kazoo",
    "psycopg",
    "psycopg-binary",
    "pymysql",
    "pytest",
    "pytest-timeout",
)
AUTH = "components/services/etcd/auth/test_auth_components.py"
DEPENDENCY_TESTS = {
    "anycrc": "components/storage/test_checksum.py",
    "bcrypt": AUTH,
    "cronsim": "components/common/test_cron.py",
    "cryptography": "components/cli/ops/test_certs.py",
    "dnspython": "components/services/consul/test_dns.py",
    "h11": "components/node/admin/test_server.py",
    "hpack": "components/net/http2/test_hpack.py",
    "markdown-it-py": "components/lab/test_reading.py",
    "prometheus-client": "components/node/monitoring/test_metrics.py",
    "pygments": "components/lab/test_reading.py",
    "pyjwt": AUTH,
    "rich": "components/cli/common/test_terminal_output.py",
    "tzdata": "components/common/test_cron.py",
}
USED_BY_SMOKE_CHECK = ("click", "msgspec", "protobuf", "uvloop")
FAST_EXTRAS = {
    "celery": ["components/test_celery.py"],
    "pydantic": [f"components/objects/test_{name}.py" for name in ("accepted_types", "pydantic_fidelity", "values")],
    "re2": ["components/services/consul/test_filters.py"],
}
SLOW_EXTRAS = {
    "dask": ["simulation/runner/test_dask_pool.py::test_hung_and_nondeterministic_runs_are_reported"],
    "reload": ["e2e/test_serve.py::test_reload_follows_imports_keeps_data_and_survives_errors"],
    "s3": ["e2e/operations/test_scheduled_backups.py::test_commands_accept_urls"],
    "sql": [
        "e2e/twophase/test_manager.py::test_core_and_orm_changes_commit_and_leave_nothing_behind[psycopg-MariaDbServer]"
    ],
    "tracing": ["components/client/shared/test_telemetry.py", "e2e/test_tracing.py"],
}
DEVELOPMENT_EXTRAS = ("bench", "dev", "docs", "integration", "release")
"""Their lower bounds are versions from the lock file."""

COMPILE_SCRIPT = """
from dataclasses import replace
from quorate.common.compilation.finder import NODE
from quorate.common.compilation.translation import run_mypyc

run_mypyc(replace(NODE, module_groups={"group": ("small",)}))
import small
assert small.double(2) == 4 and small.__file__.endswith(".so")
"""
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


def run_tests(python: Path, *tests: str) -> None:
    """Run some of this project's tests, none of which may be skipped."""
    options = ["--assert=plain", "-p", "no:cacheprovider", "-m", "not soak"]
    # The compiled build belongs to the locked versions.
    output = run(
        "env", "-u", "QUORATE_COMPILED", python, "-m", "pytest", *options, *(f"tests/{each}" for each in tests)
    )
    assert "skipped" not in output.splitlines()[-1], output


def install_oldest(directory: Path, extras: Iterable[str]) -> Path:
    # The whole lock file would also upgrade the dependencies that these tools share with Quorate.
    tools = [line for line in (ROOT / LOCK_FILE).read_text().splitlines() if line.partition("==")[0] in TOOLS]
    options = ["--resolution", "lowest-direct", "--editable", f".[{','.join(extras)}]", *tools]
    return create_venv(directory, sys.executable, *options)


def check_lower_bounds_are_installed(python: Path, requirements: Iterable[str]) -> None:
    """If two bounds conflicted, uv would choose a newer version, and one of them would stay untested."""
    installed = dict(line.split("==") for line in uv_pip("freeze", "--exclude-editable", python=python).split())
    for text in requirements:
        requirement = Requirement(text.replace(">=", "==", 1))
        if requirement.marker is None or requirement.marker.evaluate():
            assert installed[requirement.name] in requirement.specifier, text


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Provide an interpreter with the oldest allowed dependencies."""
    return install_oldest(tmp_path_factory.mktemp("oldest"), FAST_EXTRAS)


def test_lower_bounds_can_be_installed_together(python: Path) -> None:
    extras = [text for extra in FAST_EXTRAS for text in EXTRAS[extra]]
    check_lower_bounds_are_installed(python, [*PROJECT["dependencies"], *extras])


def test_every_dependency_and_extra_has_tests() -> None:
    assert {Requirement(text).name for text in PROJECT["dependencies"]} == {*DEPENDENCY_TESTS, *USED_BY_SMOKE_CHECK}
    assert {*EXTRAS} == {*FAST_EXTRAS, *SLOW_EXTRAS, "compile", *DEVELOPMENT_EXTRAS}


def test_oldest_dependencies_pass_the_tests_that_use_them(python: Path) -> None:
    run_tests(python, *{*DEPENDENCY_TESTS.values()}, *(test for tests in FAST_EXTRAS.values() for test in tests))


@pytest.mark.soak
@pytest.mark.parametrize("extra", SLOW_EXTRAS)
def test_oldest_extra_passes_the_tests_that_use_it(extra: str, tmp_path: Path) -> None:
    python = install_oldest(tmp_path, [extra])
    check_lower_bounds_are_installed(python, EXTRAS[extra])
    run_tests(python, *SLOW_EXTRAS[extra])


@pytest.mark.soak
def test_oldest_mypyc_accepts_the_compiled_modules(tmp_path: Path) -> None:
    """A whole build takes minutes, so this checks their types, and compiles a small module."""
    python = install_oldest(tmp_path / "venv", ["compile"])
    check_lower_bounds_are_installed(python, EXTRAS["compile"])
    files = [f"src/{module.replace('.', '/')}.py" for modules in NODE.module_groups.values() for module in modules]
    options = ["--config-file=", "--ignore-missing-imports", "--follow-imports=silent", f"--cache-dir={tmp_path}/cache"]
    run(python, "-m", "mypy", *options, *files)
    (tmp_path / "small.py").write_text("def double(n: int) -> int: return 2 * n")
    subprocess.run([python, "-c", COMPILE_SCRIPT], cwd=tmp_path, check=True)


def test_every_command_prints_its_help(python: Path) -> None:
    assert "Usage: quorate member add" in run(python, "-c", HELP_SCRIPT)


@pytest.mark.needs("unshare")
def test_readme_examples_run(python: Path) -> None:
    require_namespaces()
    require_program("etcdctl")
    run(python, "-m", "tests.support.doc_pages", "README.md")


def test_smoke_check_passes_with_oldest_allowed_dependencies(python: Path) -> None:
    run(python, smoke_check.__file__)


@pytest.mark.soak
@pytest.mark.parametrize("version", ["5.29.6", "6.33.6"])
def test_smoke_check_passes_with_protobuf_version(version: str, tmp_path: Path) -> None:
    run(create_venv(tmp_path, sys.executable, "--editable", ".", f"protobuf=={version}"), smoke_check.__file__)
