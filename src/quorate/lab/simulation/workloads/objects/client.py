"""Sends random method calls, transactions and reads to objects, and checks the responses and the final state.

The production `RetryState` decides whether a request is retried, whether it keeps its id, and what its outcome is. The
client gives up after a random number of attempts. Each retry has the members of its JSON arguments in another order.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from random import Random
from typing import Final

import msgspec

from quorate.client.objects.errors import parse_problem
from quorate.client.objects.retry_state import NextStep, RetryState
from quorate.errors import OutcomeUnknown, Refused
from quorate.lab.simulation.harness.state_machine_client import StateMachineClient
from quorate.lab.simulation.harness.workload import ClientWorld
from quorate.lab.simulation.workloads.objects.checker import (
    CELL,
    CLOCK_DRIFT_FACTOR,
    FOLLOW_UP_PREFIX,
    ObjectsHistory,
    RequestRecord,
)
from quorate.lab.simulation.workloads.objects.chores import CHORE_KEYS, CHORE_LOG, chore_of
from quorate.lab.simulation.workloads.objects.deletion_checker import ARCHIVE_KEY, SCRATCH_KEY, SOURCE_KEY
from quorate.lab.simulation.workloads.objects.frontend import (
    DELETE,
    LIST,
    QUERY,
    RESUME,
    TASKS,
    Reply,
    Request,
    list_tasks,
)
from quorate.lab.simulation.workloads.objects.journals import FIRE, JOURNAL, Receipt, journal_keys, running_timer
from quorate.lab.simulation.workloads.objects.workflows.client import (
    WorkflowClient,
    find_workflow_violation,
    workflow_of,
)
from quorate.net.http1.client import ClientResponse
from quorate.objects.protocol.messages import NEWER_SCHEMA, Problem
from quorate.objects.protocol.request_id import make_request_id, request_timestamp_ms
from quorate.objects.protocol.session_token import NO_TOKEN, SessionToken
from quorate.objects.protocol.slots import PrimaryChooser
from quorate.objects.protocol.task_info import TaskPage
from quorate.services.api import ConsistencyLevel
from quorate.services.objects.execution.result import shard_failure
from quorate.services.objects.http.common import problem_response
from quorate.services.objects.routing.listing import INDEX_NOT_READY

CALL_TIMEOUT_S: Final = 3.0
"""Longer than the frontend's deadline, so that the client normally receives the frontend's own timeout error."""
HISTORY_KEY: Final = "history"
MAX_ATTEMPTS: Final = 6
RETRY_REJECTION_PROBABILITY: Final = 0.15
RETRY_DELAY_S: Final = 0.1
BACKFILL_TIMEOUT_S: Final = 30.0
TASK_TIMEOUT_S: Final = 30.0
"""The time within which all scheduled tasks must run after the last fault."""


class WorkloadClient:
    """A simulated client session that sends random requests to replicated objects and records the results.

    It ends if its process is killed.
    """

    cells: tuple[str, ...] = ("a", "b", "c", "d")
    max_transaction_cells = 3

    def __init__(self, history: ObjectsHistory, world: ClientWorld, clients: Sequence[StateMachineClient]) -> None:
        """Create the session. `clients` are usually connected to different nodes."""
        self._history: Final = history
        self._world: Final = world
        self._clients: Final = clients
        self._session_token = NO_TOKEN
        self._first_token = NO_TOKEN
        """The first index that this session saw of each shard. It becomes invalid when the shard is recovered."""
        self._seen_versions: dict[str, int] = {}
        """The newest version of each `ObjectsHistory.lineage` that this session has read or written."""
        self._clock_offset_ms = 0
        """How far the cluster's clock is ahead of this client's."""
        self._primaries: Final = PrimaryChooser(world.random, lambda slot: (slot, slot + 1))
        self._workflows: Final = WorkflowClient(history.workflows, world.random, self._write_unrecorded)
        self._last_key = self.cells[0]
        """The cell in the latest recorded response to a method call or transaction."""

    def activities(self) -> list[Callable[[], Awaitable[None]]]:
        """Return the activities from which the client chooses. The more frequent ones occur twice."""
        writes = [*2 * [self.call_method], *2 * [self.run_transaction], self.delete_or_recreate]
        return [*writes, self.use_journals, self.use_chores, self.use_workflows, self.query_cells, self.read, self.read]

    async def query_cells(self) -> None:
        """Query an index. Sizes only grow, so every cell that a recent write has taken to the minimum must appear."""
        world, history = self._world, self._history
        sizes = {key: size for record in history.requests[-100:] for key, size in record.written_versions.items()}
        field, minimum = world.random.choice([("parity", 0), ("size", world.random.choice([0, *sizes.values()]))])
        order_by, limit = world.random.choice(["key", "-key"]), world.random.choice([5, 100])
        try:
            reply = await self._send(Request(QUERY, msgspec.json.encode((field, minimum, order_by, limit))))
        except (Refused, OutcomeUnknown):
            return
        if reply.problem is not None:
            world.coverage["queries refused during a backfill"] += reply.problem.name == INDEX_NOT_READY
        elif (keys := msgspec.json.decode(reply.result)) is not None:
            required = [key for key in self.cells if sizes.get(key, -1) >= minimum]
            missing = [key for key in required if key not in keys and not history.losses.is_slot_affected(key)]
            if missing or keys != sorted({*keys}, reverse=order_by == "-key"):
                world.fail(
                    "indexes", f"the query {field} >= {minimum} by {order_by} returned {keys}, without {missing}"
                )
            world.coverage["queries"] += 1

    # --- writes --------------------------------------------------------------------------------

    def _new_request_id(self) -> str:
        """Return the id of a `RequestRecord`. If it is opaque, it is also the caller's own idempotency key."""
        return self._new_generated_id()

    def _new_generated_id(self, slot: int | None = None) -> str:
        now_ms = int(self._world.wall_clock() * 1000) + self._clock_offset_ms
        return make_request_id(max(now_ms, 0), self._world.random.getrandbits(64), slot)

    def _new_transaction_id(self, request: Request) -> str:
        """Return an id that usually names a primary slot, or no id, so that the node generates one."""
        random = self._world.random
        if (roll := random.random()) < 0.3:
            return "" if roll < 0.1 else self._new_generated_id()
        slot = self._primaries.choose(request.name, request.arguments, lambda slot: random.random() < 0.7)
        return self._new_generated_id(slot)

    async def call_method(self) -> None:
        """Call a random method on a random cell."""
        random = self._world.random
        key = random.choice(self.cells)
        method = random.choice(["touch", "touch", "touch_even", "look", *self._history.new_methods()[-1:] * 3])
        record = RequestRecord(
            self._new_request_id(), self._world.now_s(), write_keys=() if method == "look" else (key,)
        )
        arguments: dict[str, object] = {} if method == "look" else {"id": record.id}
        if method != "look" and random.random() < 0.2:
            record.follow_up_id, record.follow_up_key = FOLLOW_UP_PREFIX + record.id, random.choice(self.cells)
            arguments["then"] = {
                "id": record.follow_up_id,
                "key": record.follow_up_key,
                "after_s": random.uniform(0, 2),
            }
        reply = await self._send_with_retries(record, Request(method, msgspec.json.encode(arguments), key))
        if reply is not None and reply.problem is None:
            version = msgspec.json.decode(reply.result, type=int)
            if method == "look":
                record.read_versions = {key: version}
            else:
                record.read_versions, record.written_versions = {key: version - 1}, {key: version}
        elif reply is not None and reply.problem is not None:
            record.read_versions = {key: _versions_in_refusal(reply.problem)[key]}
            self._world.coverage["application errors"] += 1
        self._record_reply(record, reply, "calls completed")

    async def run_transaction(self) -> None:
        """Run a transaction that reads some cells and writes others."""
        random = self._world.random
        keys = random.sample(self.cells, random.randrange(1, self.max_transaction_cells + 1))
        write_count = random.randrange(0, len(keys) + 1)
        await self._touch_all(keys[write_count:], keys[:write_count])

    async def _touch_all(self, read_keys: Sequence[str], write_keys: Sequence[str]) -> None:
        random = self._world.random
        record = RequestRecord(self._new_request_id(), self._world.now_s(), write_keys=tuple(write_keys))
        reject_modulus = random.choice([1, 2, 3])
        arguments = {"id": record.id, "touch": write_keys, "see": read_keys, "refuse": reject_modulus}
        reply = await self._send_with_retries(record, Request("touch_all", msgspec.json.encode(arguments)))
        if reply is not None:
            if reply.problem is None:
                record.read_versions = msgspec.json.decode(reply.result, type=dict[str, int])
                record.written_versions = {key: record.read_versions[key] + 1 for key in write_keys}
            else:
                record.read_versions = _versions_in_refusal(reply.problem)
        self._record_reply(record, reply, "transactions completed")

    async def delete_or_recreate(self) -> None:
        """Delete a cell, or write it, which recreates it if it was deleted."""
        random, deletions = self._world.random, self._history.deletions
        record = RequestRecord(self._new_request_id(), self._world.now_s())
        arguments = msgspec.json.encode({"id": record.id})
        key = random.choice([SOURCE_KEY, SCRATCH_KEY])
        is_write = random.random() < 0.6
        if is_write:
            request = Request("touch", arguments, key)
        else:
            request = Request("bury", arguments) if key == SOURCE_KEY else Request(DELETE, b"", key)
        # Record the request before sending it, because this client may be killed.
        results = deletions.source_writes if is_write else deletions.source_deletes
        if key == SOURCE_KEY:
            results[record.id] = None
        deletions.scratch_unknown_outcomes += key == SCRATCH_KEY
        reply = await self._send_with_retries(record, request)
        deletions.scratch_unknown_outcomes -= key == SCRATCH_KEY and (reply is not None or record.was_rejected)
        if reply is None:
            if record.was_rejected:
                deletions.rejected[record.id] = None
            return
        result = msgspec.json.decode(reply.result, type=int | bool)
        if key == SOURCE_KEY:
            results[record.id] = result
        elif is_write:
            deletions.scratch_creations += result == 1
        else:
            deletions.scratch_deletions += result
        self._record_reply(record, reply, "deletion requests completed")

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
            with contextlib.suppress(Refused, OutcomeUnknown):
                level = random.choice([*ConsistencyLevel]).value
                read_reply = await self._send(
                    Request("", b"{}", key, level=level, token=self._first_token, kind=JOURNAL)
                )
                if read_reply.problem is None:
                    journals.record_read(key, _decode_log(read_reply), read_reply.revision)
            return
        record = RequestRecord(self._new_request_id(), self._world.now_s())
        arguments = {"id": record.id, "read_revision": random.random() < 0.4}
        if name == "append_in_transaction":
            request = Request(name, msgspec.json.encode({**arguments, "key": key}))
        else:
            request = Request(name, msgspec.json.encode(arguments), key, kind=JOURNAL)
        reply = await self._send_with_retries(record, request)
        if reply is not None:
            receipt = msgspec.json.decode(reply.result, type=Receipt)
            journals.record_write(key, record.id, receipt)
            journals.created_s.setdefault(key, self._world.now_s())
            self._world.coverage["journal revisions"] += receipt.revision is not None
        self._record_reply(record, reply, "journal writes")

    async def use_chores(self) -> None:
        """List some tasks, retry or cancel one of the chores among them, and schedule another."""
        random, chores, coverage = self._world.random, self._history.chores, self._world.coverage
        query = {"limit": random.choice([5, 100]), **random.choice([{}, {"state": "failed"}])}
        with contextlib.suppress(Refused, OutcomeUnknown):
            reply = await self._send(Request(LIST, msgspec.json.encode(query), kind=TASKS))
            if reply.problem is not None:
                return
            tasks = msgspec.json.decode(reply.result, type=TaskPage).tasks
            await self._workflows.change_task(tasks, self._send)
            tasks = [task for task in tasks if not workflow_of(task)]
            if tasks and (chore := chore_of(task := random.choice(tasks))) is not None:
                chores.scheduled.add(chore)
                if random.random() < 0.7:
                    reply = await self._send(Request("retry", b"", task.id, kind=TASKS))
                    coverage["dead letters retried"] += reply.problem is None and task.state == "failed"
                else:
                    chores.maybe_cancelled.add(chore)
                    if (await self._send(Request("cancel", b"", task.id, kind=TASKS))).problem is None:
                        chores.cancelled.add(chore)
                        coverage["tasks cancelled"] += 1
            await self._schedule_chore()

    async def _schedule_chore(self) -> None:
        random = self._world.random
        record = RequestRecord(self._new_request_id(), self._world.now_s())
        arguments = {"chore": record.id, "to": random.choice(CHORE_KEYS)}
        if kind := random.randrange(0, 3):
            body = msgspec.json.encode({**arguments, "kind": kind})
            request = Request("assign", body, random.choice(CHORE_KEYS), kind=CHORE_LOG)
        else:
            request = Request("assign_named", msgspec.json.encode(arguments))
        if await self._send_with_retries(record, request) is not None:
            self._history.chores.scheduled.add(record.id)

    async def use_workflows(self) -> None:
        """Start or disturb a workflow, and sometimes resume the activities that a shard recovery has paused."""
        await self._workflows.step(self._history.new_methods())
        if self._history.losses.first_indexes and self._world.random.random() < 0.2:
            with contextlib.suppress(Refused, OutcomeUnknown):
                await self._send(Request(RESUME, b"", kind=TASKS))

    async def _write_unrecorded(self, request: Request) -> Reply | None:
        return await self._send_with_retries(RequestRecord(self._new_request_id(), self._world.now_s()), request)

    async def _send_with_retries(self, record: RequestRecord, request: Request) -> Reply | None:
        """Send the request, retrying as the Python client does, and return the result or the error of the user's code.

        Return `None` otherwise. `record.was_rejected` then says whether the request certainly had no effect.
        """
        self._history.requests.append(record)
        world, random = self._world, self._world.random
        has_own_key, is_transaction = request_timestamp_ms(record.id) is None, not request.key
        retries = RetryState(is_write=True, is_transaction=is_transaction, has_own_key=has_own_key)
        request_id = record.id if has_own_key or not is_transaction else self._new_transaction_id(request)
        for attempt in range(random.randrange(1, MAX_ATTEMPTS)):
            arguments = _reorder_members(request.arguments, random) if attempt else request.arguments
            try:
                reply = await self._send_attempt(
                    msgspec.structs.replace(request, arguments=arguments, request=request_id, again=retries.is_in_doubt)
                )
            except (Refused, OutcomeUnknown) as error:
                retries.on_no_response(was_sent=isinstance(error, OutcomeUnknown))
            else:
                if reply.problem is None:
                    world.coverage["requests retried"] += attempt > 0
                    return reply
                response = problem_response(reply.problem)
                problem = parse_problem(ClientResponse(response.status, {}, response.body))
                step = retries.on_problem(problem)
                if step is NextStep.RAISE and problem.code == "object_error":
                    return reply
                world.coverage[f"problem {problem.code}"] += 1
                if step is NextStep.RAISE:
                    record.was_rejected = True
                    return None
                if problem.code == "too_old":
                    self._clock_offset_ms = problem.now_ms - int(world.wall_clock() * 1000)
                if step is NextStep.GIVE_UP:
                    break
                if step is not NextStep.RETRY:
                    world.coverage["request ids replaced"] += 1
                    request_id = self._new_transaction_id(request) if is_transaction else self._new_generated_id()
            if not request_id and retries.may_have_executed:
                break
            await asyncio.sleep(random.uniform(0, 2 * RETRY_DELAY_S))
        record.was_rejected = not retries.may_have_executed
        world.coverage["unknown outcomes"] += retries.may_have_executed
        return None

    async def _send_attempt(self, request: Request) -> Reply:
        """Send an attempt of a write. Sometimes, reject it as a node's HTTP API or a proxy would."""
        random = self._world.random
        if random.random() >= (RETRY_REJECTION_PROBABILITY if request.again else 0.01):
            return await self._send(request)
        problem = random.choice([Problem("unauthorized", "BadRequest", ""), shard_failure(0, "no leader").problem])
        return Reply(b"", problem, NO_TOKEN, None, 0)

    def _record_reply(self, record: RequestRecord, reply: Reply | None, counter: str) -> None:
        if reply is None:
            return
        record.was_rejected = reply.problem is not None
        record.ended_s = self._world.now_s()
        versions = {**record.read_versions, **record.written_versions}
        for key, version in versions.items():
            lineage = self._history.lineage(key, record.started_s)
            self._history.record_versions(record.ended_s, {lineage: version})
            self._seen_versions[lineage] = max(self._seen_versions.get(lineage, 0), version)
            self._last_key = key
        self._world.coverage[counter] += 1
        self._world.progress()

    async def _send(self, request: Request) -> Reply:
        random = self._world.random
        client = random.choice(self._clients)
        reply = msgspec.msgpack.decode(await client.call(msgspec.msgpack.encode(request)), type=Reply)
        # The Python client always tries the next node. Staying for a while keeps the requests to an isolated one.
        if reply.problem is not None and reply.problem.code in ("unavailable", "unknown") and random.random() < 0.5:
            client.switch_server()
        self._session_token = self._session_token.merge(reply.token)
        if (problem := reply.problem) is not None and request.kind == "cell":
            is_new_method = request.name in self._history.new_methods()
            is_unknown = problem.code == "not_found" and not (is_new_method and self._history.may_lose_code())
            if is_unknown or problem.code == NEWER_SCHEMA or problem.name in ("SchemaMismatchError", "ValidationError"):
                self._world.fail("rollouts", f"{request.name or 'a read'} failed with a final error: {problem.message}")
        first_indexes = dict(reply.token.indexes) | dict(self._first_token.indexes)
        self._first_token = SessionToken(0, tuple(sorted(first_indexes.items())))
        if request.level == ConsistencyLevel.SESSION.value and reply.problem is None:
            for shard, epoch_starts in self._history.losses.first_indexes.items():
                if any(0 < request.token.index_of(shard) < i <= reply.token.index_of(shard) for i in epoch_starts):
                    self._world.fail("shard recovery", f"shard {shard} accepted the old session token {request.token}")
        return reply

    # --- reads ---------------------------------------------------------------------------------

    async def read(self) -> None:
        """Read a cell at a random consistency level, and check that the result is as fresh as the level guarantees."""
        random = self._world.random
        level = random.choice([*ConsistencyLevel])
        await self._read_cell(self._last_key if level is ConsistencyLevel.SESSION else random.choice(self.cells), level)

    async def _read_cell(self, key: str, level: ConsistencyLevel) -> None:
        random, world, history = self._world.random, self._world, self._history
        max_age_ms = random.choice([0, 50, 500, 5000])
        started_s = world.now_s()
        request = Request("look", b"{}", key, level=level.value, max_age_ms=max_age_ms, token=self._session_token)
        try:
            reply = await self._send(request)
        except (Refused, OutcomeUnknown):
            return
        if reply.problem is not None:
            return
        version = msgspec.json.decode(reply.result, type=int)
        if history.losses.is_affected_after(CELL, key, started_s):
            return
        lineage = history.lineage(key, started_s)
        min_versions = {
            ConsistencyLevel.STRONG: history.latest_observed_version(lineage, started_s),
            ConsistencyLevel.EVENTUAL: 0,
        }
        min_versions[ConsistencyLevel.SESSION] = self._seen_versions.get(lineage, 0)
        min_versions[ConsistencyLevel.BOUNDED] = history.latest_observed_version(
            lineage, started_s - CLOCK_DRIFT_FACTOR * max_age_ms / 1000
        )
        if version < min_versions[level]:
            text = (
                f"a read of {key} at {started_s:.6f} s returned version {version}, expected at least "
                f"{min_versions[level]}"
            )
            world.fail(f"{level.value} read", text)
        if reply.age_ms is not None and version < history.latest_observed_version(
            lineage, started_s - CLOCK_DRIFT_FACTOR * reply.age_ms / 1000
        ):
            world.fail(
                "read staleness", f"version {version} of {key} is older than its reported age of {reply.age_ms} ms"
            )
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
    async with (
        StateMachineClient(world.servers, world.random, CALL_TIMEOUT_S) as first,
        StateMachineClient(world.servers, world.random, CALL_TIMEOUT_S) as second,
    ):
        client = client_type(history, world, (first, second))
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
    async with StateMachineClient(world.servers, world.random, CALL_TIMEOUT_S) as client:
        while True:
            logs = {key: await read_log(client, key) for key in cells}
            journals = {key: await _read_object(client, JOURNAL, key) for key in history.journals.keys}
            journals = {
                key: read_reply
                for key, read_reply in journals.items()
                if not history.journals.is_excused(key, _decode_log(read_reply), history.losses)
            }
            timers = [running_timer(_decode_log(read_reply)) for read_reply in journals.values()]
            pending = [*history.pending_follow_ups(logs), *[f"the timer of {request}" for request in timers if request]]
            if not pending:
                break
            if world.now_s() > deadline_s:
                world.fail("tasks", f"scheduled tasks never ran: {', '.join(pending)}")
                return
            await asyncio.sleep(RETRY_DELAY_S)
        for key, read_reply in journals.items():
            entries = _decode_log(read_reply)
            history.journals.record_read(key, entries, read_reply.revision)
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
        if found := await find_workflow_violation(history.workflows, history.losses, partial(call_until_done, client)):
            world.fail(*found)


