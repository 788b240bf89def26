"""The encoding of eventually consistent objects, and the changes that a worker reports for them.

The node sends an ordinary `CallBatch` that names its replica ID and carries the object's entries. The worker returns
the batch's net `Changes` in `BatchResult.state`. It numbers new dots from `FIRST_PROVISIONAL_DOT`, because batches may
fail or run twice, and the node's dots must have no gaps. The node renumbers them when it logs the changes.
"""

from __future__ import annotations

from typing import Final

import msgspec

from quorate.crdt.context import Dot
from quorate.crdt.entries import Entries, Entry

FIRST_PROVISIONAL_DOT: Final = 1 << 61
NO_ENTRIES: Final = b"\x80"
"""The state of an object that does not exist."""


class Changes(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The net effect of a batch of calls on an object's entries."""

    entries: Entries
    """The new entries, and the tallies that have changed."""
    removed: list[Dot]
    """The dots of the entries that the object had before the batch, and that are gone."""


_encode: Final = msgspec.msgpack.Encoder().encode
decode_entries: Final = msgspec.msgpack.Decoder(Entries).decode
decode_changes: Final = msgspec.msgpack.Decoder(Changes).decode


def encode_entries(entries: Entries) -> bytes:
    """Encode an object's entries. Equal entries produce equal bytes, so replicas can compare them by their hashes."""
    return _encode(entries if len(entries) < 2 else dict(sorted(entries.items())))


def encode_changes(originals: dict[Dot, Entry | None], entries: Entries) -> bytes | None:
    """Encode a batch's `Changes`, or return None if it has none.

    Args:
        originals: For each dot that the batch touched, its entry before the batch, or None if the dot is new.
        entries: The entries after the batch.
    """
    changed: Entries = {}
    removed: list[Dot] = []
    for dot, original in originals.items():
        if dot in entries:
            changed[dot] = entries[dot]
        elif original is not None:
            removed.append(dot)
    return _encode(Changes(changed, removed)) if changed or removed else None
