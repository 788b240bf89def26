"""The account class and transfer transaction that Quorate serves in the bank workload."""

import quorate


class Account(quorate.Object):
    """A bank account with a balance, equivalent to one row of the PostgreSQL table."""

    money: int = 0

    def add(self, amount: int) -> int:
        self.money += amount
        return self.money


@quorate.transaction
async def transfer(t: quorate.Transaction, source: str, target: str, amount: int) -> int:
    (await t.get(Account, target)).add(amount)
    return (await t.get(Account, source)).add(-amount)


class Statement(quorate.Object):
    """An object with a state of a given size, for measuring memory."""

    text: str = ""

    def fill(self, size_bytes: int) -> None:
        self.text = "x" * size_bytes
