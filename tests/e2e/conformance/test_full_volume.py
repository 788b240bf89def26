"""Checks that every service can be backed up while its volume is full, and recovers when its clients delete data."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from quorate.services.registry import SERVICES
from quorate.storage.backup import snapshot_reader
from tests.support.conformance.driver import Client, Refused, StartDriver
from tests.support.conformance.drivers import running_drivers
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually
from tests.support.e2e.small_disks import SmallDisk, mounted_disk, stays_full

pytestmark = pytest.mark.processes

STORAGE = {"segment_bytes": 1 << 20, "snapshot_threshold_bytes": 64 << 20}
VALUE = b"x" * 50_000


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[SmallDisk]:
    with mounted_disk(tmp_path / "volume", 12 << 20) as mounted:
        yield mounted


def can_write(client: Client, key: str) -> bool:
    with suppress(Refused):
        client.write(key, VALUE)
        return True
    return False


@pytest.mark.parametrize("is_filled_by_another_program", [False, True])
def test_full_volume_allows_a_backup_and_recovers_after_deletions(
    disk: SmallDisk, start_driver: StartDriver, tmp_path: Path, is_filled_by_another_program: bool
) -> None:
    driver = start_driver({"data": str(disk.directory / "data"), "storage": STORAGE})
    client, keys = driver.connect(driver.root), list[str]()
    eventually((disk.directory / "data/snapshots/reserve").exists, "the node has reserved space for a snapshot")
    if is_filled_by_another_program:
        disk.fill()

    def is_full_for_good() -> bool:
        while can_write(client, key := f"key-{len(keys)}"):
            keys.append(key)
        return stays_full(driver.node)

    eventually(is_full_for_good, "writes are rejected, and no snapshot would change that")

    saved = driver.cluster.command("snapshot", "save", str(tmp_path / "backup.quorate"))
    assert saved.returncode == 0, saved.stderr
    info, read_slices = snapshot_reader(tmp_path / "backup.quorate")
    [group] = [group for group in info.groups if group.service == driver.service]
    _, *chunks = read_slices(group.group)
    loader = SERVICES[driver.service].create_store().restore()
    for chunk in chunks:
        loader.feed(chunk)
    loader.finish()
    assert b"".join(chunks).count(VALUE) == len(keys)

    client = driver.connect(driver.root)  # An operator connects only after the alert.
    for key in keys:
        client.delete(key)
    driver.free_deleted_entries()
    eventually(lambda: can_write(client, "after"), "writes are accepted again")


def test_volume_recovers_if_a_snapshot_was_taken_before_the_last_deletions(disk: SmallDisk, tmp_path: Path) -> None:
    with running_drivers(tmp_path, ["consul"], {"storage": STORAGE}, 1, {0: disk.directory / "data"}) as drivers:
        driver, keys = drivers["consul"], list[str]()
        client = driver.connect(driver.root)
        eventually((disk.directory / "data/snapshots/reserve").exists, "the node has reserved space for a snapshot")
        disk.fill()
        while can_write(client, key := f"key-{len(keys)}"):
            keys.append(key)
        for key in keys[4:]:
            client.delete(key)
        eventually(lambda: "group 4: took a snapshot" in driver.node.log_text(), "the node has taken a snapshot")
        for key in keys[:4]:
            client.delete(key)
        eventually(lambda: can_write(client, "after"), "writes are accepted again")


@pytest.mark.parametrize(
    "service", [pytest.param(name, marks=() if name == "etcd" else pytest.mark.soak) for name in SERVICES]
)
def test_follower_that_filled_up_first_recovers_after_deletions(disk: SmallDisk, service: str, tmp_path: Path) -> None:
    settings = {"storage": STORAGE, "timing": {"election_timeout_ms": 2_000}}
    with running_drivers(tmp_path, [service], settings, 3, {2: disk.directory / "data"}) as drivers:
        driver, keys = drivers[service], [f"key-{number}" for number in range(300)]
        follower, client = driver.cluster.node(2), driver.connect(driver.root)

        def write(key: str) -> bool:
            nonlocal client
            with suppress(OSError):
                return can_write(client, key)
            client = driver.connect(driver.root)  # The small node may have transferred its leadership.
            return False

        for key in keys:
            eventually(partial(write, key), "the other nodes accept writes")
        eventually(lambda: follower.require_status().disk_full, "the follower is full")
        assert follower.require_status().applied_index < driver.node.require_status().applied_index

        for key in keys[1:]:
            client.delete(key)
        driver.free_deleted_entries()
        index = driver.node.require_status().applied_index

        def has_recovered() -> bool:
            status = follower.status()
            return status is not None and not status.disk_full and status.applied_index >= index

        eventually(has_recovered, "the follower has recovered", within_s=scaled(60))
        follower.kill()
        driver.cluster.start_node(follower)
        eventually(has_recovered, "the follower has restarted from its files")
