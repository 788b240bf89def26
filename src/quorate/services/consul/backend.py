"""Gives the Consul service's request handlers and components access to the replicated store.

The commands of one event loop iteration are submitted together, and its linearizable reads share one read index. A
read that fails because the leader changed is retried until its timeout. A write is never retried, because it may have
been applied.

A command that touches many rows is applied over several iterations, and the store must not be read meanwhile. It is
readable in a handler until its first `await`, in the callbacks and after the coroutines of this module that say so,
and in a component's `tick`, `on_rows_changed` and `on_restored`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from types import MappingProxyType
from typing import Any, Final

from quorate.common.runtime.format_version import UndecodableCommandError
from quorate.common.runtime.scheduler import Priority
from quorate.common.runtime.steps import TURN_WORK, Steps
from quorate.consensus.api.replica import Leadership, NodeId
from quorate.services.api import (
    ConsistencyLevel,
    Cost,
    Flows,
    FrontendConfig,
    Group,
    ReadInfo,
    ReadOptions,
    RejectReason,
)
from quorate.services.common.quota import SMALL_WRITE_BYTES
from quorate.services.consul.config import ConsulConfig
from quorate.services.consul.errors import NO_LEADER, NODE_STOPPING, ConsulError, OutcomeUnknownError, ServerError
from quorate.services.consul.store.acl import Unchecked
from quorate.services.consul.store.kv import SetKey
from quorate.services.consul.store.kv_rows import get_entry
from quorate.services.consul.store.sessions import AcquireLock, CreateSession
from quorate.services.consul.store.state import Command, Failure, encode
from quorate.services.consul.store.store import ConsulStore, decode_command
from quorate.services.consul.store.txn import Transaction

READ_WORK: Final = 15
"""The work of answering a small read, in the units of `Steps`."""
SEMAPHORE_FLAGS: Final = 0xE0F69A2BAA414DE0
"""The flags with which Consul's client libraries write the key that lists the holders of a semaphore."""
_REJECTIONS: Final[Mapping[RejectReason, tuple[int, str]]] = MappingProxyType(
    {
        RejectReason.NO_LEADER: (500, NO_LEADER),
        RejectReason.DISK_FULL: (500, f"the write was rejected: {RejectReason.DISK_FULL.value}"),
        RejectReason.OUT_OF_DESCRIPTORS: (500, f"the write was rejected: {RejectReason.OUT_OF_DESCRIPTORS.value}"),
        RejectReason.STOPPING: (500, NODE_STOPPING),
        RejectReason.OVERLOADED: (429, "the write was rejected: too many writes are queued"),
    }
)


class Component:
    """A part of the frontend with a life cycle, such as a timer or a listener. The hooks are those of `Frontend`."""

    watched_prefixes: tuple[bytes, ...] = ()
    """The prefixes of the rows for which `on_rows_changed` is called."""
    message_prefix = b""
    """One byte that is unique among the components, if this one uses `send_message`."""

    def __init__(self, backend: Backend) -> None:
        self.backend = backend

    async def start(self) -> None: ...

    async def open(self) -> None: ...

    async def stop(self) -> None: ...

    def tick(self, now_ms: int) -> None: ...

    def on_applied(self, results: Sequence[Any]) -> None:
        """Handle the results of all nodes' commands. A later command may already be partly applied."""

    def on_rows_changed(self, keys: Sequence[bytes]) -> None:
        """Handle the watched rows that may have been written or deleted since the last call."""

    def on_restored(self) -> None: ...

    def on_leadership_change(self, leadership: Leadership) -> None: ...

    def send_message(self, node: NodeId, message: bytes) -> None:
        """Send a best-effort message to the `on_message` of this component on another node, or on this one."""
        assert len(self.message_prefix) == 1
        self.backend.group.send_message(node, self.message_prefix + message)

    def on_message(self, sender: NodeId, message: bytes) -> None: ...

    def is_idle(self) -> bool:
        return True

    def stats(self) -> dict[str, int]:
        return {}


