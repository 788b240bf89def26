"""Making files private and durable, on each system by the call that does it there.

Linux has fdatasync and posix_fallocate.  macOS has neither, and its fsync hands the data to the disk without having the
disk write it: F_FULLFSYNC does that.
"""

from __future__ import annotations

import errno
import fcntl
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

_FULL_SYNC: Final[int | None] = getattr(fcntl, "F_FULLFSYNC", None)
_NOT_HERE: Final = (errno.EINVAL, errno.ENOTSUP, errno.ENOTTY)
"""What F_FULLFSYNC says on file systems that do not know it, like those of a network."""

_ZEROS: Final = bytes(1 << 20)
_MOST_ZEROS: Final = 64 << 20
"""Bytes that `reserve` writes at most, in some ten milliseconds.  A segment of the log is smaller.  Only snapshots are
larger, and a disk that fills up while one comes harms nothing."""


def create_private(path: Path) -> int:
    """A new file that its owner alone can read.  Raises FileExistsError where anything is there, a link too."""
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)


def sync(descriptor: int) -> None:
    """Return once the file, or folder, is on the disk.  Raises OSError."""
    if _FULL_SYNC is None:
        os.fsync(descriptor)
        return
    try:
        fcntl.fcntl(descriptor, _FULL_SYNC)
    except OSError as error:
        if error.errno not in _NOT_HERE:
            raise
        os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """`sync`, but for times and the like, which nobody needs after a crash.  Raises OSError."""
    if _FULL_SYNC is None and hasattr(os, "fdatasync"):
        os.fdatasync(descriptor)
    else:
        sync(descriptor)


def sync_folder(folder: Path) -> None:
    """Make names durable that were given or taken away in this folder.  Raises OSError."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        sync(descriptor)
    finally:
        os.close(descriptor)


def reserves_without_writing() -> bool:
    """Whether a thread may `reserve` while the file is written."""
    return hasattr(os, "posix_fallocate")


def reserve(descriptor: int, size: int) -> None:
    """Make the file at least `size` bytes long, and take that space from the disk.  Raises OSError."""
    if reserves_without_writing():
        os.posix_fallocate(descriptor, 0, size)
        return
    before = end = os.fstat(descriptor).st_size
    try:
        while end < min(size, before + _MOST_ZEROS):
            end += os.pwrite(descriptor, _ZEROS[: size - end], end)
        if end < size:
            os.ftruncate(descriptor, size)
    except OSError:
        os.ftruncate(descriptor, before)
        raise


@contextmanager
def left_to_owner(folder: Path) -> Iterator[None]:
    """What root writes there belongs to the folder's owner afterwards, whose node has to use it."""
    try:
        yield
    finally:
        if os.geteuid() == 0 and folder.is_dir():
            owner = folder.stat()
            for path in folder.rglob("*"):
                found = path.lstat()
                # A file with another name elsewhere may be anybody's.
                if found.st_nlink == 1 or stat.S_ISDIR(found.st_mode):
                    os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)
