"""The part of the session token that covers eventually consistent objects."""

from __future__ import annotations

import msgspec


class SlotVector(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A version vector for the slots from `start` up to but excluding `end`: the dots that a session has observed."""

    start: int
    end: int
    counts: dict[str, int]
    """The highest dot of each replica ID. An ID consists of letters and digits."""
