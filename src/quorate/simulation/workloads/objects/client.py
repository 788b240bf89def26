"""Sends random method calls, transactions and reads to objects, and checks the responses and the final state.

The production `AsyncObjects` sends and retries the requests, and decides what their outcomes are.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final

import msgspec

from quorate.errors import InvalidCommand, ObjectError, OutcomeUnknown, QuorateError, Refused
from quorate.net.http1.client import ClientResponse
from quorate.services.api import ConsistencyLevel
from quorate.simulation.harness.workload import ClientWorld
from quorate.simulation.workloads.objects.checker import (
    CELL,
    CLOCK_DRIFT_FACTOR,
    FOLLOW_UP_PREFIX,
    ObjectsHistory,
    RequestRecord,
)
from quorate.simulation.workloads.objects.chores import CHORE_KEYS, ChoreLog, assign_named, chore_of
from quorate.simulation.workloads.objects.deletion_checker import ARCHIVE_KEY, SCRATCH_KEY, SOURCE_KEY
from quorate.simulation.workloads.objects.fixtures import LOG_FIELD, Cell, FollowUp, bury, touch_all
from quorate.simulation.workloads.objects.journals import (
    FIRE,
    Journal,
    append_in_transaction,
    journal_keys,
    running_timer,
)
from quorate.simulation.workloads.objects.proxy import OWN_KEY_PREFIX, UnreliableProxy
from quorate.simulation.workloads.objects.releases import load_release
from quorate.simulation.workloads.objects.transport import RETRY_DELAY_S, SimulatedObjects, connect, until_done
from quorate.simulation.workloads.objects.workflows.client import (
    WorkflowClient,
    find_workflow_violation,
    workflow_of,
)

TIMEOUTS_S: Final = (2.0, 2.0, 5.0)
"""The choices for a client's timeout. They are short, so that many faults leave outcomes unknown."""
HISTORY_KEY: Final = "history"
BACKFILL_TIMEOUT_S: Final = 30.0
TASK_TIMEOUT_S: Final = 30.0
"""The time within which all scheduled tasks must run after the last fault."""


