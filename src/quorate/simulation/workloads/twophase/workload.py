"""Runs the production transaction manager on the etcd service, with three modeled databases and two decision logs.

Each transaction inserts its own row into some of the databases, and may only read others. The plan's faults rarely hit
the milliseconds between two steps of a commit, so each application adds faults to its own requests. After recovery, the
checks are:

- "atomicity": A transaction's row is in all of its databases, or in none.
- "reported outcome": The row exists if the manager reported a commit, and does not if it reported an abort.
- "unfinished transactions": No prepared branch, record, marker or owner key remains.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass, field
from typing import Any, Final

from quorate.client.async_client import AsyncClient
from quorate.client.etcd import errors as etcd_errors
from quorate.client.twophase.manager import AsyncTransactionManager
from quorate.client.twophase.protocol import Outcome
from quorate.errors import OutcomeUnknown, Refused
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.simulation.harness.cluster import client_host
from quorate.simulation.harness.workload import ClientWorld, Scenario, Workload
from quorate.simulation.workloads.key_probes import probe_etcd
from quorate.simulation.workloads.twophase.database import Database, ModelParticipant

DATABASES: Final = ("stock", "payments", "orders")
LOGS: Final = ("shop", "billing")
TTL_S: Final = 2.0
TIMEOUT_S: Final = 3.0
MAX_DELAY_S: Final = 5.0
"""The longest pause or delay. It is enough for a lease to expire, and for recovery and cleanup to follow."""
RECOVERY_TIMEOUT_S: Final = 30.0
MAX_TASKS: Final = 12
"""Limits the concurrent transactions and recoveries of one application."""
LOG_WRITES: Final = ("try_commit", "try_abort", "delete_commits")
STEPS: Final = (
    *("begin", "prepare", "commit", "rollback"),
    *("list_prepared", "commit_prepared", "rollback_prepared", "list_committed", "forget"),
    *LOG_WRITES,
    "other requests",
)
MESSAGE_FAULTS: Final = ("requests lost", "requests late", "requests slow", "responses lost", "responses slow")
"""A late request takes effect after its caller has received an error."""
REQUIRED_COVERAGE: Final = (
    *(f"{kind} {outcome}" for kind in ("one-phase", "two-phase") for outcome in Outcome),
    *(f"{target} {fault}" for target in ("cluster", "database") for fault in MESSAGE_FAULTS),
    *(f"{fault} at {step}" for fault in ("pause", "crash") for step in STEPS),
    *(f"cancelled and {outcome}" for outcome in Outcome),
    "recovery by the owner: commit",
    "recovery by the owner: rollback after an abort request",
    "recovery by another manager: commit",
    "recovery by another manager: rollback after an abort request",
    "recovery by another manager: rollback without an owner key",
    "recovery of a finished branch",
    "branches hidden",
    "constraints violated",
    "databases crashed",
    "failovers that undo a commit",
    "failovers that undo a rollback",
    "commits with read-only branches",
    "commits with only read-only branches",
)


@dataclass(slots=True)
class Transaction:
    """What an application asked for, and what the manager told it through exceptions and `outcome`."""

    row: str
    databases: list[str]
    """The databases into which it inserts its row."""
    branch_count: int
    id: str = ""
    reports: list[Outcome] = field(default_factory=list)


class TwoPhaseClients:
    """The databases and the transactions of one run, and its final checks."""

    def __init__(self, workload: Workload) -> None:
        self.workload = workload
        self.databases = {
            name: Database(name, lambda: workload.simulation.now_s, is_mariadb=name == "payments") for name in DATABASES
        }
        self.transactions: list[Transaction] = []
        self.abort_requests: set[str] = set()
        """The transactions for which a manager has requested an abort record."""
        self.last_arrival_s = 0.0
        """The time by which all late requests have reached the databases, and no standby lags."""

    def scenario(self) -> Scenario:
        return Scenario(self._run_client, self._recover_and_check, probe=probe_etcd)

    async def _run_client(self, world: ClientWorld) -> None:
        while not world.stopping:
            async with _connect(world) as client:
                await Application(self, world, client).run()

    async def _recover_and_check(self, world: ClientWorld) -> None:
        await asyncio.sleep(max(self.last_arrival_s - world.now_s(), 0) * 1.1)  # The clock may run fast.
        for database in self.databases.values():
            database.restart()
        remains = ["the cluster did not respond"]
        participants: dict[str, Any] = {name: ModelParticipant(each) for name, each in self.databases.items()}
        deadline_s = world.now_s() + RECOVERY_TIMEOUT_S
        async with _connect(world, RECOVERY_TIMEOUT_S) as client:
            while remains and world.now_s() < deadline_s:
                with suppress(Refused):
                    for name in LOGS:
                        manager = AsyncTransactionManager(client, name, **participants)
                        await manager.recover()
                        await manager.close()
                    remains = await self._list_remains(client)
                self._check_transactions(world)
                await asyncio.sleep(1 if remains else 0)
        if remains:
            world.fail("unfinished transactions", f"after {RECOVERY_TIMEOUT_S:g} s of recovery: {', '.join(remains)}")
        for each in self.transactions:
            if each.id:
                outcome = each.reports[0] if each.reports else "unreported"
                world.coverage[f"{'one' if each.branch_count == 1 else 'two'}-phase {outcome}"] += 1
                if outcome is Outcome.COMMITTED and each.branch_count > max(len(each.databases), 1):
                    world.coverage[f"commits with {'' if each.databases else 'only '}read-only branches"] += 1

    async def _list_remains(self, client: AsyncClient) -> list[str]:
        keys = [entry.key async for entry in client.scan("quorate/twophase/")]
        return [
            *(f"key {key}" for key in keys if key.split("/")[-2] not in ("logs", "participants")),
            *(f"branch {xid}" for database in self.databases.values() for xid in database.prepared),
            *(f"marker {xid}" for database in self.databases.values() for xid in sorted(database.markers)),
        ]

    def _check_transactions(self, world: ClientWorld) -> None:
        prepared = {row for database in self.databases.values() for rows in database.prepared.values() for row in rows}
        finished = [
            (each, [name for name in each.databases if each.row in self.databases[name].rows])
            for each in self.transactions
            if each.databases and each.row not in prepared
        ]
        for each, committed in finished:
            if committed not in ([], each.databases):
                world.fail("atomicity", f"{each.id} used {each.databases}, but committed only in {committed}")
        for each, committed in finished:
            if (wrong := Outcome.ABORTED if committed else Outcome.COMMITTED) in each.reports:
                world.fail("reported outcome", f"{each.id} was reported as {wrong}, but committed in {committed}")


class Application:
    """A process with one manager, which runs transactions and extra rounds of recovery."""

    def __init__(self, shared: TwoPhaseClients, world: ClientWorld, client: AsyncClient) -> None:
        self._shared, self._world, self._random = shared, world, world.random
        self._faults = RequestFaults(shared, world)
        self._faults.intercept(client)
        # A manager that lacks a database must leave the records that name it.
        self._names = self._random.sample(DATABASES, self._random.choice((2, 3, 3, 3)))
        self._own_ids: set[str] = set()
        participants: dict[str, Any] = {
            name: FaultyParticipant(shared.databases[name], self._faults, self._own_ids) for name in self._names
        }
        log = LOGS[world.number % 4 == 3]
        self._manager = AsyncTransactionManager(client, log, timeout=TIMEOUT_S, ttl=TTL_S, **participants)

    async def run(self) -> None:
        world, random, plan = self._world, self._random, self._shared.workload.plan
        end_s = world.now_s() + random.uniform(5, 60)
        running: list[asyncio.Task[None]] = []
        async with asyncio.TaskGroup() as tasks:
            while not world.stopping and world.now_s() < end_s:
                running = [task for task in running if not task.done()]
                if len(running) < MAX_TASKS:
                    running.append(tasks.create_task(self._recover() if random.random() < 0.15 else self._transact()))
                    if self._faults.occurs(0.15):  # A second cancellation does not wait for the commit.
                        first_s = random.uniform(0.002, 0.01)
                        for delay_s in random.choice(([first_s], [first_s, first_s + 0.001])):
                            asyncio.get_running_loop().call_later(delay_s, running[-1].cancel)
                await asyncio.sleep(random.uniform(0, 2) * plan.clients / plan.operations_per_s)
        await self._manager.close()

    async def _recover(self) -> None:
        with suppress(Refused):
            await self._manager.recover()

    async def _transact(self) -> None:
        world, random, tx = self._world, self._random, None
        names = random.sample(self._names, random.choice((1, 2, 2, 2, len(self._names))))
        written = [name for name in names if random.random() < 0.85]
        record = Transaction(f"row {len(self._shared.transactions)}", written, len(names))
        self._shared.transactions.append(record)
        try:
            async with self._manager.begin() as tx:
                record.id = tx.id
                self._own_ids.add(tx.id)
                for name in names:
                    rows = await tx[name]
                    if name not in written:
                        continue
                    rows.append(record.row)
                    if self._faults.occurs(0.03):
                        rows.append(record.row)
                        world.coverage["constraints violated"] += 1
                    if self._faults.occurs(0.02):
                        raise Refused("the application gives up")
        except Refused:
            record.reports.append(Outcome.ABORTED)
        except OutcomeUnknown:
            record.reports.append(Outcome.UNKNOWN)
        except asyncio.CancelledError:
            world.coverage[f"cancelled and {tx.outcome if tx else 'not begun'}"] += 1
        else:
            record.reports.append(Outcome.COMMITTED)
            world.progress()
        if tx is not None:
            assert tx.outcome is not None
            record.reports.append(tx.outcome)


class RequestFaults:
    """Loses and delays the requests and responses of one application, and pauses or kills it before or after one."""

    def __init__(self, shared: TwoPhaseClients, world: ClientWorld) -> None:
        self.shared, self.world, self._random = shared, world, world.random
        self._workload = shared.workload
        self._rate = self._random.choice((0.01, 0.03, 0.06))
        self._target_step = ""
        """The step of the next pause or crash. Choosing it in advance gives rare steps as many as frequent ones."""
        self._next_target_s = world.now_s() + self._random.uniform(0, MAX_DELAY_S)

    def occurs(self, probability: float) -> bool:
        plan = self._workload.plan
        return bool(plan.faults) and self.world.now_s() < plan.duration_s and self._random.random() < probability

    def intercept(self, client: AsyncClient) -> None:
        """Add faults to the client's etcd transactions, below its retries."""
        etcd = client._context.etcd
        send = etcd.txn
        isolated: set[object] = set()  # These tasks get no further response, so they cannot learn their decision.

        async def txn(request: pb.TxnRequest) -> pb.TxnResponse:
            async def send_late(delay_s: float) -> None:
                await asyncio.sleep(delay_s)
                with suppress(etcd_errors.EtcdClientError):
                    await send(request)

            def postpone(delay_s: float) -> None:
                Context().run(client._context.tasks.spawn, send_late(delay_s))  # It has no deadline of the caller.

            if asyncio.current_task() in isolated:
                raise etcd_errors.Unavailable("no response")
            step = "other requests"
            for operation in request.success:
                if "/commits/" in (key := operation.request_put.key.decode()):
                    step = "try_commit"
                elif "/aborts/" in key:
                    step = "try_abort"
                    self.shared.abort_requests.add(key.rpartition("/")[2])
                elif operation.HasField("request_delete_range"):
                    step = "delete_commits"
            if step == "try_commit" and self.occurs(0.2):
                isolated.add(asyncio.current_task())
            return await self.exchange("cluster", step, lambda: send(request), postpone)

        etcd.txn = txn  # type: ignore[method-assign]

    async def exchange[R](
        self, target: str, step: str, send: Callable[[], Awaitable[R]], postpone: Callable[[float], None]
    ) -> R:
        """Return the response of `send`, unless a fault intervenes. `postpone` sends the request after a delay."""
        random, fault = self._random, ""
        if self.occurs(0.4 if step in LOG_WRITES else self._rate):
            fault = random.choice(MESSAGE_FAULTS)
            self.world.coverage[f"{target} {fault}"] += 1
        delay_s = random.uniform(0, random.choice((0.02, MAX_DELAY_S, MAX_DELAY_S)))
        await self._interrupt(step)
        if fault == "requests slow":
            await asyncio.sleep(delay_s)
        if fault == "requests late":
            postpone(delay_s)
        elif fault != "requests lost":
            response = await send()
            await self._interrupt(step)
            if fault.startswith("responses"):
                await asyncio.sleep(delay_s)
            if fault != "responses lost":
                return response
        raise (etcd_errors.OutcomeUnknown if target == "cluster" else ConnectionError)("no response")

    async def _interrupt(self, step: str) -> None:
        world, random = self.world, self._random
        if world.now_s() >= self._next_target_s:
            self._target_step, self._next_target_s = random.choice(STEPS), world.now_s() + random.uniform(3, 12)
        if step != self._target_step or not self.occurs(0.4):
            return
        self._target_step, fault = "", random.choice(("pause", "crash"))
        world.coverage[f"{fault} at {step}"] += 1
        if fault == "pause":
            await world.block(random.uniform(TTL_S, MAX_DELAY_S))
        else:
            self._workload.simulation.after(0, self._crash)  # A machine cannot be killed while it runs.
            await asyncio.Future()

    def _crash(self) -> None:
        assert self._workload.world is not None
        if restart := self._workload.world.crash_client(client_host(self.world.number)):
            self._workload.simulation.after(self._random.uniform(0, 1), restart)


