"""The public API of the transaction manager, for blocking and asyncio code."""

from __future__ import annotations

import asyncio
import inspect
import os
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final, Self, cast

from quorate.client.async_client import DEFAULT_TTL_S, AsyncClient
from quorate.client.concurrency.portal import Portal
from quorate.client.concurrency.sync_wrapper import SyncWrapper
from quorate.client.etcd.client import limit_calls
from quorate.client.sync_client import Client
from quorate.client.twophase.calls import ThreadCalls, call_directly, run_blocking, with_timeout
from quorate.client.twophase.in_doubt import InDoubt, raise_failures, survey
from quorate.client.twophase.participant import Branch, Participant
from quorate.client.twophase.protocol import (
    LAST_CALL_S,
    PARTICIPANT_NAME,
    Call,
    Coordinator,
    Decision,
    DecisionWriter,
    Member,
    Outcome,
    branch_id,
    describe,
)
from quorate.client.twophase.runtime import LOG, Runtime
from quorate.client.twophase.users import Tasks, Threads, Users
from quorate.common.duration import Duration, to_seconds
from quorate.errors import ClientClosed

if TYPE_CHECKING:
    from sqlalchemy import Engine
    from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
    from sqlalchemy.orm import Session

DEFAULT_TIMEOUT_S: Final = 10.0
CALL_TIMEOUT_S: Final = 10.0
"""How long recovery waits for one call of a participant."""
ASYNC_MARGIN_S: Final = 3.0
"""An asyncio transaction gives a participant this long beyond the deadline. A SQL branch gives up earlier by itself."""
MAX_DURATION_S: Final = 86_400
MAX_FLUSHES: Final = 100
"""`Session.commit` has the same limit."""


class _Deadline:
    """The end of a transaction's time."""

    def __init__(self, timeout_s: float, clock: Callable[[], float]) -> None:
        self.timeout_s: Final = timeout_s
        self._clock = clock
        self._end_s = clock() + timeout_s

    def remaining_s(self) -> float:
        return max(self._end_s - self._clock(), 0)


class _TransactionBase:
    """Starts the branches of a transaction when the application first uses them, and ends them with its block."""

    def __init__(
        self, runtime: Runtime, coordinator: Coordinator, members: Sequence[Member], deadline: _Deadline, users: Users
    ) -> None:
        self._runtime = runtime
        self._coordinator = coordinator
        self._members = {member.name: member for member in members}
        self._deadline = deadline
        self._users = users
        users.add_handle(self)
        self._enlisting = asyncio.Lock()
        self._has_left_block = False
        self._is_open = True
        """Whether the application may use the transaction. Its hooks still may during the final flush."""
        self._is_deciding = True
        self._abort_reason = ""
        """Set once an error has promised an abort, because the application may catch that error."""

    @property
    def id(self) -> str:
        """The id under which the transaction appears in logs, in the databases and in `quorate twophase list`."""
        return self._coordinator.id

    @property
    def outcome(self) -> Outcome | None:
        """The outcome, or None inside the block. Use it after a cancellation or Ctrl-C, which do not report it."""
        if not self._has_left_block:
            return None
        return Outcome.UNKNOWN if self._is_deciding else self._coordinator.outcome

    def _check_open(self) -> None:
        if not self._is_open:
            raise RuntimeError("the transaction has ended: use it only inside its `with` block")

    def _check_idle(self) -> None:
        if self._enlisting.locked() or any(branch._is_busy() for branch, _ in self._coordinator.branches.values()):
            raise self._coordinator.aborted("another task was still using it at the end of its block")

    def _check_users_finished(self) -> None:
        if user := self._users.find_unfinished():
            raise self._coordinator.aborted(f"{user} had not finished with it: wait for that inside the `with` block")

    def _remaining_s(self) -> float:
        if not (remaining_s := self._deadline.remaining_s()) or self._abort_reason:
            reason = self._abort_reason or f"it exceeded its timeout of {self._deadline.timeout_s:g} s"
            raise self._coordinator.aborted(reason)
        return remaining_s

    def _hand_out[S](self, branch: Branch, handle: S) -> S:
        if branch._has_own_resource:
            self._users.add_handle(handle)
        self._users.record_use()
        return handle

    def _call_for_begin(self, call: Call) -> Call:
        return call

    async def _enlist(self, name: str) -> Branch:
        self._check_open()
        if name not in self._members:
            raise KeyError(f"there is no participant {name!r}; expected one of: {', '.join(self._members)}")
        if name not in self._coordinator.branches:
            _, participant, call = self._members[name]
            remaining_s = self._remaining_s()
            try:
                branch = await self._call_for_begin(call)(participant.begin, branch_id(self.id, name), remaining_s)
            except Exception as error:
                self._check_open()
                self._abort_reason = f"{name} could not begin: {describe(error)}"
                raise self._coordinator.aborted(self._abort_reason) from error
            if not self._is_open:  # Another task has left the block.
                try:
                    await call(branch.rollback)
                finally:
                    await call(branch.close)
                self._check_open()
            branch._on_use = self._users.record_use
            self._coordinator.branches[name] = branch, call
        return self._coordinator.branches[name][0]

    async def _flush(self) -> None:
        """Flush until no session has changes, because the hooks of one can change the objects of any other."""
        for _ in range(MAX_FLUSHES):
            has_flushed = False
            for name, (branch, call) in [*self._coordinator.branches.items()]:
                try:
                    if branch._has_changes():
                        has_flushed = True
                        await call(branch._flush)
                except Exception as error:
                    raise self._coordinator.aborted(f"{name} could not prepare: {describe(error)}") from error
            if not has_flushed:
                return
        raise self._coordinator.aborted(f"its sessions still had changes after {MAX_FLUSHES} flushes")

    async def _end(self, *, commit: bool) -> None:
        self._has_left_block = True
        try:
            try:
                self._runtime.committing.add(self.id)
                if commit:
                    self._check_idle()
                    self._check_users_finished()
                    await self._flush()
                    self._check_idle()
                    self._is_open = False
                    self._remaining_s()
                    await self._coordinator.decide()
            finally:
                self._is_open = self._is_deciding = False
                for branch, _ in self._coordinator.branches.values():
                    await branch._wait_until_idle()
                await self._coordinator.finish()
        finally:
            self._runtime.committing.discard(self.id)
            for name, error in self._coordinator.failures.items():
                message = "transaction %s is %s, but %s failed and may need recovery, which is automatic: %s"
                LOG.warning(message, self.id, self.outcome, name, describe(error))


