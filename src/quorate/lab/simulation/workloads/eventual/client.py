"""Sends random writes, reads, deletions and listings of boards at all consistency levels, and records the responses.

A client is connected to several nodes and sends each request to any of them, so its session token crosses partitions.
It never resends a request, because nothing would deduplicate it. It does not wait long for a response before the next
request either. Otherwise, all clients would wait for quorums during a partition, which is when writes conflict.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack
from typing import Final

import msgspec

from quorate.errors import OutcomeUnknown, Refused
from quorate.lab.simulation.harness.state_machine_client import StateMachineClient
from quorate.lab.simulation.harness.workload import ClientWorld
from quorate.lab.simulation.workloads.eventual.fixtures import PLACES, Receipt, View, decode_view
from quorate.lab.simulation.workloads.eventual.frontend import EventualRequest
from quorate.lab.simulation.workloads.eventual.history import ALL_PLACES, EventualHistory, Outcome, RequestRecord
from quorate.lab.simulation.workloads.objects.client import CALL_TIMEOUT_S
from quorate.lab.simulation.workloads.objects.frontend import DEADLINE_S, DELETE, LIST
from quorate.objects.protocol.causal_token import contexts_of_slot, merge_contexts
from quorate.objects.protocol.slot_contexts import SlotContext
from quorate.objects.protocol.slots import key_slot
from quorate.services.objects.eventual.requests import EventualOptions, EventualResult, Replicas

CONNECTION_COUNT: Final = 3
KEY_PREFIXES: Final = (*"aaaaaaabbbcde", "{t}f", "{t}g")
"""Each prefix has one board in use. The rare ones live through many faults, and the last two share a slot."""
SESSION_END_PROBABILITY: Final = 0.005
NOT_EXECUTED_CODES: Final = frozenset({"unavailable", "session_lost", "object_error"})


class EventualClient:
    """A simulated client of eventually consistent objects. It ends if its process is killed."""

    def __init__(self, history: EventualHistory, world: ClientWorld, connections: Sequence[StateMachineClient]) -> None:
        self._history: Final = history
        self._world: Final = world
        self._connections: Final = connections
        self._last_key = history.current_key(KEY_PREFIXES[0])
        self._start_session()

    def _start_session(self) -> None:
        self._history.session_count += 1
        self._session = self._history.session_count
        self._token: tuple[SlotContext, ...] = ()

    async def step(self) -> None:
        """Send one request, or several at once for the same place of a board."""
        random, history = self._world.random, self._history
        if random.random() < SESSION_END_PROBABILITY:
            self._start_session()
        prefix, place = random.choice(KEY_PREFIXES), random.choice(PLACES)
        connection, roll = random.choice(self._connections), random.random()
        if roll < 0.02:
            await self._list(connection)
        elif roll < 0.06:  # The replica may run these as one batch.
            await asyncio.gather(*[self._use(prefix, place, connection) for _ in range(random.randrange(2, 5))])
        elif roll < 0.2:  # These conflict even without a partition.
            await asyncio.gather(*[self._use(prefix, place, each) for each in self._connections])
        elif roll < 0.28:  # A replica that misses both deltas of such a board seems to be up to date.
            key = history.current_key(f"short{len(history.boards)}-")
            await self._write(key, "items", connection)
            if random.random() < 0.7:
                await self._remove(key, "items", connection)
        elif roll < 0.42:
            await self._read(self._last_key, connection)
        elif roll < 0.48:
            await self._remove(random.choice([*history.boards]), place, connection)
        else:
            await self._use(prefix, place, connection)

    async def _use(self, prefix: str, place: str, connection: StateMachineClient) -> None:
        key, roll = self._history.current_key(prefix), self._world.random.random()
        self._last_key = key
        if roll < 0.65:
            await self._write(key, place, connection)
        elif roll < 0.9:
            await self._remove(key, place, connection)
        else:
            await self._read(key, connection)

    async def _write(self, key: str, place: str, connection: StateMachineClient) -> None:
        places = self._history.boards[key].places
        places.append(place)
        await self._call(self._new_record(key, place, len(places) - 1), connection)

    async def _remove(self, key: str, place: str, connection: StateMachineClient) -> None:
        """Clear a place, remove the outer key of a nested map, or delete the board."""
        self._last_key, roll = key, self._world.random.random()
        if roll < 0.7:
            await self._call(self._new_record(key, "/".join(place.split("/")[: 2 if roll < 0.35 else 3])), connection)
            return
        record = self._new_record(key, ALL_PLACES)
        if (result := await self._send(record, DELETE, b"", connection)) is not None:
            if result.value == b"false":
                record.executions, record.receipt = [], Receipt(View(), 0)
            elif len(record.executions) == 1:  # Otherwise, it is unknown which of them was this deletion.
                record.receipt = record.executions[0].receipt
            elif not record.executions:
                self._world.fail("deleted data", f"{record} succeeded, but no replica has deleted the board")
            self._world.coverage["boards deleted"] += result.value == b"true"

    async def _read(self, key: str, connection: StateMachineClient) -> None:
        record = self._new_record(key)
        if self._world.random.random() < 0.6:
            await self._call(record, connection)
        elif (result := await self._send(record, "", b"{}", connection)) is not None:
            view = decode_view(result.value)
            record.receipt = Receipt(view, view.marks)

    async def _call(self, record: RequestRecord, connection: StateMachineClient) -> None:
        fail = self._world.random.random() < 0.03
        arguments = msgspec.json.encode({"id": record.id, "place": record.place, "mark": record.mark, "fail": fail})
        if (result := await self._send(record, "change", arguments, connection)) is not None:
            record.receipt = msgspec.json.decode(result.value, type=Receipt)

    async def _list(self, connection: StateMachineClient) -> None:
        record, limit = self._new_record(""), self._world.random.choice([b"15", b"1000"])
        keys: list[str] = []
        has_more = True
        while has_more:
            if (result := await self._send(record, LIST, limit, connection, keys[-1] if keys else "")) is None:
                return
            page, has_more = msgspec.json.decode(result.value, type=tuple[list[str], bool])
            keys += page
        self._history.listings.append((record, keys))
        self._world.coverage["boards listed"] += len(keys)

    def _new_record(self, key: str, place: str = "", mark: int | None = None) -> RequestRecord:
        """Choose a consistency level, and record the request before it is sent, because this client may be killed."""
        random, history = self._world.random, self._history
        replicas = random.choices([*Replicas], [16, 3, 1])[0]
        has_token = random.random() < 0.5
        record = RequestRecord(
            len(history.requests), key, self._session, replicas, has_token, self._world.now_s(), place, mark
        )
        history.requests.append(record)
        if key:
            history.boards[key].requests.append(record)
        return record

    async def _send(
        self, record: RequestRecord, name: str, arguments: bytes, connection: StateMachineClient, after_key: str = ""
    ) -> EventualResult | None:
        """Send the request and record its outcome. Return the result if it succeeded."""
        world, required = self._world, self._token if record.has_token else ()
        if record.key:
            required = contexts_of_slot(required, key_slot(record.key))
        options = EventualOptions(record.replicas, required, DEADLINE_S)
        try:
            response = await connection.call(
                EventualRequest(record.id, name, record.key or after_key, arguments, options).encode()
            )
        except Refused:
            record.outcome = Outcome.NOT_EXECUTED
            return None
        except OutcomeUnknown:
            world.coverage["unknown outcomes"] += 1
            return None
        result, record.ended_s = msgspec.msgpack.decode(response, type=EventualResult), world.now_s()
        if result.problem is not None:
            world.coverage[f"problem {result.problem.code}"] += 1
            record.outcome = Outcome.NOT_EXECUTED if result.problem.code in NOT_EXECUTED_CODES else Outcome.UNKNOWN
            if result.problem.code == "session_lost":
                self._history.lost_sessions.append(
                    (record, {name for each in required for name in each.context.bounds})
                )
                self._start_session()
            return None
        record.outcome = Outcome.DONE
        if record.session == self._session:
            self._token = merge_contexts([*self._token, *result.observed])
        world.coverage[f"{'writes' if record.place else 'reads'} at level {record.replicas.value}"] += 1
        world.progress()
        return result


async def run_client(history: EventualHistory, pause_s: float, world: ClientWorld) -> None:
    """Send random requests until the workload stops. `pause_s` is the average delay between them."""
    async with AsyncExitStack() as stack:
        connections = [
            await stack.enter_async_context(StateMachineClient(world.servers, world.random, CALL_TIMEOUT_S))
            for _ in range(CONNECTION_COUNT)
        ]
        client = EventualClient(history, world, connections)
        steps = await stack.enter_async_context(asyncio.TaskGroup())
        while not world.stopping:
            await asyncio.wait([steps.create_task(client.step())], timeout=pause_s / 4)
            if world.random.random() < 0.5:  # Otherwise, the next request races the delta of this one.
                await asyncio.sleep(world.random.uniform(0, 4 * pause_s))
