"""`quorate.Server`, an in-process, single-node server for tests, which serves the clients of every service."""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import replace
from datetime import datetime
from functools import partial
from pathlib import Path
from types import ModuleType, TracebackType
from typing import Any, Final, Self

import msgspec

from quorate.client.shared.session import mark_expired
from quorate.common.duration import Duration, convert_settings, to_seconds
from quorate.common.forks import FORKED_MESSAGE
from quorate.common.runtime.format_version import UnknownFormatError
from quorate.common.runtime.loop_thread import LoopThread
from quorate.common.user_files import absolute_path
from quorate.errors import CannotStart, NodeStopped
from quorate.net.port_reservation import PortReservation
from quorate.node.config.address import NO_ADDRESS, Address
from quorate.node.config.config import ConfigError, ListenConfig, NodeConfig, StorageConfig, make_config
from quorate.node.groups.catalog import HostedService
from quorate.node.host.environment import NodeEnvironment
from quorate.node.main import build_service
from quorate.node.node import Node
from quorate.node.rejoin import CORRUPTION_ERRORS, start_node
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.security.authorizer import Authorizer
from quorate.objects.debugging import LOCAL_SERVERS, forget_exceptions
from quorate.objects.model.base import to_datetime
from quorate.objects.model.loader import UserCode, with_activities
from quorate.objects.protocol.messages import JobSchedule
from quorate.objects.worker.environment import real_environment
from quorate.objects.worker.inline import InlineWorker
from quorate.objects.worker.unawaited import remove_hooks
from quorate.services.common.schema_registry import CodeRefusedError
from quorate.services.consul.backend import Backend
from quorate.services.consul.errors import ConsulError
from quorate.services.consul.frontend import ConsulFrontend
from quorate.services.consul.store.sessions import SESSIONS, DestroySession, decode_session
from quorate.services.etcd.frontend import EtcdFrontend
from quorate.services.etcd.store.store import EtcdStore
from quorate.services.objects.config import ObjectsConfig
from quorate.services.objects.http.listener import HttpListener
from quorate.services.objects.router import ObjectsRouter
from quorate.services.objects.service import make_service
from quorate.services.registry import DEFAULT_SERVICES, SERVICES
from quorate.services.zookeeper.frontend import ZooKeeperFrontend
from quorate.storage.datadir.metadata import IdentityMismatchError
from quorate.storage.disk.memory import MemoryDisk
from quorate.storage.disk.posix import PosixDisk
from quorate.storage.wal.errors import WalSyncError
from quorate.testing.clock import POLL_INTERVAL_S, DebuggingClock, ServerClock, age_leases, run_tasks_for
from quorate.testing.inline_jobs import InlineJobs
from quorate.testing.outbound import Outbound

HOST: Final = "127.0.0.1"
ALL_SERVICES: Final = (*DEFAULT_SERVICES, "consul")
CONFIRMATION_TIMEOUT_S: Final = 60.0
DISABLED_TIMEOUT_S: Final = 7 * 86_400.0
MAX_ADVANCE_S: Final = 100 * 365 * 86_400
"""Request ids have room for timestamps until the year 2286."""
_UNUSED_PEER_ADDRESS: Final = Address(HOST, 1)
"""Every member needs a peer address. This one is never used, because the only member has no peers."""
_STARTUP_ERRORS: Final = (*CORRUPTION_ERRORS, IdentityMismatchError, UnknownFormatError, WalSyncError)


