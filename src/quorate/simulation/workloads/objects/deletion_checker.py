"""Cells that are deleted again and again, and what must hold of them.

A *leaf* is touched as any cell.  Who buries it moves its ids into its grave, and deletes it, in one transaction: so
grave and leaf together have all its lives, in their order.  *Dust* is deleted without any code of the user's, and
nothing is left of it: how often it came to be and was deleted has to fit.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

LEAF, GRAVE, DUST = "leaf", "grave", "dust"


@dataclass(slots=True)
class Lives:
    """What clients were told of one run."""

    touched: dict[str, int | None] = field(default_factory=dict)
    """Request -> the version of the leaf that it made in its present life; None: that is not known."""
    buried: dict[str, int | None] = field(default_factory=dict)
    """Request -> how many versions the leaf had."""
    refused: dict[str, None] = field(default_factory=dict)
    """Requests that certainly changed nothing."""
    births: int = 0
    """Of dust."""
    deaths: int = 0
    in_doubt: int = 0
    """Requests of which it is not known whether they were any of these."""

    def contradictions(self, buried: Sequence[str], leaf: Sequence[str], dust: Sequence[str]) -> Iterator[str]:
        """`buried`: what is in the grave."""
        counts = Counter([*buried, *leaf])
        yield from (f"{request} changed the leaf {count} times" for request, count in counts.items() if count > 1)
        versions = 0
        for request in [*buried, *leaf]:
            if request in self.refused:
                yield f"{request} was refused, and changed the leaf"
            if request in self.buried:
                told, versions = (self.buried[request], versions), 0
            else:
                versions += 1
                told = self.touched.get(request), versions
            if told[0] not in (None, told[1]):
                yield f"{request} was told {told[0]} of the leaf, and it was {told[1]}"
        for request, answer in (self.touched | self.buried).items():
            if answer is not None and request not in counts:
                yield f"{request} was told {answer} of the leaf, and changed nothing"
        there = 1 if dust else 0
        if abs(self.births - self.deaths - there) > self.in_doubt:
            yield f"dust came to be {self.births} times, was deleted {self.deaths} times, and is there {there} times"
