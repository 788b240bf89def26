"""Runs one test in the current process, as the check of a mutant that the simulator cannot reach."""

from __future__ import annotations

import pytest


class _Recorder:
    """A pytest plugin that records how the bodies of tests end. A failure of a fixture is not the test's finding."""

    def __init__(self) -> None:
        self.failures: list[BaseException] = []
        self.passed_count = 0

    def pytest_runtest_makereport(self, call: pytest.CallInfo[None]) -> None:
        if call.when != "call":
            return
        if call.excinfo is None:
            self.passed_count += 1
        elif not call.excinfo.errisinstance(pytest.skip.Exception):
            self.failures.append(call.excinfo.value)


def run_test(node_id: str) -> BaseException | None:
    """Return the exception of the test's first failing case, or `None` if it passes.

    Raises:
        RuntimeError: The test does not exist, was skipped, or could not be set up.
    """
    recorder = _Recorder()
    plugins = ["--disable-plugin-autoload", "-ppytest_timeout", "-pquorate.pytest_plugin"]
    status = pytest.main([node_id, "-qx", "--tb=line", "-m", "not soak", *plugins], plugins=[recorder])
    if recorder.failures:
        return recorder.failures[0]
    if status != pytest.ExitCode.OK or not recorder.passed_count:
        raise RuntimeError(f"{node_id} did not run: pytest exited with {status!r}")
    return None