class WorkloadClient:
    """A simulated client session that sends random requests to replicated objects and records the results.

    It ends if its process is killed.
    """

    cells: tuple[str, ...] = ("a", "b", "c", "d")
    max_transaction_cells = 3
    own_key_probability = 0.0

    def __init__(self, history: ObjectsHistory, world: ClientWorld, objects: SimulatedObjects) -> None:
        self._history: Final = history
        self._world: Final = world
        self._objects: Final = objects
        self._seen_versions: dict[str, int] = {}
        """The newest version of each `ObjectsHistory.lineage` that this session has read or written."""
        self._workflows: Final = WorkflowClient(history.workflows, world.random, objects, self._write_unrecorded)
        self._last_key = self.cells[0]
        """The cell in the latest recorded response to a method call or transaction."""

    def activities(self) -> list[Callable[[], Awaitable[None]]]:
        """Return the activities from which the client chooses. The more frequent ones occur twice."""
        writes = [*2 * [self.call_method], *2 * [self.run_transaction], self.delete_or_recreate, self.retry_failed]
        if self._history.migrated_cell()._quorate_version > 1:
            writes.append(self.call_with_version)
        return [*writes, self.use_journals, self.use_chores, self.use_workflows, self.query_cells, self.read, self.read]

    async def query_cells(self) -> None:
        """Query an index. Sizes only grow, so every cell that a recent write has taken to the minimum must appear."""
        world, history = self._world, self._history
        sizes = {key: size for record in history.requests[-100:] for key, size in record.written_versions.items()}
        field, minimum = world.random.choice([("parity", 0), ("size", world.random.choice([0, *sizes.values()]))])
        order_by, limit = world.random.choice(["key", "-key"]), world.random.choice([5, 100])
        try:
            keys = [*await self._objects.keys(Cell, {f"{field}.gte": minimum, "order_by": order_by, "limit": limit})]
        except QuorateError:  # Some releases have no index of the parity.
            return
        required = [key for key in self.cells if sizes.get(key, -1) >= minimum]
        missing = [key for key in required if key not in keys and not history.losses.is_slot_affected(key)]
        if missing or keys != sorted({*keys}, reverse=order_by == "-key"):
            world.fail("indexes", f"the query {field} >= {minimum} by {order_by} returned {keys}, without {missing}")
        world.coverage["queries"] += 1

    # --- writes --------------------------------------------------------------------------------

    def _new_record(self, write_keys: Sequence[str] = (), *, has_own_key: bool = False) -> RequestRecord:
        """Record a request before it is sent. An id with `OWN_KEY_PREFIX` is also its idempotency key."""
        world = self._world
        has_own_key |= world.random.random() < self.own_key_probability
        world.coverage["opaque ids"] += has_own_key
        request_id = f"{OWN_KEY_PREFIX if has_own_key else 'request-'}{world.random.getrandbits(64):016x}"
        record = RequestRecord(request_id, world.now_s(), write_keys=tuple(write_keys))
        self._history.requests.append(record)
        return record

    async def call_method(self) -> None:
        """Call a random method on a random cell."""
        random = self._world.random
        key = random.choice(self.cells)
        name = random.choice(["touch", "touch", "touch_even", "look", *self._history.new_methods()[-1:] * 3])
        record = self._new_record(() if name == "look" else (key,))
        arguments: list[object] = [] if name == "look" else [record.id]
        if name != "look" and random.random() < 0.2:
            record.follow_up_id, record.follow_up_key = FOLLOW_UP_PREFIX + record.id, random.choice(self.cells)
            arguments.append(FollowUp(record.follow_up_id, record.follow_up_key, random.uniform(0, 2)))
        method = getattr(self._history.served_code().object_types[CELL].cls, name)
        if (version := await self._write(record, self._objects.call, method, key, *arguments)) is not None:
            if name == "look":
                record.read_versions = {key: version}
            else:
                record.read_versions, record.written_versions = {key: version - 1}, {key: version}
        self._record_reply(record, "calls completed")

    async def call_with_version(self) -> None:
        """Send a request as a client of the first or the newest release. Only code of its version may run it."""
        random = self._world.random
        code, key = random.choice([load_release(()), self._history.served_code()]), random.choice(self.cells)
        cell, record = code.object_types[CELL], self._new_record([key])
        call = partial(self._objects.call, cell.cls.touch_versioned)
        run = partial(self._objects.run, code.transactions["run_versioned"].run)
        if (result := await self._write(record, random.choice([call, run]), key, record.id)) is not None:
            record.read_versions, record.written_versions = {key: result[0] - 1}, {key: result[0]}
            if result[1] != cell.version:
                self._world.fail("rollouts", f"version {result[1]} ran {record.id} for a client of {cell.version}")
        self._record_reply(record, "calls with versions")

    async def run_transaction(self) -> None:
        """Run a transaction that reads some cells and writes others."""
        random = self._world.random
        keys = random.sample(self.cells, random.randrange(1, self.max_transaction_cells + 1))
        write_count = random.randrange(0, len(keys) + 1)
        await self._touch_all(keys[write_count:], keys[:write_count])

    async def _touch_all(self, read_keys: Sequence[str], write_keys: Sequence[str]) -> None:
        record, modulus = self._new_record(write_keys), self._world.random.choice([1, 2, 3])
        versions = await self._write(record, self._objects.run, touch_all, record.id, read_keys, write_keys, modulus)
        if versions is not None:
            record.read_versions, record.written_versions = versions, {key: versions[key] + 1 for key in write_keys}
        self._record_reply(record, "transactions completed")

    async def retry_failed(self) -> None:
        """Send a request that is often refused. Change one of its cells, and send it again with `retry_failed`."""
        random = self._world.random
        keys = random.sample(self.cells, random.choice([1, 2]))
        record = self._new_record(keys, has_own_key=True)
        send: Callable[..., Awaitable[Any]] = partial(self._objects.run, touch_all, record.id, [], keys, 2)
        if len(keys) == 1:
            method = self._history.served_code().object_types[CELL].cls.touch_even
            send = partial(self._objects.call, method, keys[0], record.id)
        with contextlib.suppress(QuorateError):
            await send(idempotency_key=record.id)
        await self._touch_all([], keys[:1])
        send = partial(send, retry_failed=True)
        if random.random() < 0.3:
            await asyncio.gather(*[send(idempotency_key=record.id) for _ in range(2)], return_exceptions=True)
        # The result of this last request is final, whatever became of the earlier ones.
        if (result := await self._write(record, send)) is not None:
            record.read_versions = {keys[0]: result - 1} if len(keys) == 1 else result
            record.written_versions = {key: version + 1 for key, version in record.read_versions.items()}
        self._record_reply(record, "requests with retry_failed")

    async def delete_or_recreate(self) -> None:
        """Delete a cell, or write it, which recreates it if it was deleted."""
        random, deletions = self._world.random, self._history.deletions
        record = self._new_record()
        key = random.choice([SOURCE_KEY, SCRATCH_KEY])
        is_write = random.random() < 0.6
        # Record the request before sending it, because this client may be killed.
        results = deletions.source_writes if is_write else deletions.source_deletes
        if key == SOURCE_KEY:
            results[record.id] = None
        deletions.scratch_unknown_outcomes += key == SCRATCH_KEY
        if is_write:
            result = await self._write(record, self._objects.call, Cell.touch, key, record.id)
        elif key == SOURCE_KEY:
            result = await self._write(record, self._objects.run, bury, record.id)
        else:
            result = await self._write(record, self._objects.delete_existing, Cell, key)
        deletions.scratch_unknown_outcomes -= key == SCRATCH_KEY and (result is not None or record.was_rejected)
        if result is None:
            if record.was_rejected:
                deletions.rejected[record.id] = None
            return
        if key == SOURCE_KEY:
            results[record.id] = result
        elif is_write:
            deletions.scratch_creations += result == 1
        else:
            deletions.scratch_deletions += result
        self._record_reply(record, "deletion requests completed")

    async def use_journals(self) -> None:
        """Send a burst of concurrent requests, which the leader batches and pipelines."""
        keys = journal_keys(self._world.now_s())
        await asyncio.gather(*[self._use_journal(keys) for _ in range(self._world.random.randrange(2, 8))])

    async def _use_journal(self, keys: Sequence[str]) -> None:
        random, journals = self._world.random, self._history.journals
        key = random.choice(keys)
        journals.keys[key] = None
        await asyncio.sleep(random.choice([0.0, random.uniform(0, 0.05)]))
        name = random.choice(["append", "append", "start_timer", "cancel_timer", "append_in_transaction", "get"])
        if name == "get":
            with contextlib.suppress(QuorateError):
                level: Any = random.choice([*ConsistencyLevel]).value
                max_age_s = 0 if level == "bounded" else None
                journal = await self._objects.get(Journal, key, consistency=level, max_age=max_age_s)
                journals.record_read(key, journal.log, journal.revision)
            return
        record = self._new_record()
        arguments = key, record.id, random.random() < 0.4
        if name == "append_in_transaction":
            receipt = await self._write(record, self._objects.run, append_in_transaction, *arguments)
        else:
            receipt = await self._write(record, self._objects.call, getattr(Journal, name), *arguments)
        if receipt is not None:
            journals.record_write(key, record.id, receipt)
            journals.created_s.setdefault(key, self._world.now_s())
            self._world.coverage["journal revisions"] += receipt.revision is not None
        self._record_reply(record, "journal writes")

    async def use_chores(self) -> None:
        """List some tasks, retry or cancel one of the chores among them, and schedule another."""
        random, chores, coverage = self._world.random, self._history.chores, self._world.coverage
        query = {"limit": random.choice([5, 100]), **random.choice([{}, {"state": "failed"}])}
        with contextlib.suppress(QuorateError):
            tasks = await self._objects.first_tasks(query)
            await self._workflows.change_task(tasks)
            tasks = [task for task in tasks if not workflow_of(task)]
            if tasks and (chore := chore_of(task := random.choice(tasks))) is not None:
                chores.scheduled.add(chore)
                if random.random() < 0.7:
                    existed = await self._objects.retry_task(task.id)
                    coverage["dead letters retried"] += existed and task.state == "failed"
                else:
                    chores.maybe_cancelled.add(chore)
                    if await self._objects.cancel_task(task.id):
                        chores.cancelled.add(chore)
                        coverage["tasks cancelled"] += 1
            await self._schedule_chore()

    async def _schedule_chore(self) -> None:
        random = self._world.random
        record = self._new_record()
        key, to = random.choices(CHORE_KEYS, k=2)
        if kind := random.randrange(0, 3):
            await self._write(record, self._objects.call, ChoreLog.assign, key, record.id, to, kind)
        else:
            await self._write(record, self._objects.run, assign_named, record.id, to)
        if record.ended_s is not None:
            self._history.chores.scheduled.add(record.id)

    async def use_workflows(self) -> None:
        """Start or disturb a workflow, and sometimes resume the activities that a shard recovery has paused."""
        await self._workflows.step(self._history.served_code())
        if self._history.losses.first_indexes and self._world.random.random() < 0.2:
            self._history.workflows.resume_activities()

    async def _write_unrecorded(self, send: Callable[..., Awaitable[object]], *arguments: object) -> bool:
        await self._write(record := self._new_record(), send, *arguments)
        return record.ended_s is not None

    async def _write(self, record: RequestRecord, send: Callable[..., Awaitable[Any]], *arguments: object) -> Any:
        """Call a method of the client, and return its result, or None after an error.

        `record.ended_s` then says whether the user's code has responded, and `record.was_rejected` whether the request
        certainly had no effect.
        """
        world, own_key = self._world, record.id if record.id.startswith(OWN_KEY_PREFIX) else None
        try:
            result = await send(*arguments, idempotency_key=own_key)
        except ObjectError as refusal:
            record.ended_s, record.was_rejected, record.read_versions = world.now_s(), True, refusal.args[0]
            world.coverage["application errors"] += 1
        except OutcomeUnknown:
            world.coverage["unknown outcomes"] += 1
        except QuorateError:
            record.was_rejected = True
        else:
            record.ended_s = world.now_s()
            return result
        return None

    def _record_reply(self, record: RequestRecord, counter: str) -> None:
        if record.ended_s is None:
            return
        versions = {**record.read_versions, **record.written_versions}
        for key, version in versions.items():
            lineage = self._history.lineage(key, record.started_s)
            self._history.record_versions(record.ended_s, {lineage: version})
            self._seen_versions[lineage] = max(self._seen_versions.get(lineage, 0), version)
            self._last_key = key
        self._world.coverage[counter] += 1
        self._world.progress()

    # --- reads ---------------------------------------------------------------------------------

    async def read(self) -> None:
        """Read a cell at a random consistency level, and check that the result is as fresh as the level guarantees."""
        random = self._world.random
        level = random.choice([*ConsistencyLevel])
        await self._read_cell(self._last_key if level is ConsistencyLevel.SESSION else random.choice(self.cells), level)

    async def _read_cell(self, key: str, level: ConsistencyLevel) -> None:
        random, world, history = self._world.random, self._world, self._history
        max_age_ms = random.choice([0, 50, 500, 5000])
        # A session covers the responses that precede the read, and not those of the client's concurrent requests.
        started_s, seen_versions = world.now_s(), self._seen_versions.copy()
        try:
            max_age_s = max_age_ms / 1000 if level is ConsistencyLevel.BOUNDED else None
            response = await self._objects.get_response(Cell, key, level.value, max_age_s)
        except QuorateError:
            return
        version = len(_decode_log(response))
        if history.losses.is_affected_after(CELL, key, started_s):
            return
        lineage = history.lineage(key, started_s)
        min_versions = {
            ConsistencyLevel.STRONG: history.latest_observed_version(lineage, started_s),
            ConsistencyLevel.EVENTUAL: 0,
        }
        min_versions[ConsistencyLevel.SESSION] = seen_versions.get(lineage, 0)
        min_versions[ConsistencyLevel.BOUNDED] = history.latest_observed_version(
            lineage, started_s - CLOCK_DRIFT_FACTOR * max_age_ms / 1000
        )
        if version < min_versions[level]:
            text = (
                f"a read of {key} at {started_s:.6f} s returned version {version}, expected at least "
                f"{min_versions[level]}"
            )
            world.fail(f"{level.value} read", text)
        age_s = float(response.headers["quorate-consistency"].partition("age=")[2] or "inf")
        if version < history.latest_observed_version(lineage, started_s - CLOCK_DRIFT_FACTOR * age_s):
            world.fail("read staleness", f"version {version} of {key} is older than its reported age of {age_s} s")
        self._seen_versions[lineage] = max(self._seen_versions.get(lineage, 0), version)
        history.record_versions(world.now_s(), {lineage: version})
        if level is ConsistencyLevel.STRONG:
            history.requests.append(
                RequestRecord(f"read-{len(history.requests)}", started_s, world.now_s(), {key: version})
            )
        world.coverage[f"{level.value} reads"] += 1
        world.progress()


