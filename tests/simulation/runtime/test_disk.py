"""Tests that the simulated disk keeps the guarantees of `quorate.storage.disk.api` and may lose any other data."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import TypeAlias

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from quorate.simulation.runtime.disk import (
    GROW_LATENCY_S,
    SECTOR_BYTES,
    SYNC_LATENCY_S,
    WRITE_LATENCY_S,
    SimulatedDisk,
)
from quorate.simulation.runtime.machine import MachineLost
from quorate.simulation.runtime.scheduler import Simulation
from quorate.storage.disk.api import DiskFullError
from tests.support.storage.crashed_disks import after_kill, after_power_loss

HOST = "10.0.0.1"
SEEDS = range(60)


def disk_with_file(data: bytes = b"", *, synced: bool = True) -> SimulatedDisk:
    """Return a disk with one file that contains `data` and has a durable directory entry."""
    disk = SimulatedDisk()
    file = disk.open("file", create=True)
    disk.sync_directory("")
    file.write_at(0, data)
    if synced:
        file.sync()
    return disk


def contents(disk: SimulatedDisk) -> dict[str, bytes]:
    return {name: disk.read(name) for name in disk.list("")}


def crash_states(disk: SimulatedDisk) -> list[dict[str, bytes]]:
    """Return the distinct states in which a power loss leaves the disk, over all `SEEDS`."""
    states = list[dict[str, bytes]]()
    for seed in SEEDS:
        after = contents(after_power_loss(disk, Random(seed)))
        if after not in states:
            states.append(after)
    return states


# --- power loss ----------------------------------------------------------------------------------------


def test_synced_data_survives_power_loss() -> None:
    disk = disk_with_file(b"abc" * 1000)
    assert crash_states(disk) == [{"file": b"abc" * 1000}]
    assert disk.unsynced_changes() == 0
    assert disk.lose_power(Random(1)) == 0


def test_unsynced_write_may_be_kept_lost_or_torn_at_sectors() -> None:
    disk = disk_with_file(bytes(2 * SECTOR_BYTES))
    disk.open("file").write_at(100, b"x" * SECTOR_BYTES)
    before, after = bytes(2 * SECTOR_BYTES), bytes(100) + b"x" * SECTOR_BYTES + bytes(SECTOR_BYTES - 100)
    halves = [after[:SECTOR_BYTES] + before[SECTOR_BYTES:], before[:SECTOR_BYTES] + after[SECTOR_BYTES:]]
    states = [state["file"] for state in crash_states(disk)]
    assert sorted(states) == sorted([before, after, *halves])
    assert after_power_loss(disk, Random(1)).unsynced_changes() == 0
    assert disk.unsynced_changes() == 1


def test_later_write_may_survive_without_earlier_write() -> None:
    disk = disk_with_file(b"..")
    file = disk.open("file")
    file.write_at(0, b"1")
    file.write_at(1, b"2")
    assert sorted(state["file"] for state in crash_states(disk)) == [b"..", b".2", b"1.", b"12"]


def test_unsynced_resize_may_be_lost() -> None:
    disk = disk_with_file(b"abc")
    disk.open("file").truncate(1)
    assert sorted(state["file"] for state in crash_states(disk)) == [b"a", b"abc"]
    disk = disk_with_file(b"abc")
    disk.open("file").allocate(5)
    assert sorted(state["file"] for state in crash_states(disk)) == [b"abc", b"abc\0\0"]


def test_synced_new_file_may_be_lost_without_directory_sync() -> None:
    disk = SimulatedDisk()
    file = disk.open("file", create=True)
    file.write_at(0, b"abc")
    file.sync()
    assert sorted(map(list, crash_states(disk))) == [[], ["file"]]
    assert all(state in ({}, {"file": b"abc"}) for state in crash_states(disk))
    disk.sync_directory("")
    assert crash_states(disk) == [{"file": b"abc"}]


def test_rename_is_atomic_and_durable_after_directory_sync() -> None:
    disk = disk_with_file(b"old")
    new = disk.open("new", create=True)
    new.write_at(0, b"new")
    new.sync()
    disk.sync_directory("")
    disk.rename("new", "file")
    states = crash_states(disk)
    assert len(states) == 2 and {"file": b"old", "new": b"new"} in states and {"file": b"new"} in states
    disk.sync_directory("")
    assert crash_states(disk) == [{"file": b"new"}]


def test_rename_before_sync_may_leave_empty_file() -> None:
    """This is why a file must be synced before it is renamed."""
    disk = disk_with_file(b"old")
    disk.open("new", create=True).write_at(0, b"new")
    disk.rename("new", "file")
    disk.sync_directory("")
    assert {"file": b""} in crash_states(disk)


def test_removed_file_may_reappear_without_directory_sync() -> None:
    disk = disk_with_file(b"abc")
    disk.remove("file")
    assert contents(disk) == {}
    assert len(crash_states(disk)) == 2 and {"file": b"abc"} in crash_states(disk)
    disk.sync_directory("")
    assert crash_states(disk) == [{}]


def test_directories_are_durable_immediately_and_synced_separately() -> None:
    disk = SimulatedDisk()
    disk.make_directory("a/b")
    for path in ("a/one", "a/b/two"):
        disk.open(path, create=True)
    disk.sync_directory("a")
    states = {
        (after.exists("a/one"), after.exists("a/b/two")) for after in (after_power_loss(disk, Random(s)) for s in SEEDS)
    }
    assert states == {(True, True), (True, False)}
    assert after_power_loss(disk, Random(1)).exists("a/b")


def test_state_after_power_loss_is_durable() -> None:
    disk = disk_with_file(bytes(3 * SECTOR_BYTES))
    for number in range(3):
        disk.open("file").write_at(number * SECTOR_BYTES, bytes([number + 1]) * SECTOR_BYTES)
    disk.open("other", create=True)
    assert disk.lose_power(Random(5)) == 4
    after = contents(disk)
    for seed in SEEDS:
        assert disk.lose_power(Random(seed)) == 0
        assert contents(disk) == after


def test_page_cache_survives_sigkill_but_not_later_power_loss() -> None:
    disk = disk_with_file(b"..")
    disk.open("file").write_at(0, b"12")
    disk.open("other", create=True)
    after = after_kill(disk)
    assert contents(after) == contents(disk) == {"file": b"12", "other": b""}
    assert after.unsynced_changes() == 2
    assert len(crash_states(after)) == 4
    file = after.open("file")
    file.sync()
    after.sync_directory("")
    assert crash_states(after) == [{"file": b"12", "other": b""}]


# --- comparison with a model ---------------------------------------------------------------------------

Change: TypeAlias = "tuple[int, bytes] | int"
"""A write as (offset, data), or a new file size."""


@dataclass(slots=True, eq=False)
class ModelFile:
    """Reference model of a file: its durable content and its unsynced changes."""

    durable: bytes = b""
    changes: list[Change] = field(default_factory=list)

    def cached_content(self) -> bytes:
        image = self.durable
        for change in self.changes:
            image = apply_change(image, change)
        return image

    def may_become(self, image: bytes) -> bool:
        """Return whether each sector of `image` results from applying a subset of the changes in order."""
        ends = {len(self.durable)}
        for change in self.changes:
            if isinstance(change, int):
                ends.add(change)
            elif change[1]:
                first, last = change[0], change[0] + len(change[1])
                ends.update(end for end in range(first, last + 1) if end % SECTOR_BYTES == 0 or end == last)
        if len(image) not in ends:
            return False
        size = max(map(len, (image, self.durable, self.cached_content())), default=0)
        return all(
            padded(image, start) in self._sectors(start) for start in range(0, size + SECTOR_BYTES, SECTOR_BYTES)
        )

    def _sectors(self, start: int) -> set[bytes]:
        sectors = set[bytes]()
        for count in range(len(self.changes) + 1):
            for chosen in itertools.combinations(self.changes, count):
                image = self.durable
                for change in chosen:
                    image = apply_change(image, change)
                sectors.add(padded(image, start))
        return sectors


def apply_change(image: bytes, change: Change) -> bytes:
    if isinstance(change, int):
        return image[:change].ljust(change, b"\0")
    offset, data = change
    return image[:offset].ljust(offset, b"\0") + data + image[offset + len(data) :] if data else image


def padded(image: bytes, start: int) -> bytes:
    return image[start : start + SECTOR_BYTES].ljust(SECTOR_BYTES, b"\0")


class ModelDirectory:
    """Minimal reference model of one directory."""

    def __init__(self) -> None:
        self.names: dict[str, ModelFile] = {}
        self.durable_names: dict[str, ModelFile] = {}
        self.name_changes: list[dict[str, ModelFile | None]] = []

    def rename_to(self, change: dict[str, ModelFile | None]) -> None:
        self.name_changes.append(change)
        self.names = apply_name_change(self.names, change)

    def may_become(self, state: dict[str, bytes]) -> bool:
        for count in range(len(self.name_changes) + 1):
            for chosen in itertools.combinations(self.name_changes, count):
                names = self.durable_names
                for change in chosen:
                    names = apply_name_change(names, change)
                if names.keys() == state.keys() and all(names[name].may_become(state[name]) for name in names):
                    return True
        return False


def apply_name_change(names: dict[str, ModelFile], change: dict[str, ModelFile | None]) -> dict[str, ModelFile]:
    after: dict[str, ModelFile | None] = {**names, **change}
    return {name: file for name, file in after.items() if file is not None}


NAMES = st.sampled_from(["a", "b", "c"])
STEPS = st.one_of(
    st.tuples(st.just("write"), NAMES, st.integers(0, 1200), st.integers(0, 1300)),
    st.tuples(st.just("resize"), NAMES, st.integers(0, 2000), st.just(0)),
    st.tuples(st.sampled_from(["sync", "remove", "sync directory", "killed", "power"]), NAMES, st.just(0), st.just(0)),
    st.tuples(st.just("rename"), NAMES, st.integers(0, 2), st.just(0)),
)


def take_step(disk: SimulatedDisk, model: ModelDirectory, step: tuple[str, str, int, int], fill: int) -> None:
    action, name, number, size = step
    file = model.names.get(name)
    if action == "sync directory":
        disk.sync_directory("")
        model.durable_names, model.name_changes = dict(model.names), []
    elif action == "killed":
        disk.detach()
    elif action in ("write", "resize"):
        opened = disk.open(name, create=True)
        if file is None:
            file = ModelFile()
            model.rename_to({name: file})
        if action == "write":
            opened.write_at(number, bytes([fill]) * size)
            file.changes.append((number, bytes([fill]) * size))
        else:
            opened.truncate(number)
            file.changes.append(number)
    elif file is None:
        with pytest.raises(FileNotFoundError):
            disk.open(name)
    elif action == "sync":
        disk.open(name).sync()
        file.durable, file.changes = file.cached_content(), []
    elif action == "remove":
        disk.remove(name)
        model.rename_to({name: None})
    elif action == "rename" and "abc"[number] != name:
        disk.rename(name, "abc"[number])
        model.rename_to({name: None, "abc"[number]: file})


@settings(deadline=None)
@given(st.lists(STEPS, max_size=14), st.integers(0, 1 << 32))
@example(
    [("resize", "c", 1, 0), ("rename", "c", 1, 0), ("rename", "b", 0, 0), ("power", "a", 0, 0), ("resize", "a", 0, 0)],
    1659,
)
def test_disk_matches_model(steps: list[tuple[str, str, int, int]], seed: int) -> None:
    random = Random(seed)
    disk, model = SimulatedDisk(), ModelDirectory()
    for fill, step in enumerate(steps, 1):
        if step[0] == "power" or sum(len(file.changes) for file in model.names.values()) > 6:
            disk.lose_power(random)
            after = contents(disk)
            assert model.may_become(after)
            # If only the second of two renames survives, one file has two names.
            files = {id(disk._files[name]): ModelFile(data) for name, data in after.items()}
            model.names = {name: files[id(disk._files[name])] for name in after}
            model.durable_names, model.name_changes = dict(model.names), []
        take_step(disk, model, step, fill)
        assert contents(disk) == {name: model.names[name].cached_content() for name in sorted(model.names)}
    disk.lose_power(random)
    assert model.may_become(contents(disk))


# --- asynchronous syncs --------------------------------------------------------------------------------


def test_async_sync_covers_only_earlier_writes() -> None:
    async def main() -> None:
        disk = disk_with_file(b"...")
        file = disk.open("file")
        file.write_at(0, b"1")
        syncing = asyncio.ensure_future(file.sync_async())
        await asyncio.sleep(0)
        file.write_at(1, b"2")
        await syncing
        assert sorted(state["file"] for state in crash_states(disk)) == [b"1..", b"12."]

    asyncio.run(main())


def test_async_sync_overtaken_by_blocking_sync_covers_nothing_more() -> None:
    async def main() -> None:
        disk = disk_with_file(b"...")
        file = disk.open("file")
        file.write_at(0, b"1")
        syncing = asyncio.ensure_future(file.sync_async())
        await asyncio.sleep(0)
        file.write_at(1, b"2")
        file.sync()
        file.write_at(2, b"3")
        await syncing
        assert sorted(state["file"] for state in crash_states(disk)) == [b"12.", b"123"], "write 3 was never synced"

    asyncio.run(main())


def test_async_directory_sync_covers_only_earlier_names() -> None:
    async def main(overtake: bool) -> set[tuple[str, ...]]:
        disk = SimulatedDisk()
        disk.open("one", create=True)
        syncing = asyncio.ensure_future(disk.sync_directory_async(""))
        await asyncio.sleep(0)
        disk.open("two", create=True)
        if overtake:
            disk.sync_directory("")
            disk.open("three", create=True)
        await syncing
        return {tuple(state) for state in crash_states(disk)}

    assert asyncio.run(main(overtake=False)) == {("one",), ("one", "two")}
    assert asyncio.run(main(overtake=True)) == {("one", "two"), ("one", "three", "two")}


def test_async_sync_interrupted_by_power_loss_has_no_effect() -> None:
    simulation, disk = Simulation(), disk_with_file(b".")
    machine = simulation.boot(HOST)
    disk.attach(machine)
    ended = list[str]()

    async def main() -> None:
        file = disk.open("file")
        file.write_at(0, b"1")
        disk.sync_s = (1.0, 1.0)
        await file.sync_async()
        ended.append("wrong")

    simulation.start(machine, main())
    simulation.run_until(0.5)
    simulation.kill(HOST, power_loss=True)
    assert sorted({contents(detach_and_crash(disk, seed))["file"] for seed in SEEDS}) == [b".", b"1"]
    disk.lose_power(Random(1))
    before = contents(disk)
    simulation.run_until(2)
    assert ended == [] and contents(disk) == before


def detach_and_crash(disk: SimulatedDisk, seed: int) -> SimulatedDisk:
    disk.detach()  # avoids copying the machine along with the disk
    return after_power_loss(disk, Random(seed))


# --- disk faults ---------------------------------------------------------------------------------------


def test_full_disk_rejects_growth_and_keeps_existing_data() -> None:
    disk = disk_with_file(b"abc")
    disk.capacity_bytes = 5
    file = disk.open("file")
    assert disk.free_bytes() == 2
    attempts: list[Callable[[], None]] = [
        lambda: file.write_at(3, b"def"),
        lambda: file.allocate(6),
        lambda: file.truncate(6),
        lambda: disk.open("other", create=True).write_at(0, b"def"),
    ]
    for attempt in attempts:
        with pytest.raises(DiskFullError):
            attempt()
    assert contents(disk) == {"file": b"abc", "other": b""}
    file.write_at(0, b"ABCDE")
    assert (disk.free_bytes(), disk.used_bytes()) == (0, 5)
    file.write_at(0, b"fits")
    disk.remove("file")
    assert disk.free_bytes() == 5


def test_failing_sync_raises_io_error() -> None:
    disk = disk_with_file(b".")
    file = disk.open("file")
    disk.open("other", create=True)
    disk.failing_syncs = True
    count = disk.sync_count
    for attempt in (file.sync, lambda: asyncio.run(file.sync_async()), lambda: disk.sync_directory("")):
        with pytest.raises(OSError, match="input/output error"):
            attempt()
    assert disk.sync_count == count
    assert len(crash_states(disk)) == 2


@pytest.mark.integration
def test_failed_sync_marks_unwritten_pages_clean() -> None:
    ends = set[bytes]()
    for seed in range(8):
        disk = SimulatedDisk(seed)
        disk.open("file", create=True)
        disk.sync_directory("")
        file = disk.open("file")
        file.write_at(0, b"1")
        disk.failing_syncs = True
        with pytest.raises(OSError, match="input/output error"):
            file.sync()
        disk.failing_syncs = False
        assert (disk.read("file"), disk.unsynced_changes()) == (b"1", 0)
        file.sync()
        assert len(crash_states(disk)) == 1, "the write must be either durable or permanently lost"
        ends.add(crash_states(disk)[0]["file"])
    assert ends == {b"", b"1"}


def test_flipped_bit_affects_device_and_cache() -> None:
    disk = disk_with_file(b"abc")
    disk.flip_bit("file", 8 + 1)
    assert disk.read("file") == b"a`c"
    assert crash_states(disk) == [{"file": b"a`c"}]
    disk.flip_bit("file", 8 * 1000)
    assert disk.read("file") == b"a`c"


# --- machines --------------------------------------------------------------------------------


def test_operations_advance_machine_time() -> None:
    simulation, disk = Simulation(), SimulatedDisk()
    machine = simulation.boot(HOST)
    disk.attach(machine)
    disk.sync_s = (0.25, 0.5)

    async def main() -> list[float]:
        file = disk.open("file", create=True)
        times_s = [machine.true_s()]
        operations: list[Callable[[], object]] = [
            lambda: file.write_at(0, b"abc"),
            lambda: file.write_at(0, b"xyz"),
            file.sync,
            lambda: disk.sync_directory(""),
            lambda: file.read_at(0, 3),
        ]
        for operation in operations:
            operation()
            times_s.append(machine.true_s())
        await file.sync_async()
        times_s.append(machine.true_s())
        return [after - before for before, after in itertools.pairwise(times_s)]

    grow_s, write_s, sync_s, dir_sync_s, read_s, async_sync_s = simulation.run(machine, main())
    assert grow_s == pytest.approx(WRITE_LATENCY_S + GROW_LATENCY_S)
    assert write_s == pytest.approx(WRITE_LATENCY_S)
    assert all(0.25 <= duration_s <= 0.51 for duration_s in (sync_s, dir_sync_s, async_sync_s))
    assert read_s < 1e-6
    assert SYNC_LATENCY_S[1] < 0.25


def test_async_sync_does_not_block_machine() -> None:
    simulation, disk = Simulation(), SimulatedDisk()
    machine = simulation.boot(HOST)
    disk.attach(machine)
    disk.sync_s = (1.0, 1.0)

    async def main() -> int:
        file, iterations = disk.open("file", create=True), 0
        syncing = asyncio.create_task(file.sync_async())
        while not syncing.done():
            iterations += 1
            await asyncio.sleep(0.01)
        return iterations

    assert 90 < simulation.run(machine, main()) < 110


@pytest.mark.parametrize("power_loss", [False, True])
def test_file_opened_before_crash_raises_machine_lost(power_loss: bool) -> None:
    disk = disk_with_file(b"abc")
    file = disk.open("file")
    if power_loss:
        disk.lose_power(Random(1))
    else:
        disk.detach()
    operations: list[Callable[[], object]] = [
        lambda: file.read_at(0, 1),
        lambda: file.write_at(0, b"x"),
        lambda: file.allocate(10),
        lambda: file.truncate(1),
        file.size,
        file.sync,
        lambda: asyncio.run(file.sync_async()),
    ]
    for operation in operations:
        with pytest.raises(MachineLost):
            operation()
    file.close()
    assert disk.open("file").read_at(0, 10) == b"abc"


def test_disk_is_unusable_until_attached_to_new_machine() -> None:
    simulation, disk = Simulation(), disk_with_file(b"abc")
    disk.attach(simulation.boot(HOST))
    disk.ops_until_power_loss = 1000
    simulation.kill(HOST)
    operations: list[Callable[[], object]] = [
        lambda: disk.open("file"),
        lambda: disk.read("file"),
        lambda: disk.remove("file"),
        lambda: disk.rename("file", "other"),
        lambda: disk.make_directory("folder"),
        lambda: disk.sync_directory(""),
    ]
    for operation in operations:
        with pytest.raises(MachineLost):
            operation()
    disk.detach()
    disk.attach(simulation.boot(HOST))
    assert contents(disk) == {"file": b"abc"}
    assert disk.ops_until_power_loss is None


def test_power_loss_countdown_can_start_at_directory_change() -> None:
    simulation, disk = Simulation(), disk_with_file(b"abc")
    disk.attach(simulation.boot(HOST))
    file = disk.open("file")
    disk.ops_until_power_loss, disk.dir_changes_until_countdown = 1, 2
    disk.rename("file", "other")
    file.write_at(0, b"xyz")
    disk.open("new", create=True)
    file.write_at(0, b"123")
    with pytest.raises(MachineLost):
        file.write_at(0, b"456")
