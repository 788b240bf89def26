"""Defines `AsyncReplicated`, which runs one cluster node for a user's state machine on an asyncio event loop.

It hosts a regular `Node` with a single service, whose store wraps the user's class and whose frontend serves callers in
the same process.
"""

from __future__ import annotations

import asyncio
import math
import os
import random
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from types import MappingProxyType, TracebackType
from typing import Any, Concatenate, Final, Generic, Literal, ParamSpec, Self, TypeAlias, TypeVar

import msgspec

from quorate.common.duration import Duration, to_seconds
from quorate.common.forks import FORKED_MESSAGE
from quorate.common.runtime.format_version import UnknownFormatError
from quorate.common.security.ip_addresses import is_loopback
from quorate.common.user_files import absolute_path
from quorate.consensus.api.replica import Leadership, Role
from quorate.consensus.registry import PROTOCOLS
from quorate.errors import (
    CannotStart,
    InvalidCommand,
    NodeStopped,
    OutcomeUnknown,
    Refused,
    StateMachineFailed,
)
from quorate.node.config.address import NO_ADDRESS, WILDCARD_HOSTS, Address, parse_address
from quorate.node.config.config import (
    MAX_CORE_NODES,
    LimitsConfig,
    ListenConfig,
    NodeConfig,
    StorageConfig,
    TimingConfig,
    TlsConfig,
)
from quorate.node.config.security import LISTENERS
from quorate.node.groups.catalog import HostedService
from quorate.node.host.environment import NodeEnvironment
from quorate.node.node import Node
from quorate.node.rejoin import CORRUPTION_ERRORS, start_node
from quorate.node.security.context import SecurityContext
from quorate.services.api import ConsistencyLevel, FrontendConfig, Group, ReadInfo, ReadOptions, Service
from quorate.statemachine.base import StateMachine
from quorate.statemachine.frontend import InProcessFrontend
from quorate.statemachine.store import MachineDefinition, StateMachineStore, run_query
from quorate.storage.datadir.metadata import IdentityMismatchError
from quorate.storage.disk.posix import PosixDisk
from quorate.storage.wal.errors import WalSyncError

M = TypeVar("M", bound=StateMachine)
R = TypeVar("R")
P = ParamSpec("P")

GROUP_ID: Final = 64
"""This ID is stored in logs, snapshots and messages, so it must never change. It is far from the IDs of the built-in
services.
"""
SERVICE_NAME: Final = "statemachine"
LEADER_WAIT_TIMEOUT_S: Final = 3.0
"""How long a command or a read waits for the cluster to form and elect a leader before it is rejected."""
READ_RETRY_INTERVAL_S: Final = 0.05
"""The longest wait before retrying a read that no leader could confirm."""
MAX_SEGMENT_BYTES: Final = 16 << 20
_STARTUP_ERRORS: Final = (*CORRUPTION_ERRORS, IdentityMismatchError, UnknownFormatError, WalSyncError, OSError)
_NO_LEADER: Final = Leadership(Role.FOLLOWER, None, 0)


ReaderConsistency: TypeAlias = Literal["strong", "session", "eventual"]
"""The consistency level of a `StateMachineReader`."""


