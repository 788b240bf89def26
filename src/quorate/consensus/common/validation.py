"""Which numbers and entries off the network are nonsense, whatever the protocol.

Bytes can decode into any integers.  What fails here, or in the protocols' `is_sane`, is ignored.
"""

from __future__ import annotations

from typing import Final

from quorate.consensus.api.membership import InvalidConfiguration, decode_configuration

MAX_NUMBER: Final = (1 << 62) - 1
"""Generations and positions above this are nonsense: no cluster lives that long, and hard state holds 64 bits."""

MAX_LEAP: Final = 1 << 52
"""How far a message's generation, or round, may be above its receiver's own: millions of elections, in Paxos' ballots
too.  Were one near MAX_NUMBER believed, none could follow it, and the group would have no leader any more."""

STRANGERS_LEAP: Final = MAX_LEAP // 2
"""How far it may be above the receiver's last entry, if the sender is no member as far as the receiver knows.  Only an
elected leader brings entries.  So whoever leaps again and again gets no further, and members can still follow."""


def is_sane_configuration(payload: bytes) -> bool:
    """Of an entry that begins as a configuration: one without voters is none of ours, since nobody could commit it."""
    try:
        return bool(decode_configuration(payload).voters)
    except InvalidConfiguration:
        return False
