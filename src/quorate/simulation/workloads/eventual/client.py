"""Sends random writes, reads, deletions and listings of boards at all consistency levels, and records the responses.

Most clients send each request over any of a proxy's routes, so that their session tokens cross partitions. A client
does not wait long for a response before the next request. Otherwise, all clients would wait for quorums during a
partition, which is when writes conflict.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from contextvars import ContextVar
from http import HTTPStatus
from typing import Final

from quorate.client.objects.node_pool import EventualConsistency
from quorate.errors import ObjectError, QuorateError, SessionLost, Unavailable
from quorate.net.http1.client import ClientResponse
from quorate.objects.protocol.causal_token import parse_client_token
from quorate.services.objects.eventual.requests import Replicas
from quorate.simulation.harness.workload import ClientWorld
from quorate.simulation.workloads.eventual.fixtures import PLACES, Board, Receipt, View, decode_view
from quorate.simulation.workloads.eventual.history import ALL_PLACES, EventualHistory, Outcome, RequestRecord
from quorate.simulation.workloads.objects.transport import (
    ROUTE,
    ROUTE_COUNT,
    HttpRequest,
    Proxy,
    connect,
)

TIMEOUT_S: Final = 3.0
KEY_PREFIXES: Final = (*"aaaaaaabbbcde", "{t}f", "{t}g")
"""Each prefix has one board in use. The rare ones live through many faults, and the last two share a slot."""
SESSION_END_PROBABILITY: Final = 0.005
_CURRENT_RECORD: Final = ContextVar[RequestRecord]("record")


class _SessionProxy(Proxy):
    """A proxy that records the tokens of the sessions that nodes report as lost."""

    stay_probability = 0.99
    """Writes conflict and reads are stale on an isolated node, although it refuses every retry that needs a quorum."""

    def __init__(self, world: ClientWorld, history: EventualHistory) -> None:
        super().__init__(world)
        self._history: Final = history

    def on_response(self, request: HttpRequest, response: ClientResponse) -> None:
        super().on_response(request, response)
        if response.status == HTTPStatus.GONE:
            contexts = parse_client_token(request.headers["quorate-token"]).contexts
            replica_ids = {name for each in contexts for name in each.context.bounds}
            self._history.lost_sessions.append((_CURRENT_RECORD.get(), replica_ids))


class EventualClient:
    """A simulated client of eventually consistent objects. It ends if its process is killed."""

    def __init__(self, history: EventualHistory, world: ClientWorld) -> None:
        self._history: Final = history
        self._world: Final = world
        self._default_level: Final[EventualConsistency] = "session" if world.random.random() < 0.5 else "one"
        """Decides whether requests at the levels `quorum` and `all` have a token."""
        self.objects: Final = connect(
            world, _SessionProxy(world, history), timeout=TIMEOUT_S, eventual_consistency=self._default_level
        )
        self._last_key = history.current_key(KEY_PREFIXES[0])
        self._start_session()

    def _start_session(self) -> None:
        self._history.session_count += 1
        self._session = self._history.session_count

    async def step(self) -> None:
        """Send one request, or several at once for the same place of a board."""
        random, history = self._world.random, self._history
        prefix, place = random.choice(KEY_PREFIXES), random.choice(PLACES)
        route, roll = random.randrange(ROUTE_COUNT), random.random()
        ROUTE.set(route)
        if roll < 0.01:
            await self._list()
        elif roll < 0.06:  # The replica may run these as one batch.
            await asyncio.gather(*[self._use(prefix, place, route) for _ in range(random.randrange(2, 5))])
        elif roll < 0.2:  # These conflict even without a partition.
            await asyncio.gather(*[self._use(prefix, place, each) for each in range(ROUTE_COUNT)])
        elif roll < 0.28:  # A replica that misses both deltas of such a board seems to be up to date.
            key = history.current_key(f"short{len(history.boards)}-")
            await self._write(key, "items")
            if random.random() < 0.7:
                await self._remove(key, "items")
        elif roll < 0.42:
            await self._read(self._last_key)
        elif roll < 0.48:
            await self._remove(random.choice([*history.boards]), place)
        else:
            await self._use(prefix, place, route)

    async def _use(self, prefix: str, place: str, route: int) -> None:
        ROUTE.set(route)
        key, roll = self._history.current_key(prefix), self._world.random.random()
        self._last_key = key
        if roll < 0.65:
            await self._write(key, place)
        elif roll < 0.9:
            await self._remove(key, place)
        else:
            await self._read(key)

    async def _write(self, key: str, place: str) -> None:
        places = self._history.boards[key].places
        places.append(place)
        await self._call(self._new_record(key, place, len(places) - 1))

    async def _remove(self, key: str, place: str) -> None:
        """Clear a place, remove the outer key of a nested map, or delete the board."""
        self._last_key, roll = key, self._world.random.random()
        if roll < 0.7:
            await self._call(self._new_record(key, "/".join(place.split("/")[: 2 if roll < 0.35 else 3])))
            return
        record = self._new_record(key, ALL_PLACES)
        if (existed := await self._send(record, self.objects.delete_existing(Board, key, _level(record)))) is not None:
            if not existed:
                record.executions, record.receipt = [], Receipt(View(), 0)
            elif len(record.executions) == 1:  # Otherwise, it is unknown which of them was this deletion.
                record.receipt = record.executions[0].receipt
            elif not record.executions:
                self._world.fail("deleted data", f"{record} succeeded, but no replica has deleted the board")
            self._world.coverage["boards deleted"] += existed

    async def _read(self, key: str) -> None:
        record = self._new_record(key)
        if self._world.random.random() < 0.6:
            await self._call(record)
        elif (response := await self._send(record, self.objects.get_response(Board, key, _level(record)))) is not None:
            view = decode_view(response.body)
            record.receipt = Receipt(view, view.marks)

    async def _call(self, record: RequestRecord) -> None:
        fail = self._world.random.random() < 0.03
        arguments = record.key, record.id, record.place, record.mark, fail
        record.receipt = await self._send(record, self.objects.call_with(_level(record), Board.change, *arguments))

    async def _list(self) -> None:
        record, limit = self._new_record(""), self._world.random.choice([15, 1000])
        if (keys := await self._send(record, self.objects.keys(Board, {"limit": limit}, _level(record)))) is not None:
            record.has_token &= record.session == self._session  # Otherwise, the later pages had a new session's token.
            self._history.listings.append((record, [*keys]))
            self._world.coverage["boards listed"] += len(keys)

    def _new_record(self, key: str, place: str = "", mark: int | None = None) -> RequestRecord:
        """Choose a consistency level, and record the request before it is sent, because this client may be killed."""
        random, history = self._world.random, self._history
        replicas = random.choices([*Replicas], [16, 3, 1] if place or not key else [12, 7, 1])[0]
        has_token = random.random() < 0.5 if replicas is Replicas.ONE else self._default_level == "session"
        record = RequestRecord(
            len(history.requests), key, self._session, replicas, has_token, self._world.now_s(), place, mark
        )
        history.requests.append(record)
        if key:
            history.boards[key].requests.append(record)
        return record

    async def _send[T](self, record: RequestRecord, request: Awaitable[T]) -> T | None:
        """Send the request and record its outcome. Return the result if it succeeded."""
        world = self._world
        _CURRENT_RECORD.set(record)
        try:
            result = await request
        except (Unavailable, SessionLost, ObjectError) as error:
            record.outcome, record.ended_s = Outcome.NOT_EXECUTED, world.now_s()
            if isinstance(error, SessionLost):
                self._start_session()
            return None
        except QuorateError:
            world.coverage["unknown outcomes"] += 1
            return None
        record.outcome, record.ended_s = Outcome.DONE, world.now_s()
        world.coverage[f"{'writes' if record.place else 'reads'} at level {record.replicas.value}"] += 1
        world.progress()
        return result


def _level(record: RequestRecord) -> EventualConsistency:
    return "session" if record.replicas is Replicas.ONE and record.has_token else record.replicas.value


async def run_client(history: EventualHistory, pause_s: float, world: ClientWorld) -> None:
    """Send random requests until the workload stops. `pause_s` is the average delay between them."""
    while not world.stopping:
        client = EventualClient(history, world)
        async with client.objects, asyncio.TaskGroup() as steps:
            while not world.stopping and world.random.random() >= SESSION_END_PROBABILITY:
                await asyncio.wait([steps.create_task(client.step())], timeout=pause_s / 4)
                if world.random.random() < 0.5:  # Otherwise, the next request races the delta of this one.
                    await asyncio.sleep(world.random.uniform(0, 4 * pause_s))
