"""Holds a transaction manager's owner key, and decides when recovery and cleanup run. No outcome depends on it."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, Final, NamedTuple

from quorate.client.shared.context import ClientContext
from quorate.client.shared.session import Session
from quorate.client.twophase import protocol
from quorate.client.twophase.decision_log import DecisionLog
from quorate.client.twophase.protocol import Decision, Failures, Member, describe, record_failure, transactions_of
from quorate.common.text import get_logger
from quorate.errors import CannotStart, ClientClosed, Unavailable

LOG: Final = get_logger(protocol.LOG_NAME)
INTERVAL_S: Final = 1.0
"""The pause between two rounds of recovery, and between two cleanups of this manager's transactions."""
SWEEP_INTERVAL_S: Final = 10.0
"""How often cleanup covers the transactions of all managers. Its cost grows with their total rate."""
CLOSE_TIMEOUT_S: Final = 3.0


class Owner(NamedTuple):
    """An owner key, with its log and its lease."""

    id: str
    log: DecisionLog
    session: Session


class Runtime:
    """The part of a transaction manager that runs on the client's event loop.

    Other threads may use `live_owner`, `next_transaction_id` and `committing`.
    """

    def __init__(
        self, context: ClientContext, name: str, members: Sequence[Member], ttl_s: float, *, may_create: bool = True
    ) -> None:
        """`may_create` is false for an operator's command, in which a new name would be a mistake."""
        self.context: Final = context
        self.name: Final = name
        self.members: Final = members
        self.committing: Final[set[str]] = set()
        """This manager's transactions that may be in their first or second phase."""
        self.steps: Final[dict[asyncio.Task[Any], None]] = {}
        """The running tasks of `spawn_step`."""
        self._ttl_s = ttl_s
        self._may_create = may_create
        self._log: DecisionLog | None = None
        self._verified: dict[str, DecisionLog] = {}
        """The log against which each participant's identity was last checked."""
        self._owner: Owner | None = None
        self._opening: asyncio.Task[Owner] | None = None
        self._sequence = itertools.count()
        self._first_seen_s: dict[str, dict[str, float]] = {}
        """When each participant first listed each of its prepared transactions."""
        self._next_sweep_s = -inf
        self._tasks: list[asyncio.Task[None]] = []
        self._closed = asyncio.Event()

    def spawn_step[R](self, step: Coroutine[Any, Any, R]) -> asyncio.Task[R]:
        """Run a step that must continue if its caller is cancelled. Its error is then ignored."""
        task = asyncio.create_task(step)
        self.steps[task] = None
        task.add_done_callback(self.steps.pop)
        task.add_done_callback(lambda finished: finished.cancelled() or finished.exception())
        return task

    # --- the log and the owner key -----------------------------------------------------------

    async def open_log(self) -> DecisionLog:
        if self._log is None or self._log.is_replaced:
            log = DecisionLog(self.context, self.name)
            if not await log.open(may_create=self._may_create):
                raise CannotStart(
                    f"no transaction manager named {self.name!r} has used this cluster: check the name and the "
                    "address, or start the application once if the cluster is new"
                )
            if self._log is None or self._log.is_replaced:
                self._log = log
        return self._log

    async def verify(self, log: DecisionLog, member: Member) -> None:
        """Check once that a participant can work, and that it is the database to which its name is bound."""
        name = member.name
        if self._verified.get(name) is log:
            return
        try:
            actual = await member.call(member.participant.identify)
        except Exception as error:
            error_type = CannotStart if isinstance(error, CannotStart) else Unavailable
            raise error_type(f"participant {name!r}: {describe(error)}") from error
        bound = await log.list_participants()
        if name not in bound and not self._may_create:
            raise CannotStart(f"{self.name!r} has no participant {name!r}; its participants are: {', '.join(bound)}")
        other = next((each for each, identity in bound.items() if identity == actual and each != name), None)
        if other or await log.bind(name, actual) != actual:
            problem = f"that of {other!r}" if other else f"{actual}, not {bound.get(name, 'that of another process')}"
            raise CannotStart(
                f"participant {name!r} is the wrong database: its id is {problem}. Check its URL. If you changed this "
                f"on purpose and no transaction is in doubt, run `quorate delete "
                f"{log.key('participants', other or name).decode()}`"
            )
        self._verified[name] = log

    def live_owner(self) -> Owner | None:
        """Return the owner key for new transactions, or None if `open` has to create one."""
        if self._closed.is_set():
            raise ClientClosed("the transaction manager is closed")
        owner = self._owner
        return owner if owner is not None and owner.session.is_live and not owner.log.is_replaced else None

    async def open(self, timeout_s: float | None = None) -> Owner:
        """Check the participants, start recovery, and return an owner key. Concurrent callers share one attempt."""
        if owner := self.live_owner():
            return owner
        task = self._opening
        if task is None or task.done():
            task = self._opening = self.spawn_step(self._open())
        await asyncio.wait([task], timeout=timeout_s)
        if not task.done():
            raise Unavailable("the cluster or a participant did not respond within the transaction's timeout")
        if task.cancelled():
            raise ClientClosed("the transaction manager is closed")
        return task.result()

    async def start(self, *, tolerate_outage: bool) -> None:
        """Run `open` for the first time. After a tolerated outage, each transaction tries it again."""
        try:
            await self.open()
        except Unavailable as error:
            if not tolerate_outage:
                raise
            LOG.warning("%s: transactions fail until this outage ends: %s", self.name, error)
            self.start_recovery()

    async def _open(self) -> Owner:
        log = await self.open_log()
        for member in self.members:
            await self.verify(log, member)
        if self._owner is not None:
            await self._owner.session.close()
        session = await self.context.sessions.open(self._ttl_s)
        try:
            self._owner = Owner(await log.create_owner(session.lease), log, session)
        except BaseException:
            self.context.tasks.spawn(session.close())
            raise
        self.start_recovery()
        return self._owner

    def next_transaction_id(self, owner: Owner) -> str:
        return f"{owner.id}-{int(self.context.settings.wall_clock()) % (1 << 32):08x}-{next(self._sequence):09x}"

    def _has_ended_here(self, transaction: str) -> bool:
        return self._owner is not None and transaction.startswith(self._owner.id) and transaction not in self.committing

    # --- recovery ----------------------------------------------------------------------------

    def start_recovery(self) -> None:
        """Start the background tasks. Each participant has its own, so that a hung one delays no other."""
        if not self._tasks:
            steps = [partial(self._recover, member, INTERVAL_S / 2) for member in self.members]
            self._tasks = [self.context.tasks.spawn(self._repeat(step)) for step in [*steps, partial(self._clean_up)]]

    async def recover_once(self) -> Failures:
        """Finish all decided transactions now, and clean up. Return the participants' errors."""
        await self.open_log()
        results = await asyncio.gather(*[self._recover(member, 0) for member in self.members])
        self._next_sweep_s = -inf
        return await self._clean_up() | {name: error for failures in results for name, error in failures.items()}

    async def _repeat(self, step: Callable[[], Awaitable[Failures]]) -> None:
        reported: dict[str, float] = {}
        while not self._closed.is_set():
            failures: Failures = {}
            with record_failure(failures, "the decision log"):
                failures.update(await step())
            now_s = asyncio.get_running_loop().time()
            for name, error in failures.items():
                if now_s >= reported.get(name, -inf) + 60:
                    reported[name] = now_s
                    LOG.warning("%s: recovery of %s will be retried: %s", self.name, name, describe(error))
            with suppress(TimeoutError):
                async with asyncio.timeout(INTERVAL_S):
                    await self._closed.wait()

    async def _recover(self, member: Member, min_age_s: float) -> Failures:
        """Finish the branches that have been prepared for `min_age_s`. Their owners usually finish younger ones."""
        name = member.name
        failures: Failures = {}
        with record_failure(failures, name):
            log = await self.open_log()
            await self.verify(log, member)
            xids = await member.call(member.participant.list_prepared)
            now_s, previous = asyncio.get_running_loop().time(), self._first_seen_s.get(name, {})
            seen = {each: previous.get(each, now_s) for each in transactions_of(xids, log.id, name)}
            self._first_seen_s[name] = seen
            if len(seen) < len(transactions_of(xids, protocol.manager_prefix(self.name), name)):
                failures[name] = Unavailable("it has branches of another decision log: see `quorate twophase list`")
            for transaction, seen_s in seen.items():
                if now_s - seen_s >= min_age_s:
                    with record_failure(failures, name):
                        await self._recover_branch(log, member, transaction, now_s - seen_s)
        return failures

    async def _recover_branch(self, log: DecisionLog, member: Member, transaction: str, age_s: float) -> None:
        # An owner keeps its lease even if it hangs in another participant.
        is_overdue = age_s >= self._ttl_s or self._has_ended_here(transaction)
        decision = await protocol.recover_branch(log, member, transaction, is_overdue=is_overdue)
        if decision is not Decision.UNDECIDED:
            action = "committed" if decision is Decision.COMMIT else "rolled back"
            LOG.info("%s: recovery %s transaction %s in %s", self.name, action, transaction, member.name)

    async def _clean_up(self) -> Failures:
        log, owner, now_s = await self.open_log(), self._owner, asyncio.get_running_loop().time()
        if now_s >= self._next_sweep_s:
            prefix, self._next_sweep_s = log.id, now_s + SWEEP_INTERVAL_S
            # This also detects a replaced log while the manager is idle, or while all of its commits fail.
            owners = await log.list_owners(prefix)
            if owner is not None and owner.id not in owners:
                await owner.session.close()
        elif owner is not None and owner.log is log:
            prefix = owner.id
        else:
            return {}
        members = [member for member in self.members if self._verified.get(member.name) is log]
        return await protocol.clean_up(log, members, prefix, self._has_ended_here)

    async def close(self) -> None:
        """Give up the owner key, and stop recovery after a last round. Other managers finish the rest."""
        if self._closed.is_set():
            return
        self._closed.set()
        if self._opening is not None:
            self._opening.cancel()
        try:
            with suppress(Exception):
                async with asyncio.timeout(CLOSE_TIMEOUT_S):
                    if self._owner is not None:
                        await self._owner.session.close()
                    if self._tasks:
                        await asyncio.wait(self._tasks)
                        await self.recover_once()
        finally:
            for task in self._tasks:
                task.cancel()