class GlobalTransaction(_TransactionBase):
    """A transaction across several participants, for one thread. Create it with `TransactionManager.begin`."""

    def __getitem__(self, name: str) -> Any:
        """Return this transaction's SQLAlchemy `Connection` to a database, or another participant's `Branch.resource`.

        A call of the connection's `commit`, `rollback` or `close` raises `RuntimeError`, and aborts the transaction.

        Raises:
            KeyError: The manager has no such participant.
            TransactionAborted: The participant is unavailable, or the timeout has expired.
        """
        branch = run_blocking(self._enlist(name))
        return self._hand_out(branch, branch.resource)

    def session(self, name: str, factory: Callable[..., Session] | None = None) -> Session:
        """Return this transaction's ORM session for a database. The end of the block flushes and closes it.

        Its objects keep their loaded attributes afterwards. Its `before_commit` and `after_commit` events never run.

        Args:
            name: The participant.
            factory: Creates the session on the first call, for example your `sessionmaker`.

        Raises:
            KeyError: The manager has no such participant.
            TransactionAborted: The participant is unavailable, or the timeout has expired.
        """
        branch = run_blocking(self._enlist(name))
        return self._hand_out(branch, _open_session(branch, factory))


class AsyncGlobalTransaction(_TransactionBase):
    """A transaction across several participants, for asyncio code. Create it with `AsyncTransactionManager.begin`."""

    async def __getitem__(self, name: str) -> Any:
        """Return an `AsyncConnection` or a `Branch.resource`, as in `stock = await tx["stock"]`.

        See `GlobalTransaction.__getitem__`.
        """
        branch = await self._enlist_shielded(name)
        return self._hand_out(branch, branch.resource)

    async def session(self, name: str, factory: Callable[..., AsyncSession] | None = None) -> AsyncSession:
        """Return this transaction's `AsyncSession` for a database. See `GlobalTransaction.session`."""
        branch = await self._enlist_shielded(name)
        return self._hand_out(branch, _open_session(branch, factory))

    def _call_for_begin(self, call: Call) -> Call:
        return with_timeout(call, self._deadline.remaining_s)

    async def _enlist_shielded(self, name: str) -> Branch:
        """Start a branch in its own task, because a repeated cancellation could leak its connection."""

        async def enlist() -> Branch:
            async with self._enlisting:
                return await self._enlist(name)

        task = self._runtime.spawn_step(enlist())
        await asyncio.wait([task])
        return task.result()


