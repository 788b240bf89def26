"""Encodes WatchResponse messages by hand, so that watchers can share the bytes of an event.

Protobuf allows fields in any order. A response therefore starts with the bytes that all its watchers share, and each
watcher appends its own `watch_id` with a single copy.
"""

from __future__ import annotations

from collections.abc import Sequence, Sized
from typing import Final, TypeVar

from quorate.net.wire.etcd.fast_encode import bytes_field, integer_field, varint
from quorate.services.etcd.mvcc.encoding import encode_field
from quorate.services.etcd.mvcc.key_value import KeyVersion

P = TypeVar("P", bound=Sized)

_CREATED: Final = integer_field(3, 1)
_CANCELED: Final = integer_field(4, 1)
_MORE_FRAGMENTS: Final = integer_field(7, 1)
_DELETE: Final = integer_field(1, 1)
_EVENTS_TAG: Final = b"\x5a"
"""The tag of field 11, which is length-delimited."""
NO_WATCH_ID: Final = -1
"""The ID in responses that do not refer to an existing watcher."""


def watch_id_field(watch_id: int) -> bytes:
    return integer_field(2, watch_id)


def encode_created(header: bytes, id_field: bytes) -> bytes:
    return header + id_field + _CREATED


def encode_rejected(header: bytes, reason: str) -> bytes:
    """Return the response to a create request that was rejected."""
    return header + watch_id_field(NO_WATCH_ID) + _CREATED + _CANCELED + bytes_field(6, reason.encode())


def encode_canceled(header: bytes, watch_id: int) -> bytes:
    """Return the response to a cancel request."""
    return header + watch_id_field(watch_id) + _CANCELED


def encode_compacted(header: bytes, watch_id: int, compact_revision: int) -> bytes:
    """Return the response that cancels a watcher because revisions that it needs were compacted."""
    return header + watch_id_field(watch_id) + _CANCELED + integer_field(5, compact_revision)


def encode_aborted(header: bytes, watch_id: int, reason: str) -> bytes:
    """Return the response with which the server cancels an existing watcher for `reason`."""
    return header + watch_id_field(watch_id) + _CANCELED + bytes_field(6, reason.encode())


def encode_progress(header: bytes, watch_id: int) -> bytes:
    """Return a notification that the watcher has received all events up to the header's revision.

    With `NO_WATCH_ID`, it applies to all watchers of the stream.
    """
    return header + watch_id_field(watch_id)


def encode_event(version: KeyVersion, prev_kv: KeyVersion | None) -> bytes:
    """Return one event of a response, including its field tag. Pass `prev_kv` only if the watcher requested it."""
    event_type = b"" if version.version else _DELETE
    current = encode_field(b"\x12", version)
    previous = b"" if prev_kv is None else encode_field(b"\x1a", prev_kv)
    length = varint(len(event_type) + len(current) + len(previous))
    return b"%b%b%b%b%b" % (_EVENTS_TAG, length, event_type, current, previous)


def split_into_fragments(header_and_id: bytes, events: Sequence[P], max_bytes: int) -> list[list[P | bytes]]:
    """Return the parts of each fragment for `events`. A fragment with several events is smaller than `max_bytes`."""
    if len(header_and_id) + sum(map(len, events)) < max_bytes:
        return [[header_and_id, *events]]
    fragment_prefix = header_and_id + _MORE_FRAGMENTS
    fragments: list[list[P | bytes]] = [[fragment_prefix]]
    size_bytes = len(fragment_prefix)
    for event in events:
        if len(fragments[-1]) > 1 and size_bytes + len(event) >= max_bytes:
            fragments.append([fragment_prefix])
            size_bytes = len(fragment_prefix)
        fragments[-1].append(event)
        size_bytes += len(event)
    fragments[-1][0] = header_and_id
    return fragments
