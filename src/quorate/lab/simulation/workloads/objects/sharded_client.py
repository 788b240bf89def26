"""Extends the objects workload with the requests that sharding could get wrong.

- Transactions span up to five shards. Hash tags put some cells in one slot, and choose a transaction's primary.
- Pairs of transactions with opposite primaries each read the cell that the other writes, which invites write skew.
- Some transactions choose their cell by what they read, so that a retry touches another shard.
- Transactions start named timers, and cancel them by name or by deleting the object that they call.
- Responses are discarded, and the request is retried after a delay in which its slot may move.
- Cells are read right after a write, while its participants may still be prepared.
- Journals are listed in small pages.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import msgspec

from quorate.errors import OutcomeUnknown, Refused
from quorate.lab.simulation.harness.state_machine_client import StateMachineClient
from quorate.lab.simulation.harness.workload import ClientWorld
from quorate.lab.simulation.workloads.objects.checker import ObjectsHistory, RequestRecord
from quorate.lab.simulation.workloads.objects.client import WorkloadClient
from quorate.lab.simulation.workloads.objects.frontend import LIST, Reply, Request
from quorate.lab.simulation.workloads.objects.journals import JOURNAL, Receipt, journal_keys
from quorate.services.api import ConsistencyLevel

TAGGED_CELLS: Final = ("{p}1", "{p}2", "{q}1", "{r}1", "{s}1")
OPAQUE_ID_PROBABILITY: Final = 0.2
DISCARD_PROBABILITY: Final = 0.04
OWN_KEY_DISCARD_PROBABILITY: Final = 0.2
MAX_DISCARD_DELAY_S: Final = 1.5
MAX_READER_DELAY_S: Final = 0.02
MAX_TIMER_S: Final = 0.4


class ShardedClient(WorkloadClient):
    """A simulated client session of a service with several shards."""

    cells = (*"abcdefghijk", *TAGGED_CELLS)
    max_transaction_cells = 6

    def __init__(self, history: ObjectsHistory, world: ClientWorld, clients: Sequence[StateMachineClient]) -> None:
        super().__init__(history, world, clients)
        self._seen_journals: set[str] = set()
        """The journals that this session knows to exist."""

    def activities(self) -> list[Callable[[], Awaitable[None]]]:
        added = [self.invite_write_skew, self.touch_chosen_cell, self.write_then_read, self.use_timer]
        return [*super().activities(), *added, self.use_workflows, self.list_journals]

    def _new_request_id(self) -> str:
        if self._world.random.random() >= OPAQUE_ID_PROBABILITY:
            return super()._new_request_id()
        self._world.coverage["opaque ids"] += 1
        return f"opaque-{self._world.random.getrandbits(64):x}"

    async def _send(self, request: Request) -> Reply:
        random = self._world.random
        probability = OWN_KEY_DISCARD_PROBABILITY if request.request.startswith("opaque") else DISCARD_PROBABILITY
        if not request.request or random.random() >= probability:
            return await super()._send(request)
        await random.choice(self._clients).call(msgspec.msgpack.encode(request))
        self._world.coverage["responses discarded"] += 1
        await asyncio.sleep(random.uniform(0, MAX_DISCARD_DELAY_S))
        raise OutcomeUnknown("the client discarded the response")

    async def invite_write_skew(self) -> None:
        first, second = self._world.random.sample(TAGGED_CELLS, 2)
        await asyncio.gather(self._touch_all([first], [second]), self._touch_all([second], [first]))

    async def touch_chosen_cell(self) -> None:
        selector, *keys = self._world.random.sample(self.cells, 4)
        record = RequestRecord(self._new_request_id(), self._world.now_s(), write_keys=tuple(keys), writes_one_key=True)
        arguments = {"id": record.id, "selector": selector, "keys": keys}
        reply = await self._send_with_retries(record, Request("touch_one", msgspec.json.encode(arguments)))
        if reply is not None:
            record.read_versions = msgspec.json.decode(reply.result, type=dict[str, int])
            record.written_versions = {key: version + 1 for key, version in record.read_versions.items() if key in keys}
        self._record_reply(record, reply, "transactions completed")

    async def write_then_read(self) -> None:
        """Write several cells in one transaction while read-only ones read them, and then read them all at once."""
        random = self._world.random
        keys = random.sample(self.cells, random.randrange(2, self.max_transaction_cells + 1))

        async def read_in_transaction() -> None:
            await asyncio.sleep(random.uniform(0, MAX_READER_DELAY_S))
            await self._touch_all(random.sample(keys, len(keys)), [])

        await asyncio.gather(self._touch_all([], keys), read_in_transaction(), read_in_transaction())
        levels = [ConsistencyLevel.STRONG, ConsistencyLevel.SESSION, ConsistencyLevel.BOUNDED]
        await asyncio.gather(*[self._read_cell(key, random.choice(levels)) for key in keys])

    async def use_timer(self) -> None:
        """Start a transaction's named timer, and usually replace or cancel it at about the time when it is due."""
        random = self._world.random
        key = f"{random.choice(journal_keys(self._world.now_s()))}-named"
        self._history.journals.keys[key] = None
        delay_s = random.uniform(0, MAX_TIMER_S)
        await self._write_journal("set_timer", key, delay_s=delay_s)
        await asyncio.sleep(random.uniform(0, delay_s))
        if (roll := random.random()) < 0.35:
            await self._write_journal("recreate", key)
        elif roll < 0.8:
            await self._write_journal("set_timer", key, delay_s=random.choice([None, delay_s]))

    async def _write_journal(self, transaction: str, key: str, **arguments: object) -> None:
        record, journals = RequestRecord(self._new_request_id(), self._world.now_s()), self._history.journals
        request = Request(transaction, msgspec.json.encode({"key": key, "id": record.id, **arguments}))
        reply = await self._send_with_retries(record, request)
        if reply is not None:
            journals.record_write(key, record.id, msgspec.json.decode(reply.result, type=Receipt))
            journals.created_s.setdefault(key, self._world.now_s())
            self._seen_journals.add(key)
        self._record_reply(record, reply, "journal writes")

    async def list_journals(self) -> None:
        """List all journals page by page. They are never deleted, so every one that is known to exist must appear."""
        world, journals = self._world, self._history.journals
        level, limit = world.random.choice([*ConsistencyLevel]), world.random.choice([7, 30, 1_000])
        required = {ConsistencyLevel.STRONG: {*journals.created_s}, ConsistencyLevel.SESSION: {*self._seen_journals}}
        keys: list[str] = []
        has_more = True
        while has_more:
            arguments = msgspec.json.encode((keys[-1] if keys else "", limit))
            request = Request(LIST, arguments, level=level.value, token=self._session_token, kind=JOURNAL)
            try:
                reply = await self._send(request)
            except (Refused, OutcomeUnknown):
                return
            if reply.problem is not None:
                return
            page, has_more = msgspec.json.decode(reply.result, type=tuple[list[str], bool])
            keys += page
            if keys != sorted({*keys} & journals.keys.keys()):
                world.fail("listing", f"a listing has keys that are unknown, repeated or out of order: {keys}")
                return
        missing = required.get(level, set()).difference(keys)
        if missing := {key for key in missing if not self._history.losses.is_affected_after(JOURNAL, key)}:
            world.fail("listing", f"a {level.value} listing lacks the journals {sorted(missing)}")
        self._seen_journals.update(keys)
        world.coverage["listings"] += 1
        world.progress()