def _is_lock_command(command: Command) -> bool:
    """Return whether a command adds only sessions, locked keys or the holders of a semaphore."""
    if isinstance(command, Transaction):
        return not any(operation.verb in ("set", "cas") for operation in command.operations)
    if isinstance(command, SetKey):
        return command.cas is not None and command.flags == SEMAPHORE_FLAGS
    return isinstance(command, (CreateSession, AcquireLock))


@dataclass(slots=True, eq=False)
class PendingWrite:
    """The waiter of a command."""

    callback: Callable[[Any], None]
    flow: Hashable
    deadline_ms: int
    adds_data: bool
    may_use_headroom: bool


@dataclass(slots=True, eq=False)
class _ReadBatch:
    """The reads that share a read index."""

    callbacks: list[Callable[[bool], None]]
    deadline_ms: int
    needs_retry: bool = False


class Backend:
    """One node's store, group, settings and components, with the operations to write and to read consistently."""

    def __init__(self, store: ConsulStore, group: Group, config: FrontendConfig, settings: ConsulConfig) -> None:
        self.store: Final = store
        self.group: Final = group
        self.config: Final = config
        self.settings: Final = settings
        self.node_name: Final = settings.agent_name(group.node_id)
        """The name of this node's agent in the catalog."""
        self.components: list[Component] = []
        self._components_by_type: dict[type, Any] = {}
        self._commands: list[bytes] = []
        self._waiters: list[PendingWrite] = []
        self._writes: dict[PendingWrite, None] = {}
        """The writes without an outcome, oldest first."""
        self._flows = Flows(lambda write: write.flow, self._is_still_wanted, is_ordered=False)
        self._new_reads: list[Callable[[bool], None]] = []
        self._read_batches: dict[_ReadBatch, None] = {}
        self._ready: deque[Callable[[], None]] = deque()
        """The callbacks that wait for the store to be readable, or for the scheduler."""
        self._is_draining = False
        self._is_flush_scheduled = False
        self._has_stopped = False
        self._created_ms = group.now_ms()

    def component[C: Component](self, component_type: type[C]) -> C:
        found: C | None = self._components_by_type.get(component_type)
        if found is None:
            found = next(component for component in self.components if isinstance(component, component_type))
            self._components_by_type[component_type] = found
        return found

    def new_uuid(self) -> str:
        """Return a random ID in the form that Consul uses."""
        digits = f"{self.group.random.randrange(0, 1 << 128):032x}"
        return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"

    # --- Writes --------------------------------------------------------------------------------

    async def submit(
        self,
        command: Command,
        *,
        term: int | None = None,
        flow: Hashable = None,
        cost: Cost | None = None,
        is_unchecked: bool = False,
    ) -> Any:
        """Replicate a command and return its result. The store is then readable. See `propose` for the arguments.

        Raises:
            OutcomeUnknownError: The command may have been applied, or may still be.
            ConsulError: The command was rejected, or its result is a `Failure`.
        """
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self.propose(
            command, lambda result: None if future.done() else future.set_result(result), term, flow, cost, is_unchecked
        )
        result = await future
        await self.readable()
        if isinstance(result, ConsulError):
            raise result
        return result

    def propose(
        self,
        command: Command,
        callback: Callable[[Any], None],
        term: int | None = None,
        flow: Hashable = None,
        cost: Cost | None = None,
        is_unchecked: bool = False,
    ) -> None:
        """Replicate a command. Concurrent commands have no defined order.

        Args:
            command: The command.
            callback: Called once with the result or a `ConsulError`, possibly at once. It must not raise.
            term: If given, the command is valid only while this node leads in this term (see `Group.submit`).
            flow: Identifies the client, for fair admission.
            cost: The work of an expensive command. It gets a flow of its own, so that it does not delay small ones.
            is_unchecked: Whether the command is valid only while ACLs are disabled (see `Unchecked`).
        """
        adds_data = command.sets_rows() if isinstance(command, Transaction) else command.adds_data
        try:
            data = self._encode(command, is_unchecked)
            may_use_headroom = len(data) <= SMALL_WRITE_BYTES and _is_lock_command(command)
            if adds_data:
                self.check_quota(may_use_headroom)
        except ConsulError as error:
            callback(error)
            return
        write = PendingWrite(
            callback,
            flow if cost is None else (flow, "bulk"),
            self.group.now_ms() + self.settings.request_timeout_ms,
            adds_data,
            may_use_headroom,
        )
        self._writes[write] = None
        if cost is not None:
            self.group.submit([data], [write], term, self._flows, lambda _: cost)
        elif term is None:
            self._commands.append(data)
            self._waiters.append(write)
            self._schedule_flush()
        else:
            self.group.submit([data], [write], term)

    def _is_still_wanted(self, command: bytes, write: PendingWrite) -> bool:
        """Withdraw a queued command if it has timed out, or if the quota now forbids it."""
        if write.adds_data:
            try:
                self.check_quota(write.may_use_headroom)
            except ConsulError as error:
                self._complete(write, error)
        return write in self._writes

    def check_quota(self, may_use_headroom: bool = False) -> None:
        """Raise `ConsulError` if the store has no room for more data."""
        if self.config.quota.is_reached() and not (may_use_headroom and self.config.quota.has_headroom()):
            limit_bytes = self.config.quota.limit_bytes
            raise ConsulError(507, f"the storage quota of {limit_bytes} bytes is used up (limits.quota_bytes)")

    def check_quota_if_larger(self, key: str, value: bytes) -> None:
        """Check the quota only if `value` is larger than the key's current one, so that a lock can be released."""
        entry = get_entry(self.store, key)
        if len(value) > (0 if entry is None else len(entry.value)):
            self.check_quota(may_use_headroom=len(value) <= SMALL_WRITE_BYTES)

    def _encode(self, command: Command, is_unchecked: bool) -> bytes:
        limits = self.config.limits
        if self._has_stopped:
            raise ServerError(*_REJECTIONS[RejectReason.STOPPING])
        data = encode_checked(command)
        if is_unchecked:
            data = encode(Unchecked(self.group.node_id, data))
        if len(data) > limits.request_limit_bytes():
            raise ConsulError(413, f"Request too large, max size: {limits.request_limit_bytes()} bytes")
        return data

    def _schedule_flush(self) -> None:
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        self._is_flush_scheduled = False
        if self._commands:
            commands, self._commands = self._commands, []
            waiters, self._waiters = self._waiters, []
            self.group.submit(commands, waiters, None, self._flows)
        if self._new_reads:
            batch = _ReadBatch(self._new_reads, self.group.now_ms() + self.settings.request_timeout_ms)
            self._new_reads = []
            self._read_batches[batch] = None
            self._request_read_index(batch)

    def _complete(self, write: PendingWrite, result: Any) -> None:
        if write in self._writes:
            del self._writes[write]
            write.callback(ConsulError(result.status, result.message) if isinstance(result, Failure) else result)

    # --- Reads ---------------------------------------------------------------------------------

    async def sync(self) -> None:
        """Wait until the store is readable and reflects all completed writes. Raise `ConsulError` without a leader."""
        future: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self.when_current(lambda is_current: None if future.done() else future.set_result(is_current))
        if not await future:
            raise ServerError(500, NO_LEADER)
        await self.pace()

    async def pace(self, flow: Hashable = None, work: int = 0) -> None:
        """Wait until a coroutine may do its next piece of work, and the store is readable.

        Coroutines run outside the scheduler, and one read index can resume thousands of them. A piece that may take
        more than a millisecond must state its estimated `work`. Callers with the same `flow` share their turns.
        """
        scheduler = self.config.scheduler
        await self.readable()
        if work:
            await scheduler.turn(Priority.BULK, (self, flow), work)
        elif not scheduler.has_time():
            await scheduler.turn(Priority.FOREGROUND, (self, flow), TURN_WORK)
        await self.readable()

    async def readable(self) -> None:
        """Wait until no command is partly applied."""
        while self.store.is_applying:
            event = asyncio.Event()
            self.when_readable(event.set)
            await event.wait()

    def when_current(self, callback: Callable[[bool], None]) -> None:
        """Call `callback` with True when it may read the store linearizably, or with False after the timeout."""
        if self._has_stopped:
            callback(False)
        else:
            self._new_reads.append(callback)
            self._schedule_flush()

    def when_readable(self, callback: Callable[[], None]) -> None:
        """Call `callback` when it may read the store, which is usually at once."""
        if self.store.is_applying or not self.config.scheduler.has_time():
            self._ready.append(callback)
            self.resume_reads()
        else:
            callback()

    def staleness_ms(self) -> int:
        """Return an upper bound on how far the store lags, or this frontend's age if none is known."""
        infos: list[ReadInfo | None] = []
        self.group.read(ReadOptions(ConsistencyLevel.EVENTUAL), infos.append)
        age_ms = infos[0].age_ms if infos and infos[0] is not None else None
        return self.group.now_ms() - self._created_ms if age_ms is None else age_ms

    def _request_read_index(self, batch: _ReadBatch) -> None:
        def on_read_index(is_confirmed: bool) -> None:
            if not is_confirmed:
                batch.needs_retry = True
            elif batch in self._read_batches:
                del self._read_batches[batch]
                self._ready.extend([partial(callback, True) for callback in batch.callbacks])
                self.resume_reads()

        batch.needs_retry = False
        self.group.read_index(on_read_index)

    def resume_reads(self) -> None:
        """Run the callbacks that wait for a readable store, in steps."""
        if self._ready and not self._is_draining:
            self._is_draining = True
            self.config.scheduler.start(self._drain(), Priority.FOREGROUND, self)

    def _drain(self) -> Steps[None]:
        try:
            while self._ready and not self.store.is_applying:
                self._ready.popleft()()
                yield READ_WORK
        finally:
            self._is_draining = False

    # --- Called by the frontend ----------------------------------------------------------------

    def on_applied(self, results: Sequence[Any], waiters: Sequence[PendingWrite]) -> None:
        for result, write in zip(results, waiters, strict=True):
            self._complete(write, result)

    def on_rejected(self, waiters: Sequence[PendingWrite], reason: RejectReason) -> None:
        for write in waiters:
            self._complete(write, ServerError(*_REJECTIONS[reason]))

    def on_outcome_unknown(self, waiters: Sequence[PendingWrite]) -> None:
        for write in waiters:
            self._complete(write, OutcomeUnknownError("leadership lost while committing log"))

    def tick(self, now_ms: int) -> None:
        """Fail the requests that have timed out, and retry the read indexes that failed."""
        for write in list(takewhile(lambda write: write.deadline_ms <= now_ms, self._writes)):
            self._complete(write, OutcomeUnknownError("timed out waiting for a quorum"))
        for batch in list(self._read_batches):
            if batch.deadline_ms <= now_ms:
                self._fail_reads(batch)
            elif batch.needs_retry:
                self._request_read_index(batch)
        self.resume_reads()

    def _fail_reads(self, batch: _ReadBatch) -> None:
        self._read_batches.pop(batch, None)
        for callback in batch.callbacks:
            callback(False)

    def stop(self) -> None:
        """Reject the requests that have not been submitted, and all later ones."""
        self._has_stopped = True
        waiters, self._commands, self._waiters = self._waiters, [], []
        self.on_rejected(waiters, RejectReason.STOPPING)
        reads, self._new_reads = self._new_reads, []
        for batch in [*self._read_batches, _ReadBatch(reads, 0)]:
            self._fail_reads(batch)

    def is_idle(self) -> bool:
        return not (self._writes or self._read_batches or self._ready)


def encode_checked(command: Command) -> bytes:
    """Encode a command. Raise `ConsulError` if it does not decode, because it would then stop every node."""
    try:
        data = encode(command)
        decode_command(data)
    except (OverflowError, UnicodeEncodeError, UndecodableCommandError) as error:
        raise ConsulError(400, f"Request decode failed: {error}") from None
    return data
