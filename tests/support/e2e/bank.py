"""Bank account objects that the nodes serve in end-to-end tests."""

from __future__ import annotations

import quorate


class Account(quorate.Object):
    """A bank account whose balance may be negative."""

    money: int = 0

    def add(self, amount: int) -> int:
        self.money += amount
        return self.money


@quorate.transaction
async def transfer(t: quorate.Transaction, source: str, target: str, amount: int) -> int:
    """Move `amount` from `source` to `target`, and return the source's new balance, which may be negative."""
    (await t.get(Account, target)).add(amount)
    return (await t.get(Account, source)).add(-amount)