class Server:
    """An in-process, single-node server for etcd, ZooKeeper and Consul clients, for tests and small programs.

    The server listens only on 127.0.0.1. It runs its event loop on its own thread, so both blocking and asynchronous
    programs can use it, and its methods can be called from any thread. It does not change signal handlers, garbage
    collector settings, logging or other event loops.

    After a fork, the server keeps running in the parent. The child's clients can connect to it, but in the child,
    `stop` does nothing, and `start`, `expire_sessions` and `advance_time` raise `NodeStopped`.

    Example:
        ```python
        with quorate.Server() as server, quorate.Client(server.address) as client:
            client.put("greeting", "hello")
        ```
    """

    def __init__(
        self,
        data_dir: str | os.PathLike[str] | None = None,
        *,
        port: int = 0,
        zookeeper_port: int = 0,
        consul_port: int = 0,
        dns_port: int = 0,
        objects: Sequence[object] = (),
        activities: Mapping[Callable[..., Any], Callable[..., Any]] | None = None,
        capture_outbound: bool = True,
        start_time: datetime | None = None,
        timeouts: bool = True,
        settings: Mapping[str, Any] | None = None,
    ) -> None:
        """Configure the server. Call `start`, or use `with` or `async with`, to run it.

        Args:
            data_dir: Directory for durable data, which only one server can use at a time. `None` keeps the data in
                memory, and is the only choice on Windows.
            port: Port for `quorate.Client` and etcd clients. 0 picks a free port.
            zookeeper_port: Port for ZooKeeper clients. 0 picks a free port.
            consul_port: Port for Consul clients. 0 picks a free port.
            dns_port: Port for DNS queries about Consul services. 0 picks a free port.
            objects: Object classes, transactions and activities to serve, as with `quorate serve`. The activities that
                their modules define or import by name are served too. They run in this process, so a method that never
                returns blocks the server, and a `CallFailed` has their exception as its `__cause__`.
            activities: Functions to run in place of activities, such as `{charge: fake}`. See `replace_activity`.
            capture_outbound: Whether the HTTP requests that objects schedule are recorded in `outbound` instead of
                being sent.
            start_time: The time from which the server's clock runs, with a time zone and in the years 1971 to 2150.
                `None` uses the system's time.
            timeouts: `False` lets a debugger stop in the code of objects. It disables the timeouts of calls, activities
                and `advance_time`, and of the objects clients that this process creates while the server runs.
            settings: Values for `[etcd]`, `[zookeeper]`, `[consul]`, `[objects]`, `[limits]` and `[outbound]` by name,
                such as `{"zookeeper.max_session_timeout_ms": 90_000}`.

        Raises:
            ValueError: A setting or `start_time` is invalid, or an activity to replace is not served.
        """
        self._settings = _read_settings(convert_settings(settings or {}))
        self._code = _collect_code(objects, timeouts) if objects else None
        self._objects_address = Address(HOST, 0)
        # This is an option, because detecting a debugger would mean sampling the stacks of all threads.
        self._debugging_clock = None if timeouts else DebuggingClock()
        self._clock = clock = ServerClock(None if start_time is None else _start_ms(start_time), self._debugging_clock)
        self._client_options: dict[str, Any] = {} if timeouts else {"timeout": DISABLED_TIMEOUT_S}
        if start_time is not None or not timeouts:  # A request id from the future would make a call run twice.
            self._client_options["wall_clock"] = lambda: clock.now_ms() / 1000
        self._is_advancing = False
        self._used_schedules: set[JobSchedule] = set()
        self._outbound = Outbound(self.now) if capture_outbound else None
        self._data_dir = None if data_dir is None else absolute_path(data_dir)
        self._disk: MemoryDisk | PosixDisk = MemoryDisk()
        self._ports = {"etcd": port, "zookeeper": zookeeper_port, "consul": consul_port, "dns": dns_port}
        self._reservation = PortReservation()
        """Keeps the servers of parallel tests from taking the chosen ports between `stop` and `start`."""
        self._thread: LoopThread | None = None
        """`None` while the server is not running."""
        self._node: Node | None = None
        self._start_task: asyncio.Task[Any] | None = None
        self._close_task: asyncio.Task[None] | None = None
        self._replaced_activities: dict[Callable[..., Any], Callable[..., Any]] = {}
        for activity, replacement in (activities or {}).items():
            self.replace_activity(activity, replacement)

    @property
    def address(self) -> str:
        """The address for `quorate.Client` and etcd clients, as "127.0.0.1:PORT".

        Raises:
            NodeStopped: The port is not known because the server has not been started.
        """
        return _bound_address(self._ports["etcd"])

    @property
    def zookeeper(self) -> str:
        """The address for ZooKeeper clients, as "127.0.0.1:PORT".

        Raises:
            NodeStopped: The port is not known because the server has not been started.
        """
        return _bound_address(self._ports["zookeeper"])

    @property
    def consul(self) -> str:
        """The address for Consul clients, as "127.0.0.1:PORT".

        Raises:
            NodeStopped: The server has not been started.
        """
        return _bound_address(self._ports["consul"])

    @property
    def dns(self) -> str:
        """The address for DNS queries about Consul services, over UDP and TCP, as "127.0.0.1:PORT".

        Raises:
            NodeStopped: The server has not been started.
        """
        return _bound_address(self._ports["dns"])

    @property
    def objects(self) -> str:
        """The URL for `quorate.Objects`, as "http://127.0.0.1:PORT".

        Raises:
            NodeStopped: The server has not been started, or was created without `objects`.
        """
        return f"http://{_bound_address(self._objects_address.port)}"

    @property
    def outbound(self) -> Outbound:
        """The HTTP requests that objects have tried to send, and the responses that they get.

        Raises:
            RuntimeError: The server was created with `capture_outbound=False`.
        """
        if self._outbound is None:
            raise RuntimeError("the server sends its requests, because it was created with capture_outbound=False")
        return self._outbound

    def replace_activity(self, activity: Callable[..., Any], replacement: Callable[..., Any]) -> None:
        """Run another function in place of an activity from now on, with the activity's attempts and timeout.

        Args:
            activity: A function decorated with `@quorate.activity`.
            replacement: A blocking or async function, or a mock. It runs in another thread.

        Raises:
            ValueError: The server does not serve this activity.
            TypeError: The replacement is not callable.

        Example:
            ```python
            server.replace_activity(charge, lambda order, cents: "receipt-1")
            ```
        """
        served = {} if self._code is None else self._code.activities
        if activity not in [each.run for each in served.values()]:
            raise ValueError(f"{activity!r} is not an activity of this server; it has: {', '.join(served) or 'none'}")
        if not callable(replacement):
            raise TypeError(f"the replacement of {activity.__name__} must be a function, not {replacement!r}")
        self._replaced_activities[activity] = replacement

    def start(self) -> None:
        """Start the server and wait until it serves clients. After `stop`, it restarts with the same data and ports.

        Raises:
            CannotStart: A port is in use, the data directory cannot be used, or `objects` cannot read the stored data.
            RuntimeError: The server is already running.
        """
        self._check_process()
        if self._thread is not None:
            raise RuntimeError("the server is already running")
        clock = self._debugging_clock
        self._thread = LoopThread("quorate-testing", asyncio.SelectorEventLoop if clock is None else clock.new_loop)
        try:
            # The kernel would choose ephemeral ports, which any other socket may get while the server is stopped.
            self._ports = {name: port or self._reservation.take_block(1) for name, port in self._ports.items()}
            LOCAL_SERVERS[self.address] = {"wall_clock": lambda: self._clock.now_ms() / 1000}
            if self._code is not None:
                self._objects_address = Address(HOST, self._objects_address.port or self._reservation.take_block(1))
                LOCAL_SERVERS[self.objects] = self._client_options
            self._thread.call(self._start())
        except BaseException:
            self.stop()
            raise

    def stop(self) -> None:
        """Close all connections and stop the server. Do nothing if it is not running.

        Raises:
            NodeStopped: The node failed while it was running.
        """
        if self._is_inherited():
            return
        thread, self._thread = self._thread, None
        if thread is not None:
            try:
                thread.call(self._stop())
            finally:
                thread.close()
                LOCAL_SERVERS.pop(f"{HOST}:{self._ports['etcd']}", None)
                had_objects = LOCAL_SERVERS.pop(f"http://{self._objects_address}", None) is not None
                if had_objects and not any(key.startswith("http://") for key in [*LOCAL_SERVERS]):
                    remove_hooks()
                    forget_exceptions()
            if self._outbound is not None:
                self._outbound._raise_error()

    def expire_sessions(self) -> None:
        """Expire all etcd leases and ZooKeeper and Consul sessions, as if their clients had stopped responding.

        When this returns, their keys and ephemeral znodes have been deleted and their locks released. For clients in
        this process, `lock.held` is already false. Other clients find out shortly afterwards. Consul's lock delay
        still applies.

        Raises:
            NodeStopped: The server is not running or has failed.
        """
        self._running_thread().call(self._expire())

    def now(self) -> datetime:
        """Return the server's time in UTC, which is also what `quorate.now` returns in its objects."""
        return to_datetime(self._clock.now_ms())

    def advance_time(self, duration: Duration, *, timeout: Duration = 30) -> None:
        """Move the server's clock forward, and wait until the tasks that become due have finished.

        Tasks run in the order of their due times, including retries and the tasks that they schedule. Each one sees its
        due time as `quorate.now()`. Afterwards the clock runs at normal speed again. `advance_time(0)` only waits for
        the tasks that are already due.

        The etcd leases that no client keeps alive lose the same time. If they expire, their keys are deleted before
        later tasks run. A key from `put(ttl=...)` may last 5% longer than its TTL, as in production. The expiry of
        idempotency keys, JWTs and Consul ACL tokens also follows the server's clock.

        So do the delayed jobs, cron schedules and rate limiters of the clients in this process. A client that is
        already waiting notices within a second.

        These stay in real time:

        - The leases of `quorate.Client`, which hold its locks, and leases that another etcd client has renewed on a
          stream that is still open. End them with `expire_sessions`.
        - ZooKeeper's sessions and TTL nodes, and Consul's sessions and health checks.
        - The timeouts of requests and activities, `time.time` and `datetime.now`.
        - Clients in other processes, and clients with a `wall_clock` option.

        Args:
            duration: Seconds, or a `timedelta`. It is rounded to milliseconds.
            timeout: Real seconds to wait for the tasks that are due at any one instant.

        Raises:
            ValueError: The duration is negative, or longer than 100 years.
            TimeoutError: Tasks did not finish, for example because one schedules itself without a delay.
            RuntimeError: Time is already being advanced, or the caller is an object's method.
            NodeStopped: The server is not running or has failed.
        """
        duration_s = to_seconds(duration)
        if not 0 <= duration_s <= MAX_ADVANCE_S:
            raise ValueError(f"advance_time({duration!r}): the duration must be between 0 and 100 years")
        if (thread := self._running_thread()).is_current:
            raise RuntimeError("advance_time cannot be called from a method or transaction")
        timeout_s = to_seconds(timeout) if self._debugging_clock is None else DISABLED_TIMEOUT_S
        thread.call(self._advance_time(round(duration_s * 1000), timeout_s))
        if self._outbound is not None:
            self._outbound._raise_error()

    def run_jobs(self, *code: Callable[..., Any] | ModuleType | str, queue: str | Sequence[str] = "default") -> int:
        """Run function jobs in the caller's thread, one at a time and without timeouts, until none is ready.

        The first failed attempt ends the call, which raises the function's exception. That job then waits for its
        retry, or is a dead letter. Delayed jobs, retries and periodic jobs run once `advance_time` has made them due.

        Args:
            *code: Activities, or modules or their names, as for `quorate worker`.
            queue: The name of a queue, or a list of names.

        Returns:
            The number of jobs that have run.

        Raises:
            JobFailed: A job's function is not in `code`, or its arguments or its result do not match their types.
            RuntimeError: The caller runs on an event loop, and must use `arun_jobs`.
            NodeStopped: The server is not running.

        Example:
            ```python
            client.queue("emails").submit(shop.send_receipt, "1001")
            server.run_jobs(shop, queue="emails")
            ```
        """
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            jobs = InlineJobs(code, queue, self._clock)
        else:
            raise RuntimeError("run_jobs would block the event loop: use `await server.arun_jobs(...)`")
        return jobs.run(self._serve_jobs(jobs))

    async def arun_jobs(
        self, *code: Callable[..., Any] | ModuleType | str, queue: str | Sequence[str] = "default"
    ) -> int:
        """Do the same as `run_jobs`. Async functions run on the caller's event loop, and blocking ones in a thread."""
        jobs = InlineJobs(code, queue, self._clock)
        return await jobs.arun(self._serve_jobs(jobs))

    def _serve_jobs(self, jobs: InlineJobs) -> Future[None]:
        return self._running_thread().submit(jobs.serve(self.address, self._used_schedules))

    def _running_thread(self) -> LoopThread:
        self._check_process()
        if self._thread is None:
            raise NodeStopped("the server is not running")
        return self._thread

    def _is_inherited(self) -> bool:
        return (thread := self._thread) is not None and thread.is_inherited

    def _check_process(self) -> None:
        if self._is_inherited():
            raise NodeStopped(FORKED_MESSAGE)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._reservation.release()
        self.stop()

    async def __aenter__(self) -> Self:
        start_task = asyncio.ensure_future(asyncio.to_thread(self.start))
        try:
            await asyncio.shield(start_task)
        except asyncio.CancelledError:
            # The thread cannot be cancelled and `__aexit__` will not be called, so wait for the start and undo it.
            await asyncio.wait([start_task])
            if not start_task.cancelled() and start_task.exception() is None:
                await asyncio.to_thread(self.stop)
            raise
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._reservation.release()
        if not self._is_inherited():
            await asyncio.to_thread(self.stop)

    # --- Methods that run on the server's thread -------------------------------------------------------

    async def _start(self) -> None:
        self._start_task = asyncio.current_task()
        try:
            if self._data_dir is not None:
                self._disk = PosixDisk(self._data_dir)
            environment = NodeEnvironment(
                self._disk,
                self._clock.now_ms,
                asyncio.get_running_loop().time,
                random.SystemRandom(),
                os.getpid(),
                monitor_loop_lag=False,
                owns_loop=True,
            )
            config = self._make_config()
            authorizer = Authorizer(config)
            services = [build_service(name, config, authorizer) for name in config.services] + self._object_services()
            node = await start_node(config, self._disk, lambda settings: Node(settings, environment, services))
        except OSError as error:
            path_suffix = f" ({error.filename})" if error.filename else ""
            raise CannotStart(f"the server cannot start: {error.strerror or error}{path_suffix}") from error
        except _STARTUP_ERRORS as error:
            raise CannotStart(f"the server cannot start: {error}") from error
        self._node = node
        node.failed.add_done_callback(lambda _: self._close(node))
        for group in node.groups():
            await _wait_until_serving(group, node)
        for hosted in node.routers():
            if isinstance(hosted.router, ObjectsRouter) and len(node.members.schemas.records) > 1:
                await _confirm_access(hosted.router)
        for group in node.groups():
            if isinstance(group.frontend, EtcdFrontend):
                group.frontend.lessor.keepalives.track_streams()
        bound = self._ports | {"objects": self._objects_address.port}
        node.cluster_listeners.own |= {name: str(Address(HOST, port)) for name, port in bound.items()}

    def _object_services(self) -> list[HostedService]:
        code = self._code
        if code is None:
            return []
        environment = replace(
            real_environment(), now_ms=self._clock.now_ms, replaced_activities=self._replaced_activities
        )
        if self._outbound is not None:
            environment = replace(environment, post=self._outbound._capture)
        settings = self._settings.service_configs["objects"]
        assert isinstance(settings, ObjectsConfig)
        service = make_service(lambda: InlineWorker(code, environment, keeps_exceptions=True), HttpListener, settings)
        return [HostedService(SERVICES["objects"].group_id, service, *self._objects_address)]

    def _make_config(self) -> NodeConfig:
        addresses = {name: Address(HOST, port) for name, port in self._ports.items()}
        listen = ListenConfig(NO_ADDRESS, NO_ADDRESS, addresses | {"objects": self._objects_address})
        storage = StorageConfig()
        if self._data_dir is None:
            storage = StorageConfig(segment_bytes=1 << 20, snapshot_threshold_bytes=16 << 20)
        data, members = self._data_dir or Path(), {0: _UNUSED_PEER_ADDRESS}
        return NodeConfig(
            "quorate",
            0,
            data,
            members,
            listen,
            storage=storage,
            services=ALL_SERVICES,
            service_configs=self._settings.service_configs,
            limits=self._settings.limits,
            outbound=self._settings.outbound,
            optional_credentials=self._settings.optional_credentials,
        )

    async def _expire(self) -> None:
        node = self._node
        assert node is not None
        for group in node.groups():
            frontend = group.frontend
            if isinstance(frontend, EtcdFrontend | ZooKeeperFrontend):
                expired = remaining = {*_live_ids(group.store)}
                # Repeat until all are gone, because a client that resumes its session in the meantime resets its
                # timeout.
                while remaining := remaining & _live_ids(group.store):
                    _raise_if_failed(node)
                    frontend.expire(remaining)
                    await asyncio.sleep(POLL_INTERVAL_S)
                if isinstance(frontend, EtcdFrontend):
                    mark_expired(expired)
            elif isinstance(frontend, ConsulFrontend):
                await _destroy_sessions(frontend.backend)

    async def _advance_time(self, duration_ms: int, timeout_s: float) -> None:
        node = self._node
        assert node is not None
        if self._is_advancing:
            raise RuntimeError("another call of advance_time has not returned yet")
        raise_if_failed = partial(_raise_if_failed, node)
        routers = [hosted.router for hosted in node.routers() if isinstance(hosted.router, ObjectsRouter)]
        schedulers = [shard.task_scheduler for router in routers for shard in router.shards.values()]

        async def before_step(step_ms: int) -> None:
            for group in node.groups():
                if isinstance(group.frontend, EtcdFrontend) and isinstance(group.store, EtcdStore):
                    await age_leases(step_ms, group.store, group.frontend.lessor, raise_if_failed)

        self._is_advancing = True
        try:
            await run_tasks_for(duration_ms, self._clock, schedulers, before_step, timeout_s, raise_if_failed)
        finally:
            self._is_advancing = False

    def _close(self, node: Node) -> asyncio.Task[None]:
        if self._close_task is None:
            self._close_task = asyncio.get_running_loop().create_task(node.stop())
        return self._close_task

    async def _stop(self) -> None:
        if self._start_task is not None and self._start_task.cancel():  # Ctrl-C interrupted `start`.
            await asyncio.wait([self._start_task])
        node, self._node = self._node, None
        try:
            if node is not None:
                await self._close(node)
                if not (node.failed.done() and isinstance(node.failed.result(), CodeRefusedError)):
                    _raise_if_failed(node)
        finally:
            self._close_task = None
            if isinstance(self._disk, PosixDisk):
                self._disk.close()


