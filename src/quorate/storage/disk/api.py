"""Defines `Disk` and `File`, a file system interface that is small enough to simulate faithfully.

All data that must survive a crash goes through `Disk`, so that the simulator can lose or tear unsynced writes, flip
bits, run out of space and slow down syncs.

The interface guarantees only what a real file system does. Written bytes are certain to survive a power loss only after
`File.sync` has returned. The creation, renaming or removal of a file is certain to survive only after
`Disk.sync_directory` has returned for its directory.
"""

from __future__ import annotations

from typing import Protocol


class DiskFullError(OSError):
    """The disk has no space left for the operation. No existing data was lost."""


class File(Protocol):
    """The interface of a real or simulated open file, with reads and writes at explicit offsets, and syncs.

    All offsets and sizes are in bytes.
    """

    def read_at(self, offset: int, size: int) -> bytes:
        """Read `size` bytes at `offset`. The result is shorter only at the end of the file."""
        ...

    def write_at(self, offset: int, data: bytes) -> None:
        """Write all of `data` at `offset`.

        Raises:
            DiskFullError: The disk has no space left.
            OSError: The write failed for another reason.
        """
        ...

    def allocate(self, size: int) -> None:
        """Extend the file to at least `size` bytes, and reserve the disk space for it.

        Raises:
            DiskFullError: The disk has no space left.
        """
        ...

    async def allocate_async(self, size: int) -> None:
        """Like `allocate`, but without blocking the event loop. Data that is written in the meantime is preserved."""
        ...

    def sync(self) -> None:
        """Block until everything written to the file is durable, like `fdatasync`.

        Raises:
            OSError: It is unknown which writes are durable, so the node must stop.
        """
        ...

    async def sync_async(self) -> None:
        """Like `sync`, but without blocking the event loop. Use it for large background writes and on slow disks."""
        ...

    def size(self) -> int: ...

    def truncate(self, size: int) -> None: ...

    def close(self) -> None: ...


class Disk(Protocol):
    """The interface of the real or simulated file system that holds a node's data directory.

    Paths are relative to the data directory and use `/` as the separator.

    Example:
        ```python
        file = disk.open("example", create=True)
        file.write_at(0, b"data")
        file.sync()  # The content is durable.
        file.close()
        disk.sync_directory("")  # The name is durable.
        ```
    """

    def open(self, path: str, *, create: bool = False) -> File:
        """Open a file for reading and writing.

        Raises:
            FileNotFoundError: The file does not exist and `create` is false.
        """
        ...

    def read(self, path: str) -> bytes:
        """Return the entire content of a small file.

        Raises:
            FileNotFoundError: The file does not exist.
        """
        ...

    def exists(self, path: str) -> bool: ...

    def list(self, directory: str) -> list[str]:
        """Return the sorted names in a directory, or an empty list if the directory does not exist."""
        ...

    def make_directory(self, path: str) -> None:
        """Durably create a directory and its parents, unless they already exist."""
        ...

    def rename(self, source: str, target: str) -> None:
        """Rename a file atomically, replacing `target`. The rename is durable only after `sync_directory`."""
        ...

    def remove(self, path: str) -> None: ...

    def sync_directory(self, path: str) -> None: ...

    async def sync_directory_async(self, path: str) -> None:
        """Like `sync_directory`, but without blocking the event loop. It covers the changes made before the call."""
        ...

    async def probe(self) -> None:
        """Return once the device has responded to a small write and its sync, even if with an error.

        This never blocks the event loop, and changes no data.
        """
        ...

    def free_bytes(self) -> int:
        """Return the free space. Unless space is scarce, it may not yet include recently removed files."""
        ...