async def run_client(client_type: type[WorkloadClient], pause_s: float, world: ClientWorld) -> None:
    """Run random activities until the workload stops. `pause_s` is the average delay between them."""
    history = get_history(world)
    async with connect(world, UnreliableProxy(world, history), timeout=world.random.choice(TIMEOUTS_S)) as objects:
        client = client_type(history, world, objects)
        while not world.stopping:
            await world.random.choice(client.activities())()
            if world.random.random() < 0.5:
                # Pause only half of the time, so that the next request can reach a node that has not applied this
                # client's last write yet.
                await asyncio.sleep(world.random.uniform(0, 4 * pause_s))


async def check_final_state(cells: Sequence[str], world: ClientWorld) -> None:
    """Wait for all scheduled tasks after the faults have ended, then check the stored state against all responses."""
    history = get_history(world)
    # The leader's clock determines when tasks are due. A reboot resets it, so it may be behind by the length of the
    # run.
    deadline_s = 2 * world.now_s() + TASK_TIMEOUT_S
    async with connect(world) as client:
        while True:
            logs = {key: await read_log(client, key) for key in cells}
            journals = {key: await until_done(partial(client.get, Journal, key)) for key in history.journals.keys}
            journals = {
                key: journal
                for key, journal in journals.items()
                if not history.journals.is_excused(key, journal.log, history.losses)
            }
            timers = [running_timer(journal.log) for journal in journals.values()]
            pending = [*history.pending_follow_ups(logs), *[f"the timer of {request}" for request in timers if request]]
            if not pending:
                break
            if world.now_s() > deadline_s:
                world.fail("tasks", f"scheduled tasks never ran: {', '.join(pending)}")
                return
            await asyncio.sleep(RETRY_DELAY_S)
        for key, journal in journals.items():
            entries = journal.log
            history.journals.record_read(key, entries, journal.revision)
            history.journals.forget_recovery_revisions(history.losses)
            world.coverage["journal timers fired"] += sum(entry.startswith(FIRE) for entry in entries)
            for check, text in history.journals.violations(key, entries):
                world.fail(check, text)
                return
        for check, text in history.violations(logs):
            world.fail(check, text)
            return
        await _check_indexes(client, world, {key: len(log) for key, log in logs.items()})
        await _check_deletions(client, world)
        await _check_chores(client, world)
        if found := await find_workflow_violation(history.workflows, history.losses, client):
            world.fail(*found)


