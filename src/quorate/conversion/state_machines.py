"""Converts the snapshots of embedded state machines.

Only the first build differs: its header has no version, and it encoded a declared state with msgspec alone. Commands
and the encoding of values have not changed since. The user's class is not available here.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec
from msgspec.msgpack import Ext, decode, encode

from quorate.conversion.source import Source

_SNAPSHOT_VERSION: Final = 2
_MARKER_EXT_TYPE: Final = 1


def convert_snapshot(chunks: Iterator[bytes], source: Source) -> Iterator[bytes]:
    """Convert a header and the bytes of a state."""
    header = next(chunks, b"")
    match decode(header, type=list[int]):
        case [_, _, _, version] if version == _SNAPSHOT_VERSION:
            yield header
            yield from chunks
        case [applied_count, now_ms, state_bytes]:
            state = b"".join(chunks)
            if len(state) != state_bytes:
                raise ValueError(f"state machine: expected {state_bytes} bytes of state, found {len(state)}")
            if _may_be_declared(state):
                state = _mark_record_keys(state)
            yield encode((applied_count, now_ms, len(state), _SNAPSHOT_VERSION))
            yield state
        case _:
            raise ValueError("state machine: the header of a snapshot has an unknown layout")


def _may_be_declared(state: bytes) -> bool:
    """Return whether a state is a map of attributes. The result of a class's own `snapshot` can be anything."""
    try:
        return all(map(str.isidentifier, decode(state, type=dict[str, msgspec.Raw])))
    except msgspec.DecodeError:
        return False


def _mark_record_keys(data: bytes) -> bytes:
    """Replace each map that has records as keys, and so decodes only with its types, with a `pairs` marker."""
    if _is_plain(data):
        return data
    is_map = data[0] in (0xDE, 0xDF) or data[0] >> 4 == 8
    if is_map:  # Read its keys and values as an array of twice the length.
        start = {0xDE: 3, 0xDF: 5}.get(data[0], 1)
        count = int.from_bytes(data[1:start]) if start > 1 else data[0] & 15
        data = b"\xdd" + (2 * count).to_bytes(4) + data[start:]
    items = [msgspec.Raw(_mark_record_keys(bytes(item))) for item in decode(data, type=list[msgspec.Raw])]
    if not is_map:
        return encode(items)
    keys, values = items[::2], items[1::2]
    if all(_is_plain(b"\x81" + bytes(key) + b"\xc0") for key in keys):
        return b"\xdf" + len(keys).to_bytes(4) + b"".join(items)
    return encode(Ext(_MARKER_EXT_TYPE, encode(("pairs", keys, values))))


def _is_plain(data: bytes) -> bool:
    try:
        decode(data)
    except msgspec.DecodeError:  # A key is not hashable.
        return False
    return True
