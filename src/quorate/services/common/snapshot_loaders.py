"""The two kinds of `quorate.services.api.SnapshotLoader`: for a header followed by typed chunks, and for one blob."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, Final, Generic, TypeVar

import msgspec

from quorate.common.runtime import format_version

SNAPSHOT_CHUNK_BYTES: Final = 128 << 10
"""A writer ends a chunk with the item that brings it to this size, or after `STEP_ITEMS` items."""

Header = TypeVar("Header")
Chunk = TypeVar("Chunk")


class ChunkLoader(ABC, Generic[Header, Chunk]):
    """Decodes a snapshot that consists of one header and further chunks, all of them tagged, array-like structs.

    The header's first field must be the format version, in every version.
    """

    def __init__(self, subject: str, header_type: type[Header], chunk_type: Any, *versions: int) -> None:
        """Create a loader for the given format versions. `subject` names the snapshot in error messages."""
        self._subject = subject
        self._header_type = header_type
        self._versions = versions
        self._decode = msgspec.msgpack.Decoder(header_type | chunk_type).decode
        self._header: Header | None = None

    def feed(self, chunk: bytes) -> None:
        if self._header is None:
            format_version.check_array_item(self._subject, chunk, 1, *self._versions)
        try:
            decoded = self._decode(chunk)
        except msgspec.MsgspecError as error:
            raise ValueError(f"invalid chunk in {self._subject}: {error}") from error
        if isinstance(decoded, self._header_type):
            if self._header is not None:
                raise ValueError(f"snapshot: found a second header: {decoded}")
            self._header = decoded
            self.load_header(decoded)
        elif self._header is None:
            raise ValueError(f"snapshot: expected the header first, found {type(decoded).__name__}")
        else:
            self.load_chunk(self._header, decoded)

    def finish(self) -> None:
        if self._header is None:
            raise ValueError("snapshot: the header is missing")
        self.install(self._header)

    def load_header(self, header: Header) -> None:
        """Prepare for the chunks that follow. Raise `ValueError` if the header is inconsistent."""

    @abstractmethod
    def load_chunk(self, header: Header, chunk: Chunk) -> None:
        """Add a chunk to the new state. Raise `ValueError` if it is inconsistent with the earlier ones."""

    @abstractmethod
    def install(self, header: Header) -> None:
        """Replace the store's state with the new one. Raise `ValueError` if it does not match the header."""


class BlobLoader:
    """Joins all chunks of a snapshot and passes them to `install`, which raises `ValueError` if any are missing."""

    def __init__(self, install: Callable[[bytes], None]) -> None:
        self._install = install
        self._chunks: list[bytes] = []

    def feed(self, chunk: bytes) -> None:
        self._chunks.append(chunk)

    def finish(self) -> None:
        self._install(b"".join(self._chunks))
