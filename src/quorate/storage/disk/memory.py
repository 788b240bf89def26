"""`Disk` in memory: as fast as a sync that has nothing to do, and gone with its process."""

from __future__ import annotations

import errno
from typing import Final

FREE_BYTES: Final = 1 << 40
"""What it says is free: the process runs out of memory before that."""


class MemoryFile:
    """An open file; see `quorate.storage.disk.api.File`."""

    def __init__(self, content: bytearray) -> None:
        self._open: bytearray | None = content

    @property
    def _content(self) -> bytearray:
        if self._open is None:
            raise OSError(errno.EBADF, "the file is closed")
        return self._open

    def read_at(self, offset: int, size: int) -> bytes:
        return bytes(self._content[offset : offset + size])

    def write_at(self, offset: int, data: bytes) -> None:
        if data:
            self.allocate(offset)
            self._content[offset : offset + len(data)] = data

    def allocate(self, size: int) -> None:
        if size > len(self._content):
            self._content.extend(bytes(size - len(self._content)))

    async def allocate_aside(self, size: int) -> None:
        self.allocate(size)

    def sync(self) -> None:
        """Nothing to do: no write outlives the process."""
        assert self._content is not None

    async def sync_aside(self) -> None:
        self.sync()

    def size(self) -> int:
        return len(self._content)

    def truncate(self, size: int) -> None:
        self.allocate(size)
        del self._content[size:]

    def close(self) -> None:
        self._open = None


class MemoryDisk:
    """See `quorate.storage.disk.api.Disk`."""

    def __init__(self) -> None:
        self._files: dict[str, bytearray] = {}
        self._folders = {""}

    def open(self, path: str, *, create: bool = False) -> MemoryFile:
        if create and path not in self._files:
            self._check_folder(_folder_of(path))
            self._files[path] = bytearray()
        return MemoryFile(self._existing(path))

    def read(self, path: str) -> bytes:
        return bytes(self._existing(path))

    def exists(self, path: str) -> bool:
        return path in self._files or path in self._folders

    def list(self, folder: str) -> list[str]:
        paths = (*self._files, *self._folders - {""})
        return sorted(path.rpartition("/")[2] for path in paths if _folder_of(path) == folder)

    def make_folder(self, path: str) -> None:
        while path:
            self._folders.add(path)
            path = _folder_of(path)

    def rename(self, source: str, target: str) -> None:
        self._check_folder(_folder_of(target))
        self._files[target] = self._existing(source)
        del self._files[source]

    def remove(self, path: str) -> None:
        self._existing(path)
        del self._files[path]

    def sync_folder(self, path: str) -> None:
        self._check_folder(path)

    async def sync_folder_aside(self, path: str) -> None:
        self.sync_folder(path)

    def free_bytes(self) -> int:
        return FREE_BYTES

    def _existing(self, path: str) -> bytearray:
        if path not in self._files:
            raise FileNotFoundError(errno.ENOENT, "no such file", path)
        return self._files[path]

    def _check_folder(self, path: str) -> None:
        if path not in self._folders:
            raise FileNotFoundError(errno.ENOENT, "no such folder", path)


def _folder_of(path: str) -> str:
    return path.rpartition("/")[0]
