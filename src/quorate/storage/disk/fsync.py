"""Portable wrappers around the system calls that sync, preallocate and protect files.

Linux has `fdatasync` and `posix_fallocate`. macOS has neither, and its `fsync` passes the data to the drive without
flushing the drive's cache, which requires `F_FULLFSYNC`.
"""

from __future__ import annotations

import errno
import os
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from quorate.common.platforms import IS_POSIX

if IS_POSIX:
    import fcntl

_FULL_SYNC: Final[int | None] = getattr(fcntl, "F_FULLFSYNC", None) if IS_POSIX else None
_UNSUPPORTED_ERRNOS: Final = (errno.EINVAL, errno.ENOTSUP, errno.ENOTTY)
"""The errors that `F_FULLFSYNC` returns on file systems that do not support it, such as network file systems."""

_ZEROS: Final = bytes(1 << 20)
_MAX_ZERO_FILL_BYTES: Final = 64 << 20
"""The most zeros that `preallocate` writes, which takes tens of milliseconds. A WAL segment is smaller than this. Only
snapshots are larger, and running out of space while receiving one is harmless.
"""


def create_private(path: Path) -> int:
    """Create a file that only its owner can access, and return a file descriptor for writing.

    Raises `FileExistsError` if anything exists at `path`, including a symbolic link.
    """
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)


def sync(fd: int) -> None:
    """Block until the file or directory is durable. Raises `OSError`."""
    if _FULL_SYNC is None:
        os.fsync(fd)
        return
    try:
        fcntl.fcntl(fd, _FULL_SYNC)
    except OSError as error:
        if error.errno not in _UNSUPPORTED_ERRNOS:
            raise
        os.fsync(fd)


def sync_data(fd: int) -> None:
    """Like `sync`, but skip metadata that is not needed after a crash, such as timestamps. Raises `OSError`."""
    if _FULL_SYNC is None and hasattr(os, "fdatasync"):
        os.fdatasync(fd)
    else:
        sync(fd)


def sync_directory(directory: Path) -> None:
    """Make the creation, renaming and removal of files in `directory` durable. Raises `OSError`."""
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        sync(fd)
    finally:
        os.close(fd)


def has_fallocate() -> bool:
    """Return whether `preallocate` works without writing zeros.

    If so, it can run in a thread while the file is written.
    """
    return hasattr(os, "posix_fallocate")


def preallocate(fd: int, size: int) -> None:
    """Extend the file to at least `size` bytes, and reserve the disk space for it. Raises `OSError`."""
    if sys.platform != "darwin" and has_fallocate():  # mypy needs the first condition.
        os.posix_fallocate(fd, 0, size)
        return
    original_size = end = os.fstat(fd).st_size
    try:
        while end < min(size, original_size + _MAX_ZERO_FILL_BYTES):
            end += os.pwrite(fd, _ZEROS[: size - end], end)
        if end < size:
            os.ftruncate(fd, size)
    except OSError:
        os.ftruncate(fd, original_size)
        raise


@contextmanager
def restore_ownership(directory: Path) -> Iterator[None]:
    """On exit, if running as root, give all files under `directory` to the directory's owner, whose node needs them."""
    try:
        yield
    finally:
        if os.geteuid() == 0 and directory.is_dir():
            directory_stat = directory.stat()
            for path in directory.rglob("*"):
                path_stat = path.lstat()
                # Skip files with other hard links, because they may belong to another user.
                if path_stat.st_nlink == 1 or stat.S_ISDIR(path_stat.st_mode):
                    os.chown(path, directory_stat.st_uid, directory_stat.st_gid, follow_symlinks=False)
