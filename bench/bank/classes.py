"""The code that Quorate serves."""

import quorate


class Account(quorate.Object):
    """One row of PostgreSQL's table."""

    money: int = 0

    def add(self, amount: int) -> int:
        self.money += amount
        return self.money


@quorate.transaction
async def transfer(t: quorate.Transaction, source: str, target: str, amount: int) -> int:
    (await t.get(Account, target)).add(amount)
    return (await t.get(Account, source)).add(-amount)
