"""Chooses the revision with which a restored or recovered store continues.

A backup knows nothing of the clusters that were restored from it, or from a newer one. Only the clock orders those
restores. So by default, a revision jumps to the Unix time in microseconds. No store applies a million commands per
second, so every revision that has ever been used is below the current time. The numbers stay below 2**53 until 2255.

Nothing may be added to that time. A revision that is ahead of the clock would be repeated by the next restore.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, TypeAlias

PLAUSIBLE_TIMES_MS: Final = range(1_735_689_600_000, 2**53 // 1000)
"""From 2025, which rejects a clock that was never set, until JavaScript clients can no longer read the revisions."""


@dataclass(frozen=True, slots=True)
class BumpToClock:
    """Advances revisions to a reading of the clock."""

    now_ms: int

    @property
    def revision(self) -> int:
        return self.now_ms * 1000

    def is_after(self, revision: int) -> bool:
        """Return whether the clock is plausible, and ahead of `revision`."""
        return self.now_ms in PLAUSIBLE_TIMES_MS and self.revision > revision


RevisionBump: TypeAlias = BumpToClock | int
"""An integer is an amount that the operator has chosen. It must exceed the lost writes and all later jumps."""


def advance(revision: int, bump: RevisionBump) -> int:
    """Return the new value of a revision or log index."""
    if isinstance(bump, int):
        return revision + bump
    assert bump.is_after(revision), "the caller checks the clock before it changes anything"
    return bump.revision
