"""Runs the Python source on arm64, with that platform's wheels of the dependencies. No module is compiled by mypyc."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from tests.virtual_machines.machine import TEST_TIMEOUT_S, Machine

pytestmark = [pytest.mark.soak, pytest.mark.timeout(TEST_TIMEOUT_S)]

PYTEST = "python3 -m pytest -p no:cacheprovider --disable-plugin-autoload --tb=short"
FROZEN = f"{PYTEST} tests/e2e/operations/test_frozen_data.py"
COMMANDS = {
    "smoke-check": "python3 tests/support/installation/smoke_check.py",
    "frozen-backup": f"{FROZEN}::test_frozen_backup_is_restored",
    "frozen-directory": f"{FROZEN}::test_one_node_recovers_a_frozen_data_directory",
}


@pytest.mark.parametrize("check", COMMANDS)
def test_check_passes_on_arm64(tmp_path: Path, check: str) -> None:
    with closing(Machine(tmp_path, "arm64", COMMANDS[check])) as machine:
        machine.boot(TMPDIR="/data", QUORATE_TEST_TIME_SCALE=10)
        machine.wait_for_script()
