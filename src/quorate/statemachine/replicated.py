"""One node that replicates a user's class."""

from __future__ import annotations

import asyncio
import os
import random
import re
import time
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import replace
from pathlib import Path
from types import MappingProxyType, TracebackType
from typing import Any, Concatenate, Final, Generic, ParamSpec, Self, TypeVar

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
    MAX_MEMBERS,
    LimitsConfig,
    ListenConfig,
    NodeConfig,
    StorageConfig,
    TimingConfig,
    TlsConfig,
)
from quorate.node.config.security import LISTENERS, is_loopback
from quorate.node.host.environment import Environment
from quorate.node.node import HostedService, Node
from quorate.node.rejoin import DAMAGED, start_node
from quorate.node.security.context import Guards
from quorate.runtime.format_version import UnknownFormat
from quorate.services.api import DoorConfig, Freshness, Group, Reading, Service
from quorate.statemachine.base import StateMachine
from quorate.statemachine.frontend import CallerDoor
from quorate.statemachine.reads import Consistency, StateMachineReader
from quorate.statemachine.store import Definition, Store, ask
from quorate.storage.datadir.metadata import IdentityMismatch
from quorate.storage.disk.posix import RealDisk
from quorate.storage.wal.errors import LogSyncFailed

M = TypeVar("M", bound=StateMachine)
R = TypeVar("R")
P = ParamSpec("P")

GROUP_ID: Final = 64
"""Stands in logs, snapshots and messages, so it never changes; far from those of Quorate's own services."""
SERVICE: Final = "statemachine"
PATIENCE_S: Final = 3.0
"""How long a command or a read waits for a cluster and a leader before it is refused."""
LOOK_AGAIN_S: Final = 0.05
"""A read that found no leader that could vouch asks again after this, at the latest."""
MAX_SEGMENT_BYTES: Final = 16 << 20
_CANNOT_START: Final = (*DAMAGED, IdentityMismatch, UnknownFormat, LogSyncFailed, OSError)
_NOBODY: Final = Leadership(Role.FOLLOWER, None, 0)


