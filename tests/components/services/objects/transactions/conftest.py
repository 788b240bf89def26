"""Keeps the coroutines of killed nodes from being finalized in the middle of a simulation."""

from __future__ import annotations

import gc
from collections.abc import Iterator

import pytest

from quorate.simulation.runtime.gc_control import isolated_run


@pytest.fixture(autouse=True)
def _isolate() -> Iterator[None]:
    with isolated_run():
        yield
        gc.collect(0)