class AsyncTransactionManager:
    """Commits transactions atomically across databases, for asyncio code. See `TransactionManager`.

    Example:
        ```python
        async with AsyncTransactionManager(client, "shop", stock=stock_engine, payments=payments_engine) as manager:
            async with manager.begin() as tx:
                stock, payments = await tx["stock"], await tx["payments"]
                await stock.execute(take_item)
                await payments.execute(debit_wallet)
        ```
    """

    def __init__(
        self,
        client: AsyncClient,
        name: str,
        /,
        *,
        timeout: Duration = DEFAULT_TIMEOUT_S,
        ttl: Duration = DEFAULT_TTL_S,
        tolerate_outage: bool = False,
        **participants: AsyncEngine | Participant,
    ) -> None:
        """Create a manager without connecting yet. The arguments are those of `TransactionManager`."""
        if not isinstance(client, AsyncClient):
            raise TypeError(f"expected an AsyncClient, not {type(client).__name__}; see also TransactionManager")
        self._timeout_s = _check_duration("timeout", timeout)
        self._tolerate_outage = tolerate_outage
        self._participants = Participants(participants, is_async=True)
        self._runtime = Runtime(client._context, name, self._participants.for_recovery, _check_duration("ttl", ttl))

    async def open(self) -> None:
        """Check the participants and start recovery. `async with` and the first transaction also do this.

        Raises:
            CannotStart: A participant cannot work, or is the wrong database.
            Unavailable: The cluster or a participant could not be reached, and `tolerate_outage` is false.
        """
        await self._runtime.start(tolerate_outage=self._tolerate_outage)

    @asynccontextmanager
    async def begin(self, *, timeout: Duration | None = None) -> AsyncIterator[AsyncGlobalTransaction]:
        """Run an `async with` block as a transaction. See `TransactionManager.begin`.

        A cancellation inside the block aborts the transaction. One during the commit waits for the commit, whose
        result is then in `outcome`. After a second cancellation, the commit continues in the background.
        """
        timeout_s = self._timeout_s if timeout is None else _check_duration("timeout", timeout)
        deadline = _Deadline(timeout_s, asyncio.get_running_loop().time)
        runtime, owner = self._runtime, await self._runtime.open(timeout_s)
        members = [
            each._replace(call=with_timeout(each.call, lambda: deadline.remaining_s() + ASYNC_MARGIN_S))
            for each in self._participants.for_transactions
        ]
        coordinator, tasks = (
            Coordinator(runtime.next_transaction_id(owner), _BoundedWriter(owner.log, deadline)),
            Tasks(),
        )
        transaction = AsyncGlobalTransaction(runtime, coordinator, members, deadline, tasks)
        commit = False
        try:
            yield transaction
            commit = True
        finally:
            tasks.block_tasks.add(asyncio.current_task())
            task = runtime.spawn_step(transaction._end(commit=commit))
            try:
                await asyncio.wait([task])
            except asyncio.CancelledError:
                await asyncio.wait([task])
                raise
            task.result()

    async def recover(self) -> None:
        """Run one round of recovery now. See `TransactionManager.recover`."""
        raise_failures(await self._runtime.recover_once())

    async def in_doubt(self) -> list[InDoubt]:
        """Return the unfinished transactions. See `TransactionManager.in_doubt`."""
        return await _list_in_doubt(self._runtime)

    async def close(self) -> None:
        """Wait for the commits in progress, and stop recovery. The client and the engines stay open."""
        try:
            if self._runtime.steps:
                await asyncio.wait(self._runtime.steps)
        finally:
            await self._runtime.close()
            await self._participants.close()

    async def __aenter__(self) -> Self:
        try:
            await self.open()
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.close()