class AsyncReplicated(Generic[M]):
    """One node of a cluster that replicates the class which `factory` makes.

        async with quorate.AsyncReplicated(Stock, node=0, members={0: "10.0.0.1:7000", ...}, data_dir="data") as stock:
            await stock.submit(Stock.add, "apples", 3)

    `members` maps every node's id to its peer address, "host:port".  `data_dir` is this node's folder.  `protocol` is
    "raft", "paxos" or "zab", for good.  `name` is the cluster's, by default the class's.  `join` for a node that is
    added to a cluster that serves.  `admin`, "host:port", is where `quorate status` and `quorate member` reach this
    node.  Sizes are in bytes, times in milliseconds.

    On several machines the nodes need `tls`: paths of this node's certificate, its key and the authority's certificate,
    as `quorate certs` makes them.  `insecure` allows them to speak in the clear all the same.  `secret_file` is the
    path of a file that all nodes have alike: whoever does not know what stands in it is no peer.

    Raises TypeError where the class cannot be replicated, and CannotStart for settings that are wrong.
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
        tls: tuple[str | os.PathLike[str], str | os.PathLike[str], str | os.PathLike[str]] | None = None,
        secret_file: str | os.PathLike[str] | None = None,
        insecure: bool = False,
        election_timeout_ms: int = 300,
        max_command_bytes: int = 1 << 20,
        snapshot_threshold_bytes: int = 64 << 20,
    ) -> None:
        self._definition = Definition(factory)
        if protocol not in PROTOCOLS:
            raise CannotStart(f"protocol {protocol!r}: there are {', '.join(PROTOCOLS)}")
        for setting, value, least in (
            ("election_timeout_ms", election_timeout_ms, 50),
            ("max_command_bytes", max_command_bytes, 1),
            ("snapshot_threshold_bytes", snapshot_threshold_bytes, 1 << 18),
        ):
            if value < least:
                raise CannotStart(f"{setting} = {value}: must be at least {least}")
        name = name or self._definition.name
        if re.fullmatch(r"[A-Za-z0-9._-]{1,64}", name) is None:
            raise CannotStart(f"name {name!r}: must be 1 to 64 letters, digits, '.', '_' or '-'")
        addresses = _addresses(node, members)
        if tls is None and not insecure and not is_loopback(addresses[node].host):
            raise CannotStart(
                f"members[{node}] = {members[node]!r}: other machines can connect, and nodes would speak in the clear. "
                "Give tls=(cert, key, ca), which `quorate certs` makes, or insecure=True if you trust every machine "
                "that can connect"
            )
        cert, key, authority = (Path(path).absolute() for path in tls) if tls is not None else (None, None, None)
        self._max_command_bytes = max_command_bytes
        self._config = NodeConfig(
            name,
            node,
            Path(data_dir).absolute(),
            addresses,
            ListenConfig(addresses[node], NO_ADDRESS if admin is None else _address("admin", admin)),
            protocol,
            join or None,
            TimingConfig(election_timeout_ms, heartbeat_interval_ms=election_timeout_ms * 4 // 15),
            LimitsConfig(leader_wait_timeout_ms=int(PATIENCE_S * 1000)),
            StorageConfig(min(MAX_SEGMENT_BYTES, snapshot_threshold_bytes // 4), snapshot_threshold_bytes),
            services=(),
            tls=TlsConfig(cert, key, ca=authority) if cert is not None and key is not None else None,
            secret_file=Path(secret_file).absolute() if secret_file is not None else None,
            insecure=LISTENERS if insecure else (),
        )
        self.leadership = _NOBODY
        """Who leads, as this node sees it: role, leader, generation (the term, ballot or epoch), ready."""
        self._led = _Signal()
        self._changed = _Signal()
        self._ended = _Signal()
        self._disk: RealDisk | None = None
        self._node: Node | None = None
        self._store: Store[M] | None = None
        self._door: CallerDoor | None = None
        """None until the node belongs to a cluster."""
        self._failure: BaseException | None = None
        self._starting: asyncio.Task[None] | None = None
        self._stopping: asyncio.Task[None] | None = None
        self._refreshing: asyncio.Task[None] | None = None

    # --- life --------------------------------------------------------------------------------

    async def start(self) -> None:
        """Start the node, also again after `stop`.  It serves once a quorum of the members runs: see `wait_ready`.

        If the call is cancelled, the node releases its ports and its data directory before the cancellation propagates.

        Raises:
            CannotStart: A port is in use, or the data directory or a certificate cannot be used.
            StateMachineFailed: The data directory holds data that the class does not understand.
            NodeStopped: `stop` was called before the node had started.
        """
        if self._disk is not None or any(task and not task.done() for task in (self._starting, self._stopping)):
            raise RuntimeError("the node runs already")
        self._failure, self._stopping = None, None
        # In its own task, so that only `_stop` cancels it, once, and its cleanup is never interrupted.
        starting = self._starting = asyncio.create_task(self._start(), name="quorate-start")
        try:
            await asyncio.wait([starting])
        except asyncio.CancelledError:
            starting.add_done_callback(lambda task: task.cancelled() or task.exception())
            await self.stop()
            raise
        if starting.cancelled():
            await self.stop()
            raise NodeStopped("the node was stopped while it was starting")
        starting.result()

    async def _start(self) -> None:
        try:
            guards = Guards.post(self._config)
        except OSError as error:
            raise CannotStart(f"node {self._config.node} cannot start: {error}") from error
        try:
            disk = RealDisk(self._config.data)
        except OSError as error:
            raise CannotStart(f"the data folder {self._config.data} cannot be used: {error}") from error
        environment = Environment(disk, _wall_ms, time.monotonic, random.SystemRandom(), os.getpid())
        service = Service(SERVICE, self._create_store, self._create_door)
        hosted = HostedService(GROUP_ID, service, "", 0)
        try:
            self._disk = disk
            self._node = await start_node(
                self._config, disk, lambda settings: Node(settings, environment, [hosted], guards=guards)
            )
        except BaseException as error:
            self._forget()
            if isinstance(error, _CANNOT_START):
                raise CannotStart(f"node {self._config.node} cannot start: {error}") from error
            raise
        self._node.failed.add_done_callback(lambda failed: self._fail(failed.result()))
        if guards.tls:
            self._refreshing = asyncio.create_task(guards.keep_fresh(asyncio.Event()), name="quorate-certificates")

    async def stop(self) -> None:
        """Hand leadership over, refuse what waits, and stop.  What is under way is OutcomeUnknown to its callers.

        A `start` that is still in progress is aborted.
        """
        if self._node is None and all(task is None or task.done() for task in (self._starting, self._stopping)):
            return
        if self._stopping is None:
            self._stopping = asyncio.create_task(self._stop(), name="quorate-stop")
        await asyncio.shield(self._stopping)

    async def _stop(self) -> None:
        try:
            if self._starting is not None and self._starting.cancel():
                await asyncio.wait([self._starting])
            if self._node is not None:
                await self._node.stop()
        finally:
            self._forget()

    def _fail(self, error: BaseException) -> None:
        if self._stopping is None and self._node is not None:
            self._failure = error
            self._stopping = asyncio.create_task(self._stop(), name="quorate-stop")
            # Whoever waits for the node hears of why it failed, not of what came of that.
            self._stopping.add_done_callback(lambda stopped: stopped.cancelled() or stopped.exception())

    def _forget(self) -> None:
        if self._refreshing is not None:
            self._refreshing.cancel()
        if self._disk is not None:
            self._disk.close()
        self._disk = self._node = self._store = self._door = None
        self.leadership = _NOBODY
        for signal in (self._led, self._changed, self._ended):
            signal.set()

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        await self.stop()

    def _create_store(self) -> Store[M]:
        self._store = Store(self._definition)
        return self._store

    def _create_door(self, store: Any, group: Group, config: DoorConfig) -> CallerDoor:
        self._door = CallerDoor(group, self._changed.set, self._lead)
        return self._door

    def _lead(self, leadership: Leadership) -> None:
        self.leadership = leadership
        self._led.set()

    # --- commands and reads ------------------------------------------------------------------

    async def submit(self, command: Callable[Concatenate[M, P], R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Have a command replicated and carried out; what the method returned.  On any node.

        Raises the CommandError that it raised; Refused where it certainly was not and never will be carried out;
        OutcomeUnknown where it may have been, or may be yet; InvalidCommand and NodeStopped where nothing was
        submitted.
        """
        data = self._definition.commands.encode(command, args, kwargs)
        if len(data) > self._max_command_bytes:
            raise InvalidCommand(f"a command of {len(data)} bytes: max_command_bytes is {self._max_command_bytes}")
        door = await self._joined(asyncio.get_running_loop().time() + PATIENCE_S)
        try:
            result: R = await door.submit(data)
        except OutcomeUnknown as error:
            if self._failure is not None:
                raise OutcomeUnknown(
                    f"whether it was carried out is unknown: {_tell(self._failure)}"
                ) from self._failure
            raise error
        return result

    async def query(self, function: Callable[Concatenate[M, P], R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Ask this node's machine once it has applied all that was answered anywhere before this call: linearizable.

        `function` must change nothing, so it may not call commands: InvalidCommand.  Raises Refused where nobody could
        vouch for what is current, NodeStopped, and what `function` raises.
        """
        machine, _ = await self._read(Freshness())
        return ask(machine, function, *args, **kwargs)  # type: ignore[no-any-return]

    def reader(
        self, consistency: Consistency = "strong", *, max_age: float | None = None, token: int = 0
    ) -> StateMachineReader[M]:
        """Queries that may be older, and are answered without a word to other nodes, most of them.

        With `max_age` an answer may be so many seconds old.  "session" has all that the reader has seen, at another
        node too, if its `token` is handed on; "eventual" is what the node has.  Raises ValueError for other words.
        """
        return StateMachineReader(self._read, consistency, max_age, token)

    async def _read(self, freshness: Freshness) -> tuple[M, Reading]:
        """The machine, as fresh as that until the caller waits again.  Raises what `query` raises."""
        loop = asyncio.get_running_loop()
        until_s = loop.time() + PATIENCE_S
        while (reading := await (await self._joined(until_s)).read(freshness)) is None:
            if loop.time() >= until_s:
                raise Refused("not read: no leader could vouch for what is current")
            await self._led.wait(self._led.times, LOOK_AGAIN_S)
        self._check_runs()
        assert self._store is not None and self._door is not None
        # The machine may have come on since `reading`.
        return self._store.machine, replace(reading, token=self._door.group.token())

    @property
    def token(self) -> int:
        """A session token for `reader`, covering everything that this node has applied.  Raises NodeStopped."""
        self._check_runs()
        return 0 if self._door is None else self._door.group.token()

    def query_local(self, function: Callable[Concatenate[M, P], R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Ask this node's machine as it is: what it says was true, perhaps long ago.

        Raises NodeStopped, Refused where this node belongs to no cluster yet, and what `function` raises.
        """
        self._check_runs()
        if self._store is None:
            raise Refused(f"not read: {self._waiting_for()}")
        return ask(self._store.machine, function, *args, **kwargs)  # type: ignore[no-any-return]

    async def _joined(self, until_s: float) -> CallerDoor:
        """The door, once there is one.  Raises Refused where there is none by then, and NodeStopped."""
        while True:
            self._check_runs()
            if self._door is not None:
                return self._door
            left_s = until_s - asyncio.get_running_loop().time()
            if left_s <= 0:
                raise Refused(f"not carried out: {self._waiting_for()}")
            await self._changed.wait(self._changed.times, left_s)

    def _check_runs(self) -> None:
        if self._failure is not None:
            raise NodeStopped(_tell(self._failure)) from self._failure
        if self._node is None:
            raise NodeStopped("this node does not run")

    def _waiting_for(self) -> str:
        return (self._node and self._node.status()["waiting_for"]) or "this node is starting"

    # --- events ------------------------------------------------------------------------------

    @property
    def leader(self) -> int | None:
        """The node that leads, as this one sees it; None where nobody does."""
        return self.leadership.leader

    @property
    def is_leader(self) -> bool:
        """This node leads, and is ready to."""
        return self.leadership.role is Role.LEADER and self.leadership.ready

    async def leadership_changes(self) -> AsyncIterator[Leadership]:
        """The present leadership and every later one; only the last where several came.  Ends with the node.

        Raises NodeStopped where the node fails.
        """
        told: Leadership | None = None
        while self._goes_on():
            times = self._led.times
            if self.leadership != told:
                told = self.leadership
                yield told
            await self._led.wait(times)

    async def changes(self) -> AsyncIterator[None]:
        """At once, and whenever commands were carried out here since, whoever submitted them.  Ends with the node.

        Raises NodeStopped where the node fails.
        """
        while self._goes_on():
            times = self._changed.times
            if self._store is not None:
                yield
            await self._changed.wait(times)

    async def wait_ready(self) -> None:
        """Until the cluster is formed and this node has a leader.  Raises NodeStopped."""
        while True:
            self._check_runs()
            if self.leader is not None:
                return
            await self._led.wait(self._led.times)

    async def wait_stopped(self) -> None:
        """Until the node has stopped.  Raises why it failed, if it did: StateMachineFailed, or what befell its disk."""
        while self._node is not None:
            await self._ended.wait(self._ended.times)
        if self._failure is not None:
            raise self._failure

    def _goes_on(self) -> bool:
        if self._failure is not None:
            self._check_runs()
        return self._node is not None

    def status(self) -> dict[str, Any]:
        """All that the node knows of itself, as `quorate status --json` shows it.  Raises NodeStopped."""
        self._check_runs()
        assert self._node is not None
        return self._node.status()


class _Signal:
    """Wakes all who wait.  Who has looked at `times` first misses nothing."""

    def __init__(self) -> None:
        self.times = 0
        """How often it was set."""
        self._waiting: dict[asyncio.Future[None], None] = {}

    def set(self) -> None:
        self.times += 1
        waiting, self._waiting = self._waiting, {}
        for future in waiting:
            if not future.done():
                future.set_result(None)

    async def wait(self, times: int, limit_s: float | None = None) -> None:
        """Until it was set more than so often, or the limit is over."""
        if self.times > times:
            return
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting[future] = None
        try:
            await asyncio.wait([future], timeout=limit_s)
        finally:
            self._waiting.pop(future, None)


def _addresses(node: int, members: Mapping[int, str]) -> Mapping[int, Address]:
    """Raises CannotStart."""
    if not 1 <= len(members) <= MAX_MEMBERS:
        raise CannotStart(f"members has {len(members)} nodes: there can be 1 to {MAX_MEMBERS}")
    if node not in members:
        raise CannotStart(f"node {node} is not in members, which lists {', '.join(map(str, sorted(members)))}")
    addresses = {member: _address(f"members[{member}]", text) for member, text in members.items()}
    for member, address in addresses.items():
        if address.host in WILDCARD_HOSTS:
            raise CannotStart(f"members[{member}] = {members[member]!r}: the other nodes cannot connect to that")
    if len(set(addresses.values())) < len(addresses):
        raise CannotStart("two of the members have the same address")
    return MappingProxyType(addresses)


def _address(what: str, text: str) -> Address:
    try:
        return parse_address(text)
    except ValueError as error:
        raise CannotStart(f"{what} = {error}") from error


def _tell(failure: BaseException) -> str:
    kind = "" if isinstance(failure, StateMachineFailed) else f"{type(failure).__name__}: "
    return f"this node failed: {kind}{failure}"


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000