async def _check_indexes(client: StateMachineClient, world: ClientWorld, sizes: dict[str, int]) -> None:
    """Check that every index becomes ready, and then orders the cells as their logs do."""
    for field, modulus in (("size", 1 << 62), ("parity", 2)):
        order_by = world.random.choice([field, f"-{field}"])
        try:
            async with asyncio.timeout(BACKFILL_TIMEOUT_S):
                reply = await call_until_done(client, Request(QUERY, msgspec.json.encode((field, 0, order_by, 5))))
        except TimeoutError:
            world.fail("indexes", f"the index of {field} never became ready")
            return
        scanned = sorted([(size % modulus, key) for key, size in sizes.items() if size], reverse=order_by != field)
        keys = msgspec.json.decode(reply.result)
        if keys is not None and [key for key in keys if key in sizes] != [key for _, key in scanned]:
            world.fail("indexes", f"a query by {order_by} returned {keys}, but a full scan finds {scanned}")


async def _check_deletions(client: StateMachineClient, world: ClientWorld) -> None:
    history, keys = get_history(world), (ARCHIVE_KEY, SOURCE_KEY, SCRATCH_KEY)
    deletions, losses = history.deletions, history.losses
    if any(map(losses.is_slot_affected, keys)) or any(map(losses.excuses, deletions.source_deletes)):
        return
    for text in deletions.violations(*[await read_log(client, key) for key in keys]):
        world.fail("deletions", text)
        return


