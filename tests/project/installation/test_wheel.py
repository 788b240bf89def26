"""Tests a wheel in an empty environment, as a user without a clone would use it.

The wheel is compiled if the checkout is, as in `make integration`.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from quorate import __version__
from quorate.common.compilation.finder import BuildState, build_state
from quorate.lab.reading import COURSE_FILES
from scripts.install_venv import LOCK_FILE
from tests.support.doc_pages import WHEEL_PAGES, Page, run_isolated
from tests.support.installation import smoke_check
from tests.support.installation.resolver import create_venv, uv
from tests.support.programs import require_namespaces, require_program

pytestmark = [pytest.mark.integration, pytest.mark.processes]

BUILD_STATE_SCRIPT = """
from quorate.common.compilation.finder import use_compiled
print(use_compiled().name)
import quorate.node.replication.driver
print(quorate.node.replication.driver.__file__)
"""
LESSON_SCRIPT = """
from quorate.lab.reading import read_page
assert read_page("/docs/zh/concepts/raft.md").status == read_page("/src/quorate/crdt/replica.py").status == 200
"""


def run(*command: str | Path, cwd: Path) -> str:
    result = subprocess.run(command, cwd=cwd, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory, compiled = tmp_path_factory.mktemp("dist"), build_state() is BuildState.CURRENT
    options = ["--wheel", "--python", sys.executable, "--out-dir", str(directory)]
    uv("build", *options, QUORATE_COMPILE_WHEEL="yes" if compiled else "no")
    (wheel,) = directory.glob(f"quorate_cluster-{__version__}-*.whl")
    assert wheel.name.endswith("-py3-none-any.whl") is not compiled
    return wheel


@pytest.fixture(scope="module")
def python(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Provide an interpreter with only the wheel, and kazoo, which one tutorial asks its reader to install."""
    return create_venv(tmp_path_factory.mktemp("venv"), sys.executable, "--constraint", LOCK_FILE, str(wheel), "kazoo")


def test_node_runs_from_a_wheel(wheel: Path, python: Path, tmp_path: Path) -> None:
    state_name, file = run(python, "-c", BUILD_STATE_SCRIPT, cwd=tmp_path).split()
    assert state_name == (BuildState.MISSING if wheel.name.endswith("-any.whl") else BuildState.CURRENT).name
    assert Path(file).is_relative_to(python.parents[1])
    run(python, smoke_check.__file__, cwd=tmp_path)


def test_wheel_contains_the_course(python: Path, tmp_path: Path) -> None:
    for pattern in COURSE_FILES:
        assert any(python.parents[1].glob(f"lib/*/site-packages/quorate/lab/docs/{pattern}")), pattern
    run(python, "-c", LESSON_SCRIPT, cwd=tmp_path)


def test_link_in_help_opens_without_a_site(python: Path, tmp_path: Path) -> None:
    link = run(python.with_name("quorate"), "node", "--help", cwd=tmp_path).partition("Documentation:")[2]
    program, *arguments = link.strip("` \n").split()
    assert run(python.with_name(program), *arguments, cwd=tmp_path).startswith("# Deploy")


def test_uvx_finds_the_executable(wheel: Path) -> None:
    options = ["--isolated", "--python", sys.executable, "--constraint", LOCK_FILE, "--from", str(wheel)]
    # uv would fall back to a program on the PATH, such as that of the development environment.
    assert uv("tool", "run", *options, "quorate-cluster", "--version", PATH="/usr/bin:/bin").split()[-1] == __version__


@pytest.mark.needs("unshare")
@pytest.mark.parametrize("path", WHEEL_PAGES, ids=lambda path: path.name)
def test_examples_run_as_documented(path: Path, python: Path) -> None:
    require_namespaces()
    for program in Page(path).required_programs:
        require_program(program)
    result = run_isolated(path, python)
    assert result.returncode == 0, result.stdout


def test_examples_pass_strict_type_checking(python: Path, tmp_path: Path) -> None:
    """Each page has its own directory, because several have a `tasks.py`."""
    options = ["--strict", "--config-file=", f"--cache-dir={tmp_path / 'cache'}", f"--python-executable={python}"]
    for path in WHEEL_PAGES:
        (directory := tmp_path / path.stem).mkdir()
        # The README takes these names from the reader's application. This environment has no SQLAlchemy.
        (directory / "README.py").write_text("from typing import Any\nstock_engine: Any\npayments_engine: Any\n")
        (directory / "sqlalchemy.pyi").write_text("from typing import Any\ntext: Any\n")
        for block in Page(path).blocks:
            if block.language == "python":
                file = directory / (block.file or f"{path.stem.replace('-', '_')}.py")
                with file.open("x" if block.file else "a", encoding="utf-8") as output:
                    output.write(block.code)
        run(sys.executable, "-m", "mypy", *options, ".", cwd=directory)
