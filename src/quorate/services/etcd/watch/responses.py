"""What a watcher is sent, encoded by hand: the same bytes of an event go to all that see it alike.

A response is `shared + watch_id`: a message's fields may stand in any order, so what all watchers of an event have in
common comes first, and each adds its own id to it with one copy.
"""

from __future__ import annotations

from collections.abc import Sequence, Sized
from typing import Final, TypeVar

from quorate.services.etcd.mvcc.key_value import Version, encode_key_value
from quorate.wire.etcd.fast_encode import bytes_field, integer_field, varint

P = TypeVar("P", bound=Sized)

_CREATED: Final = integer_field(3, 1)
_CANCELED: Final = integer_field(4, 1)
_MORE_FRAGMENTS: Final = integer_field(7, 1)
_DELETE: Final = integer_field(1, 1)
_EVENTS: Final = b"\x5a"
"""Field 11, with a length."""
NO_WATCH_ID: Final = -1
"""Of responses that are about no watch, or about none that there is."""


def watch_id_field(watch_id: int) -> bytes:
    return integer_field(2, watch_id)


def created(header: bytes, id_field: bytes) -> bytes:
    return header + id_field + _CREATED


def refused(header: bytes, reason: str) -> bytes:
    """The answer to a request for a watch that cannot be."""
    return header + watch_id_field(NO_WATCH_ID) + _CREATED + _CANCELED + bytes_field(6, reason.encode())


def canceled(header: bytes, watch_id: int) -> bytes:
    """The answer to a request to cancel."""
    return header + watch_id_field(watch_id) + _CANCELED


def compacted(header: bytes, watch_id: int, compact_revision: int) -> bytes:
    """Some of what the watch should have been told is gone."""
    return header + watch_id_field(watch_id) + _CANCELED + integer_field(5, compact_revision)


def given_up(header: bytes, watch_id: int, reason: str) -> bytes:
    """A watch that was there cannot go on."""
    return header + watch_id_field(watch_id) + _CANCELED + bytes_field(6, reason.encode())


def progress(header: bytes, watch_id: int) -> bytes:
    """The watch (with NO_WATCH_ID: each of the stream's) was told of all up to the header's revision."""
    return header + watch_id_field(watch_id)


def encode_event(version: Version, before: Version | None) -> bytes:
    """One of a response's events, with its field's tag; `before` only for those who asked for it."""
    event = b"" if version.version else _DELETE
    event += bytes_field(2, encode_key_value(version))
    if before is not None:
        event += bytes_field(3, encode_key_value(before))
    return _EVENTS + varint(len(event)) + event


def fragments(header_and_id: bytes, events: Sequence[P], max_bytes: int) -> list[list[P | bytes]]:
    """Return the parts of each response for these events. A response of several parts is smaller than `max_bytes`."""
    if len(header_and_id) + sum(map(len, events)) < max_bytes:
        return [[header_and_id, *events]]
    head = header_and_id + _MORE_FRAGMENTS
    result: list[list[P | bytes]] = [[head]]
    size_bytes = len(head)
    for event in events:
        if len(result[-1]) > 1 and size_bytes + len(event) >= max_bytes:
            result.append([head])
            size_bytes = len(head)
        result[-1].append(event)
        size_bytes += len(event)
    result[-1][0] = header_and_id
    return result
