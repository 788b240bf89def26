"""The eventually consistent class that the real-process tests serve."""

import quorate
from quorate import crdt


class Cart(quorate.EventualObject, allow_delete=True):
    items: crdt.Set[str]
    views: crdt.Counter

    def add(self, item: str) -> None:
        self.items.add(item)

    def remove(self, item: str) -> None:
        self.items.discard(item)

    def view(self) -> int:
        self.views.increment()
        return self.views.value
