"""Helpers for converting a *column*: a list of the values that one annotation declares, such as a field of all records.

Code that walks a value in Python decides again for each part what its type requires. Code that takes a column decides
once, and leaves the loop over the values to `map` or to msgspec, which is five to twenty times as fast.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Sequence
from itertools import accumulate, chain, pairwise
from typing import Any, Final

Convert = Callable[[list[Any]], list[Any]]
"""Returns one result for each value of a column. It may return the column itself, and must not change it."""

MAX_FLATTENED_ITEMS: Final = 8192
"""Without this bound, the columns of a value that contains itself would exhaust the memory before the stack."""


def is_mixed(values: list[Any], key: Callable[[Any], Hashable]) -> bool:
    """Return whether a column needs `map_groups`. Recursive code asks first, so that deep values fit on the stack."""
    return len(values) > 1 and len({*map(key, values)}) > 1


def map_groups(values: list[Any], key: Callable[[Any], Hashable], convert: Convert) -> list[Any]:
    """Convert the values that have the same key together, and return the results in the original order."""
    if not is_mixed(values, key):
        return values and convert(values)
    keys = [*map(key, values)]
    groups: defaultdict[Hashable, list[Any]] = defaultdict(list)
    for each, value in zip(keys, values, strict=True):
        groups[each].append(value)
    results = {each: iter(convert(group)) for each, group in groups.items()}
    return [*map(next, map(results.__getitem__, keys))]


def map_items(containers: Sequence[Collection[Any]], convert: Convert) -> Sequence[Collection[Any]]:
    """Convert the items of all containers together. Return a list for each container, or itself if it is unchanged."""
    if len(containers) == 1:
        converted = (items := [*containers[0]]) and convert(items)
        return containers if converted is items else [converted]
    lengths = [*map(len, containers)]
    if sum(lengths) > MAX_FLATTENED_ITEMS:
        half = len(containers) // 2
        return [*map_items(containers[:half], convert), *map_items(containers[half:], convert)]
    items = [*chain.from_iterable(containers)]
    if (converted := items and convert(items)) is items:
        return containers
    return [converted[start:end] for start, end in pairwise(accumulate(lengths, initial=0))]


def map_distinct(values: list[Any], convert: Callable[[Any], Any]) -> list[Any]:
    """Convert each value of a column that has one class and few distinct values, such as the members of an enum."""
    keys = values if type(values[0]) in (str, int) else [*map(id, values)]
    results = {key: convert(value) for key, value in dict(zip(keys, values, strict=True)).items()}
    return [*map(results.__getitem__, keys)]