def _collect_code(definitions: Sequence[object], has_timeouts: bool) -> UserCode:
    code = UserCode(with_activities(definitions))
    if not has_timeouts:
        for name, options in code.catalogue.activities.items():
            code.catalogue.activities[name] = msgspec.structs.replace(options, timeout_s=DISABLED_TIMEOUT_S)
    return code


def _start_ms(start_time: object) -> int:
    if not isinstance(start_time, datetime) or start_time.utcoffset() is None or not 1971 <= start_time.year <= 2150:
        raise ValueError(
            f"start_time={start_time!r}: expected a datetime with a time zone in the years 1971 to 2150, such as "
            "datetime(2030, 1, 1, tzinfo=UTC)"
        )
    return round(start_time.timestamp() * 1000)


def _read_settings(settings: Mapping[str, Any]) -> NodeConfig:
    """Validate `settings` as a node would, and return a configuration that has them. Raises ValueError."""
    for name in settings:
        if name in ("objects.code", "objects.token_file", "objects.call_timeout_ms", "objects.max_memory_bytes"):
            raise ValueError(f"{name} cannot be set here: this server needs no tokens, and has no worker process")
        if name == "etcd.require_users":
            raise ValueError(f"{name} cannot be set here: this server has no operator who could create the users")
        if name.partition(".")[0] not in (*ALL_SERVICES, "objects", "limits", "outbound", "optional_credentials"):
            sections = "[etcd], [zookeeper], [consul], [objects], [limits], [outbound] or optional_credentials"
            raise ValueError(f"{name} cannot be set here: expected {sections}")
    required = {"cluster": "quorate", "node": 0, "data": ".", "members": {"0": str(_UNUSED_PEER_ADDRESS)}}
    try:
        return make_config(required, settings, source="settings")
    except ConfigError as error:
        raise ValueError(str(error)) from None


