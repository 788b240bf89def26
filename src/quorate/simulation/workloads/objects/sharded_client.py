"""Extends the objects workload with the requests that sharding could get wrong.

- Transactions span up to five shards. Hash tags put some cells in one slot, and choose a transaction's primary.
- Pairs of transactions with opposite primaries each read the cell that the other writes, which invites write skew.
- Some transactions choose their cell by what they read, so that a retry touches another shard.
- Transactions start named timers, and cancel them by name or by deleting the object that they call.
- Some requests have the caller's own idempotency key, which names no primary.
- Cells are read right after a write, while its participants may still be prepared.
- Journals are listed in small pages.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from quorate.errors import QuorateError
from quorate.services.api import ConsistencyLevel
from quorate.simulation.harness.workload import ClientWorld
from quorate.simulation.workloads.objects.checker import ObjectsHistory
from quorate.simulation.workloads.objects.client import WorkloadClient
from quorate.simulation.workloads.objects.fixtures import touch_one
from quorate.simulation.workloads.objects.journals import (
    JOURNAL,
    Journal,
    journal_keys,
    recreate,
    set_timer,
)
from quorate.simulation.workloads.objects.transport import SimulatedObjects

TAGGED_CELLS: Final = ("{p}1", "{p}2", "{q}1", "{r}1", "{s}1")
MAX_READER_DELAY_S: Final = 0.02
MAX_TIMER_S: Final = 0.4


class ShardedClient(WorkloadClient):
    """A simulated client session of a service with several shards."""

    cells = (*"abcdefghijk", *TAGGED_CELLS)
    max_transaction_cells = 6
    own_key_probability = 0.2

    def __init__(self, history: ObjectsHistory, world: ClientWorld, objects: SimulatedObjects) -> None:
        super().__init__(history, world, objects)
        self._seen_journals: set[str] = set()
        """The journals that this session knows to exist."""

    def activities(self) -> list[Callable[[], Awaitable[None]]]:
        added = [self.invite_write_skew, self.touch_chosen_cell, self.write_then_read, self.use_timer]
        return [*super().activities(), *added, self.use_workflows, self.list_journals]

    async def invite_write_skew(self) -> None:
        """Run two concurrent transactions, each of which reads the cell that the other writes.

        The client prefers the first hash tag in the arguments as the primary, and only the other shard prepares. Half
        of the pairs therefore list the written cell first, to prepare read locks instead of write locks. `touch_all`
        reads that cell in either case.
        """
        random = self._world.random
        first, second = random.sample(TAGGED_CELLS, 2)
        if random.random() < 0.5:
            await asyncio.gather(self._touch_all([second, first], [second]), self._touch_all([first, second], [first]))
        else:
            await asyncio.gather(self._touch_all([first], [second]), self._touch_all([second], [first]))

    async def touch_chosen_cell(self) -> None:
        selector, *keys = self._world.random.sample(self.cells, 4)
        record = self._new_record(keys)
        record.writes_one_key = True
        if (versions := await self._write(record, self._objects.run, touch_one, record.id, selector, keys)) is not None:
            record.read_versions = versions
            record.written_versions = {key: version + 1 for key, version in record.read_versions.items() if key in keys}
        self._record_reply(record, "transactions completed")

    async def write_then_read(self) -> None:
        """Write several cells in one transaction while read-only ones read them, and then read them all at once."""
        random = self._world.random
        keys = random.sample(self.cells, random.randrange(2, self.max_transaction_cells + 1))

        async def read_in_transaction() -> None:
            await asyncio.sleep(random.uniform(0, MAX_READER_DELAY_S))
            await self._touch_all(random.sample(keys, len(keys)), [])

        async def write_and_read() -> None:
            await self._touch_all([], keys)
            levels = [ConsistencyLevel.STRONG, ConsistencyLevel.SESSION, ConsistencyLevel.BOUNDED]
            await asyncio.gather(*[self._read_cell(key, random.choice(levels)) for key in keys])

        await asyncio.gather(write_and_read(), read_in_transaction(), read_in_transaction())

    async def use_timer(self) -> None:
        """Start a transaction's named timer, and usually replace or cancel it at about the time when it is due."""
        random = self._world.random
        key = f"{random.choice(journal_keys(self._world.now_s()))}-named"
        self._history.journals.keys[key] = None
        delay_s = random.uniform(0, MAX_TIMER_S)
        await self._write_journal(set_timer, key, delay_s)
        await asyncio.sleep(random.uniform(0, delay_s))
        if (roll := random.random()) < 0.35:
            await self._write_journal(recreate, key)
        elif roll < 0.8:
            await self._write_journal(set_timer, key, random.choice([None, delay_s]))

    async def _write_journal(self, transaction: object, key: str, *arguments: object) -> None:
        record, journals = self._new_record(), self._history.journals
        receipt = await self._write(record, self._objects.run, transaction, key, record.id, *arguments)
        if receipt is not None:
            journals.record_write(key, record.id, receipt)
            journals.created_s.setdefault(key, self._world.now_s())
            self._seen_journals.add(key)
        self._record_reply(record, "journal writes")

    async def list_journals(self) -> None:
        """List all journals page by page. They are never deleted, so every one that is known to exist must appear."""
        world, journals = self._world, self._history.journals
        level, limit = world.random.choice([*ConsistencyLevel]), world.random.choice([7, 30, 1_000])
        required = {ConsistencyLevel.STRONG: {*journals.created_s}, ConsistencyLevel.SESSION: {*self._seen_journals}}
        try:
            keys = [*await self._objects.keys(Journal, {"limit": limit}, level.value)]
        except QuorateError:
            return
        if keys != sorted({*keys} & journals.keys.keys()):
            world.fail("listing", f"a listing has keys that are unknown, repeated or out of order: {keys}")
        missing = required.get(level, set()).difference(keys)
        if missing := {key for key in missing if not self._history.losses.is_affected_after(JOURNAL, key)}:
            world.fail("listing", f"a {level.value} listing lacks the journals {sorted(missing)}")
        self._seen_journals.update(keys)
        world.coverage["listings"] += 1
        world.progress()
