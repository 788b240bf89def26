"""Tests for the `simulate` fixture as it appears in a user's pytest run."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = pytest.mark.integration


pytest_plugins = ["pytester"]

EXAMPLE_TESTS = """
import asyncio
from quorate.simulation import StateMachineClient

class Counter:
    def __init__(self):
        self.value = 0
    def apply(self, command, time_ms):
        self.value += 1
        return str(self.value).encode()
    def snapshot(self):
        return str(self.value).encode()
    def restore(self, data):
        self.value = int(data)

async def client(world):
    async with StateMachineClient(world.servers, world.random) as counter:
        while not world.stopping:
            with world.history.operation("increment") as operation:
                operation.ok(int(await counter.call(b"increment")))
            await asyncio.sleep(0.05)

SETTINGS = dict(state_machine=Counter, duration_s=1, clients=2, faults="none", shrink_tries=2)

def never_seven(operations):
    return ["there is a seven" for each in operations if each.result == 7]

def test_fails(simulate):
    simulate(client, check=never_seven, seeds=[3, 4], **SETTINGS)

def test_passes(simulate):
    coverage = simulate(client, seeds=[3], **SETTINGS)
    assert coverage["increment"]
    print("COUNTED", coverage["increment"])
"""


def test_failure_report_includes_violation_command_and_diagram(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(test_mine=EXAMPLE_TESTS)
    result = pytester.runpytest_inprocess("-p", "no:cacheprovider")
    result.assert_outcomes(passed=1, failed=1)
    result.stdout.fnmatch_lines(
        [
            "VIOLATION in seed 3 after * simulated s",
            "  check    user check",
            "  message  there is a seven",
            "  rerun    pytest test_mine.py::test_fails --simulate-seed 3",
            "Shrunk in 2 runs:",
            "  to       0 faults, *",
            "The last relevant events of the smallest run:",
            "*node-0*node-1*node-2*client-*",
            "*return: increment: ok*",
        ]
    )
    assert "user/runner.py" not in result.stdout.str(), "the report must hide the simulator's stack frames"


def test_command_line_options_select_seeds(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        """
        def test_seeds(simulate):
            print("0S", *(simulate._seeds or ["its", "own"]))
        """
    )
    for arguments, seeds in (((), "its own"), (("--simulate-seed", "9"), "9"), (("--simulate-seeds", "3"), "0 1 2")):
        result = pytester.runpytest_inprocess("-s", "-p", "no:cacheprovider", *arguments)
        result.stdout.fnmatch_lines([f"*0S {seeds}"])


def test_command_line_seed_overrides_test_seeds(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(test_mine=EXAMPLE_TESTS)
    result = pytester.runpytest_inprocess("-p", "no:cacheprovider", "test_mine.py::test_fails", "--simulate-seed", "8")
    result.stdout.fnmatch_lines(["VIOLATION in seed 8 *"])


def test_plugin_does_not_import_simulator() -> None:
    """Every pytest run imports the plugin wherever Quorate is installed, so the import must be cheap."""
    code = "import quorate.pytest_plugin, sys; print(sorted(m for m in sys.modules if 'quorate' in m))"
    process = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert process.stdout.strip() == "['quorate', 'quorate._version', 'quorate.pytest_plugin']"