class TransactionManager(SyncWrapper[Runtime]):
    """Commits transactions atomically across databases, with two-phase commit and the decisions in the cluster.

    In the background, it finishes the transactions that any process with the same `name` has left in doubt. It gives
    no isolation across databases: a reader can see one commit before another. See Gray and Lamport, "Consensus on
    Transaction Commit".

    Create one manager for each process. It is thread-safe, and a forked child starts its own recovery on first use.

    Example:
        ```python
        manager = TransactionManager(client, "shop", stock=stock_engine, payments=payments_engine)
        with manager.begin() as tx:
            tx["stock"].execute(take_item)
            tx["payments"].execute(debit_wallet)
        ```
    """

    def __init__(
        self,
        client: Client,
        name: str,
        /,
        *,
        timeout: Duration = DEFAULT_TIMEOUT_S,
        ttl: Duration = DEFAULT_TTL_S,
        tolerate_outage: bool = False,
        **participants: Engine | Participant,
    ) -> None:
        """Check the participants and start recovery.

        Args:
            client: A client of the Quorate or etcd cluster that stores the decisions.
            name: Identifies the decision log. Managers with the same name recover each other's transactions.
            timeout: Seconds that a transaction may take, including its waits for locks, connections and servers.
            ttl: Seconds until other managers roll back this process's undecided transactions if it stops responding.
            tolerate_outage: Whether to start even if a connection to the cluster or a participant fails, as a web
                server's workers should. The error is then logged, and `begin` repeats the checks until they pass.
            **participants: SQLAlchemy engines, on which `create_table` has run, or `Participant`s. Each name has up to
                24 lowercase letters, digits and underscores, and stays bound to the first database that had it.

        Raises:
            CannotStart: A participant cannot work, or is the wrong database.
            Unavailable: The cluster or a participant could not be reached.
            Refused: The cluster denied access, or its quota is full.
            TypeError: The client or a participant is for asyncio, or of another type.
            ValueError: A name or a duration is invalid.
        """
        if not isinstance(client, Client):
            raise TypeError(f"expected a Client, not {type(client).__name__}; see also AsyncTransactionManager")
        self._client = client
        self._name = name
        self._timeout_s = _check_duration("timeout", timeout)
        self._ttl_s = _check_duration("ttl", ttl)
        self._participants = Participants(participants, is_async=False)
        super().__init__(*self._recreate())
        try:
            self._portal.run(self._wrapped.start(tolerate_outage=tolerate_outage))
        except BaseException:
            self.close()
            raise

    def _recreate(self) -> tuple[Runtime, Portal]:
        portal = self._client._current_portal
        return Runtime(self._client._wrapped._context, self._name, self._participants.for_recovery, self._ttl_s), portal

    @contextmanager
    def begin(self, *, timeout: Duration | None = None) -> Iterator[GlobalTransaction]:
        """Run a `with` block as a transaction, which commits in every participant that it uses, or in none.

        If the statement ends without an exception, the transaction has committed. A participant that fails after the
        decision commits later, through recovery. An exception in the block aborts the transaction, and propagates.

        Args:
            timeout: Replaces the manager's timeout, in seconds.

        Raises:
            Refused: The transaction could not begin, usually because the cluster is `Unavailable`.
            TransactionAborted: The transaction was rolled back. `__cause__` is the participant's error, if any.
            OutcomeUnknown: The transaction commits everywhere or nowhere, but this process could not learn which.
        """
        timeout_s = self._timeout_s if timeout is None else _check_duration("timeout", timeout)
        portal, runtime, pid = self._current_portal, self._wrapped, os.getpid()
        deadline = _Deadline(timeout_s, time.monotonic)
        owner = runtime.live_owner() or portal.run(runtime.open(timeout_s))
        writer = _BlockingWriter(_BoundedWriter(owner.log, deadline), portal)
        coordinator, members = (
            Coordinator(runtime.next_transaction_id(owner), writer),
            self._participants.for_transactions,
        )
        transaction = GlobalTransaction(runtime, coordinator, members, deadline, Threads())
        commit = False
        try:
            yield transaction
            commit = True
        finally:
            if os.getpid() == pid:
                run_blocking(transaction._end(commit=commit))
            elif commit:
                raise RuntimeError("this process was forked inside a transaction, which only its parent can commit")

    def recover(self) -> None:
        """Run one round of recovery now. The manager also does this every second.

        An undecided transaction remains while its process has a lease, or until this manager has seen it for `ttl`.

        Raises:
            Unavailable: The cluster or a participant failed. The other participants were still recovered.
            CannotStart: A participant can no longer work, or has become another database.
        """
        raise_failures(self._current_portal.run(self._wrapped.recover_once()))

    def in_doubt(self) -> list[InDoubt]:
        """Return the unfinished transactions of all processes, the oldest first, including those that just commit.

        Raises:
            Unavailable: The cluster or a participant could not be reached.
        """
        return self._current_portal.run(_list_in_doubt(self._wrapped))

    def close(self) -> None:
        """Stop recovery, and abort the undecided two-phase commits. The client and the engines stay open."""
        with suppress(ClientClosed):
            self._current_portal.run_cleanup(self._wrapped.close())
        run_blocking(self._participants.close())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()


