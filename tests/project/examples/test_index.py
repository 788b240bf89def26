"""Tests that the index in `examples/` is complete, and runs the examples that have no test module of their own."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest
from examples.replicated_sqlite import Notes

import quorate
from tests.support.deadlines import scaled
from tests.support.paths import ROOT

EXAMPLES = ROOT / "examples"
TIMEOUT_S = scaled(180)
FAULT_EFFECTS = {
    "examples/social_feed.py": "Node 2 refuses",
    "examples/device_registry.py": "The harbor cannot confirm",
    "examples/batch_job.py": "skipped, because the total already includes it",
    "examples/replicated_sqlite.py": "takes over",
}
"""The short programs, each with the output that shows that its fault had an effect."""
KAZOO, COUNTER = "examples/kazoo_recipes.py", "examples/simulate_counter.py"
TESTED_ELSEWHERE = {
    "examples/shop/orders_demo.py": ("tests/e2e/test_orders_example.py", 'start("orders_demo.py"'),
    "examples/shop/demo.py": ("tests/e2e/test_serve.py", 'SHOP.with_name("demo.py")'),
    "examples/shop/cap_demo.py": ("tests/e2e/test_cap_example.py", '"examples/shop/cap_demo.py"'),
    "examples.tcp_lock.demo": ("tests/e2e/test_tcp_lock_example.py", "from examples.tcp_lock.demo import Demo"),
    "examples.two_databases.demo": ("tests/project/examples/test_two_databases.py", '"examples.two_databases.demo"'),
    "examples/seat_booking": ("pyproject.toml", 'testpaths = ["tests", "examples/seat_booking"]'),
}
"""The file that runs each other example, and the text that does so."""


def read_commands(index: str) -> dict[str, list[str]]:
    """Return the commands in an index's last column, by their last word."""
    commands = re.findall(r"\| `([^`]+)` \|$", (EXAMPLES / index).read_text(encoding="utf-8"), re.MULTILINE)
    return {command.split()[-1]: command.split() for command in commands}


COMMANDS = read_commands("README.md")


@contextmanager
def start(example: str, temp_dir: Path, *options: str) -> Iterator[subprocess.Popen[str]]:
    """Start the index's command in its own process group, as a shell does."""
    program, *arguments = COMMANDS[example]
    with subprocess.Popen(
        [Path(sys.executable).with_name(program), *arguments, *options],
        cwd=ROOT,
        env={**os.environ, "TMPDIR": str(temp_dir), "PYTHONUNBUFFERED": "1"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def finish(process: subprocess.Popen[str], status: int = 0) -> str:
    """Return the remaining output. This times out if a child that shares the output has survived."""
    output, _ = process.communicate(timeout=TIMEOUT_S)
    assert process.returncode == status and "Traceback" not in output, output
    return output


def test_both_indexes_list_every_example() -> None:
    assert read_commands("README.zh-CN.md") == COMMANDS
    listed = {ROOT / (name if "/" in name else f"{name.replace('.', '/')}.py") for name in COMMANDS}
    assert all(path.exists() for path in listed)
    assert {*EXAMPLES.glob("*.py"), *EXAMPLES.glob("*/*demo.py")} <= listed
    assert {path.parent for path in EXAMPLES.glob("*/*.py")} <= listed | {path.parent for path in listed}


def test_every_example_is_run_by_a_test() -> None:
    assert COMMANDS.keys() == {*FAULT_EFFECTS, KAZOO, COUNTER, *TESTED_ELSEWHERE}
    for file, text in TESTED_ELSEWHERE.values():
        assert text in (ROOT / file).read_text(encoding="utf-8"), file


@pytest.mark.integration
@pytest.mark.processes
@pytest.mark.parametrize("example", FAULT_EFFECTS)
def test_short_program_survives_its_fault_and_cleans_up(example: str, tmp_path: Path) -> None:
    with start(example, tmp_path) as process:
        output = finish(process)
    assert FAULT_EFFECTS[example] in output and output.splitlines()[-1].startswith("OK: "), output
    assert [*tmp_path.iterdir()] == []


def test_sqlite_snapshot_replaces_all_rows() -> None:
    """The example may not reach `restore`: on a slow disk, it kills the leader before the first snapshot is durable."""
    source, target = Notes(), Notes()
    with closing(source.db), closing(target.db):
        source.db.executescript("INSERT INTO notes VALUES (1, 'new', 7)")
        target.db.executescript("INSERT INTO notes VALUES (2, 'old', 5)")
        target.restore(source.snapshot())
        assert target.dump()[0] == [(1, "new", 7)]


@pytest.mark.integration
@pytest.mark.processes
def test_ctrl_c_stops_the_sqlite_nodes(tmp_path: Path) -> None:
    with start("examples/replicated_sqlite.py", tmp_path) as process:
        assert process.stdout is not None and any("SIGKILL" in line for line in process.stdout)
        os.killpg(process.pid, signal.SIGINT)
        finish(process, 130)
    assert [*tmp_path.iterdir()] == []


@pytest.mark.integration
def test_kazoo_recipes_count_every_increment(tmp_path: Path) -> None:
    with quorate.Server() as server, start(KAZOO, tmp_path, "--hosts", server.zookeeper, "--seconds", "1") as process:
        assert "two holders at once: 0 times" in finish(process)


@pytest.mark.integration
def test_simulated_counter_passes(tmp_path: Path) -> None:
    with start(COUNTER, tmp_path, "--simulate-seeds", "1") as process:
        assert "1 passed" in finish(process)
