"""Tests that a forked child cannot use the node of its parent, and holds neither its data directory nor its ports."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.deadlines import scaled

pytestmark = [pytest.mark.integration, pytest.mark.processes]


@pytest.mark.parametrize("scenario", ["replicated", "server", "clients", "dead-parent", "asyncio", "uvloop"])
def test_forked_child_leaves_the_node_to_its_parent(scenario: str, tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tests.support.forking_app", scenario, str(tmp_path)]
    result = subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True, timeout=scaled(60))
    assert (result.returncode, result.stdout) == (0, "done\n") and "Traceback" not in result.stderr, result.stderr
