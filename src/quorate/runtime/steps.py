"""Long work as a generator, which its caller drives a bit at a time, so that others are served in between.

What it yields is how much it did since it last did so.  Work is counted and never timed: inside of `Store.apply` every
replica stops at the same places.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator
from itertools import islice
from typing import Final, TypeAlias, TypeVar

T = TypeVar("T")

SORTED_AT_ONCE: Final = 2_000

Steps: TypeAlias = Generator[int, None, T]
"""Returns a T in the end."""


def finish(steps: Steps[T]) -> T:
    """All of it at once."""
    while True:
        try:
            next(steps)
        except StopIteration as end:
            result: T = end.value
            return result


def batches(items: Iterable[T], size: int) -> Iterator[list[T]]:
    rest = iter(items)
    while batch := list(islice(rest, size)):
        yield batch


def sort_keys(keys: Iterable[bytes], cost: int) -> Steps[list[bytes]]:
    """Sorted.  SORTED_AT_ONCE of them count as `cost`; two sorted halves are joined at once: 20 ms for a million."""
    runs = []
    for run in batches(keys, SORTED_AT_ONCE):
        run.sort()
        runs.append(run)
        if len(run) == SORTED_AT_ONCE:
            yield cost
    while len(runs) > 1:
        joined = []
        for place in range(0, len(runs), 2):
            run = runs[place]
            if place + 1 < len(runs):
                is_sorted = run[-1] <= runs[place + 1][0]
                run = [*run, *runs[place + 1]]
                if not is_sorted:
                    run.sort()
            joined.append(run)
            yield len(run) * cost // (4 * SORTED_AT_ONCE)
        runs = joined
    return runs[0] if runs else []
