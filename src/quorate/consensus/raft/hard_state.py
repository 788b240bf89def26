"""Encodes and decodes Raft's hard state: the current term and the vote cast in that term."""

from __future__ import annotations

import struct

from quorate.consensus.api.records import InvalidStateError, check_state_format
from quorate.consensus.api.replica import NodeId

_LAYOUT = struct.Struct(">BQq")
"""The format version, the term and the vote (-1 for none)."""
_VERSION = 1
_NO_VOTE = -1


class InvalidHardStateError(InvalidStateError):
    """Raised when a recovered record is not a valid Raft hard state."""


def encode_hard_state(term: int, voted_for: NodeId | None) -> bytes:
    return _LAYOUT.pack(_VERSION, term, _NO_VOTE if voted_for is None else voted_for)


def decode_hard_state(data: bytes | None) -> tuple[int, NodeId | None]:
    """Return `(term, voted_for)`, which is `(0, None)` if no state was saved.

    Raises:
        InvalidHardStateError: The data has the wrong length.
        UnknownFormatError: This release cannot read the format version.
    """
    if data is None:
        return 0, None
    check_state_format("Raft", data, _VERSION)
    if len(data) != _LAYOUT.size:
        raise InvalidHardStateError(f"Raft hard state has {len(data)} bytes, expected {_LAYOUT.size}")
    _, term, vote = _LAYOUT.unpack(data)
    return term, None if vote == _NO_VOTE else vote


def term_of(state: bytes | None) -> int:
    """Return the term in an encoded hard state. Raise `InvalidHardStateError` if the state is invalid."""
    return decode_hard_state(state)[0]


def hard_state_for_term(term: int) -> bytes:
    """Return the encoded hard state of a server that is in `term` and has not voted yet."""
    return encode_hard_state(term, None)
