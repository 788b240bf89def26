"""The jobs of a queue, and how they move.

A job is one key from when it is put until it is done, and each step moves it in one transaction:

    quorate/queues/NAME/waiting/RANK/ID               who takes a job takes the first one
    quorate/queues/NAME/later/TIME/RANK/ID            delayed until then, in milliseconds since 1970
    quorate/queues/NAME/taken/LEASE/NUMBER/RANK/ID    somebody is at it, for as long as that session lives
    quorate/queues/NAME/dead/RANK/ID                  given up

RANK sorts by priority, ID by the order in which jobs were put.  Both stay the same, so a job that comes back gets its
old place.  The value is JSON.
"""

from __future__ import annotations

import asyncio
import json
import logging
from base64 import b64decode, b64encode
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from types import TracebackType
from typing import Any, Final, Self

from quorate.client.concurrency.cancel_scope import Interruptible
from quorate.client.concurrency.handoff import Handoff, Release, current_statement, tracked_exit
from quorate.client.concurrency.portal import Portal
from quorate.client.concurrency.sync_wrapper import Face, waits
from quorate.client.etcd.errors import EtcdClientError
from quorate.client.recipes.wait_queue import REFUSED_DELAY_S, line_of
from quorate.client.shared.session import Session
from quorate.client.shared.values import key_text
from quorate.errors import ClientClosed, LockLost, QuorateError
from quorate.wire.etcd.messages import Compare, DeleteRangeRequest, KeyValue, PutRequest, RequestOp, TxnRequest

LOG: Final = logging.getLogger("quorate.client.queue")
ERROR_CHARACTERS: Final = 500
WATCH_DELAY_S: Final = 0.1
"""A job's key is watched only after this time, so short jobs cost no watch.  A deleted job has no second worker."""


@dataclass(frozen=True, slots=True)
class Record:
    """The value of a job's key."""

    value: Any
    attempts: int = 0
    """How often it was taken."""
    error: str = ""
    """Why the last attempt failed."""

    def encode(self) -> bytes:
        """Raises TypeError for what is neither bytes nor JSON."""
        is_bytes = isinstance(self.value, bytes | bytearray | memoryview)
        record: dict[str, Any] = {"base64": b64encode(self.value).decode()} if is_bytes else {"value": self.value}
        if self.attempts:
            record["attempts"] = self.attempts
        if self.error:
            record["error"] = self.error
        # A lone surrogate has no UTF-8 encoding.  Its backslash escape is valid JSON and decodes to the same text.
        return json.dumps(record, ensure_ascii=False, separators=(",", ":")).encode(errors="backslashreplace")

    def taken(self) -> Record:
        return replace(self, attempts=self.attempts + 1)

    @classmethod
    def decode(cls, data: bytes) -> Record:
        """What somebody else put there in another form is a value of bytes."""
        try:
            record = json.loads(data)
            value = b64decode(record["base64"]) if "base64" in record else record["value"]
            return cls(value, int(record.get("attempts", 0)), str(record.get("error", "")))
        except (ValueError, TypeError, KeyError, AttributeError, OverflowError, RecursionError):
            return cls(data)


def _describe(error: BaseException) -> str:
    """Return the exception's type and message as text that can be stored and printed.  Never raises."""
    try:
        message = str(error)
    except Exception:
        message = "<exception str() failed>"
    text = f"{type(error).__name__}: {message}" if message else type(error).__name__
    return text[:ERROR_CHARACTERS].encode(errors="backslashreplace").decode()


def place_of(job: KeyValue) -> bytes:
    """RANK/ID."""
    return b"/".join(job.key.rsplit(b"/", 2)[1:])


def move(job: KeyValue, key: bytes, record: Record, otherwise: list[RequestOp] | None = None) -> RequestOp:
    """To another key, if it is still where it was."""
    change = TxnRequest(
        compare=[is_there(job)],
        success=[delete(job), RequestOp(request_put=PutRequest(key=key, value=record.encode()))],
        failure=otherwise or [],
    )
    return RequestOp(request_txn=change)