async def _check_chores(client: StateMachineClient, world: ClientWorld) -> None:
    """Retry the chores until none is left, and then check which of them have run."""
    deadline_s = 2 * world.now_s() + TASK_TIMEOUT_S
    while tasks := [task for task in await list_tasks(partial(call_until_done, client)) if chore_of(task) is not None]:
        if world.now_s() > deadline_s:
            world.fail("tasks", f"retried tasks never ran: {', '.join(task.id for task in tasks)}")
            return
        for task in tasks:
            with contextlib.suppress(Refused, OutcomeUnknown):
                await client.call(msgspec.msgpack.encode(Request("retry", b"", task.id, kind=TASKS)))
        await asyncio.sleep(RETRY_DELAY_S)
    done = [chore for key in CHORE_KEYS for chore in _decode_log(await _read_object(client, CHORE_LOG, key))]
    history = get_history(world)
    for check, text in history.chores.violations(done, history.losses.excuses):
        world.fail(check, text)
        return


def _reorder_members(arguments: bytes, random: Random) -> bytes:
    """Return the same JSON value with another order and formatting. A deletion has no arguments."""
    if not arguments:
        return arguments
    members = [*msgspec.json.decode(arguments, type=dict[str, object]).items()]
    random.shuffle(members)
    return msgspec.json.format(msgspec.json.encode(dict(members)), indent=random.choice([-1, 0, 1]))


