"""An in-memory disk that loses or tears unsynced writes on power loss, and can be slow, full, failing or hung.

    disk = SimulatedDisk(seed)
    disk.attach(machine)        # operations take this machine's time, and fail once it is dead
    ...
    disk.lose_power(random)     # the state after a power loss
    disk.detach()               # the state after SIGKILL: the page cache is intact

After a power loss, each unsynced write independently survives completely, is lost, or is torn so that only some of its
512-byte sectors survive. Each unsynced directory change either survives or is lost.

`ops_until_power_loss` counts down disk operations, and cuts the power just before the operation that it reaches. The
countdown starts immediately, or after `dir_changes_until_countdown` directory changes, because the hard cases for
recovery occur around those.
"""

from __future__ import annotations

import asyncio
import errno
import math
from dataclasses import dataclass, field
from random import Random

from quorate.simulation.runtime.machine import Machine, MachineLost
from quorate.storage.disk.api import DiskFullError

SECTOR_BYTES = 512
WRITE_LATENCY_S = 1e-5
GROW_LATENCY_S = 1e-3
"""Extra latency of a write that extends its file, because the file system has to allocate space."""
SYNC_LATENCY_S = (5e-5, 3e-4)
HUNG_POLL_INTERVAL_S = 0.05


class _UnsyncedWrite:
    """A write to a simulated file that is not yet synced. If `data` is None, the file is resized to `offset`."""

    __slots__ = ("data", "offset")

    def __init__(self, offset: int, data: bytes | None) -> None:
        self.offset = offset
        self.data = data


@dataclass(slots=True)
class _Inode:
    """The contents of a file on a simulated disk, both in the page cache and on the device."""

    cached: bytearray = field(default_factory=bytearray)
    durable: bytearray = field(default_factory=bytearray)
    unsynced: list[_UnsyncedWrite] = field(default_factory=list)
    synced_count: int = 0
    """Total number of changes that have been removed from `unsynced` by a sync."""


@dataclass(slots=True)
class _DirectoryChange:
    """An unsynced, atomic change of a directory on a simulated disk.

    It maps paths to their new inodes, or to None if removed.
    """

    entries: dict[str, _Inode | None]


class SimulatedFile:
    """An open file on a simulated disk. It becomes unusable when the machine that opened it dies."""

    def __init__(self, disk: SimulatedDisk, path: str, inode: _Inode) -> None:
        self._disk = disk
        self._path = path
        self._inode = inode
        self._incarnation = disk.incarnation
        self._closed = False

    def read_at(self, offset: int, size: int) -> bytes:
        self._begin_operation()
        return bytes(self._inode.cached[offset : offset + size])

    def write_at(self, offset: int, data: bytes) -> None:
        extra_bytes = offset + len(data) - len(self._inode.cached)
        self._begin_operation(self._disk.write_s + (GROW_LATENCY_S if extra_bytes > 0 else 0.0))
        self._disk.check_capacity(extra_bytes)
        _write(self._inode.cached, offset, data)
        self._inode.unsynced.append(_UnsyncedWrite(offset, bytes(data)))
        self._disk.written_bytes += len(data)

    def allocate(self, size: int) -> None:
        self._begin_operation(self._disk.write_s)
        if size > len(self._inode.cached):
            self._disk.check_capacity(size - len(self._inode.cached))
            self._resize(size)

    async def allocate_async(self, size: int) -> None:
        self.allocate(size)

    def truncate(self, size: int) -> None:
        self._begin_operation(self._disk.write_s)
        self._disk.check_capacity(size - len(self._inode.cached))
        self._resize(size)

    def sync(self) -> None:
        self._begin_operation(self._disk.sample_blocking_sync_s())
        self._disk.finish_sync(self._inode)
        self._make_durable(self._inode.synced_count + len(self._inode.unsynced))

    async def sync_async(self) -> None:
        """Sync the writes made before this call, even if the file is closed in the meantime."""
        self._begin_operation()
        through_count = self._inode.synced_count + len(self._inode.unsynced)
        await asyncio.sleep(self._disk.sample_sync_s())
        await self._disk.wait_while_hung()
        self._disk.begin_operation(self._incarnation)
        self._disk.finish_sync(self._inode)
        self._make_durable(through_count)

    def size(self) -> int:
        self._begin_operation()
        return len(self._inode.cached)

    def close(self) -> None:
        self._closed = True

    def _resize(self, size: int) -> None:
        _resize(self._inode.cached, size)
        self._inode.unsynced.append(_UnsyncedWrite(size, None))

    def _make_durable(self, through_count: int) -> None:
        """Make the first `through_count` changes durable, unless a concurrent sync has already done so."""
        inode = self._inode
        count = max(0, through_count - inode.synced_count)
        for change in inode.unsynced[:count]:
            _apply(inode.durable, change)
        del inode.unsynced[:count]
        inode.synced_count += count

    def _begin_operation(self, duration_s: float = 0.0) -> None:
        self._disk.begin_operation(self._incarnation, duration_s)
        if self._closed:
            raise OSError(errno.EBADF, "the file is closed", self._path)


