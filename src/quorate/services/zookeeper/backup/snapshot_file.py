"""Decodes a ZooKeeper snapshot file, which may be compressed with gzip or Snappy.

The file has a header, the sessions, a table of ACLs, the znodes with parents first, and a seal. Two optional
sections follow, each with a seal of its own: the tree digest and, since 3.9, the last zxid. Only their sizes show which
are present. A seal is the Adler-32 checksum of all preceding bytes and the string `/`.

Source: `FileSnap`, `SnapStream` and `DataTree.serialize` of ZooKeeper 3.8 and 3.9.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from struct import Struct
from struct import error as struct_error
from typing import Final

from quorate.net.wire.zookeeper.jute import JuteError, JuteReader
from quorate.services.zookeeper.backup.data_tree import DIGEST_VERSION, DataNode, DataTree
from quorate.services.zookeeper.backup.errors import DataDirError, IncompleteSnapshotError
from quorate.services.zookeeper.store.permissions import OPEN_ACL

MAX_FILE_BYTES: Final = 16 << 30
"""Applies to snapshots and logs. By default, ZooKeeper starts a new log after at most 4 GiB."""
_MAGIC_AND_VERSION: Final = b"ZKSN\0\0\0\2"
_HEADER_BYTES: Final = 16
_GZIP_MAGIC: Final = b"\x1f\x8b"
_SNAPPY_MAGIC: Final = b"\x82SNAPPY\0"
_SNAPPY_HEADER_BYTES: Final = 16
_SEAL_END: Final = b"\0\0\0\1/"
_SEAL_BYTES: Final = 8 + len(_SEAL_END)
_DIGEST_SECTION_BYTES: Final = 20 + _SEAL_BYTES
_ZXID_SECTION_BYTES: Final = 8 + _SEAL_BYTES
_OPEN_ACL_ID: Final = -1
_ACL_ID_AND_STAT: Final = Struct(">qqqqqiiiqq")
_PROGRESS_INTERVAL_ZNODES: Final = 4096


def check_snapshot_header(file: str, start: bytes) -> None:
    """Raise `DataDirError` unless a snapshot, which may be compressed or truncated, can begin with `start`."""
    if start.startswith(_GZIP_MAGIC):
        start, _ = _decompress_gzip(file, start, len(_MAGIC_AND_VERSION))
    if not any(magic.startswith(start[:8]) for magic in (_MAGIC_AND_VERSION, _GZIP_MAGIC, _SNAPPY_MAGIC)):
        raise DataDirError(f"{file} is not a ZooKeeper snapshot: it starts with {start[:8]!r}")


def load_snapshot(
    file: str, content: bytes, on_progress: Callable[[int, int], None]
) -> tuple[DataTree, int, int | None]:
    """Verify and decode a snapshot. `on_progress` receives the number of bytes decoded and their total.

    Returns:
        The tree, the last zxid that was applied when the snapshot ended (0 if unknown), and the tree digest at that
        zxid (`None` if unknown).

    Raises:
        IncompleteSnapshotError: The file is truncated.
        DataDirError: The file is corrupt or not a snapshot.
    """
    data = _decompress(file, content)
    check_snapshot_header(file, data)
    if not data.endswith(_SEAL_END):
        raise IncompleteSnapshotError(f"{file} is incomplete")
    # The last seal covers the whole file, including an earlier seal.
    checksum = zlib.adler32(memoryview(data)[:-_SEAL_BYTES])
    if data[-_SEAL_BYTES : -len(_SEAL_END)] != checksum.to_bytes(8, "big"):
        raise DataDirError(f"{file} is corrupt: checksum mismatch")
    tree, reader = DataTree(), JuteReader(data, _HEADER_BYTES)
    tree.current_file = file
    try:
        _read_tree(tree, reader, on_progress)
        reader.offset += _SEAL_BYTES
        # The last zxid is not used. It can be the start of an epoch, which no log contains.
        if reader.remaining() in (0, _ZXID_SECTION_BYTES):
            return tree, 0, None
        if reader.remaining() - _DIGEST_SECTION_BYTES not in (0, _ZXID_SECTION_BYTES):
            raise JuteError(f"expected a digest or a zxid after the znodes, found {reader.remaining()} bytes")
        zxid, version, digest = reader.int64("zxid"), reader.int32("digest version"), reader.int64("digest")
    except (JuteError, struct_error) as error:
        raise DataDirError(f"{file} does not have the format of ZooKeeper 3.8 or 3.9: {error}") from error
    return tree, zxid, digest if zxid and version == DIGEST_VERSION else None


def _read_tree(tree: DataTree, reader: JuteReader, on_progress: Callable[[int, int], None]) -> None:
    for _ in range(reader.count("sessions", 12)):
        session = reader.int64("session id")
        tree.sessions[session] = reader.int32("timeout")
    acls = {_OPEN_ACL_ID: OPEN_ACL}
    for _ in range(reader.count("ACLs", 12)):
        acl_id = reader.int64("ACL id")
        acls[acl_id] = tree.read_acl(reader)
    while (path := reader.string("path")) != b"/":
        data = reader.buffer("data")
        acl_id, *stat = _ACL_ID_AND_STAT.unpack_from(reader.data, reader.offset)
        reader.offset += _ACL_ID_AND_STAT.size
        tree.add(path, DataNode(data, acls.get(acl_id), *stat))
        if not len(tree.nodes) % _PROGRESS_INTERVAL_ZNODES:
            on_progress(reader.offset, len(reader.data))


def _decompress(file: str, content: bytes) -> bytes:
    if _GZIP_MAGIC.startswith(content) or _SNAPPY_MAGIC.startswith(content):
        raise IncompleteSnapshotError(f"{file} is incomplete")
    if content.startswith(_GZIP_MAGIC):
        data, is_complete = _decompress_gzip(file, content, MAX_FILE_BYTES + 1)
        if len(data) > MAX_FILE_BYTES:
            raise DataDirError(f"the content of {file} is larger than the limit of {MAX_FILE_BYTES >> 30} GiB")
        if not is_complete:
            raise IncompleteSnapshotError(f"{file} is incomplete")
        return data
    return _decompress_snappy(file, content) if content.startswith(_SNAPPY_MAGIC) else content


def _decompress_gzip(file: str, content: bytes, max_bytes: int) -> tuple[bytes, bool]:
    """Return up to `max_bytes` of the data, and whether the stream has ended."""
    decompressor = zlib.decompressobj(16 + zlib.MAX_WBITS)
    try:
        return decompressor.decompress(content, max_bytes), decompressor.eof
    except zlib.error as error:
        raise DataDirError(f"{file} is corrupt: {error}") from error


def _decompress_snappy(file: str, content: bytes) -> bytes:
    """Decode the stream format of snappy-java: a header, and then raw Snappy blocks with length prefixes."""
    try:
        import cramjam
    except ImportError as error:
        raise DataDirError(f"{file} is compressed with Snappy, which needs `pip install cramjam`") from error
    reader, blocks = JuteReader(content, _SNAPPY_HEADER_BYTES), []
    try:
        while reader.remaining() > 0:
            blocks.append(bytes(cramjam.snappy.decompress_raw(reader.string("block"))))
    except JuteError as error:
        raise IncompleteSnapshotError(f"{file} is incomplete") from error
    except cramjam.DecompressionError as error:
        raise DataDirError(f"{file} is corrupt: {error}") from error
    return b"".join(blocks)
