"""Defines the `Cell` object type and the transactions that the objects workload deploys on the simulated cluster.

A *cell* stores the ids of the requests that changed it, in order. Its version is the length of that list, so the final
state shows which version each request wrote.

Class, method and parameter names in this module are sent over the simulated network. Renaming them changes the digests
of runs, so these names stay although they are not descriptive:

- `Cell.touch` writes a cell, and `Cell.look` reads its version.
- `bury` archives and deletes a cell.
- In `touch_all`, `see` is the keys to read, `touch` is the keys to write, and `refuse` is the rejection modulus.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from quorate.errors import ObjectError
from quorate.lab.simulation.workloads.objects.chores import ChoreLog, assign_named, do_chore
from quorate.lab.simulation.workloads.objects.deletion_checker import ARCHIVE_KEY, SOURCE_KEY
from quorate.lab.simulation.workloads.objects.journals import Journal, append_in_transaction, recreate, set_timer
from quorate.objects.model.object import Object
from quorate.objects.model.transaction import Transaction, transaction


class Refusal(ObjectError):
    """The request was rejected.  The argument maps each cell that it read to the version that it saw."""


@dataclass
class FollowUp:
    """A delayed call of `Cell.touch` that a request schedules as a task."""

    id: str
    key: str
    after_s: float


class Cell(Object):
    """A test object that stores the ids of the requests that changed it."""

    log: list[str] = []  # noqa: RUF012, each object gets its own copy

    def touch(self, id: str, then: FollowUp | None = None) -> int:
        """Append the request id, schedule the follow-up if there is one, and return the new version."""
        self.log.append(id)
        if then is not None:
            self.later(then.after_s).call(Cell.touch, then.key, then.id)
        return len(self.log)

    def touch_even(self, id: str, then: FollowUp | None = None) -> int:
        """Like `touch`, but raise `Refusal` if the current version is odd."""
        if len(self.log) % 2:
            raise Refusal({self.key: len(self.log)})
        return self.touch(id, then)

    def look(self) -> int:
        """Return the current version."""
        return len(self.log)


@transaction
async def touch_all(t: Transaction, id: str, see: list[str], touch: list[str], refuse: int) -> dict[str, int]:
    """Read the cells in `see`, touch those in `touch`, and return the versions that all of them had before.

    Raise `Refusal` instead if the sum of those versions modulo `refuse` is 1.
    """
    versions = {key: (await t.get(Cell, key)).look() for key in [*see, *touch]}
    if sum(versions.values()) % refuse == 1:
        raise Refusal(versions)
    for key in touch:
        (await t.get(Cell, key)).touch(id)
    return versions


@transaction
async def touch_one(t: Transaction, id: str, selector: str, keys: list[str]) -> dict[str, int]:
    """Touch the cell in `keys` that the version of `selector` chooses, so that a retry may touch another shard.

    Return the versions that both cells had before.
    """
    version = (await t.get(Cell, selector)).look()
    key = keys[version % len(keys)]
    return {selector: version, key: (await t.get(Cell, key)).touch(id) - 1}


@transaction
async def bury(t: Transaction, id: str) -> int:
    """Archive the source cell's log, delete the cell and return its last version (see `deletion_checker`)."""
    archive, source = await t.get(Cell, ARCHIVE_KEY), await t.get(Cell, SOURCE_KEY)
    archive.log.extend([*source.log, id])
    t.delete(source)
    return len(source.log)


DEFINITIONS: Final = (
    *(Cell, touch_all, touch_one, bury, Journal, append_in_transaction, set_timer, recreate),
    *(ChoreLog, do_chore, assign_named),
)
