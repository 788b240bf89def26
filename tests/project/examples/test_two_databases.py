"""Tests the demo in `examples/two_databases` with real PostgreSQL servers, and the README's example."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.databases import require_initdb
from tests.support.doc_pages import SQL_TUTORIAL, Page
from tests.support.paths import ROOT
from tests.support.programs import require_modules, require_namespaces

DEMO = ("-u", "-m", "examples.two_databases.demo")


@pytest.fixture
def directory(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The demo's TMPDIR. Unlike `tmp_path`, it is accessible to PostgreSQL's user, and short enough for a socket."""
    require_modules("psycopg")
    require_initdb()
    with tempfile.TemporaryDirectory() as name:
        Path(name).chmod(0o755)
        monkeypatch.setenv("TMPDIR", name)
        yield Path(name)


@pytest.mark.integration
@pytest.mark.processes
def test_demo_prints_the_documented_totals(directory: Path) -> None:
    ((_, expected),) = Page(ROOT / "examples/two_databases/README.md").blocks[0].commands()
    assert subprocess.check_output([sys.executable, *DEMO], cwd=ROOT, text=True) == expected
    assert [*directory.iterdir()] == []


@pytest.mark.needs("unshare")
@pytest.mark.processes
def test_ctrl_c_of_an_ordinary_user_removes_the_servers(directory: Path) -> None:
    require_namespaces()
    command = ["unshare", "--map-user=1", sys.executable, *DEMO]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, start_new_session=True) as demo:
        assert demo.stdout is not None and "Without Quorate\n" in demo.stdout
        servers = [file.read_text().split()[0] for file in directory.glob("*/data/postmaster.pid")]
        os.killpg(demo.pid, signal.SIGINT)
        assert demo.wait() == 130
    assert [Path("/proc", pid).exists() for pid in servers] == [False, False]
    assert [*directory.iterdir()] == []


def test_missing_package_is_reported_in_one_line() -> None:
    result = subprocess.run([sys.executable, "-S", *DEMO], cwd=ROOT, capture_output=True, text=True, check=False)
    (line,) = result.stderr.splitlines()
    assert result.returncode == 1 and "pip install" in line


@pytest.mark.integration
def test_missing_postgresql_is_reported_in_one_line(monkeypatch: pytest.MonkeyPatch) -> None:
    require_modules("psycopg")
    from examples.two_databases.demo import find_postgresql

    monkeypatch.setattr("shutil.which", lambda *_, **__: None)
    with pytest.raises(SystemExit, match=r"^.*apt install postgresql.*$"):
        find_postgresql()


def test_readme_example_is_part_of_the_tested_tutorial() -> None:
    (example,) = [block.code for block in Page(ROOT / "README.md").blocks if "TransactionManager" in block.code]
    assert any(example in block.code for block in Page(SQL_TUTORIAL).blocks if block.is_runnable)
