"""Limits and checks that all protocols use to validate values received from the network.

A message can decode to arbitrary integers. Replicas ignore messages that fail these checks or the protocol's own
`is_valid` function.
"""

from __future__ import annotations

from typing import Final

from quorate.consensus.api.membership import InvalidConfigurationError, decode_configuration

MAX_TERM_OR_INDEX: Final = (1 << 62) - 1
"""The highest valid term or index. No cluster lives long enough to reach it, and it fits the hard state's 64-bit
fields.
"""

MAX_TERM_JUMP: Final = 1 << 52
"""The most by which a message's term or election round may exceed the receiver's.

This allows for millions of elections, even with Paxos ballots. If a replica adopted a term near `MAX_TERM_OR_INDEX`, no
valid term could follow it, and the group could never elect another leader.
"""

MAX_NON_MEMBER_TERM_JUMP: Final = MAX_TERM_JUMP // 2
"""The most by which a non-member's term may exceed the term of the receiver's last entry.

Only an elected leader can add entries, so a non-member gains nothing from repeated jumps, and the members can still
adopt the resulting term.
"""


def is_valid_configuration(payload: bytes) -> bool:
    """Return whether a configuration entry can be decoded and has voters.

    Without voters it could never be committed.
    """
    try:
        return bool(decode_configuration(payload).voters)
    except InvalidConfigurationError:
        return False
