"""Checks that the data of every service needs less than twice the memory that its quota allows.

Each case starts a node, because a process rarely returns freed memory. `pytest -rP` prints the measured ratios.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

from quorate.node.host.memory_limit import MEMORY_PER_QUOTA_BYTE
from quorate.services.registry import SERVICES
from tests.support.conformance.driver import Refused, StartDriver
from tests.support.conformance.drivers import quota_settings
from tests.support.conformance.shapes import COMMON_SHAPES, SHAPES
from tests.support.e2e.preload import FAULTY_DISK, build_library

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("new_interpreters")]

QUOTA_BYTES = 8 << 20
LARGE_QUOTA_BYTES = 48 << 20
"""The quota for long keys and large values. They fill a small one so fast that constant buffers would dominate."""
FULL_SPEED_QUOTA_BYTES = 192 << 20
"""The quota for overwrites on a fast disk. They also need a constant 40 MiB, which would dominate a small one."""
WARM_UP_BATCHES = 3
MAX_BATCHES = {"large-results": 1_500}
"""Results expire, so a slow machine may never fill the quota with them."""
QUICK_SHAPES = ("tiny-entries", "long-ephemerals", "tasks", "http-checks")
CASES = [
    pytest.param(service, shape, marks=() if shape in QUICK_SHAPES else pytest.mark.soak)
    for service in SERVICES
    for shape in (*COMMON_SHAPES, *SHAPES.get(service, ()))
]


@pytest.mark.parametrize(("service", "shape"), CASES)
def test_full_quota_needs_less_than_twice_as_much_memory(start_driver: StartDriver, service: str, shape: str) -> None:
    quota_bytes = LARGE_QUOTA_BYTES if shape.startswith(("long", "large")) else QUOTA_BYTES
    # With automatic compaction, old versions and tombstones would never fill the quota.
    history = {"etcd": {"auto_compaction_retention_s": 0}} if service == "etcd" else {}
    driver = start_driver(quota_settings(quota_bytes) | history)
    client, write = driver.connect(driver.root), {**COMMON_SHAPES, **SHAPES.get(service, {})}[shape]
    for batch in range(WARM_UP_BATCHES):
        write(client, batch)
    idle_bytes = driver.node.resident_bytes()
    with suppress(Refused):
        for batch in range(WARM_UP_BATCHES, MAX_BATCHES.get(shape, 100_000)):
            write(client, batch)
            if driver.node.resident_bytes() - idle_bytes > 2 * MEMORY_PER_QUOTA_BYTE * quota_bytes:
                break
    ratio = (driver.node.resident_bytes() - idle_bytes) / quota_bytes
    print(f"{service} {shape}: {ratio:.2f} bytes of memory per byte of quota, after {batch} batches")
    assert ratio < MEMORY_PER_QUOTA_BYTE
    if "results" not in shape:  # These may take only a part of the quota, or expire meanwhile.
        assert driver.node.get_json("/status")["quotas"][service]["used_bytes"] > 0.7 * quota_bytes


@pytest.mark.parametrize("is_disk_slow", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_overwrites_at_a_nearly_full_quota_need_less_than_twice_as_much_memory(
    start_driver: StartDriver, service: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_disk_slow: bool
) -> None:
    """While a snapshot is being written, the node holds the overwritten values and a log that keeps growing."""
    monkeypatch.setenv("LD_PRELOAD", str(build_library(tmp_path, FAULTY_DISK)))
    monkeypatch.setenv("DISK_FAULTS", str(tmp_path))
    quota_bytes = LARGE_QUOTA_BYTES if is_disk_slow else FULL_SPEED_QUOTA_BYTES
    driver, value, client_count = start_driver(quota_settings(quota_bytes)), b"x" * 100_000, 8
    keys = [f"key-{number}" for number in range(int(0.93 * quota_bytes / len(value)))]
    clients = [driver.connect(driver.root) for _ in range(client_count)]
    for client in clients:
        client.write(keys[0], value)
    idle_bytes = driver.node.resident_bytes()
    driver.free_deleted_entries()
    clients[0].create_many(keys[1:], value)
    clients = [driver.connect(driver.root) for _ in clients]  # The node may have closed the idle ones by now.
    if is_disk_slow:
        (tmp_path / "slow").touch()

    def overwrite(number: int) -> None:
        own_keys = keys[number::client_count]
        for key in Random(number).sample(own_keys, len(own_keys)) * 2:
            try:
                clients[number].write(key, value)
            except Refused:
                with suppress(Refused):
                    driver.free_deleted_entries()

    with ThreadPoolExecutor(client_count) as pool:
        list(pool.map(overwrite, range(client_count)))
    ratio = (driver.node.peak_resident_bytes() - idle_bytes) / quota_bytes
    print(f"{service} overwrites: {ratio:.2f} bytes of memory per byte of quota")
    assert ratio < MEMORY_PER_QUOTA_BYTE
