"""The objects client's record of the writes to eventually consistent objects that it has made or seen.

Every response reports the causal context of its slots. The client keeps them all, so that any later request can ask for
session guarantees, but a request for one object sends only the context of its slot.
"""

from __future__ import annotations

from quorate.objects.protocol.causal_token import OVERFLOW, ClientToken
from quorate.objects.protocol.slot_contexts import SlotContext, SlotContexts
from quorate.objects.protocol.slots import SLOT_COUNT


class CausalSession:
    """The eventual part of a client's session token. A lost session is replaced with a new instance."""

    def __init__(self) -> None:
        self._contexts = SlotContexts()
        self._has_overflowed = False
        """Never reset, because any task or thread that shares the client may rely on the missing contexts."""

    def observe(self, contexts: tuple[SlotContext, ...]) -> None:
        """Merge the contexts of a response."""
        if contexts == OVERFLOW:
            self._has_overflowed = True
            return
        for part in contexts:
            self._contexts.add(part)

    def token(self, slot: int | None) -> ClientToken:
        """Return the token for a request that concerns one slot, or all slots if `slot` is None."""
        if self._has_overflowed:
            return ClientToken(contexts=OVERFLOW)
        parts = self._contexts.ranges() if slot is None else [self._contexts.range_at(slot, 0, SLOT_COUNT)]
        return ClientToken(contexts=tuple([part for part in parts if part.context.bounds]))
