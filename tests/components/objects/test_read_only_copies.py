"""Tests that the copies that a client receives refuse changes, and still answer questions."""

from __future__ import annotations

import copy
import pickle
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import pytest

import quorate
from quorate import crdt
from quorate.objects.model.read_only import make_read_only


@dataclass(eq=False)
class Night:
    cents: int


class Booking(quorate.Object):
    status: str = "new"
    nights: list[Night] = []  # noqa: RUF012

    def extend(self) -> list[Booking]:
        self.nights.append(Night(5))
        return [self]

    def reset(self) -> str:
        with suppress(Exception):
            self.status = "new"
        return self.status

    def discount(self) -> str:
        self._first().cents -= 1
        return self.status

    def remind(self) -> str:
        self.later(60).call(Booking.reset, "b")
        return self.status

    def cancel(self) -> None:
        if self.status == "paid":
            self.status = "cancelled"

    def abandon(self):  # type: ignore[no-untyped-def]
        self.cancel()

    def receipt(self) -> str | None:
        return None

    def _check(self) -> None:
        assert self.nights

    def price(self, guests: int) -> int:
        return guests * self._first().cents

    def _first(self) -> Night:
        return self.nights[0]

    @property
    def single_price(self) -> int:
        self._check()
        return self.price(1)


class Likes(quorate.EventualObject):
    count: crdt.Counter

    def add(self) -> Likes:
        self.count += 1
        return self

    def total(self) -> int:
        return self.count.value


@pytest.fixture(scope="module")
def objects() -> Iterator[quorate.Objects]:
    with quorate.Server(objects=[Booking, Likes]) as server, quorate.Objects(server.objects) as objects:
        yield objects


def test_every_copy_refuses_changes(objects: quorate.Objects) -> None:
    copies = [*objects.call(Booking.extend, "b"), *objects.list(Booking), read := objects.get(Booking, "b")]
    copies += [next(iter(objects.watch(Booking, "b"))), pickle.loads(pickle.dumps(read)), copy.copy(read)]
    for booking in copies:
        for name in "extend", "reset", "discount", "remind", "cancel", "abandon":
            with pytest.raises(quorate.InvalidCommand, match=rf"objects.call\(Booking.{name}, '{booking.key}'\)"):
                getattr(booking, name)()
        with pytest.raises(quorate.InvalidCommand, match="read-only"):
            booking.status = "paid"
        with pytest.raises(quorate.InvalidCommand, match="read-only"):
            del booking.status
        assert (type(booking), len(booking.nights), booking.price(2), booking.single_price) == (Booking, 1, 10, 5)
    with pytest.raises(quorate.InvalidCommand, match="bound to an instance"):
        objects.call(read.price, "b")
    assert read.receipt() is None
    local = Booking(key=read.key, **copy.deepcopy(vars(read)))
    local.status = "paid"
    assert len(local.extend()[0].nights) == 2


def test_copy_of_an_eventual_object_refuses_changes(objects: quorate.Objects) -> None:
    for likes in objects.call(Likes.add, "a"), objects.get(Likes, "a"), *objects.list(Likes):
        with pytest.raises(quorate.InvalidCommand, match=r"objects.call\(Likes.add, "):
            likes.add()
        with pytest.raises(quorate.InvalidCommand, match="read-only"):
            likes.count.increment()
        assert likes.total() == 1
    assert Likes().add().total() == 1


class Basket(quorate.Object):
    nights: list[Night] = []  # noqa: RUF012
    rooms: set[int] = set()  # noqa: RUF012

    def booked(self) -> list[Night]:
        return self.nights

    def _each(self) -> Iterator[Night]:
        return (night for night in self.nights)

    def has_rooms(self, rooms: set[int]) -> bool:
        count = len(self.rooms)
        self.rooms.update(rooms)
        return len(self.rooms) == count

    def total(self) -> int:
        total = 0
        for night in self.nights:
            total += night.cents
        return total

    def checked_total(self) -> int:
        try:
            return self.total()
        except TypeError:
            return 0

    def visit(self, callback: Any = None) -> int:
        return len([*map(callback or repr, self.nights)])

    def spoil(self, pause: Any) -> int:
        self.nights[0].cents += 100
        return int(pause())


def test_method_that_only_reads_does_not_duplicate_the_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    basket = make_read_only(Basket(nights=[Night(1), Night(2)]))
    assert basket.checked_total() == 3
    monkeypatch.setattr(Basket, "__deepcopy__", lambda *_: pytest.fail("duplicated"), raising=False)
    assert (basket.total(), basket.checked_total()) == (3, 3)


def test_result_shares_nothing_with_the_copy() -> None:
    basket = make_read_only(Basket(nights=[Night(1)]))
    basket.booked().pop().cents = 5
    next(basket._each()).cents = 6
    assert [night.cents for night in basket.nights] == [1]


def test_reordering_a_set_is_no_change() -> None:
    for count in range(1, 40):
        rooms = {37 * number for number in range(count)}
        assert make_read_only(Basket(rooms=rooms)).has_rooms(rooms)


def test_method_sees_direct_changes_to_the_copy() -> None:
    basket = make_read_only(Basket(nights=[Night(1), Night(2)]))
    assert (basket.total(), basket.checked_total()) == (3, 3)
    basket.nights[1].cents = 5
    assert (basket.total(), basket.checked_total()) == (6, 6)


def test_change_by_a_callback_is_refused_after_a_call_that_only_read() -> None:
    basket = make_read_only(Basket(nights=[Night(1)]))
    assert basket.visit() == 1
    with pytest.raises(quorate.InvalidCommand, match="read-only"):
        basket.visit(lambda night: setattr(night, "cents", 7))
    assert basket.checked_total() == basket.nights[0].cents == 1


def test_other_thread_never_sees_a_refused_change() -> None:
    basket, seen = make_read_only(Basket(nights=[Night(1)])), []

    def look() -> None:
        seen.extend([basket.nights[0].cents, basket.total(), basket.checked_total()])

    with ThreadPoolExecutor(1) as pool, pytest.raises(quorate.InvalidCommand, match="read-only"):
        basket.spoil(lambda: pool.submit(look).result() or 0)
    assert seen == [1, 1, 1]