async def _destroy_sessions(backend: Backend) -> None:
    """Destroy all Consul sessions. Raises `NodeStopped`."""
    await backend.readable()
    commands = [DestroySession(decode_session(data).id) for _, _, data in backend.store.scan(SESSIONS)]
    try:
        for command in commands:
            await backend.submit(command)
    except ConsulError as error:
        raise NodeStopped(f"the server failed: {error}") from error


def _bound_address(port: int) -> str:
    if not port:
        raise NodeStopped("the server has not been started, so it has no address yet")
    return f"{HOST}:{port}"


async def _wait_until_serving(group: ReplicatedGroup, node: Node) -> None:
    """Wait until the group serves clients. Raise `CannotStart` or `NodeStopped` if the node fails first."""
    while not group.opened.is_set():
        if node.failed.done() and isinstance(error := node.failed.result(), CodeRefusedError):
            raise CannotStart(f"the server cannot start: {error}")
        _raise_if_failed(node)
        await asyncio.sleep(POLL_INTERVAL_S)


async def _confirm_access(router: ObjectsRouter) -> None:
    """Drop the access rules of earlier code. A server has no admin API through which an operator could do that."""
    try:
        await asyncio.wait_for(router.confirm_access(), CONFIRMATION_TIMEOUT_S)
    except TimeoutError:
        raise CannotStart("the server cannot start: it could not store the access rules of its code") from None


def _raise_if_failed(node: Node) -> None:
    """Raise `NodeStopped` if the node has failed."""
    if node.failed.done():
        failure = node.failed.result()
        raise NodeStopped(f"the server failed: {failure}") from failure


def _live_ids(store: Any) -> set[int]:
    """Return the IDs of an etcd store's leases or of a ZooKeeper store's sessions."""
    return {*(store.leases if isinstance(store, EtcdStore) else store.sessions)}