class _BoundedWriter:
    """Writes a transaction's decisions, and waits for the cluster until shortly after its deadline."""

    def __init__(self, log: DecisionWriter, deadline: _Deadline) -> None:
        self._log = log
        self._deadline = deadline

    async def try_commit(self, transaction: str, participants: Sequence[str]) -> Decision:
        with limit_calls(self._deadline.remaining_s() + LAST_CALL_S):
            return await self._log.try_commit(transaction, participants)

    async def try_abort(self, transaction: str) -> Decision:
        with limit_calls(self._deadline.remaining_s() + LAST_CALL_S):
            return await self._log.try_abort(transaction)


class _BlockingWriter:
    """Writes decisions on the client's event loop, for a coordinator that runs in the application's thread."""

    def __init__(self, log: DecisionWriter, portal: Portal) -> None:
        self._log = log
        self._portal = portal

    async def try_commit(self, transaction: str, participants: Sequence[str]) -> Decision:
        return self._portal.run(self._log.try_commit(transaction, participants))

    async def try_abort(self, transaction: str) -> Decision:
        return self._portal.run_cleanup(self._log.try_abort(transaction))


class Participants:
    """Checks a manager's participants, wraps its engines, and chooses how transactions and recovery call each one."""

    def __init__(self, participants: Mapping[str, object], *, is_async: bool, only_recovers: bool = False) -> None:
        if not participants:
            raise ValueError("expected participants as keyword arguments, such as stock=stock_engine")
        self._only_recovers = only_recovers
        self._closers: list[Callable[[], Awaitable[None]]] = []
        self.for_transactions = [self._create_member(name, value, is_async) for name, value in participants.items()]
        self.for_recovery = [
            member._replace(call=with_timeout(member.call if is_async else ThreadCalls(), lambda: CALL_TIMEOUT_S))
            for member in self.for_transactions
        ]

    def _create_member(self, name: str, value: object, is_async: bool) -> Member:
        if not PARTICIPANT_NAME.fullmatch(name):
            raise ValueError(f"participant {name!r}: expected up to 24 of a-z, 0-9 and _, starting with a letter")
        if isinstance(value, Participant) and inspect.iscoroutinefunction(value.begin) == is_async:
            return Member(name, value, call_directly)
        if "sqlalchemy" in sys.modules:  # It is optional, and without it the value cannot be an engine.
            from quorate.client.twophase import sql

            if participant := sql.wrap_engine(value, is_async=is_async, only_recovers=self._only_recovers):
                call: Call = sql.call_in_greenlet if is_async else call_directly
                bounded = with_timeout(call, lambda: LAST_CALL_S) if is_async else call
                self._closers.append(lambda: bounded(participant.close))
                return Member(name, participant, call)
        expected = "an AsyncEngine or an asyncio Participant" if is_async else "an Engine or a blocking Participant"
        raise TypeError(f"participant {name!r}: expected {expected}, not {type(value).__name__}")

    async def close(self) -> None:
        for close in self._closers:
            with suppress(TimeoutError):  # asyncpg waits for its server.
                await close()


def _open_session[S](branch: Branch, factory: Callable[..., S] | None) -> S:
    from quorate.client.twophase.sql_branch import SqlBranch

    if not isinstance(branch, SqlBranch):
        raise TypeError("only a SQLAlchemy engine has sessions: use tx[name] for this participant")
    return cast(S, branch.open_session(factory))


async def _list_in_doubt(runtime: Runtime) -> list[InDoubt]:
    found = await survey(runtime)
    raise_failures(found.failures)
    return found.transactions


def _check_duration(name: str, duration: Duration) -> float:
    seconds = to_seconds(duration)
    if not isinstance(seconds, int | float) or not 0 < seconds <= MAX_DURATION_S:
        raise ValueError(f"{name}: expected more than 0 and at most {MAX_DURATION_S} seconds")
    return seconds