def _versions_in_refusal(problem: Problem) -> dict[str, int]:
    """Return the cell versions that a `Refusal` reports."""
    return msgspec.convert(msgspec.json.decode(problem.details)["arguments"][0], dict[str, int])


def _decode_log(read_reply: Reply) -> list[str]:
    """Return the log of a cell or journal from the response to a read."""
    fields = msgspec.json.decode(read_reply.result, type=dict[str, list[str] | int])
    return next(value for value in fields.values() if isinstance(value, list))


async def read_log(client: StateMachineClient, key: str) -> list[str]:
    return _decode_log(await _read_object(client, "cell", key))


async def _read_object(client: StateMachineClient, kind: str, key: str) -> Reply:
    """Read an object's state with strong consistency, retrying until it succeeds."""
    return await call_until_done(client, Request("", b"{}", key, level=ConsistencyLevel.STRONG.value, kind=kind))


async def call_until_done(client: StateMachineClient, request: Request) -> Reply:
    while True:
        try:
            reply = msgspec.msgpack.decode(await client.call(msgspec.msgpack.encode(request)), type=Reply)
        except (Refused, OutcomeUnknown):
            await asyncio.sleep(RETRY_DELAY_S)
            continue
        if reply.problem is None:
            return reply
        await asyncio.sleep(RETRY_DELAY_S)


def get_history(world: ClientWorld) -> ObjectsHistory:
    """Return the history that all clients of the run share, creating it on first use."""
    history = world.shared.setdefault(HISTORY_KEY, ObjectsHistory())
    assert isinstance(history, ObjectsHistory)
    return history
