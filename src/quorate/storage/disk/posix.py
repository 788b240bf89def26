"""Implements `Disk` on a real file system, with a lock that reserves the data directory for one process.

Reads and writes go through the page cache. Only the sync methods and `make_directory` flush data to the device.
"""

from __future__ import annotations

import asyncio
import errno
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

from quorate.common.forks import FORKED_MESSAGE, release_in_child
from quorate.common.platforms import IS_POSIX, NEEDS_POSIX
from quorate.storage.disk import fsync
from quorate.storage.disk.api import DiskFullError

if IS_POSIX:
    import fcntl

LOCK_FILE_NAME = "lock"
_FD_LIMIT_ERRNOS = (errno.EMFILE, errno.ENFILE)
FREE_STEP_BYTES = 16 << 20
FREE_PAUSE_S = 0.04
"""A removed file is shortened by `FREE_STEP_BYTES` at a time, with this pause after each step."""
MIN_FREE_BYTES_TO_DEFER = 1 << 30
"""On a fuller disk, a removed file is freed at once, because the admission of writes needs the exact free space.

While a thread frees a file, it is unknown whether `statvfs` already includes its blocks.
"""


class DataDirInUseError(OSError):
    """Another process holds the lock on the data directory."""


@contextmanager
def _translate_disk_full() -> Iterator[None]:
    """Convert `ENOSPC` and `EDQUOT` errors to `DiskFullError`."""
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise DiskFullError(error.errno, error.strerror, error.filename) from error
        raise


class PosixFile:
    """A `File` that is backed by an operating system file descriptor."""

    def __init__(self, path: Path, fd: int) -> None:
        self._path = path
        self._fd = fd
        release_in_child(self)

    def fileno(self) -> int:
        return self._fd

    def read_at(self, offset: int, size: int) -> bytes:
        data = os.pread(self._fd, size, offset)
        if len(data) == size or not data:
            return data
        # A signal or the kernel's limit of 2 GiB per call can cause a short read before the end of the file.
        parts = [data]
        remaining_bytes = size - len(data)
        while remaining_bytes:
            data = os.pread(self._fd, remaining_bytes, offset + size - remaining_bytes)
            if not data:
                break
            parts.append(data)
            remaining_bytes -= len(data)
        return b"".join(parts)

    def write_at(self, offset: int, data: bytes) -> None:
        try:
            written = os.pwrite(self._fd, data, offset)
            if written != len(data):
                unwritten = memoryview(data)[written:]
                while unwritten:
                    written = os.pwrite(self._fd, unwritten, offset + len(data) - len(unwritten))
                    unwritten = unwritten[written:]
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise DiskFullError(error.errno, error.strerror, str(self._path)) from error
            raise

    def allocate(self, size: int) -> None:
        if size > 0:
            with _translate_disk_full():
                fsync.preallocate(self._fd, size)

    async def allocate_async(self, size: int) -> None:
        if not fsync.has_fallocate():
            self.allocate(size)
            return
        with _translate_disk_full():
            await self._run_in_thread(partial(fsync.preallocate, size=size))

    def sync(self) -> None:
        fsync.sync_data(self._fd)

    async def sync_async(self) -> None:
        await self._run_in_thread(fsync.sync_data)

    async def _run_in_thread(self, operation: Callable[[int], None]) -> None:
        """Call `operation` with a duplicate of the file descriptor in a worker thread."""
        # The thread needs its own descriptor: if the waiting task is cancelled and the file is closed, the original
        # number may be reused for another file. Both descriptors share one open file description, so write-back errors
        # are reported on the duplicate just as on the original.
        try:
            fd = os.dup(self._fd)
        except OSError as error:
            if error.errno not in _FD_LIMIT_ERRNOS:
                raise
            # Blocking the event loop for one sync is better than stopping the node because it ran out of descriptors.
            operation(self._fd)
            return
        await asyncio.get_running_loop().run_in_executor(None, _run_and_close, operation, fd)

    def size(self) -> int:
        return os.fstat(self._fd).st_size

    def truncate(self, size: int) -> None:
        with _translate_disk_full():
            os.ftruncate(self._fd, size)

    def close(self) -> None:
        fd, self._fd = self._fd, -1
        if fd >= 0:
            os.close(fd)


def _run_and_close(operation: Callable[[int], None], fd: int) -> None:
    try:
        operation(fd)
    finally:
        os.close(fd)


def _has_no_other_descriptor(fd: int) -> bool:
    """Return whether a write lease proves that the file is not open elsewhere, for example to be sent to a peer."""
    if sys.platform == "linux":
        with suppress(OSError, AttributeError):
            # If another process opens the file meanwhile, the kernel sends a signal, and the default one is fatal.
            fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGURG)
            fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_WRLCK)
            fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)
            return True
    return False