class FaultyParticipant(ModelParticipant):
    """Reaches a database through `RequestFaults`, crashes it, stalls its standby, and counts the kinds of recovery."""

    def __init__(self, database: Database, faults: RequestFaults, own_ids: set[str]) -> None:
        super().__init__(database)
        self._faults, self._shared, self._world = faults, faults.shared, faults.world
        self._own_ids = own_ids

    async def send[R](self, step: str, operation: Callable[[], R]) -> R:
        world, database = self._world, self.database

        def execute() -> R:
            if self._faults.occurs(0.002):
                database.restart(world.random.uniform(0, 1))
                world.coverage["databases crashed"] += 1
            if database.clock() < database.down_until_s:
                raise ConnectionError("the database is down")
            is_second_phase = step.startswith(("commit", "rollback"))
            if not (database.is_mariadb or database.standby) and self._faults.occurs(
                0.02 if is_second_phase else 0.001
            ):
                database.stall_standby()
                self._schedule(world.random.uniform(0, MAX_DELAY_S), self._resume_standby)
            return operation()

        async def send() -> R:
            await asyncio.sleep(world.random.uniform(0, 0.003))
            return execute()

        def execute_late() -> None:
            with suppress(OSError, Refused):
                execute()

        return await self._faults.exchange(
            "database", step, send, lambda delay_s: self._schedule(delay_s, execute_late)
        )

    def _schedule(self, delay_s: float, event: Callable[[], None]) -> None:
        """Run an event in the database, even if the application has crashed by then."""
        self._shared.workload.simulation.after(delay_s, event)
        self._shared.last_arrival_s = max(self._shared.last_arrival_s, self._world.now_s() + delay_s)

    def _resume_standby(self) -> None:
        database = self.database
        prepared, markers = database.prepared, database.markers
        database.resume_standby(promote=self._world.random.random() < 0.7)
        for xid in sorted(database.prepared.keys() - prepared.keys()):
            self._world.coverage[f"failovers that undo a {'commit' if xid in markers else 'rollback'}"] += 1

    def recover(self, xid: str, *, commit: bool) -> None:
        transaction, coverage = xid.partition(".")[0], self._world.coverage
        if xid not in self.database.prepared:
            coverage["recovery of a finished branch"] += 1
        elif commit and self.database.is_mariadb and self._faults.occurs(0.3):
            self.database.hidden.add(xid)
            coverage["branches hidden"] += 1
        else:
            manager = "the owner" if transaction in self._own_ids else "another manager"
            reason = "after an abort request" if transaction in self._shared.abort_requests else "without an owner key"
            coverage[f"recovery by {manager}: {'commit' if commit else f'rollback {reason}'}"] += 1
            super().recover(xid, commit=commit)


def _connect(world: ClientWorld, timeout_s: float = TIMEOUT_S) -> AsyncClient:
    return AsyncClient(
        world.servers, name=world.name, random=world.random, wall_clock=world.wall_clock, timeout=timeout_s
    )
