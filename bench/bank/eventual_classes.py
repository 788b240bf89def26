"""The classes that `bench/eventual.py` serves. The bank's own file has no eventual class, so it pays for none."""

import quorate
from quorate import crdt


class Account(quorate.Object):
    """A strongly consistent balance."""

    money: int = 0

    def add(self, amount: int) -> int:
        self.money += amount
        return self.money


class Wallet(quorate.EventualObject):
    """An eventually consistent balance, with the same method as `Account`."""

    money: crdt.Counter

    def add(self, amount: int) -> int:
        self.money.increment(amount)
        return self.money.value


class Basket(quorate.EventualObject):
    """A set whose elements are replaced all the time, for measuring the metadata that removals leave."""

    items: crdt.Set[int]

    def refill(self, first: int, count: int) -> int:
        """Remove every element, add `count` new ones, and return the number of operations."""
        old_items = list(self.items)
        for item in old_items:
            self.items.discard(item)
        for item in range(first, first + count):
            self.items.add(item)
        return len(old_items) + count


class Catalog(quorate.EventualObject):
    """A map, for measuring how the cost of a write grows with the number of keys."""

    titles: crdt.Map[str, crdt.Register[str]]

    def rename(self, first: int, count: int = 1) -> int:
        """Write `count` keys, and return the size of the map."""
        for number in range(first, first + count):
            self.titles[f"item-{number}"].set(f"Title {number}")
        return len(self.titles)
