"""Tests for the identity file, which binds a data directory to one node of one cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from random import Random

import pytest
from google_crc32c import value
from hypothesis import given
from hypothesis import strategies as st

from quorate.common.runtime.format_version import NEWEST, OLDEST, UnknownFormatError
from quorate.conversion.directory import convert_directory
from quorate.simulation.runtime.disk import SimulatedDisk
from quorate.simulation.runtime.scheduler import Simulation
from quorate.storage.datadir.metadata import (
    IDENTITY_FILE_NAME,
    CorruptIdentityError,
    Identity,
    IdentityMismatchError,
    compute_cluster_id,
    is_cluster_id,
    is_incarnation,
    is_old_directory,
)
from quorate.storage.disk.api import DiskFullError
from tests.support.storage.crashed_disks import after_kill, after_power_loss

INCARNATION = "0123456789abcdef" * 2
OTHER_ID = "fedcba9876543210" * 2
CLUSTER_ID = "c" * 32


def load_identity(disk: SimulatedDisk) -> Identity:
    identity = Identity.load(disk)
    assert identity is not None
    return identity


def test_new_data_dir_gets_durable_identity() -> None:
    disk = SimulatedDisk()
    assert Identity.load(disk) is None
    identity = Identity.open(disk, "paris", 3, INCARNATION, "raft")
    assert (identity.cluster, identity.node, identity.incarnation) == ("paris", 3, INCARNATION)
    for seed in range(10):
        loaded = Identity.open(after_power_loss(disk, Random(seed)), "paris", 3, OTHER_ID, "raft")
        assert loaded.incarnation == INCARNATION


def test_founders_and_bootstrap_are_durable() -> None:
    disk = SimulatedDisk()
    identity = Identity.open(disk, "paris", 3, INCARNATION, "raft")
    assert (identity.cluster_id, identity.discovered_founders, identity.founders, identity.recovered_from) == (
        "",
        {},
        {},
        "",
    )
    identity.record_founder(2, OTHER_ID)
    identity.record_founder(1, OTHER_ID)
    identity.record_founder(1, INCARNATION)
    for seed in range(10):
        assert load_identity(after_power_loss(disk, Random(seed))).discovered_founders == {1: INCARNATION, 2: OTHER_ID}
    founders = {3: INCARNATION, 2: OTHER_ID, 1: INCARNATION}
    identity.record_bootstrap(compute_cluster_id("paris", founders), founders)
    for seed in range(10):
        loaded = load_identity(after_power_loss(disk, Random(seed)))
        assert loaded.cluster_id == compute_cluster_id("paris", founders)
        assert (loaded.discovered_founders, loaded.founders) == ({}, founders)


def test_join_is_durable_and_cluster_id_cannot_change() -> None:
    disk = SimulatedDisk()
    identity = Identity.open(disk, "paris", 3, INCARNATION, "raft")
    identity.record_founder(1, OTHER_ID)
    identity.record_join(CLUSTER_ID)
    for seed in range(10):
        loaded = load_identity(after_power_loss(disk, Random(seed)))
        assert (loaded.cluster_id, loaded.discovered_founders, loaded.founders, loaded.incarnation) == (
            CLUSTER_ID,
            {},
            {},
            INCARNATION,
        )
    changes: list[Callable[[], None]] = [
        lambda: identity.record_join(OTHER_ID),
        lambda: identity.record_bootstrap(OTHER_ID, {3: INCARNATION}),
        lambda: identity.record_founder(1, INCARNATION),
    ]
    for change in changes:
        with pytest.raises(AssertionError):
            change()
    assert load_identity(disk).cluster_id == identity.cluster_id == CLUSTER_ID


def test_addresses_are_durable_and_written_only_when_changed() -> None:
    disk = SimulatedDisk()
    identity = Identity.open(disk, "paris", 3, INCARNATION, "raft")
    identity.save_members({2: "b:4181", 1: "a:4181"}, [2, 1])
    syncs = disk.sync_count
    identity.save_members({1: "a:4181", 2: "b:4181"}, [2, 1])
    identity.record_join(CLUSTER_ID)
    assert disk.sync_count == syncs + 2
    identity.record_join(CLUSTER_ID)
    identity.save_members({1: "a:4181", 2: "b:4181"}, [2, 1])
    assert disk.sync_count == syncs + 2
    identity.save_members({2: "c:4181"}, [2, 1])
    for seed in range(10):
        loaded = load_identity(after_power_loss(disk, Random(seed)))
        assert (loaded.addresses, loaded.cluster_id) == ({2: "c:4181"}, CLUSTER_ID)


@pytest.mark.parametrize("join_after_s", [0.5, 1.5], ids=["during the file sync", "during the directory sync"])
def test_saving_members_in_the_background_keeps_a_concurrent_change(join_after_s: float) -> None:
    disk = SimulatedDisk()
    identity = Identity.open(disk, "paris", 3, INCARNATION, "raft")
    disk.sync_s = (1.0, 1.0)

    async def save_and_join() -> None:
        saving = asyncio.ensure_future(identity.save_members_async({1: "a:4181"}, [1]))
        await asyncio.sleep(join_after_s)
        identity.record_join(CLUSTER_ID)
        await saving

    simulation = Simulation(0)
    simulation.run(simulation.boot("10.0.0.1", "node"), save_and_join())
    for seed in range(10):
        loaded = load_identity(after_power_loss(disk, Random(seed)))
        assert (loaded.addresses, loaded.cluster_id) == ({1: "a:4181"}, CLUSTER_ID)


@pytest.mark.parametrize("retries_in_background", [True, False])
def test_retry_after_a_failed_directory_sync_is_durable(
    retries_in_background: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = SimulatedDisk()
    identity = Identity.open(disk, "paris", 3, INCARNATION, "raft")

    async def fail_to_sync(self: SimulatedDisk, path: str) -> None:
        raise OSError("I/O error")

    async def save_twice() -> None:
        with monkeypatch.context() as patch, pytest.raises(OSError, match="I/O error"):
            patch.setattr(SimulatedDisk, "sync_directory_async", fail_to_sync)
            await identity.save_members_async({1: "a:4181"}, [1])
        if retries_in_background:
            await identity.save_members_async({1: "a:4181"}, [1])
        else:
            identity.save_members({1: "a:4181"}, [1])

    simulation = Simulation(0)
    simulation.run(simulation.boot("10.0.0.1", "node"), save_twice())
    for seed in range(10):
        assert load_identity(after_power_loss(disk, Random(seed))).addresses == {1: "a:4181"}


def test_saving_members_in_the_background_survives_a_concurrent_change_that_fails() -> None:
    disk = SimulatedDisk()
    identity = Identity.open(disk, "paris", 3, INCARNATION, "raft")
    disk.sync_s = (1.0, 1.0)

    async def save_and_fail_to_join() -> None:
        saving = asyncio.ensure_future(identity.save_members_async({1: "a:4181"}, [1]))
        await asyncio.sleep(0.5)
        disk.capacity_bytes = 1
        with pytest.raises(DiskFullError):
            identity.record_join(CLUSTER_ID)
        disk.capacity_bytes = None
        await saving

    simulation = Simulation(0)
    simulation.run(simulation.boot("10.0.0.1", "node"), save_and_fail_to_join())
    loaded = load_identity(after_power_loss(disk, Random(0)))
    assert (loaded.addresses, loaded.cluster_id) == ({1: "a:4181"}, "")


def test_identity_can_be_created_for_recovered_member() -> None:
    disk = SimulatedDisk()
    Identity.create(
        disk, "paris", 3, INCARNATION, "raft", cluster_id=CLUSTER_ID, founders={3: INCARNATION}, recovered_from=OTHER_ID
    )
    loaded = load_identity(disk)
    assert (loaded.cluster_id, loaded.founders, loaded.recovered_from) == (CLUSTER_ID, {3: INCARNATION}, OTHER_ID)


def test_cluster_id_depends_on_name_and_all_founders() -> None:
    ids = [
        compute_cluster_id("paris", {1: INCARNATION, 2: OTHER_ID}),
        compute_cluster_id("paris", {1: OTHER_ID, 2: INCARNATION}),
        compute_cluster_id("paris", {1: INCARNATION}),
        compute_cluster_id("paris", {11: INCARNATION}),
        compute_cluster_id("rome", {1: INCARNATION, 2: OTHER_ID}),
    ]
    assert len(set(ids)) == len(ids)
    assert all(map(is_cluster_id, ids))
    assert compute_cluster_id("paris", {2: OTHER_ID, 1: INCARNATION}) == ids[0]
    # The value is pinned because nodes running different releases must compute the same id.
    assert ids[0] == "30f28b47579aaad2868c40b108772034"


def test_data_dir_of_another_node_or_cluster_is_rejected() -> None:
    disk = SimulatedDisk()
    Identity.open(disk, "paris", 3, INCARNATION, "raft")
    with pytest.raises(IdentityMismatchError, match="belongs to node 3, not node 2"):
        Identity.open(disk, "paris", 2, INCARNATION, "raft")
    with pytest.raises(IdentityMismatchError, match="belongs to cluster 'paris', not 'rome'"):
        Identity.open(disk, "rome", 3, INCARNATION, "raft")


@pytest.mark.parametrize(
    ("version", "advice"),
    [(OLDEST - 1, "use the older release that wrote it"), (NEWEST + 1, "use the newer release again")],
)
def test_unsupported_format_error_names_versions_and_remedy(version: int, advice: str) -> None:
    disk = SimulatedDisk()
    content = b'{"format":%d,"members":[]}' % version
    disk.open(IDENTITY_FILE_NAME, create=True).write_at(
        0, b'{"crc32c": %d, "identity": %b}' % (value(content), content)
    )
    with pytest.raises(
        UnknownFormatError, match=rf"format {version}, but Quorate .* reads format.* {NEWEST}\..*{advice}"
    ):
        assert is_old_directory(disk)
        asyncio.run(convert_directory(disk, 1 << 16))


def test_bit_flip_in_format_number_is_reported_as_corruption() -> None:
    disk = SimulatedDisk()
    Identity.open(disk, "paris", 3, INCARNATION, "raft")
    offset = disk.read(IDENTITY_FILE_NAME).index(b'"format": ') + len(b'"format": 1')
    disk.flip_bit(IDENTITY_FILE_NAME, 8 * offset)
    with pytest.raises(CorruptIdentityError, match="checksum"):
        Identity.load(disk)


def test_format_upgrade_is_durable() -> None:
    disk = SimulatedDisk()
    identity = Identity.open(disk, "paris", 3, INCARNATION, "raft")
    assert identity.format == OLDEST
    identity.upgrade_format(NEWEST + 1)
    for seed in range(10):
        with pytest.raises(UnknownFormatError, match="use the newer release again"):
            Identity.load(after_power_loss(disk, Random(seed)))


def test_edited_file_is_reported_as_corrupt() -> None:
    disk = SimulatedDisk()
    Identity.open(disk, "paris", 3, INCARNATION, "raft")
    data = disk.read(IDENTITY_FILE_NAME)
    file = disk.open(IDENTITY_FILE_NAME)
    file.write_at(data.index(b"paris"), b"milan")
    with pytest.raises(CorruptIdentityError, match="checksum"):
        Identity.load(disk)


def test_every_truncation_is_reported_as_corrupt() -> None:
    disk = SimulatedDisk()
    Identity.open(disk, "paris", 3, INCARNATION, "raft")
    size = disk.open(IDENTITY_FILE_NAME).size()
    for size_bytes in range(size - 1):
        truncated = after_kill(disk)
        truncated.open(IDENTITY_FILE_NAME).truncate(size_bytes)
        with pytest.raises(CorruptIdentityError):
            Identity.load(truncated)


@given(st.binary(max_size=100))
def test_random_bytes_are_reported_as_corrupt(data: bytes) -> None:
    disk = SimulatedDisk()
    disk.open(IDENTITY_FILE_NAME, create=True).write_at(0, data)
    with pytest.raises(CorruptIdentityError):
        Identity.load(disk)


def test_malformed_incarnation_is_rejected() -> None:
    with pytest.raises(ValueError, match="32 hexadecimal digits"):
        Identity.create(SimulatedDisk(), "paris", 3, "short", "raft")


def test_malformed_cluster_id_is_rejected() -> None:
    identity = Identity.create(SimulatedDisk(), "paris", 3, INCARNATION, "raft")
    for operation in (
        lambda: Identity.create(SimulatedDisk(), "paris", 3, INCARNATION, "raft", cluster_id="short"),
        lambda: Identity.create(SimulatedDisk(), "paris", 3, INCARNATION, "raft", recovered_from="short"),
        lambda: identity.record_join(""),
        lambda: identity.record_bootstrap("short", {}),
    ):
        with pytest.raises(ValueError, match="32 hexadecimal digits"):
            operation()


def test_failed_write_leaves_in_memory_identity_unchanged() -> None:
    disk = SimulatedDisk()
    identity = Identity.open(disk, "paris", 3, INCARNATION, "raft")
    disk.capacity_bytes = disk.open(IDENTITY_FILE_NAME).size()
    with pytest.raises(DiskFullError):
        identity.record_founder(1, OTHER_ID)
    with pytest.raises(DiskFullError):
        identity.record_join(CLUSTER_ID)
    assert (identity.discovered_founders, identity.cluster_id) == ({}, "")
    disk.capacity_bytes = None
    identity.record_founder(1, OTHER_ID)
    assert identity.discovered_founders == {1: OTHER_ID}


def test_is_incarnation_accepts_only_32_lowercase_hex_digits() -> None:
    assert is_incarnation(INCARNATION)
    for other in (
        "",
        INCARNATION[:-1],
        INCARNATION + "0",
        INCARNATION.upper(),
        INCARNATION[:-1] + "g",
        INCARNATION[:-1] + "\n",
        INCARNATION + "\n",
    ):
        assert not is_incarnation(other)
