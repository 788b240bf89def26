"""Provides a state machine whose values are subclasses of their declared types."""

from __future__ import annotations

import collections
import dataclasses
import itertools

import quorate


@dataclasses.dataclass
class Account:
    """A dataclass whose constructor has a side effect: it takes the next account number."""

    owner: str
    number: int = dataclasses.field(init=False)

    def __post_init__(self) -> None:
        self.number = next(NUMBERS)


@dataclasses.dataclass
class Company(Account):
    seats: tuple[str, ...] = ()


NUMBERS = itertools.count()


class Bank(quorate.StateMachine):
    """Holds values whose runtime types are subclasses of the declared types."""

    accounts: dict[str, Account]
    oldest: list[Account]
    open: dict[str, int]
    visits: dict[str, int]

    def __init__(self) -> None:
        self.accounts = {}
        self.oldest = []
        self.open = {}
        self.visits = collections.defaultdict(int)

    @quorate.command
    def enter(self, account: Account, hour: int) -> int:
        self.accounts[account.owner] = account
        self.oldest = self.oldest or [account]
        self.open[account.owner] = hour > 8
        self.visits[account.owner] += 1
        return account.number