class StateMachineReader(Generic[M]):
    """Queries one node's replica of a `StateMachine` at a fixed consistency level, and tracks a session token.

    Create one with `AsyncReplicated.reader`. See docs/guides/read-consistency.md for the levels.

    Example:
        ```python
        reader = stock.reader(max_age=2.0)
        count = await reader.query(Stock.count, "apples")
        print(count, reader.age)
        ```
    """

    def __init__(
        self,
        read: Callable[[ReadOptions], Awaitable[tuple[M, ReadInfo]]],
        consistency: ReaderConsistency,
        max_age: float | None,
        token: int,
    ) -> None:
        """Initialize the reader. Raises `ValueError` for an unknown consistency level."""
        self._read: Final = read
        self._level: Final = ConsistencyLevel(consistency) if max_age is None else ConsistencyLevel.BOUNDED
        self._max_age_ms: Final = int((max_age or 0.0) * 1000)
        self.token: int = token
        """The session token. Pass it to a reader on another node to see at least the state that this reader has
        seen.
        """
        self.age: float | None = None
        """The maximum staleness of the last result in seconds, or `None` if it is unknown.

        The result includes every command that completed on any node at least this long before the query.
        """

    async def query(self, function: Callable[Concatenate[M, P], R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run a read-only function on the node's state machine, at this reader's consistency level.

        Args:
            function: A read-only method, or any function that takes the state machine as its first argument.
            *args: Positional arguments for `function`.
            **kwargs: Keyword arguments for `function`.

        Returns:
            A deep copy of the function's result.

        Raises:
            Refused: The consistency level could not be satisfied in time.
            InvalidCommand: The function called a command.
            NodeStopped: The node is not running.
        """
        machine, read_info = await self._read(ReadOptions(self._level, self._max_age_ms, self.token))
        self.token = max(self.token, read_info.token)
        self.age = None if read_info.age_ms is None else read_info.age_ms / 1000
        return run_query(machine, function, *args, **kwargs)  # type: ignore[no-any-return]


class AsyncReplicated(Generic[M]):
    """One node of a cluster that replicates a user-defined `StateMachine`, with an asyncio API.

    Every node holds an instance of the class and applies the same commands in the same order. Commands and queries can
    be sent to any node. `Replicated` is the blocking equivalent.

    Args:
        factory: Creates an instance of the state machine. This is usually the class itself.
        node: The ID of this node.
        members: Maps the ID of every node to its peer address, as "host:port". It only forms or joins a cluster.
            To change the members of an existing cluster, use `quorate member`.
        data_dir: The directory in which this node stores its data.
        protocol: The consensus protocol: "raft", "paxos" or "zab". It cannot be changed once the cluster has formed.
        name: The name of the cluster. The default is the name of the class.
        join: Whether this node is being added to a running cluster.
        admin: The "host:port" address at which `quorate status` and `quorate member` reach this node.
        ca: The path of the CA certificate, as created by `quorate certs`. Pass `ca`, `cert` and `key` together. They
            are required unless the node's address is a loopback address or `insecure` is set.
        cert: The path of this node's certificate.
        key: The path of this node's private key.
        secret_file: The path of a file with a secret that all nodes share. Peers that do not know it are rejected.
        insecure: Allow plaintext connections between machines.
        election_timeout: Seconds without contact with the leader before an election can start. At least 0.05.
        max_command_bytes: The maximum size of an encoded command, in bytes.
        snapshot_threshold_bytes: The growth of the log, in bytes, that triggers a snapshot. At least 256 KiB.

    Raises:
        TypeError: The class cannot be replicated.
        CannotStart: A setting is invalid.

    Example:
        ```python
        members = {0: "127.0.0.1:7000", 1: "127.0.0.1:7001", 2: "127.0.0.1:7002"}
        async with quorate.AsyncReplicated(Stock, node=0, members=members, data_dir="data") as stock:
            await stock.wait_ready()  # blocks until the other nodes have been started too
            await stock.submit(Stock.add, "apples", 3)
            print(await stock.query(Stock.count, "apples"))
        ```
    """

    def __init__(
        self,
        factory: Callable[[], M],
        *,
        node: int,
        members: Mapping[int, str],
        data_dir: str | os.PathLike[str],
        protocol: str = "raft",
        name: str = "",
        join: bool = False,
        admin: str | None = None,
        ca: str | os.PathLike[str] | None = None,
        cert: str | os.PathLike[str] | None = None,
        key: str | os.PathLike[str] | None = None,
        secret_file: str | os.PathLike[str] | None = None,
        insecure: bool = False,
        election_timeout: Duration = 0.3,
        max_command_bytes: int = 1 << 20,
        snapshot_threshold_bytes: int = 64 << 20,
    ) -> None:
        self._definition = MachineDefinition(factory)
        if protocol not in PROTOCOLS:
            raise CannotStart(f"unknown protocol {protocol!r}: use one of {', '.join(PROTOCOLS)}")
        election_timeout_s = to_seconds(election_timeout)
        if not 0.05 <= election_timeout_s < math.inf:
            raise CannotStart(f"election_timeout = {election_timeout_s}: must be at least 0.05 seconds, and finite")
        election_timeout_ms = round(election_timeout_s * 1000)
        for setting, value, minimum in (
            ("max_command_bytes", max_command_bytes, 1),
            ("snapshot_threshold_bytes", snapshot_threshold_bytes, 1 << 18),
        ):
            if value < minimum:
                raise CannotStart(f"{setting} = {value}: must be at least {minimum}")
        name = name or self._definition.name
        if re.fullmatch(r"[A-Za-z0-9._-]{1,64}", name) is None:
            raise CannotStart(f"name {name!r}: must be 1 to 64 letters, digits, '.', '_' or '-'")
        addresses = _parse_members(node, members)
        tls = None
        if ca is not None and cert is not None and key is not None:
            tls = TlsConfig(absolute_path(cert), absolute_path(key), ca=absolute_path(ca))
        elif (ca, cert, key) != (None, None, None):
            raise CannotStart("TLS needs all of ca, cert and key")
        if tls is None and not insecure and not is_loopback(addresses[node].host):
            raise CannotStart(
                f"members[{node}] = {members[node]!r}: other machines can connect to this address, and traffic would "
                "be plaintext. Pass ca, cert and key with files from `quorate certs`, or insecure=True if you "
                "trust every machine that can connect"
            )
        self._max_command_bytes = max_command_bytes
        self._config = NodeConfig(
            name,
            node,
            absolute_path(data_dir),
            addresses,
            ListenConfig(addresses[node], NO_ADDRESS if admin is None else _parse_setting_address("admin", admin)),
            protocol,
            join or None,
            TimingConfig(election_timeout_ms, heartbeat_interval_ms=election_timeout_ms * 4 // 15),
            LimitsConfig(leader_wait_timeout_ms=int(LEADER_WAIT_TIMEOUT_S * 1000)),
            StorageConfig(min(MAX_SEGMENT_BYTES, snapshot_threshold_bytes // 4), snapshot_threshold_bytes),
            services=(),
            tls=tls,
            secret_file=absolute_path(secret_file) if secret_file is not None else None,
            insecure=LISTENERS if insecure else (),
        )
        self.leadership: Leadership = _NO_LEADER
        """This node's view of the leadership: its role, the leader, the term (or ballot or epoch), and readiness."""
        self._leadership_changed = _AsyncNotifier()
        self._state_changed = _AsyncNotifier()
        self._stopped = _AsyncNotifier()
        self._disk: PosixDisk | None = None
        self._node: Node | None = None
        self._store: StateMachineStore[M] | None = None
        self._frontend: InProcessFrontend | None = None
        """This is `None` until the node belongs to a cluster."""
        self._failure: BaseException | None = None
        self._start_task: asyncio.Task[None] | None = None
        self._stop_task: asyncio.Task[None] | None = None
        self._certificate_reload_task: asyncio.Task[None] | None = None
        self._pid = 0
        """The process that has started the node."""

    @property
    def _is_inherited(self) -> bool:
        """Whether this process was forked while the node was running."""
        return self._disk is not None and self._pid != os.getpid()

    def _check_process(self) -> None:
        if self._is_inherited:
            raise NodeStopped(FORKED_MESSAGE)

    # --- lifecycle -------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Start the node, or restart it after `stop`.

        The node can serve requests once a quorum of the members is running. Use `wait_ready` to wait for that. If the
        call is cancelled, the node releases its ports and its data directory before the cancellation propagates.

        Raises:
            CannotStart: A port is in use, or the data directory or a certificate cannot be used.
            StateMachineFailed: The data directory holds data that is incompatible with the class.
            NodeStopped: `stop` was called before the node had started, or the node runs in the parent process.
            RuntimeError: The node is already running.
        """
        self._check_process()
        if self._disk is not None or any(task and not task.done() for task in (self._start_task, self._stop_task)):
            raise RuntimeError("the node is already running")
        self._failure, self._stop_task = None, None
        # Start in a separate task, so that only `_stop` cancels it, only once, and its cleanup is never interrupted.
        start_task = self._start_task = asyncio.create_task(self._start(), name="quorate-start")
        try:
            await asyncio.wait([start_task])
        except asyncio.CancelledError:
            start_task.add_done_callback(lambda task: task.cancelled() or task.exception())
            await self.stop()
            raise
        if start_task.cancelled():
            await self.stop()
            raise NodeStopped("the node was stopped while it was starting")
        start_task.result()

    async def _start(self) -> None:
        try:
            disk = PosixDisk(self._config.data)
        except OSError as error:
            raise CannotStart(f"the data directory {self._config.data} cannot be used: {error}") from error
        environment = NodeEnvironment(disk, _wall_clock_ms, time.monotonic, random.SystemRandom(), os.getpid())
        service = Service(SERVICE_NAME, self._create_store, self._create_frontend)
        hosted = HostedService(GROUP_ID, service, "", 0)
        try:
            self._pid, self._disk = os.getpid(), disk
            security = SecurityContext.from_config(self._config, disk)
            self._node = await start_node(
                self._config, disk, lambda settings: Node(settings, environment, [hosted], security=security)
            )
        except BaseException as error:
            self._release_resources()
            if isinstance(error, _STARTUP_ERRORS):
                raise CannotStart(f"node {self._config.node} cannot start: {error}") from error
            raise
        self._node.failed.add_done_callback(lambda failed: self._on_failure(failed.result()))
        if security.tls:
            self._certificate_reload_task = asyncio.create_task(
                security.reload_forever(asyncio.Event()), name="quorate-certificates"
            )

    async def stop(self) -> None:
        """Stop the node, after transferring leadership if it is the leader.

        Commands that are still queued raise `Refused`, and commands in flight raise `OutcomeUnknown`. A `start` that is
        still in progress is aborted. In a forked child, this does nothing.
        """
        if self._is_inherited:
            return
        if self._node is None and all(task is None or task.done() for task in (self._start_task, self._stop_task)):
            return
        if self._stop_task is None:
            self._stop_task = asyncio.create_task(self._stop(), name="quorate-stop")
        await asyncio.shield(self._stop_task)

    async def _stop(self) -> None:
        try:
            if self._start_task is not None and self._start_task.cancel():
                await asyncio.wait([self._start_task])
            if self._node is not None:
                await self._node.stop()
        finally:
            self._release_resources()

    def _on_failure(self, error: BaseException) -> None:
        if self._stop_task is None and self._node is not None:
            self._failure = error
            self._stop_task = asyncio.create_task(self._stop(), name="quorate-stop")
            # Discard any error from the shutdown, because callers should see the original failure.
            self._stop_task.add_done_callback(lambda stopped: stopped.cancelled() or stopped.exception())

    def _release_resources(self) -> None:
        if self._certificate_reload_task is not None:
            self._certificate_reload_task.cancel()
        if self._disk is not None:
            self._disk.close()
        self._disk = self._node = self._store = self._frontend = None
        self.leadership = _NO_LEADER
        for signal in (self._leadership_changed, self._state_changed, self._stopped):
            signal.set()

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.stop()

    def _create_store(self) -> StateMachineStore[M]:
        self._store = StateMachineStore(self._definition)
        return self._store

    def _create_frontend(self, store: Any, group: Group, config: FrontendConfig) -> InProcessFrontend:
        self._frontend = InProcessFrontend(group, self._state_changed.set, self._on_leadership_change)
        return self._frontend

    def _on_leadership_change(self, leadership: Leadership) -> None:
        self.leadership = leadership
        self._leadership_changed.set()

    # --- commands and reads ------------------------------------------------------------------

    async def submit(self, command: Callable[Concatenate[M, P], R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Replicate a command, apply it, and return its result. This works on any node, not only the leader.

        Args:
            command: A method decorated with `@command`, such as `Stock.add`.
            *args: Positional arguments for the method.
            **kwargs: Keyword arguments for the method.

        Returns:
            A deep copy of the method's return value.

        Raises:
            CommandError: The method raised this error. The command was applied.
            Refused: The command was not applied and never will be, so it is safe to retry.
            OutcomeUnknown: The command may have been applied, or may still be applied later.
            InvalidCommand: The method is not a command, or its arguments are invalid or too large. Nothing was
                submitted.
            NodeStopped: The node is not running. Nothing was submitted.

        Example:
            ```python
            total = await stock.submit(Stock.add, "apples", 3)
            ```
        """
        self._check_process()
        data = self._definition.command_codec.encode(command, args, kwargs)
        if len(data) > self._max_command_bytes:
            raise InvalidCommand(
                f"the command has {len(data)} bytes, but max_command_bytes is {self._max_command_bytes}"
            )
        frontend = await self._wait_for_frontend(asyncio.get_running_loop().time() + LEADER_WAIT_TIMEOUT_S)
        try:
            result: R = await frontend.submit(data)
        except OutcomeUnknown as error:
            if self._failure is not None:
                raise OutcomeUnknown(
                    f"the command may or may not have been applied: {_describe_failure(self._failure)}"
                ) from self._failure
            raise error
        return result

    async def query(self, function: Callable[Concatenate[M, P], R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run a linearizable read on this node's state machine.

        The function runs once this node has applied every command that completed, on any node, before this call. Any
        exception that it raises is propagated.

        Args:
            function: A read-only method, or any function that takes the state machine as its first argument. It must
                not change the state.
            *args: Positional arguments for `function`.
            **kwargs: Keyword arguments for `function`.

        Returns:
            A deep copy of the function's result.

        Raises:
            Refused: No leader confirmed the read index in time.
            InvalidCommand: The function called a command.
            NodeStopped: The node is not running.

        Example:
            ```python
            count = await stock.query(Stock.count, "apples")
            ```
        """
        machine, _ = await self._read(ReadOptions())
        return run_query(machine, function, *args, **kwargs)  # type: ignore[no-any-return]

    def reader(
        self, consistency: ReaderConsistency = "strong", *, max_age: Duration | None = None, token: int = 0
    ) -> StateMachineReader[M]:
        """Return a reader whose queries can trade freshness for speed. Most weaker reads need no network round trip.

        Args:
            consistency: "strong" is linearizable. "session" includes everything that the reader has seen before.
                "eventual" returns this node's current state.
            max_age: The maximum staleness of a result, in seconds. If given, it overrides `consistency`.
            token: A session token from an earlier reader or from the `token` property, possibly of another node. It
                continues that session.

        Raises:
            ValueError: The consistency level is unknown.

        Example:
            ```python
            reader = other_node.reader("session", token=stock.token)
            count = await reader.query(Stock.count, "apples")
            ```
        """
        return StateMachineReader(self._read, consistency, to_seconds(max_age), token)

    async def _read(self, options: ReadOptions) -> tuple[M, ReadInfo]:
        """Wait until the state machine satisfies `options`, and return it. Raises `Refused` or `NodeStopped`.

        The caller must use the state machine before its next `await`.
        """
        self._check_process()
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + LEADER_WAIT_TIMEOUT_S
        while (read_info := await (await self._wait_for_frontend(deadline_s)).read(options)) is None:
            if loop.time() >= deadline_s:
                raise Refused(
                    "read failed: no leader confirmed that this node is up to date; retry, or use a weaker "
                    "consistency level"
                )
            await self._leadership_changed.wait(self._leadership_changed.version, READ_RETRY_INTERVAL_S)
        self._check_running()
        assert self._store is not None and self._frontend is not None
        # More commands may have been applied since `read_info` was created, so refresh the token.
        return self._store.machine, ReadInfo(read_info.level, read_info.age_ms, self._frontend.group.session_token())

    @property
    def token(self) -> int:
        """A session token for `reader` that covers everything this node has applied.

        Raises:
            NodeStopped: The node is not running.
        """
        self._check_running()
        return 0 if self._frontend is None else self._frontend.group.session_token()

    def query_local(self, function: Callable[Concatenate[M, P], R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run a read-only function on this node's current state, which may be arbitrarily stale.

        This does not contact other nodes. Any exception that the function raises is propagated.

        Args:
            function: A read-only method, or any function that takes the state machine as its first argument.
            *args: Positional arguments for `function`.
            **kwargs: Keyword arguments for `function`.

        Returns:
            A deep copy of the function's result.

        Raises:
            Refused: This node does not belong to a cluster yet.
            InvalidCommand: The function called a command.
            NodeStopped: The node is not running.
        """
        self._check_running()
        if self._store is None:
            raise Refused(f"read failed: {self._not_ready_reason()}")
        return run_query(self._store.machine, function, *args, **kwargs)  # type: ignore[no-any-return]

    async def _wait_for_frontend(self, deadline_s: float) -> InProcessFrontend:
        """Wait until the node belongs to a cluster, and return its frontend.

        Raises `Refused` at the deadline, or `NodeStopped`.
        """
        while True:
            self._check_running()
            if self._frontend is not None:
                return self._frontend
            remaining_s = deadline_s - asyncio.get_running_loop().time()
            if remaining_s <= 0:
                raise Refused(f"the request was not executed: {self._not_ready_reason()}")
            await self._state_changed.wait(self._state_changed.version, remaining_s)

    def _check_running(self) -> None:
        self._check_process()
        if self._failure is not None:
            raise NodeStopped(_describe_failure(self._failure)) from self._failure
        if self._node is None:
            raise NodeStopped("this node is not running")

    def _not_ready_reason(self) -> str:
        return (self._node and self._node.status().waiting_for) or "this node is starting"

    # --- events ------------------------------------------------------------------------------

    @property
    def leader(self) -> int | None:
        """The ID of the leader as seen by this node, or `None` if no leader is known."""
        return None if self._is_inherited else self.leadership.leader

    @property
    def is_leader(self) -> bool:
        """Whether this node is the leader and is ready to serve."""
        return self.leadership.role is Role.LEADER and self.leadership.ready and not self._is_inherited

    async def leadership_changes(self) -> AsyncIterator[Leadership]:
        """Yield the current leadership and then each change to it, until the node stops.

        If several changes happen between two iterations, only the latest is yielded.

        Raises:
            NodeStopped: The node failed.

        Example:
            ```python
            async for leadership in stock.leadership_changes():
                print("the leader is", leadership.leader)
            ```
        """
        last_yielded: Leadership | None = None
        while self._should_continue():
            seen_version = self._leadership_changed.version
            if self.leadership != last_yielded:
                last_yielded = self.leadership
                yield last_yielded
            await self._leadership_changed.wait(seen_version)

    async def changes(self) -> AsyncIterator[None]:
        """Yield once as soon as the state is available, and again after it may have changed, until the node stops.

        This covers commands submitted on any node. Several commands may result in a single notification.

        Raises:
            NodeStopped: The node failed.

        Example:
            ```python
            async for _ in stock.changes():
                print(stock.query_local(Stock.count, "apples"))
            ```
        """
        while self._should_continue():
            seen_version = self._state_changed.version
            if self._store is not None:
                yield
            await self._state_changed.wait(seen_version)

    async def wait_ready(self) -> None:
        """Wait until the cluster has formed and this node knows the leader.

        Raises:
            NodeStopped: The node is not running.
        """
        while True:
            self._check_running()
            if self.leader is not None:
                return
            await self._leadership_changed.wait(self._leadership_changed.version)

    async def wait_stopped(self) -> None:
        """Wait until the node has stopped.

        If it failed, raise the cause, such as `StateMachineFailed` or a disk error.
        """
        self._check_process()
        while self._node is not None:
            await self._stopped.wait(self._stopped.version)
        if self._failure is not None:
            raise self._failure

    def _should_continue(self) -> bool:
        """Return whether the node is running. Raise `NodeStopped` if it has failed."""
        self._check_process()
        if self._failure is not None:
            self._check_running()
        return self._node is not None

    def status(self) -> dict[str, Any]:
        """Return this node's status, in the form that `quorate status --json` shows.

        Raises:
            NodeStopped: The node is not running.
        """
        self._check_running()
        assert self._node is not None
        return msgspec.json.decode(msgspec.json.encode(self._node.status()), type=dict[str, Any])


class _AsyncNotifier:
    """A repeatable asyncio notification that wakes all tasks that are waiting for it.

    A task that reads `version` first and passes it to `wait` cannot miss a notification.
    """

    def __init__(self) -> None:
        self.version = 0
        """The number of times that `set` has been called."""
        self._waiters: dict[asyncio.Future[None], None] = {}

    def set(self) -> None:
        self.version += 1
        waiters, self._waiters = self._waiters, {}
        for future in waiters:
            if not future.done():
                future.set_result(None)

    async def wait(self, seen_version: int, timeout_s: float | None = None) -> None:
        """Wait until `version` exceeds `seen_version` or the timeout expires."""
        if self.version > seen_version:
            return
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters[future] = None
        try:
            await asyncio.wait([future], timeout=timeout_s)
        finally:
            self._waiters.pop(future, None)


def _parse_members(node: int, members: Mapping[int, str]) -> Mapping[int, Address]:
    """Parse and validate the members' addresses. Raises `CannotStart`."""
    if not 1 <= len(members) <= MAX_CORE_NODES:
        raise CannotStart(f"members has {len(members)} nodes: it must have 1 to {MAX_CORE_NODES}")
    if node not in members:
        raise CannotStart(f"node {node} is not in members, which lists {', '.join(map(str, sorted(members)))}")
    addresses = {member: _parse_setting_address(f"members[{member}]", text) for member, text in members.items()}
    for member, address in addresses.items():
        if address.host in WILDCARD_HOSTS:
            raise CannotStart(
                f"members[{member}] = {members[member]!r}: the other nodes cannot connect to a wildcard address"
            )
    if len(set(addresses.values())) < len(addresses):
        raise CannotStart("two of the members have the same address")
    return MappingProxyType(addresses)


def _parse_setting_address(setting: str, text: str) -> Address:
    try:
        return parse_address(text)
    except ValueError as error:
        raise CannotStart(f"{setting} = {error}") from error


def _describe_failure(failure: BaseException) -> str:
    prefix = "" if isinstance(failure, StateMachineFailed) else f"{type(failure).__name__}: "
    return f"this node failed: {prefix}{failure}"


def _wall_clock_ms() -> int:
    return time.time_ns() // 1_000_000
