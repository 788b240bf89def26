"""What a group keeps beside its store: the first slice of each snapshot."""

from __future__ import annotations

from contextlib import closing

import msgspec

from quorate.runtime import format_version
from quorate.runtime.format_version import FIRST
from quorate.storage.snapshots import SnapshotInfo, Snapshots


class GroupSlice(msgspec.Struct, frozen=True, array_like=True):
    """`configuration` says who decided as of the snapshot's position (`membership.Configuration.encode`).

    It is empty where these were the first members, and the node that took the snapshot was not there yet.
    """

    time_ms: int
    configuration: bytes
    format: int = FIRST
    """By which the store applied commands, and was written."""


def decode_header(slice_: bytes) -> GroupSlice:
    """Raises msgspec.DecodeError, and UnknownFormat whatever else stands in it."""
    format_version.check_item("a snapshot", slice_, 2, *range(format_version.OLDEST, format_version.NEWEST + 1))
    return msgspec.msgpack.decode(slice_, type=GroupSlice)


def read_header(snapshots: Snapshots, info: SnapshotInfo) -> GroupSlice:
    """Raises CorruptSnapshot, UnknownFormat, and ValueError where the first slice is not a group's."""
    with closing(snapshots.open(info)) as slices:
        return decode_header(next(slices, b""))
