"""Checks the responses to writes and deletions of objects that the workload repeatedly deletes and recreates.

The *leaf* cell is written like any other. The `bury` transaction moves its request ids to the *grave* cell and deletes
it, so the grave followed by the leaf lists every request that changed the leaf, in order.

The *dust* cell is deleted directly, without user code, and leaves no record. The check for it only compares the numbers
of creations and deletions.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

LEAF, GRAVE, DUST = "leaf", "grave", "dust"


@dataclass(slots=True)
class DeletionHistory:
    """The responses to writes and deletions of the leaf and dust cells during one run."""

    leaf_writes: dict[str, int | None] = field(default_factory=dict)
    """Maps each request id to the version that it wrote, counted from the last deletion, or to `None` if unknown."""
    leaf_deletes: dict[str, int | None] = field(default_factory=dict)
    """Maps each request id to the leaf's version when it was deleted, or to `None` if unknown."""
    rejected: dict[str, None] = field(default_factory=dict)
    """The requests that certainly changed nothing."""
    dust_creations: int = 0
    dust_deletions: int = 0
    dust_unknown_outcomes: int = 0
    """The number of requests that may or may not have created or deleted the dust cell."""

    def violations(self, grave: Sequence[str], leaf: Sequence[str], dust: Sequence[str]) -> Iterator[str]:
        """Yield a description of each violation, given the final logs of the three cells."""
        counts = Counter([*grave, *leaf])
        yield from (f"{request} changed the leaf {count} times" for request, count in counts.items() if count > 1)
        version = 0
        for request in [*grave, *leaf]:
            if request in self.rejected:
                yield f"{request} was rejected but changed the leaf"
            if request in self.leaf_deletes:
                reported_and_actual, version = (self.leaf_deletes[request], version), 0
            else:
                version += 1
                reported_and_actual = self.leaf_writes.get(request), version
            if reported_and_actual[0] not in (None, reported_and_actual[1]):
                yield (
                    f"{request} reported leaf version {reported_and_actual[0]}, but the version was "
                    f"{reported_and_actual[1]}"
                )
        for request, result in (self.leaf_writes | self.leaf_deletes).items():
            if result is not None and request not in counts:
                yield f"{request} reported leaf version {result} but changed nothing"
        exists = 1 if dust else 0
        if abs(self.dust_creations - self.dust_deletions - exists) > self.dust_unknown_outcomes:
            yield (
                f"the dust cell was created {self.dust_creations} times and deleted {self.dust_deletions} times, but "
                f"{exists} remain"
            )