async def _check_indexes(client: SimulatedObjects, world: ClientWorld, sizes: dict[str, int]) -> None:
    """Check that every index becomes ready, and then orders the cells as their logs do."""
    for field, modulus in (("size", 1 << 62), ("parity", 2)):
        order_by = world.random.choice([field, f"-{field}"])
        try:
            async with asyncio.timeout(BACKFILL_TIMEOUT_S):
                keys = await until_done(partial(client.keys, Cell, {"order_by": order_by, "limit": 5}))
        except InvalidCommand:
            if field == "size":
                raise
            continue  # This release has no index of the parity.
        except TimeoutError:
            world.fail("indexes", f"the index of {field} never became ready")
            return
        scanned = sorted([(size % modulus, key) for key, size in sizes.items() if size], reverse=order_by != field)
        if [key for key in keys if key in sizes] != [key for _, key in scanned]:
            world.fail("indexes", f"a query by {order_by} returned {keys}, but a full scan finds {scanned}")


async def _check_deletions(client: SimulatedObjects, world: ClientWorld) -> None:
    history, keys = get_history(world), (ARCHIVE_KEY, SOURCE_KEY, SCRATCH_KEY)
    deletions, losses = history.deletions, history.losses
    if any(map(losses.is_slot_affected, keys)) or any(map(losses.excuses, deletions.source_deletes)):
        return
    for text in deletions.violations(*[await read_log(client, key) for key in keys]):
        world.fail("deletions", text)
        return


