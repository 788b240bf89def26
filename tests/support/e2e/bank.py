"""Accounts, as the nodes serve them."""

from __future__ import annotations

import quorate


class Account(quorate.Object):
    money: int = 0

    def add(self, amount: int) -> int:
        self.money += amount
        return self.money


@quorate.transaction
async def transfer(t: quorate.Transaction, source: str, target: str, amount: int) -> int:
    """What the source has then, which may be less than nothing."""
    (await t.get(Account, target)).add(amount)
    return (await t.get(Account, source)).add(-amount)