def is_there(job: KeyValue) -> Compare:
    return Compare(key=job.key, target=Compare.MOD, result=Compare.EQUAL, mod_revision=job.mod_revision)


def delete(job: KeyValue) -> RequestOp:
    return RequestOp(request_delete_range=DeleteRangeRequest(key=job.key))


class Rules:
    """What a consumer does with jobs that fail, and where the keys are."""

    def __init__(self, name: str, attempts: int, retry_after_s: float, wall_clock: Callable[[], float]) -> None:
        self.name = name
        self.root = line_of("queues", name)
        self._attempts = attempts
        self._retry_after_s = retry_after_s
        self._wall_clock = wall_clock

    def now_ms(self) -> int:
        return int(self._wall_clock() * 1000)

    def waiting(self, place: bytes, delay_s: float = 0.0) -> bytes:
        """The key of a job that is to be taken, at once or later."""
        if delay_s <= 0:
            return self.root + b"waiting/" + place
        return self.root + b"later/%015d/" % (self.now_ms() + int(delay_s * 1000)) + place

    def dead(self, place: bytes) -> bytes:
        return self.root + b"dead/" + place

    def failed(self, job: KeyValue, error: str) -> RequestOp:
        """It is tried again, or given up."""
        record = replace(Record.decode(job.value), error=error[:ERROR_CHARACTERS])
        if record.attempts >= self._attempts:
            return move(job, self.dead(place_of(job)), record)
        return move(job, self.waiting(place_of(job), self._retry_after_s), record)


