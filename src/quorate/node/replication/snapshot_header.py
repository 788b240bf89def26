"""The first chunk of every snapshot, which holds the group's timestamp, configuration and format version."""

from __future__ import annotations

from contextlib import closing

import msgspec

from quorate.common.runtime import format_version
from quorate.common.runtime.format_version import FIRST
from quorate.storage.snapshots import SnapshotInfo, SnapshotStore


class LogMark(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Identifies a committed entry at the start of a term (see `node.replication.history_check`)."""

    index: int
    term: int
    checksum: int | None
    """The CRC-32 of the payload, or None if the entry is a no-op or a configuration."""


class SnapshotHeader(msgspec.Struct, frozen=True, array_like=True):
    """The first chunk of a snapshot: the group's timestamp, configuration and format at the snapshot's index.

    `configuration` is the output of `membership.Configuration.encode`. It is empty if the initial configuration was
    still in effect and the node that took the snapshot was not a founding member.
    """

    time_ms: int
    configuration: bytes
    format: int = FIRST
    """The format with which the store applied commands and wrote the snapshot."""
    marks: tuple[LogMark, ...] = ()
    """The latest marks of the log that the snapshot replaces. A restore or a recovery starts without any."""


def decode_header(chunk: bytes) -> SnapshotHeader:
    """Decode the first chunk of a snapshot.

    Raises:
        UnknownFormatError: This release cannot read the format. This is checked before the other fields.
        msgspec.DecodeError: The chunk is malformed.
    """
    format_version.check_array_item("a snapshot", chunk, 2, *format_version.readable())
    return msgspec.msgpack.decode(chunk, type=SnapshotHeader)


def read_header(snapshots: SnapshotStore, info: SnapshotInfo) -> SnapshotHeader:
    """Read the header of a snapshot file.

    Raises:
        CorruptSnapshotError: The file is corrupt.
        UnknownFormatError: This release cannot read the format.
        ValueError: The first chunk is not a header.
    """
    with closing(snapshots.open(info)) as chunks:
        return decode_header(next(chunks, b""))
