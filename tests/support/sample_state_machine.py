"""Provides a sample user-defined state machine."""

from __future__ import annotations

import quorate


class SoldOut(quorate.CommandError):
    """Raised when a command takes more of an item than is in stock."""


class Stock(quorate.StateMachine):
    """A shop's inventory and the time of its last change."""

    items: dict[str, int]
    changed_ms: int

    def __init__(self) -> None:
        self.items = {}
        self.changed_ms = 0

    @quorate.command
    def add(self, item: str, count: int = 1) -> int:
        self.items[item] = self.items.get(item, 0) + count
        self.changed_ms = self.now_ms
        return self.items[item]

    @quorate.command
    def take(self, item: str, count: int) -> int:
        if self.items.get(item, 0) < count:
            raise SoldOut(item, count)
        return self.add(item, -count)

    @quorate.command
    def share(self, item: str, among: int) -> int:
        """Divide the stock without validation, so that tests can trigger unexpected exceptions."""
        return self.items[item] // among

    @quorate.command
    def everything(self) -> dict[str, int]:
        return self.items

    def count(self, item: str) -> int:
        return self.items.get(item, 0)
