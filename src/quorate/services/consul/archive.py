"""Writes and reads the archives of `/v1/snapshot`, a small piece at a time.

The layout is Consul's, because its CLI verifies every archive that it saves: a gzipped tar file with `meta.json`,
`state.bin` and `SHA256SUMS`. The CLI rejects the padding that `tarfile` appends, and `tarfile` cannot pause, so only
its headers are used.

`state.bin` has Consul's framing too: a MessagePack header, and then records that consist of a type byte and one
MessagePack value. The content is ours. Each record holds rows of the store's table, and has a type that Consul does not
use, so each server refuses the other's snapshots.
"""

from __future__ import annotations

import hashlib
import struct
import tarfile
import zlib
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from quorate.common.runtime.steps import TURN_WORK, Steps

MAX_RECORD_BYTES: Final = 16 << 20

_META: Final = "meta.json"
_STATE: Final = "state.bin"
_SUMS: Final = "SHA256SUMS"
_GZIP_WBITS: Final = 31
_PIECE_BYTES: Final = 32 << 10
"""Compressing this much takes about a millisecond."""
_HEADER: Final = struct.Struct(">12sQ")
_HEADER_START: Final = b"\x81\xa9LastIndex\xcf"
_RECORD: Final = struct.Struct(">2sI")
_RECORD_START: Final = b"\x7f\xc6"
"""The record's type, and MessagePack's marker for a byte string."""
_FOREIGN: Final = "it was not saved by Quorate; move data from Consul with `consul kv export` and `consul kv import`"


class ArchiveError(Exception):
    """An archive is corrupt, too large, or not one of ours."""


def write_archive(
    index: int, term: int, time_ms: int, record_sizes: list[int], records: Iterable[bytes]
) -> Iterator[bytes]:
    """Yield the pieces of an archive, some of which are empty. Tar needs the records' sizes before their content."""
    size = _HEADER.size + _RECORD.size * len(record_sizes) + sum(record_sizes)
    meta = {"Version": 1, "ID": f"{term}-{index}-{time_ms}", "Index": index, "Term": term, "Size": size}
    compressor = zlib.compressobj(1, wbits=_GZIP_WBITS)
    for data in _tar(msgspec.json.encode(meta) + b"\n", size, _state(index, records), time_ms // 1000):
        for start in range(0, len(data), _PIECE_BYTES):
            yield compressor.compress(data[start : start + _PIECE_BYTES])
    yield compressor.flush()


def _state(index: int, records: Iterable[bytes]) -> Iterator[bytes]:
    yield _HEADER.pack(_HEADER_START, index)
    for record in records:
        yield _RECORD.pack(_RECORD_START, len(record)) + record


def _tar(meta: bytes, state_size: int, state: Iterator[bytes], time_s: int) -> Iterator[bytes]:
    sums = b""
    for name, size, pieces in ((_META, len(meta), iter([meta])), (_STATE, state_size, state)):
        digest = hashlib.sha256()
        yield _file_header(name, size, time_s)
        for piece in pieces:
            digest.update(piece)
            yield piece
        yield bytes(-size % tarfile.BLOCKSIZE)
        sums += f"{digest.hexdigest()}  {name}\n".encode()
    yield _file_header(_SUMS, len(sums), time_s) + sums + bytes(-len(sums) % tarfile.BLOCKSIZE + 2 * tarfile.BLOCKSIZE)


def _file_header(name: str, size: int, time_s: int) -> bytes:
    info = tarfile.TarInfo(name)
    info.size, info.mode, info.mtime = size, 0o600, time_s
    return info.tobuf(tarfile.GNU_FORMAT)


class ArchiveReader:
    """Decompresses an archive as far as its caller reads, so that a small upload cannot fill the memory.

    Every method raises `ArchiveError` for invalid input. The checksums are verified only after the last record.

    Example:
        ```python
        reader = ArchiveReader(body, max_state_bytes)
        index = yield from reader.open()
        while (record := (yield from reader.next_record())) is not None:
            ...
        ```
    """

    def __init__(self, archive: bytes, max_state_bytes: int) -> None:
        self._archive = archive
        self._max_state_bytes = max_state_bytes
        self._offset = 0
        self._decompressor = zlib.decompressobj(_GZIP_WBITS)
        self._meta = b""
        self._state_size = 0
        self._state_left = 0
        self._state_digest = hashlib.sha256()

    def open(self) -> Steps[int]:
        """Read up to the first record, and return the index at which the snapshot was saved."""
        self._meta = yield from self._read_small_file(_META)
        self._state_size = self._state_left = yield from self._read_file_header(_STATE, self._max_state_bytes)
        start, index = _HEADER.unpack((yield from self._read_state(_HEADER.size)))
        if start != _HEADER_START:
            raise ArchiveError(f"failed to restore snapshot: {_FOREIGN}")
        return int(index)

    def next_record(self) -> Steps[bytes | None]:
        """Return the next record, or None once all have been read and verified."""
        if not self._state_left:
            yield from self._verify()
            return None
        start, size = _RECORD.unpack((yield from self._read_state(_RECORD.size)))
        if start != _RECORD_START or size > MAX_RECORD_BYTES:
            raise ArchiveError(f"failed to restore snapshot: {_FOREIGN}")
        return (yield from self._read_state(size))

    def _verify(self) -> Steps[None]:
        yield from self._read(-self._state_size % tarfile.BLOCKSIZE)
        lines = (yield from self._read_small_file(_SUMS)).splitlines()
        for name, digest in ((_META, hashlib.sha256(self._meta)), (_STATE, self._state_digest)):
            if f"{digest.hexdigest()}  {name}".encode() not in lines:
                raise ArchiveError(f'failed to read snapshot file: hash check failed for "{name}"')

    def _read_state(self, size: int) -> Steps[bytes]:
        if size > self._state_left:
            raise ArchiveError(f"failed to read snapshot file: {_STATE} ends inside a record")
        self._state_left -= size
        data = yield from self._read(size)
        self._state_digest.update(data)
        return data

    def _read_small_file(self, name: str) -> Steps[bytes]:
        size = yield from self._read_file_header(name, _PIECE_BYTES)
        return (yield from self._read(size + -size % tarfile.BLOCKSIZE))[:size]

    def _read_file_header(self, name: str, max_size: int) -> Steps[int]:
        try:
            info = tarfile.TarInfo.frombuf((yield from self._read(tarfile.BLOCKSIZE)), "utf-8", "replace")
        except tarfile.HeaderError as error:
            raise ArchiveError(f"failed to read snapshot file: {error}") from error
        if info.name != name:
            raise ArchiveError(f'failed to read snapshot file: expected "{name}", found "{info.name}"')
        if not 0 <= info.size <= max_size:
            raise ArchiveError(f'failed to read snapshot file: "{name}" has {info.size} bytes; the limit is {max_size}')
        return info.size

    def _read(self, size: int) -> Steps[bytes]:
        pieces = []
        while size:
            compressed = self._decompressor.unconsumed_tail
            if not compressed:
                compressed = self._archive[self._offset : self._offset + _PIECE_BYTES]
                self._offset += len(compressed)
            was_finished = self._decompressor.eof
            try:
                piece = self._decompressor.decompress(compressed, min(size, 4 * _PIECE_BYTES))
            except zlib.error as error:
                raise ArchiveError(f"failed to decompress snapshot: {error}") from error
            if was_finished or not (piece or compressed):
                raise ArchiveError(f"failed to decompress snapshot: {'unexpected EOF' if self._archive else 'EOF'}")
            pieces.append(piece)
            size -= len(piece)
            yield TURN_WORK
        return b"".join(pieces)
