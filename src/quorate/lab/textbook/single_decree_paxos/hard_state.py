"""Encodes the state that Paxos acceptors and proposers must keep in stable storage."""

from __future__ import annotations

from typing import Final

import msgspec

from quorate.consensus.api.records import InvalidStateError
from quorate.lab.textbook.single_decree_paxos.messages import NO_BALLOT, Ballot, Proposal

_VERSION: Final = 1


class InvalidHardStateError(InvalidStateError):
    """The recovered state of a single-decree Paxos acceptor or proposer is corrupt or belongs to the other role."""


def encode_acceptor(promised: Ballot, accepted: Proposal | None) -> bytes:
    return msgspec.msgpack.encode((_VERSION, promised, accepted))


def decode_acceptor(state: bytes | None) -> tuple[Ballot, Proposal | None]:
    """Return the promised ballot and the accepted proposal, or their initial values if `state` is None.

    Raises:
        InvalidHardStateError: The state is malformed or inconsistent.
    """
    if state is None:
        return NO_BALLOT, None
    version, promised, accepted = _decode(state, tuple[int, Ballot, Proposal | None], "an acceptor's")
    if version != _VERSION:
        raise InvalidHardStateError(f"an acceptor's state has format {version}, expected {_VERSION}")
    if accepted is not None and accepted.ballot > promised:
        raise InvalidHardStateError(f"an acceptor's state has accepted {accepted.ballot}, above its promise {promised}")
    return promised, accepted


def encode_proposer(round_: int) -> bytes:
    return msgspec.msgpack.encode((_VERSION, round_))


def decode_proposer(state: bytes | None) -> int:
    """Return the latest round that the proposer used, or 0 if `state` is None.

    Raises:
        InvalidHardStateError: The state is malformed.
    """
    if state is None:
        return 0
    version, round_ = _decode(state, tuple[int, int], "a proposer's")
    if version != _VERSION or round_ < 1:
        raise InvalidHardStateError(
            f"a proposer's state has format {version} and round {round_}, expected format {_VERSION} and round >= 1"
        )
    return round_


def _decode[T](state: bytes, state_type: type[T], owner: str) -> T:
    try:
        return msgspec.msgpack.decode(state, type=state_type)
    except msgspec.DecodeError as error:
        raise InvalidHardStateError(f"{owner} state cannot be read: {error}") from error
