"""Finds the scheduled calls whose turn has come, so that the calls to one object start in order.

A shard's pending calls to one object form a *sequence* (`task_index.sequence_of`), which is sorted by due time and then
by the order of scheduling. A call that is postponed through no fault of its own keeps its position, and the later calls
wait. A call that fails moves to the time of its retry, so that it cannot hold up the others for a day.

A transaction's named calls live with their names, possibly on many shards. Their markers represent them in the sequence
on the object's shard, and each call waits there until its marker is first. A marker gives up its position unless its
call is also the next one on its own shard. Otherwise, two shards that have logged concurrent transactions in opposite
orders would wait for each other.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from quorate.services.objects.store.commands import StoredTask
from quorate.services.objects.store.state import State
from quorate.services.objects.store.task_index import position_ms, sequence_of, task_slot

MAX_SCANNED_CALLS: Final = 256
"""Bounds the search behind calls that are cancelled or being moved. Their rows are soon removed."""


def first_calls(store: State, sequence: bytes, until_ms: int) -> Iterator[tuple[bytes, StoredTask]]:
    """Yield the ids and tasks at the front of a sequence whose positions are at most `until_ms`."""
    for key in store.tasks.index.in_sequence(sequence, until_ms, MAX_SCANNED_CALLS):
        task = store.tasks.get_pending(key)
        if task is not None and (store.ownership.owns_all or store.ownership.owns(task_slot(task))):
            yield key, task


def is_next(store: State, key: bytes, task: StoredTask) -> bool:
    """Return whether no call precedes this task in its sequence."""
    return next(first_calls(store, sequence_of(task), position_ms(task)), (key, task))[0] == key