async def _check_chores(client: SimulatedObjects, world: ClientWorld) -> None:
    """Retry the chores until none is left, and then check which of them have run."""
    deadline_s = 2 * world.now_s() + TASK_TIMEOUT_S
    while tasks := [task for task in await until_done(client.all_tasks) if chore_of(task) is not None]:
        if world.now_s() > deadline_s:
            world.fail("tasks", f"retried tasks never ran: {', '.join(task.id for task in tasks)}")
            return
        for task in tasks:
            with contextlib.suppress(Refused, OutcomeUnknown):
                await client.retry_task(task.id)
        await asyncio.sleep(RETRY_DELAY_S)
    done = [chore for key in CHORE_KEYS for chore in (await until_done(partial(client.get, ChoreLog, key))).log]
    history = get_history(world)
    for check, text in history.chores.violations(done, history.losses.excuses):
        world.fail(check, text)
        return


def _decode_log(response: ClientResponse) -> list[str]:
    """Return the log of a cell, whatever the responding node's release calls it."""
    fields: dict[str, list[str]] = msgspec.json.decode(response.body)
    return next(value for name, value in fields.items() if name.startswith(LOG_FIELD))


async def read_log(client: SimulatedObjects, key: str) -> list[str]:
    """Read the log of a cell with strong consistency, retrying until it succeeds."""
    return _decode_log(await until_done(partial(client.get_response, Cell, key)))


def get_history(world: ClientWorld) -> ObjectsHistory:
    """Return the history that all clients of the run share, creating it on first use."""
    history = world.shared.setdefault(HISTORY_KEY, ObjectsHistory())
    assert isinstance(history, ObjectsHistory)
    return history
