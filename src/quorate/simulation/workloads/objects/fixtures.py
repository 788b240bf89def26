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
from quorate.objects.model.object import Object
from quorate.objects.model.transaction import Transaction, transaction
from quorate.simulation.workloads.objects.chores import ChoreLog, assign_named, do_chore
from quorate.simulation.workloads.objects.deletion_checker import ARCHIVE_KEY, SOURCE_KEY
from quorate.simulation.workloads.objects.journals import Journal, append_in_transaction, recreate, set_timer
from quorate.simulation.workloads.objects.worker_process import current_process
from quorate.simulation.workloads.objects.workflows.fixtures import WORKFLOW_DEFINITIONS

LOG_FIELD: Final = "log"
"""The field that holds the request ids. A release that renames it keeps this prefix."""


class Refusal(ObjectError):
    """The request was rejected.  The argument maps each cell that it read to the version that it saw."""


@dataclass
class FollowUp:
    """A delayed call of `Cell.touch` that a request schedules as a task."""

    id: str
    key: str
    after_s: float


class CellBase(Object, allow_delete=True):
    """The methods of `Cell`, which stores the ids of the requests that changed it. `releases` adds the log."""

    size: int = 0
    """The version after the last `touch`. Every release indexes it, and some index `parity` too."""
    parity: int = 0

    def _log(self) -> list[str]:
        log: list[str] = next(value for name, value in vars(self).items() if name.startswith(LOG_FIELD))
        return log

    def _schedule_reminder(self) -> None:
        """Schedule a task that stays pending. Each release defines its argument."""
        raise NotImplementedError

    def touch(self, id: str, then: FollowUp | None = None) -> int:
        """Append the request id, schedule the follow-up if there is one, and return the new version."""
        if not self._log():
            self._schedule_reminder()
        self._log().append(id)
        self.size, self.parity = self.look(), self.look() % 2
        for name in vars(self):
            if name.startswith("length"):
                setattr(self, name, self.look())  # Older code must no longer rewrite this cell.
        if then is not None:
            self.later(then.after_s).call(type(self).touch, then.key, then.id)
        return self.look()

    def touch_even(self, id: str, then: FollowUp | None = None) -> int:
        """Like `touch`, but raise `Refusal` if the current version is odd."""
        if self.look() % 2:
            raise Refusal({self.key: self.look()})
        return self.touch(id, then)

    def look(self) -> int:
        """Return the current version."""
        return len(self._log())


class Cell(CellBase):
    """A cell as the clients know it, with the fields and methods that all releases have."""


async def get_cell(t: Transaction, key: str) -> CellBase:
    """Read a cell as the class of this node's release."""
    cell: CellBase = await t.get(current_process().code.object_types["cell"].cls, key)
    return cell


@transaction
async def touch_all(t: Transaction, id: str, see: list[str], touch: list[str], refuse: int) -> dict[str, int]:
    """Read the cells in `see`, touch those in `touch`, and return the versions that all of them had before.

    Raise `Refusal` instead if the sum of those versions modulo `refuse` is 1.
    """
    versions = {key: (await get_cell(t, key)).look() for key in [*see, *touch]}
    if sum(versions.values()) % refuse == 1:
        raise Refusal(versions)
    for key in touch:
        (await get_cell(t, key)).touch(id)
    return versions


@transaction
async def touch_one(t: Transaction, id: str, selector: str, keys: list[str]) -> dict[str, int]:
    """Touch the cell in `keys` that the version of `selector` chooses, so that a retry may touch another shard.

    Return the versions that both cells had before.
    """
    version = (await get_cell(t, selector)).look()
    key = keys[version % len(keys)]
    return {selector: version, key: (await get_cell(t, key)).touch(id) - 1}


@transaction
async def bury(t: Transaction, id: str) -> int:
    """Archive the source cell's log, delete the cell and return its last version (see `deletion_checker`)."""
    archive, source = await get_cell(t, ARCHIVE_KEY), await get_cell(t, SOURCE_KEY)
    archive._log().extend([*source._log(), id])
    t.delete(source)
    return source.look()


DEFINITIONS: Final = (
    touch_all,
    touch_one,
    bury,
    Journal,
    append_in_transaction,
    set_timer,
    recreate,
    ChoreLog,
    do_chore,
    assign_named,
    *WORKFLOW_DEFINITIONS,
)
