"""The object classes that `hostile.py` serves to attackers and bystanders."""

from __future__ import annotations

import quorate


class Mark(quorate.Object):
    """An object that records one write by a bystander, so that lost writes can be detected."""

    is_set: bool = False

    def set(self) -> None:
        self.is_set = True


class Thing(quorate.Object):
    """The object type that attacks target, with methods that are cheap, large, endless or schedule more calls."""

    text: str = ""
    count: int = 0

    def add(self) -> int:
        self.count += 1
        return self.count

    def fill(self, size: int) -> None:
        self.text = "x" * size
        self.count += 1

    def measure(self, numbers: list[int]) -> int:
        return len(numbers)

    def hang(self) -> None:
        while True:
            pass

    def remind(self, count: int) -> None:
        for _ in range(count):
            self.later().call(Thing.add, self.key)


@quorate.transaction
async def fill_some(t: quorate.Transaction, first: int, count: int) -> None:
    for number in range(first, first + count):
        (await t.get(Thing, f"{number:06}")).fill(100)


@quorate.transaction
async def add_to_all(t: quorate.Transaction, keys: list[str]) -> None:
    for key in keys:
        (await t.get(Thing, key)).add()
