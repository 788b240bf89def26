"""Objects of any size, with which end-to-end tests fill the nodes' memory."""

from __future__ import annotations

import quorate
from quorate import crdt


class Document(quorate.Object, allow_delete=True):
    """A text."""

    text: str = ""

    def size(self) -> int:
        return len(self.text)


class Visits(quorate.EventualObject):
    """An eventually consistent counter."""

    count: crdt.Counter

    def add(self) -> int:
        self.count.increment()
        return self.count.value


@quorate.transaction
async def fill(t: quorate.Transaction, first: int, count: int, size: int) -> None:
    for number in range(first, first + count):
        (await t.get(Document, str(number))).text = "x" * size
