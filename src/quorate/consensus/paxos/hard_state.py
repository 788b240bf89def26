"""Encodes and decodes a Paxos acceptor's hard state: its promise and the ballots under which it accepted values.

An entry's term is the ballot under which its value was *first* proposed, which is the same on every replica. Usually
the value was also accepted under that ballot, and nothing more needs to be stored. If a later leader proposed the value
again, the hard state stores the new ballot, keyed by the entry's index *and* term. The hard state is written before the
entry, so a crash between the two writes leaves the slot's previous entry with its previous ballot.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping

import msgspec

from quorate.consensus.api.records import InvalidStateError, check_state_format

_HEADER = struct.Struct(">BQQI")
"""The format version, the promised ballot, the chosen index and the number of runs."""
_RUN = struct.Struct(">QQQQ")
"""A run of consecutive entries: the first index, the last index, their term and the ballot under which they were
accepted.
"""
_VERSION = 1


class InvalidHardStateError(InvalidStateError):
    """Raised when a recovered record is not a valid Paxos hard state."""


class HardState(msgspec.Struct, frozen=True):
    """The state that a Paxos acceptor persists in addition to its log entries."""

    promised: int = 0
    """The acceptor rejects all proposals under lower ballots."""
    chosen_index: int = 0
    """The entries up to this index are durable and chosen. This checkpoint lags behind and only saves work after a
    restart.
    """
    reaccepted: dict[tuple[int, int], int] = {}
    """Maps (index, term) to the ballot under which the entry was accepted, if that differs from its term."""


def encode_hard_state(promised: int, chosen_index: int, reaccepted: Mapping[tuple[int, int], int]) -> bytes:
    """Encode a hard state. Leaders propose consecutive slots again, so `reaccepted` compresses to a few runs."""
    runs: list[list[int]] = []
    for (index, term), ballot in sorted(reaccepted.items(), key=_by_term):
        if runs and runs[-1][1:] == [index - 1, term, ballot]:
            runs[-1][1] = index
        else:
            runs.append([index, index, term, ballot])
    header = _HEADER.pack(_VERSION, promised, chosen_index, len(runs))
    return header + b"".join([_RUN.pack(*run) for run in runs])


def _by_term(item: tuple[tuple[int, int], int]) -> tuple[int, int]:
    (index, term), _ = item
    return term, index


def decode_hard_state(data: bytes | None) -> HardState:
    """Decode a hard state. `None` gives the state of an acceptor that has promised nothing.

    Raises:
        InvalidHardStateError: The data has the wrong length.
        UnknownFormatError: This release cannot read the format version.
    """
    if data is None:
        return HardState()
    check_state_format("Paxos", data, _VERSION)
    if len(data) < _HEADER.size:
        raise InvalidHardStateError(f"Paxos hard state has {len(data)} bytes, expected at least {_HEADER.size}")
    _, promised, chosen_index, count = _HEADER.unpack_from(data)
    if len(data) != _HEADER.size + count * _RUN.size:
        raise InvalidHardStateError(
            f"Paxos hard state has {len(data)} bytes, which is the wrong length for {count} runs"
        )
    reaccepted: dict[tuple[int, int], int] = {}
    for first, last, term, ballot in _RUN.iter_unpack(data[_HEADER.size :]):
        for index in range(first, last + 1):
            reaccepted[index, term] = ballot
    return HardState(promised, chosen_index, reaccepted)


def term_of(state: bytes | None) -> int:
    """Return the promised ballot in an encoded hard state. Raise `InvalidHardStateError` if the state is invalid."""
    return decode_hard_state(state).promised


def hard_state_for_term(term: int) -> bytes:
    """Return the encoded hard state of an acceptor that promised the ballot `term` and reaccepted no entries."""
    return encode_hard_state(term, 0, {})
