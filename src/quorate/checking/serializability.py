"""Strict serializability of transactions that say which versions they saw and made.

Transactions are strictly serializable if they can be put in one order in which each sees what those before it left, and
which agrees with time: what was answered before another one began stands before it.

Where every version of an object is known with its maker, that order need not be searched.  What must stand before what
is a graph:

    the maker of a version          before   who saw it, and who made the next one
    who saw a version               before   who made the next one
    what was answered               before   what began afterwards

There is such an order exactly if the graph has no cycle (Adya, "Weak Consistency", 1999, section 4; with time as in
"Elle", Kingsbury and Alvaro, 2020).  The work grows with the number of transactions, not with its square.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class RecordedTransaction:
    """One that took effect."""

    name: str
    """For people."""
    invoked_at: float
    returned_at: float | None = None
    """None: nobody heard that it was done."""
    saw: Mapping[str, int] = field(default_factory=dict)
    """Object -> version; 0 is what was there before all others."""
    made: Mapping[str, int] = field(default_factory=dict)


class TwoMakers(ValueError):
    """Two transactions made the same version: one of them is lost."""


def find_cycle(transactions: Sequence[RecordedTransaction]) -> list[str]:
    """A contradiction, as sentences; none where the transactions are strictly serializable.  Raises TwoMakers."""
    before: list[list[tuple[int, str]]] = [[] for _ in transactions]
    """Of each: what must stand before it, and why."""
    _order_by_time(transactions, before)
    for earlier, later, why in _order_by_versions(transactions):
        before[later].append((earlier, why))
    return _cycle(transactions, before)


def _order_by_versions(transactions: Sequence[RecordedTransaction]) -> Iterator[tuple[int, int, str]]:
    makers: dict[tuple[str, int], int] = {}
    for number, transaction in enumerate(transactions):
        for made in transaction.made.items():
            other = makers.setdefault(made, number)
            if other != number:
                key, version = made
                raise TwoMakers(
                    f"{transactions[other].name} and {transaction.name} both made version {version} of {key}"
                )
    for (key, version), maker in makers.items():
        if (earlier := makers.get((key, version - 1))) is not None:
            yield earlier, maker, f"made version {version - 1} of {key}, and the other one version {version}"
    for number, transaction in enumerate(transactions):
        for key, version in transaction.saw.items():
            if (maker := makers.get((key, version), number)) != number:
                yield maker, number, f"made version {version} of {key}, which the other one saw"
            if (maker := makers.get((key, version + 1), number)) != number:
                yield number, maker, f"saw version {version} of {key}, and the other one made version {version + 1}"


def _order_by_time(transactions: Sequence[RecordedTransaction], before: list[list[tuple[int, str]]]) -> None:
    """Moments stand between transactions, as nodes of their own: so there is one edge for each, not for each pair."""
    returned = sorted(
        (each.returned_at, number) for number, each in enumerate(transactions) if each.returned_at is not None
    )
    times = [time for time, _ in returned]
    first = len(before)
    for place, (_, number) in enumerate(returned):
        before.append([(number, "was answered before the other one began")])
        if place:
            before[-1].append((first + place - 1, ""))
    for number, transaction in enumerate(transactions):
        place = bisect_left(times, transaction.invoked_at)
        if place:
            before[number].append((first + place - 1, ""))


def _cycle(transactions: Sequence[RecordedTransaction], before: list[list[tuple[int, str]]]) -> list[str]:
    after: list[list[int]] = [[] for _ in before]
    waits_for = [len(edges) for edges in before]
    for number, edges in enumerate(before):
        for earlier, _ in edges:
            after[earlier].append(number)
    ready = [number for number, count in enumerate(waits_for) if not count]
    while ready:
        for number in after[ready.pop()]:
            waits_for[number] -= 1
            if not waits_for[number]:
                ready.append(number)
    stuck = next((number for number, count in enumerate(waits_for) if count), None)
    if stuck is None:
        return []
    # Whoever is stuck waits for another that is: so this comes round to where it has been.
    places: dict[int, int] = {}
    way: list[tuple[int, str]] = []
    while stuck not in places:
        places[stuck] = len(way)
        earlier, why = next((earlier, why) for earlier, why in before[stuck] if waits_for[earlier])
        way.append((earlier, why))
        stuck = earlier
    return [f"{transactions[number].name} {why}" for number, why in reversed(way[places[stuck] :]) if why]