class SimulatedDisk:
    """An in-memory disk that models the page cache, power loss, latency and I/O errors.

    The public attributes inject faults and can be set at any time.
    """

    def __init__(self, seed: int | str = 0, capacity_bytes: int | None = None) -> None:
        self.capacity_bytes = capacity_bytes
        """Limit on the total size of all files. Exceeding it raises `DiskFullError`."""
        self.sync_s = SYNC_LATENCY_S
        """Minimum and maximum latency of a sync."""
        self.write_s = WRITE_LATENCY_S
        """Latency of a write, a rename or a removal."""
        self.failing_syncs = False
        """If true, syncs fail with EIO."""
        self.hung_until_s = 0.0
        """No sync returns before this true time. One that runs on the event loop blocks the machine until then.

        It may be infinite.
        """
        self.ops_until_power_loss: int | None = None
        """Number of operations that succeed before the machine loses power."""
        self.dir_changes_until_countdown = 0
        """Number of directory changes before the `ops_until_power_loss` countdown starts."""
        self.incarnation = 0
        """Incremented when a machine stops using the disk, which invalidates its open files."""
        self.sync_count = 0
        self.written_bytes = 0
        self._random = Random(f"{seed}/disk")
        self._machine: Machine | None = None
        self._files: dict[str, _Inode] = {}
        self._durable_files: dict[str, _Inode] = {}
        self._directories: dict[str, None] = {"": None}
        self._dir_changes: dict[str, list[_DirectoryChange]] = {}

    # --- Disk --------------------------------------------------------------------------------

    def open(self, path: str, *, create: bool = False) -> SimulatedFile:
        self.begin_operation(self.incarnation)
        inode = self._files.get(path)
        if inode is None:
            if not create:
                raise FileNotFoundError(errno.ENOENT, "no such file", path)
            self._check_directory(_directory_of(path))
            inode = self._files[path] = _Inode()
            self._record_dir_change(_directory_of(path), {path: inode})
        return SimulatedFile(self, path, inode)

    def read(self, path: str) -> bytes:
        self.begin_operation(self.incarnation)
        return bytes(self._lookup(path).cached)

    def exists(self, path: str) -> bool:
        return path in self._files or path in self._directories

    def list(self, directory: str) -> list[str]:
        prefix = f"{directory}/" if directory else ""
        names = [*self._files, *(name for name in self._directories if name)]
        return sorted({name[len(prefix) :].split("/")[0] for name in names if name.startswith(prefix)})

    def make_directory(self, path: str) -> None:
        self.begin_operation(self.incarnation)
        parts = path.split("/")
        self._directories.update(dict.fromkeys("/".join(parts[: count + 1]) for count in range(len(parts))))

    def rename(self, source: str, target: str) -> None:
        self.begin_operation(self.incarnation, self.write_s)
        inode = self._lookup(source)
        self._check_directory(_directory_of(target))
        del self._files[source]
        self._files[target] = inode
        self._record_dir_change(_directory_of(target), {source: None, target: inode})

    def remove(self, path: str) -> None:
        self.begin_operation(self.incarnation, self.write_s)
        self._lookup(path)
        del self._files[path]
        self._record_dir_change(_directory_of(path), {path: None})

    def sync_directory(self, path: str) -> None:
        self._check_directory(path)
        self.begin_operation(self.incarnation, self.sample_blocking_sync_s())
        self.finish_sync()
        for change in self._dir_changes.pop(path, []):
            _apply_dir_change(self._durable_files, change)

    async def sync_directory_async(self, path: str) -> None:
        self._check_directory(path)
        incarnation = self.incarnation
        self.begin_operation(incarnation)
        covered = [*self._dir_changes.get(path, [])]
        await asyncio.sleep(self.sample_sync_s())
        await self.wait_while_hung()
        self.begin_operation(incarnation)
        self.finish_sync()
        unsynced = self._dir_changes.get(path, [])
        # A concurrent sync may already have made these changes durable.
        while unsynced and any(unsynced[0] is change for change in covered):
            _apply_dir_change(self._durable_files, unsynced.pop(0))

    async def probe(self) -> None:
        await self.wait_while_hung()

    def free_bytes(self) -> int:
        if self.capacity_bytes is None:
            return 1 << 50
        return max(0, self.capacity_bytes - self.used_bytes())

    # --- crashes and corruption ----------------------------------------------------------------------------

    def attach(self, machine: Machine) -> None:
        """Charge the time of all further operations to `machine`."""
        self._machine = machine

    def detach(self) -> None:
        """Simulate the death of the process (SIGKILL). Unsynced writes stay in the page cache."""
        self.incarnation += 1
        self._machine = None
        self.ops_until_power_loss = None
        self.dir_changes_until_countdown = 0

    def lose_power(self, random: Random) -> int:
        """Simulate a power loss, and return the number of changes that were unsynced.

        `random` decides which of them survive. Afterwards, everything on the disk is durable.
        """
        self.detach()
        unsynced_count = 0
        for changes in self._dir_changes.values():
            for change in changes:
                unsynced_count += 1
                if random.random() < 0.5:
                    _apply_dir_change(self._durable_files, change)
        self._dir_changes.clear()
        self._files = dict(self._durable_files)
        for path in sorted(self._files):
            inode = self._files[path]
            # An inode can have two paths if a rename survived only in part.
            unsynced_count += len(inode.unsynced)
            _resolve_unsynced(inode, random)
        return unsynced_count

    def unsynced_changes(self) -> int:
        """Return the number of changes that a power loss could lose now."""
        dir_change_count = sum(map(len, self._dir_changes.values()))
        return dir_change_count + sum(len(inode.unsynced) for inode in self._files.values())

    def wipe(self) -> None:
        """Delete all files, as if the disk had been replaced. No machine may be attached."""
        assert self._machine is None, "cannot wipe a disk that is attached to a machine"
        self.incarnation += 1
        self._files.clear()
        self._durable_files.clear()
        self._directories = {"": None}
        self._dir_changes.clear()

    def flip_bit(self, path: str, bit: int) -> None:
        """Corrupt one bit of a file, both on the device and in the page cache."""
        inode = self._lookup(path)
        for image in (inode.cached, inode.durable):
            if bit // 8 < len(image):
                image[bit // 8] ^= 1 << bit % 8

    # --- for SimulatedFile -------------------------------------------------------------------

    def begin_operation(self, incarnation: int, duration_s: float = 0.0) -> None:
        """Start an operation and charge its duration to the attached machine.

        Raises `MachineLost` if the machine is dead or loses power now.
        """
        machine = self._machine
        if incarnation != self.incarnation:
            raise MachineLost("the machine that opened this file is dead")
        if machine is None:
            return
        if not machine.alive:
            raise MachineLost(machine.host)
        if self.ops_until_power_loss is not None and not self.dir_changes_until_countdown:
            self.ops_until_power_loss -= 1
            if self.ops_until_power_loss < 0:
                self.ops_until_power_loss = None
                machine.die()
        machine.spent_s += duration_s

    def _drop_dirty_pages(self, inode: _Inode) -> None:
        """Simulate a failed sync: mark all unsynced changes as clean, although only some reach the device.

        This is how Linux behaves (Rebello et al., "Can Applications Recover from fsync Failures?", USENIX ATC 2020).
        Reads still find the data in the cache, later syncs report no error, and a power loss discards it.
        """
        for change in inode.unsynced:
            if self._random.random() < 0.5:
                _apply(inode.durable, change)
        inode.synced_count += len(inode.unsynced)
        inode.unsynced.clear()

    def sample_sync_s(self) -> float:
        min_s, max_s = self.sync_s
        return min_s + (max_s - min_s) * self._random.random()

    def sample_blocking_sync_s(self) -> float:
        if self.hung_until_s == math.inf and self._machine is not None and self._machine.alive:
            self._machine.block_forever()
        return self._remaining_hang_s() + self.sample_sync_s()

    async def wait_while_hung(self) -> None:
        while self._remaining_hang_s():  # noqa: ASYNC110 - a fault may end the hang at any time
            await asyncio.sleep(HUNG_POLL_INTERVAL_S)

    def _remaining_hang_s(self) -> float:
        return 0.0 if self._machine is None else max(0.0, self.hung_until_s - self._machine.true_s())

    def check_capacity(self, extra_bytes: int) -> None:
        if (
            self.capacity_bytes is not None
            and extra_bytes > 0
            and self.used_bytes() + extra_bytes > self.capacity_bytes
        ):
            raise DiskFullError(errno.ENOSPC, "no space left on the simulated disk")

    def finish_sync(self, inode: _Inode | None = None) -> None:
        """Count a sync of `inode` (of a directory if None), or raise EIO if syncs are failing."""
        if self.failing_syncs:
            if inode is not None:
                self._drop_dirty_pages(inode)
            raise OSError(errno.EIO, "input/output error")
        self.sync_count += 1

    def used_bytes(self) -> int:
        return sum(len(inode.cached) for inode in self._files.values())

    # --- internals -----------------------------------------------------------------------------------------

    def _lookup(self, path: str) -> _Inode:
        inode = self._files.get(path)
        if inode is None:
            raise FileNotFoundError(errno.ENOENT, "no such file", path)
        return inode

    def _check_directory(self, path: str) -> None:
        if path not in self._directories:
            raise FileNotFoundError(errno.ENOENT, "no such directory", path)

    def _record_dir_change(self, directory: str, entries: dict[str, _Inode | None]) -> None:
        self._dir_changes.setdefault(directory, []).append(_DirectoryChange(entries))
        if self.dir_changes_until_countdown:
            self.dir_changes_until_countdown -= 1


def _resolve_unsynced(inode: _Inode, random: Random) -> None:
    """Decide at random whether each unsynced change of a file is lost, survives or is torn."""
    image = inode.durable
    for change in inode.unsynced:
        outcome = random.randrange(3)
        if outcome == 0:
            continue
        if outcome == 1 or change.data is None:
            _apply(image, change)
            continue
        start = 0
        while start < len(change.data):
            end = min(len(change.data), start + SECTOR_BYTES - (change.offset + start) % SECTOR_BYTES)
            if random.random() < 0.5:
                _write(image, change.offset + start, change.data[start:end])
            start = end
    inode.unsynced.clear()
    inode.cached = bytearray(image)


def _apply(image: bytearray, change: _UnsyncedWrite) -> None:
    if change.data is None:
        _resize(image, change.offset)
    else:
        _write(image, change.offset, change.data)


def _apply_dir_change(files: dict[str, _Inode], change: _DirectoryChange) -> None:
    for path, inode in change.entries.items():
        if inode is None:
            files.pop(path, None)
        else:
            files[path] = inode


def _write(image: bytearray, offset: int, data: bytes) -> None:
    if data and offset > len(image):
        _resize(image, offset)
    image[offset : offset + len(data)] = data


def _resize(image: bytearray, size: int) -> None:
    if size > len(image):
        image.extend(bytes(size - len(image)))
    else:
        del image[size:]


def _directory_of(path: str) -> str:
    return path.rpartition("/")[0]
