"""Encodes and decodes ZAB's hard state: the accepted epoch, the leader it was promised to and the current epoch.

In the paper, the accepted epoch is f.p (the last NEWEPOCH acknowledged) and the current epoch is f.a (the last
NEWLEADER acknowledged). The leader's ID is an addition, which is needed because NEWEPOCH can be duplicated here.
"""

from __future__ import annotations

import struct

import msgspec

from quorate.consensus.api.records import InvalidStateError, check_state_format
from quorate.consensus.api.replica import NodeId

_LAYOUT = struct.Struct(">BQqQ")
"""The format version, the accepted epoch, the leader that it was promised to (-1 for none) and the current epoch."""
_VERSION = 1
_NO_LEADER = -1


class InvalidHardStateError(InvalidStateError):
    """Raised when a recovered record is not a valid ZAB hard state."""


class HardState(msgspec.Struct, frozen=True, gc=False):
    """The epochs that a ZAB server persists in addition to its log entries."""

    accepted_epoch: int
    promised_to: NodeId | None
    """The leader whose NEWEPOCH was accepted."""
    current_epoch: int


def encode_hard_state(state: HardState) -> bytes:
    promised_to = _NO_LEADER if state.promised_to is None else state.promised_to
    return _LAYOUT.pack(_VERSION, state.accepted_epoch, promised_to, state.current_epoch)


def decode_hard_state(data: bytes | None) -> HardState:
    """Decode a hard state. `None` gives the state of a new server, whose epochs are 0.

    Raises:
        InvalidHardStateError: The data has the wrong length, or the current epoch is above the accepted epoch.
        UnknownFormatError: This release cannot read the format version.
    """
    if data is None:
        return HardState(0, None, 0)
    check_state_format("ZAB", data, _VERSION)
    if len(data) != _LAYOUT.size:
        raise InvalidHardStateError(f"ZAB hard state has {len(data)} bytes, expected {_LAYOUT.size}")
    _, accepted_epoch, promised_to, current_epoch = _LAYOUT.unpack(data)
    if current_epoch > accepted_epoch:
        raise InvalidHardStateError(
            f"ZAB hard state has current epoch {current_epoch}, which is above its accepted epoch {accepted_epoch}"
        )
    return HardState(accepted_epoch, None if promised_to == _NO_LEADER else promised_to, current_epoch)


def term_of(state: bytes | None) -> int:
    """Return the accepted epoch in an encoded hard state. Raise `InvalidHardStateError` if the state is invalid."""
    return decode_hard_state(state).accepted_epoch


def hard_state_for_term(term: int) -> bytes:
    """Return the encoded hard state of a server that has accepted the epoch `term` without promising it to a leader.

    The current epoch is 0, so the log alone determines how recent the server's history is.
    """
    return encode_hard_state(HardState(term, None, 0))