class PosixDisk:
    """A `Disk` that is backed by an exclusively locked directory on the local file system.

    The constructor creates the directory if it does not exist.

    Raises:
        DataDirInUseError: Another process, or another `PosixDisk` in this process, holds the lock.
        OSError: The directory cannot be used.
    """

    def __init__(self, root: Path) -> None:
        if not IS_POSIX:
            raise OSError(errno.ENOTSUP, f"storing data on disk {NEEDS_POSIX}")
        self._path = root
        self._pid = os.getpid()
        root.mkdir(0o700, parents=True, exist_ok=True)
        self._lock = PosixFile(root / LOCK_FILE_NAME, _lock_directory(root))
        self._probe_executor = ThreadPoolExecutor(1, "disk-probe")
        """A probe has its own thread, so that waiting behind other work is not mistaken for a hung disk."""
        self._removal_executor = ThreadPoolExecutor(1, "disk-removal")

    @property
    def _root(self) -> Path:
        """The directory. A forked child cannot use it, because the cleanup of inherited tasks would remove files."""
        if os.getpid() != self._pid:
            raise DataDirInUseError(errno.EBUSY, FORKED_MESSAGE, str(self._path))
        return self._path

    def close(self) -> None:
        """Release the lock on the directory. Close all files first, because open files remain usable."""
        if self._lock.fileno() >= 0 and os.getpid() == self._pid:
            fcntl.flock(self._lock, fcntl.LOCK_UN)  # A child that was just forked may not have released its copy yet.
        self._lock.close()
        self._probe_executor.shutdown(wait=False)
        self._removal_executor.shutdown(wait=False)

    def open(self, path: str, *, create: bool = False) -> PosixFile:
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT if create else 0)
        with _translate_disk_full():
            return PosixFile(self._root / path, os.open(self._root / path, flags, 0o600))

    def read(self, path: str) -> bytes:
        return (self._root / path).read_bytes()

    def exists(self, path: str) -> bool:
        return (self._root / path).exists()

    def list(self, directory: str) -> list[str]:
        try:
            return sorted(os.listdir(self._root / directory))
        except FileNotFoundError:
            return []

    def make_directory(self, path: str) -> None:
        directory = self._root
        for part in Path(path).parts:
            parent, directory = directory, directory / part
            with _translate_disk_full():
                directory.mkdir(0o700, exist_ok=True)
            fsync.sync_directory(parent)

    def rename(self, source: str, target: str) -> None:
        with _translate_disk_full():
            os.replace(self._root / source, self._root / target)

    def remove(self, path: str) -> None:
        # Freeing the blocks of a 300 MiB file takes 50 ms. While a descriptor is open, `unlink` removes only the name,
        # and the blocks are freed when a worker thread closes the descriptor.
        try:
            fd = os.open(self._root / path, os.O_RDWR | os.O_CLOEXEC)
        except OSError as error:
            if error.errno not in (*_FD_LIMIT_ERRNOS, errno.EACCES):
                raise
            os.unlink(self._root / path)
            return
        with ExitStack() as cleanup:
            cleanup.callback(os.close, fd)
            os.unlink(self._root / path)
            if self._can_free_later(os.fstat(fd).st_size):
                # If no event loop is running, or its executor has shut down, blocking here delays nothing.
                with suppress(RuntimeError):
                    loop = asyncio.get_running_loop()
                    loop.run_in_executor(self._removal_executor, _run_and_close, self._free_blocks, fd)
                    cleanup.pop_all()

    def _can_free_later(self, size_bytes: int) -> bool:
        return self.free_bytes() >= MIN_FREE_BYTES_TO_DEFER + size_bytes

    def _free_blocks(self, fd: int) -> None:
        """Shorten a large removed file in steps, because the next sync of any file waits for its blocks to be freed."""
        with suppress(OSError):  # Closing the file frees the rest.
            status = os.fstat(fd)
            size_bytes = status.st_size
            if size_bytes < FREE_STEP_BYTES or status.st_nlink or not _has_no_other_descriptor(fd):
                return
            while size_bytes >= FREE_STEP_BYTES and self._lock.fileno() >= 0:
                if not self._can_free_later(size_bytes):
                    return
                size_bytes -= FREE_STEP_BYTES
                os.ftruncate(fd, size_bytes)
                time.sleep(FREE_PAUSE_S)

    def sync_directory(self, path: str) -> None:
        fsync.sync_directory(self._root / path)

    async def sync_directory_async(self, path: str) -> None:
        await asyncio.get_running_loop().run_in_executor(None, self.sync_directory, path)

    async def probe(self) -> None:
        await asyncio.get_running_loop().run_in_executor(self._probe_executor, self._touch_device)

    def _touch_device(self) -> None:
        # The sync of an unchanged file may not reach the device. Nothing reads the content of the lock file.
        with suppress(OSError):
            fd = os.open(self._root / LOCK_FILE_NAME, os.O_WRONLY | os.O_CLOEXEC)
            try:
                os.pwrite(fd, b"\n", 0)
                fsync.sync_data(fd)
            finally:
                os.close(fd)

    def free_bytes(self) -> int:
        fs_stat = os.statvfs(self._root)
        return fs_stat.f_bavail * fs_stat.f_frsize


def _lock_directory(root: Path) -> int:
    """Lock the directory and return the lock's descriptor. The kernel releases the lock however the process exits."""
    fd = os.open(root / LOCK_FILE_NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        os.close(fd)
        if error.errno in (errno.EWOULDBLOCK, errno.EACCES):
            raise DataDirInUseError(
                error.errno, "the data directory is in use by another process", str(root)
            ) from error
        raise
    return fd
