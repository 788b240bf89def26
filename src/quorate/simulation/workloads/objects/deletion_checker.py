"""Checks the responses to writes and deletions of objects that the workload repeatedly deletes and recreates.

The *source* cell is written like any other. The `bury` transaction moves its request ids to the *archive* cell and
deletes it, so the archive followed by the source lists every request that changed the source, in order.

The *scratch* cell is deleted directly, without user code, and leaves no record. The check for it only compares the
numbers of creations and deletions.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

# The keys are sent over the simulated network. Changing them changes the digests of runs.
SOURCE_KEY: Final = "leaf"
ARCHIVE_KEY: Final = "grave"
SCRATCH_KEY: Final = "dust"


@dataclass(slots=True)
class DeletionHistory:
    """Records and checks the responses for test objects that simulated clients repeatedly delete and recreate."""

    source_writes: dict[str, int | None] = field(default_factory=dict)
    """Maps each request id to the version that it wrote, counted from the last deletion, or to `None` if unknown."""
    source_deletes: dict[str, int | None] = field(default_factory=dict)
    """Maps each request id to the source cell's version at deletion, or to `None` if unknown."""
    rejected: dict[str, None] = field(default_factory=dict)
    """The requests that certainly changed nothing."""
    scratch_creations: int = 0
    scratch_deletions: int = 0
    scratch_unknown_outcomes: int = 0
    """The number of requests that may or may not have created or deleted the scratch cell."""

    def violations(self, archive: Sequence[str], source: Sequence[str], scratch: Sequence[str]) -> Iterator[str]:
        """Yield a description of each violation, given the final logs of the three cells."""
        counts = Counter([*archive, *source])
        yield from (
            f"{request} changed the source cell {count} times" for request, count in counts.items() if count > 1
        )
        version = 0
        for request in [*archive, *source]:
            if request in self.rejected:
                yield f"{request} was rejected but changed the source cell"
            if request in self.source_deletes:
                reported_and_actual, version = (self.source_deletes[request], version), 0
            else:
                version += 1
                reported_and_actual = self.source_writes.get(request), version
            if reported_and_actual[0] not in (None, reported_and_actual[1]):
                yield (
                    f"{request} reported source version {reported_and_actual[0]}, but the version was "
                    f"{reported_and_actual[1]}"
                )
        for request, result in (self.source_writes | self.source_deletes).items():
            if result is not None and request not in counts:
                yield f"{request} reported source version {result} but changed nothing"
        exists = 1 if scratch else 0
        if abs(self.scratch_creations - self.scratch_deletions - exists) > self.scratch_unknown_outcomes:
            yield (
                f"the scratch cell was created {self.scratch_creations} times and deleted {self.scratch_deletions} "
                f"times, but {exists} remain"
            )
