"""Checks that the work of a routine garbage collection depends on the recent writes, and not on the stored data.

The count covers the whole process, so it includes the indexes of the frontends. `pytest -rP` prints it.
"""

from __future__ import annotations

import itertools
import os
import signal
from pathlib import Path

import pytest

from quorate.services.registry import SERVICES
from tests.support.conformance.driver import StartDriver
from tests.support.conformance.shapes import COMMON_SHAPES, SHAPES
from tests.support.e2e.cluster import eventually
from tests.support.interpreters import needs_tested_interpreter

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("new_interpreters"), needs_tested_interpreter]

PROBE = """
import asyncio, gc, pathlib, signal

counts = []

def count(phase, _):
    if phase == "start" and gc.get_freeze_count():  # Nothing is frozen during a full collection.
        counts.append(sum(map(len, map(gc.get_referents, gc.get_objects()))))

def report_and_freeze():
    gc.collect()
    gc.freeze()
    with pathlib.Path(__file__).with_name("counts").open("a") as file:
        print(max(counts), file=file)
    counts.clear()

gc.callbacks.append(count)
# The handler itself may run in the middle of a collection.
signal.signal(signal.SIGUSR1, lambda *_: asyncio.get_running_loop().call_soon_threadsafe(report_and_freeze))
"""
"""Makes a node report on SIGUSR1 the most references that a routine collection has followed since the last signal."""
ROUND_BYTES = 32 << 10
FILL_ROUNDS = 50
CACHE_REFERENCES = {"eventual-objects": 2 * 4_096}
"""The `lru_cache` of `merkle.position_of` has a plain dict, which grows only up to this size."""
CASES = [
    pytest.param(service, shape, marks=() if shape in ("tiny-entries", "tasks") else pytest.mark.soak)
    for service in SERVICES
    for shape in (*COMMON_SHAPES, *SHAPES.get(service, ()))
    if not shape.startswith(("long", "large"))
]


@pytest.mark.parametrize(("service", "shape"), CASES)
def test_routine_collection_does_not_traverse_the_stored_data(
    start_driver: StartDriver, service: str, shape: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sitecustomize.py").write_text(PROBE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    driver, batches, counts = start_driver({}), itertools.count(), tmp_path / "counts"
    client, write = driver.connect(driver.root), {**COMMON_SHAPES, **SHAPES.get(service, {})}[shape]

    def count_after(batch_count: int) -> int:
        for batch in itertools.islice(batches, batch_count):
            write(client, batch)
        counts.write_text("")
        driver.node.send(signal.SIGUSR1)
        return int(eventually(counts.read_text, "the node has reported its count"))

    round_batches = 0
    while driver.node.get_json("/status")["quotas"][service]["used_bytes"] < ROUND_BYTES:
        write(client, next(batches))
        round_batches += 1
    # The minimum ignores occasional work of a constant size, such as splitting a chunk of sorted keys.
    with_little_data = min(count_after(round_batches) for _ in range(4))
    count_after(FILL_ROUNDS * round_batches)
    with_much_data = min(count_after(round_batches) for _ in range(4))
    print(f"{service} {shape}: {with_little_data} references with little data, and {with_much_data} with much")
    assert with_much_data < 1.5 * with_little_data + 1_000 + CACHE_REFERENCES.get(shape, 0)