class AsyncJob:
    """One job of a queue, taken by this client: use it in a `with` block.

    The job is done when the block ends normally.  If the block raises, the attempt counts as failed, and the job is
    retried or becomes a dead letter.  That includes cancellation and `SystemExit`, because the job itself may cause
    them every time.  Only `KeyboardInterrupt` returns the job without counting the attempt, as `requeue` does.
    """

    def __init__(self, rules: Rules, session: Session, item: KeyValue) -> None:
        self._rules = rules
        self._session = session
        self._item = item
        self._record = Record.decode(item.value)
        self._is_over = False
        self._left = False
        self._forget: Callable[[], object] = lambda: None
        self._block = Interruptible(self.lost_error)
        self.in_block: Callable[[], None] = self._block.interrupt
        """Called when it is lost: ends what the block is doing."""
        self._is_deleted = False
        self._stop_watching = session.on_deleted(item.key, item.mod_revision, self._on_deleted, WATCH_DELAY_S)

    @property
    def value(self) -> Any:
        """As it was put: bytes, text, or what JSON makes of it."""
        return self._record.value

    @property
    def id(self) -> str:
        """What `put` returned: the same for each attempt."""
        return key_text(place_of(self._item))

    @property
    def attempt(self) -> int:
        """1 for the first."""
        return self._record.attempts

    @property
    def token(self) -> int:
        """Fencing token: greater than those of all earlier attempts."""
        return self._item.create_revision

    @property
    def held(self) -> bool:
        """Whether certainly nobody else has it, by this machine's clock as it is now."""
        return not self._is_over and not self._is_deleted and self._session.is_live

    @property
    def is_lost(self) -> bool:
        return not self._is_over and not self.held

    def _on_deleted(self) -> None:
        self._is_deleted = True
        self.in_block()

    def lost_error(self) -> LockLost:
        return LockLost(f"job {self.id} of queue {self._rules.name!r} was lost: another client may do it now")

    # --- the end -----------------------------------------------------------------------------

    async def done(self) -> None:
        """It leaves the queue.  The end of the `with` block does this, too.

        It waits as long as the servers refuse that, but no longer than the job is held.  Raises LockLost.
        """
        await self._leave(delete(self._item))

    async def requeue(self, delay: float = 0.0) -> None:
        """Have it done later, or by somebody else.  This attempt does not count.

        It waits, and raises, as `done` does.
        """
        record = replace(self._record, attempts=self._record.attempts - 1)
        await self._leave(move(self._item, self._rules.waiting(place_of(self._item), delay), record))

    async def _leave(self, change: RequestOp) -> None:
        if not self.held:
            raise self.lost_error()
        self._is_over = True
        self._stop_watching()

        async def leave() -> None:
            while True:
                try:
                    commit = await self._session.once.commit([change], [is_there(self._item)])
                    self._left = commit.done
                    return
                except ClientClosed:
                    return
                except EtcdClientError as error:
                    # A full disk is made room on some day.  Till then nobody could have the job: this session lives.
                    LOG.warning("job %s of queue %r cannot leave it yet: %s", self.id, self._rules.name, error)
                await asyncio.sleep(REFUSED_DELAY_S)

        # In a task, so that whoever is cancelled now has still given it up.
        task = self._session.run(leave())
        await asyncio.wait([task])
        if not self._left:
            raise self.lost_error() from (None if task.cancelled() else task.exception())

    def make_releaser(self, error: BaseException | None = None) -> Release:
        """Return a function that gives the job back unless it has ended.  With an `error`, the attempt has failed."""

        async def give_back() -> None:
            await (self.requeue() if error is None else self.end_block(error))

        return lambda: self.held and self._session.run(give_back())

    async def __aenter__(self) -> Self:
        self.begin_block()
        self._block.__enter__()
        return self

    def begin_block(self) -> None:
        """Raises LockLost."""
        if not self.held:
            raise self.lost_error()
        self._forget = self._session.on_end(self.in_block)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        try:
            self._block.__exit__(kind, error, where)
        finally:
            await self.end_block(error)

    async def end_block(self, error: BaseException | None) -> None:
        """Raises LockLost, unless the block failed with an error of its own."""
        self._forget()
        if self._is_over:
            return
        if error is None:
            await self.done()
            return
        # If it cannot be given back now, it comes back with the end of the session.
        with suppress(QuorateError):
            if isinstance(error, KeyboardInterrupt):
                await self.requeue()
            else:
                await self._leave(self._rules.failed(self._item, _describe(error)))


class Job(Face[AsyncJob]):
    """`AsyncJob` for blocking callers."""

    def __init__(self, core: AsyncJob, portal: Portal, queue: object) -> None:
        super().__init__(core, portal)
        self._queue = queue  # a client that nobody refers to closes itself

    done = waits(AsyncJob.done)
    requeue = waits(AsyncJob.requeue)

    @property
    def value(self) -> Any:
        """As `AsyncJob.value`."""
        return self._core.value

    @property
    def id(self) -> str:
        """As `AsyncJob.id`."""
        return self._core.id

    @property
    def attempt(self) -> int:
        """As `AsyncJob.attempt`."""
        return self._core.attempt

    @property
    def token(self) -> int:
        """As `AsyncJob.token`."""
        return self._core.token

    @property
    def held(self) -> bool:
        """As `AsyncJob.held`.  False in a child process: it is the parent's."""
        return self._portal.is_own and self._core.held

    def __enter__(self) -> Self:
        portal, core = self._portal, self._core
        give_back = core.make_releaser(InterruptedError("the `with` block was interrupted while it began or ended"))

        def release() -> None:
            portal.release(core)
            give_back()

        try:
            if (statement := current_statement(self)) is not None:
                Handoff(portal, statement).supervise(release)
            core.in_block = portal.guard(core)
            core.begin_block()
        except BaseException:
            portal.release(core)
            portal.call_soon(give_back)
            raise
        return self

    @tracked_exit
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        self._portal.release(self._core)
        try:
            self._portal.finish(self._core.end_block(error))
        except ClientClosed:  # the job comes back with the end of the session
            if error is None:
                raise
