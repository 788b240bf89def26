"""An in-memory implementation of `Disk`, whose syncs do nothing and whose data is lost when the process exits."""

from __future__ import annotations

import errno
from typing import Final

FREE_BYTES: Final = 1 << 40
"""The free space that is reported. The process runs out of memory before it uses this much."""


class MemoryFile:
    """A `File` that keeps its content in a `bytearray`."""

    def __init__(self, content: bytearray) -> None:
        self._buffer: bytearray | None = content

    @property
    def _content(self) -> bytearray:
        if self._buffer is None:
            raise OSError(errno.EBADF, "the file is closed")
        return self._buffer

    def read_at(self, offset: int, size: int) -> bytes:
        return bytes(self._content[offset : offset + size])

    def write_at(self, offset: int, data: bytes) -> None:
        if data:
            self.allocate(offset)
            self._content[offset : offset + len(data)] = data

    def allocate(self, size: int) -> None:
        if size > len(self._content):
            self._content.extend(bytes(size - len(self._content)))

    async def allocate_async(self, size: int) -> None:
        self.allocate(size)

    def sync(self) -> None:
        """Only check that the file is open, because no write outlives the process."""
        assert self._content is not None

    async def sync_async(self) -> None:
        self.sync()

    def size(self) -> int:
        return len(self._content)

    def truncate(self, size: int) -> None:
        self.allocate(size)
        del self._content[size:]

    def close(self) -> None:
        self._buffer = None


class MemoryDisk:
    """A `Disk` that keeps all files in memory and persists nothing."""

    def __init__(self) -> None:
        self._files: dict[str, bytearray] = {}
        self._directories = {""}

    def open(self, path: str, *, create: bool = False) -> MemoryFile:
        if create and path not in self._files:
            self._check_directory(_parent_dir(path))
            self._files[path] = bytearray()
        return MemoryFile(self._get_content(path))

    def read(self, path: str) -> bytes:
        return bytes(self._get_content(path))

    def exists(self, path: str) -> bool:
        return path in self._files or path in self._directories

    def list(self, directory: str) -> list[str]:
        paths = (*self._files, *self._directories - {""})
        return sorted(path.rpartition("/")[2] for path in paths if _parent_dir(path) == directory)

    def make_directory(self, path: str) -> None:
        while path:
            self._directories.add(path)
            path = _parent_dir(path)

    def rename(self, source: str, target: str) -> None:
        self._check_directory(_parent_dir(target))
        self._files[target] = self._get_content(source)
        del self._files[source]

    def remove(self, path: str) -> None:
        self._get_content(path)
        del self._files[path]

    def sync_directory(self, path: str) -> None:
        self._check_directory(path)

    async def sync_directory_async(self, path: str) -> None:
        self.sync_directory(path)

    async def probe(self) -> None:
        """Return immediately, because there is no device."""

    def free_bytes(self) -> int:
        return FREE_BYTES

    def _get_content(self, path: str) -> bytearray:
        if path not in self._files:
            raise FileNotFoundError(errno.ENOENT, "no such file", path)
        return self._files[path]

    def _check_directory(self, path: str) -> None:
        if path not in self._directories:
            raise FileNotFoundError(errno.ENOENT, "no such directory", path)


def _parent_dir(path: str) -> str:
    return path.rpartition("/")[0]
