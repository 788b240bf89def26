"""Helpers for long computations, such as sorting, that run as generators so that other work can run between steps.

A computation is written as a generator that its caller advances. Each yielded value is the amount of work done since
the previous yield. Work is counted and never timed, so that inside `Store.apply` every replica pauses at the same
points.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator
from itertools import islice
from typing import Final, TypeAlias, TypeVar

T = TypeVar("T")

TURN_WORK: Final = 250
"""The work of a typical step, which uses up one turn of the scheduler. It also sets where stores pause."""
STEP_ITEMS: Final = 8 * TURN_WORK
"""The keys or other small items that one step may scan, sort or encode in bulk. They take up to about 2 ms."""
STEP_BYTES: Final = 1 << 20
"""The bytes of values that one step may hash, measure or compare."""

Steps: TypeAlias = Generator[int, None, T]
"""An incremental computation that yields units of work done and finally returns a `T`."""


def run_to_completion(steps: Steps[T]) -> T:
    """Run all remaining steps without pausing, and return the result."""
    while True:
        try:
            next(steps)
        except StopIteration as stop:
            result: T = stop.value
            return result


def batches(items: Iterable[T], size: int) -> Iterator[list[T]]:
    """Yield `items` in lists of `size` elements. The last list may be shorter."""
    iterator = iter(items)
    while batch := list(islice(iterator, size)):
        yield batch


def sort_keys(keys: Iterable[bytes], chunk_cost: int) -> Steps[list[bytes]]:
    """Sort `keys` incrementally with a merge sort, and return the sorted list.

    Sorting `STEP_ITEMS` keys counts as `chunk_cost` units of work. Each merge of two sorted runs is a single step,
    which takes 20 ms for a million keys.
    """
    runs = []
    for run in batches(keys, STEP_ITEMS):
        run.sort()
        runs.append(run)
        if len(run) == STEP_ITEMS:
            yield chunk_cost
    while len(runs) > 1:
        merged = []
        for i in range(0, len(runs), 2):
            run = runs[i]
            if i + 1 < len(runs):
                is_sorted = run[-1] <= runs[i + 1][0]
                run = [*run, *runs[i + 1]]
                if not is_sorted:
                    run.sort()
            merged.append(run)
            yield len(run) * chunk_cost // (4 * STEP_ITEMS)
        runs = merged
    return runs[0] if runs else []
