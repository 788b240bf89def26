"""Fixtures for the tests of the simulator."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.simulation.fault_cluster import FaultHarness


@pytest.fixture(autouse=True)
def close_unstarted_tasks() -> Iterator[None]:
    """Prevent "never awaited" warnings: a test can end between the creation of a simulated task and its first step."""
    yield
    while FaultHarness.simulations:
        for machine in FaultHarness.simulations.pop().machines.values():
            machine.loop.close_unstarted_tasks()
