"""A server in this process: `quorate.Server`."""

from __future__ import annotations

import asyncio
import os
import random
import time
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

from quorate.client.shared.session import mark_expired
from quorate.errors import CannotStart, NodeStopped
from quorate.node.config.address import NO_ADDRESS, Address
from quorate.node.config.config import SERVICE_GROUPS, ListenConfig, NodeConfig, StorageConfig
from quorate.node.host.environment import Environment
from quorate.node.main import host_services
from quorate.node.node import HostedService, Node
from quorate.node.rejoin import DAMAGED, start_node
from quorate.node.replication.group import ReplicatedGroup
from quorate.objects.model.loader import Code
from quorate.objects.worker.environment import real_world
from quorate.objects.worker.inline import InlineWorker
from quorate.runtime.format_version import UnknownFormat
from quorate.services.etcd.frontend import EtcdDoor
from quorate.services.etcd.store.store import Store as EtcdStore
from quorate.services.objects.frontend import ObjectsDoor
from quorate.services.objects.http import HttpFront
from quorate.services.objects.service import make_service
from quorate.services.zookeeper.frontend import ZooKeeperDoor
from quorate.storage.datadir.metadata import IdentityMismatch
from quorate.storage.disk.memory import MemoryDisk
from quorate.storage.disk.posix import RealDisk
from quorate.storage.wal.errors import LogSyncFailed
from quorate.testing.loop_thread import LoopThread

HOST: Final = "127.0.0.1"
LOOK_AGAIN_S: Final = 0.001
_NOBODY: Final = Address(HOST, 1)
"""Every member has an address.  Nobody listens at this one, since the only member has no peers."""
_CANNOT_START: Final = (*DAMAGED, IdentityMismatch, UnknownFormat, LogSyncFailed)


class Server:
    """One node that serves clients of etcd and of ZooKeeper, for tests and small programs.

        with quorate.Server() as server:
            client = quorate.Client(server.address)

    The data is in memory, or in the directory `data_dir`, which only one server at a time can use.  Ports that are
    left at 0 are free ones.  It listens on 127.0.0.1 only.

    The server has an event loop in a thread of its own: blocking and asynchronous programs can use it, and any thread
    may call.  It does not touch signal handlers, the garbage collector's settings, logging, or other event loops.
    After a fork it goes on in the parent, where the child's clients can reach it; the child must not call it.
    """

    def __init__(
        self,
        data_dir: str | os.PathLike[str] | None = None,
        *,
        port: int = 0,
        zookeeper_port: int = 0,
        objects: Sequence[object] = (),
    ) -> None:
        """`objects`: classes and transactions to serve as well, as `quorate serve` does.

        They run in this process, which a method that never ends would stop.
        """
        self._code = Code(objects) if objects else None
        self._objects = Address(HOST, 0)
        self._folder = None if data_dir is None else Path(data_dir).absolute()
        self._disk: MemoryDisk | RealDisk = MemoryDisk()
        self._etcd = Address(HOST, port)
        self._zookeeper = Address(HOST, zookeeper_port)
        self._thread: LoopThread | None = None
        """None while the server does not run."""
        self._node: Node | None = None
        self._starting: asyncio.Task[Any] | None = None
        self._closing: asyncio.Task[None] | None = None

    @property
    def address(self) -> str:
        """Where `quorate.Client` and etcd's clients connect, "127.0.0.1:PORT".  Raises NodeStopped before the start."""
        return _known(self._etcd)

    @property
    def zookeeper(self) -> str:
        """Where ZooKeeper's clients connect, "127.0.0.1:PORT".  Raises NodeStopped before the start."""
        return _known(self._zookeeper)

    @property
    def objects(self) -> str:
        """Where `quorate.Objects` connects, "http://127.0.0.1:PORT".  Raises NodeStopped before the start."""
        return f"http://{_known(self._objects)}"

    def start(self) -> None:
        """Return once clients are served.  After `stop`, the server goes on with the same data and the same ports.

        Raises CannotStart where a port is taken or the folder cannot be used.
        """
        if self._thread is not None:
            raise RuntimeError("the server runs already")
        self._thread = LoopThread()
        try:
            self._thread.call(self._start())
        except BaseException:
            self.stop()
            raise

    def stop(self) -> None:
        """Close all connections, and stop.  No effect where the server does not run.

        Raises NodeStopped where the node had failed meanwhile.
        """
        thread, self._thread = self._thread, None
        if thread is not None:
            try:
                thread.call(self._stop())
            finally:
                thread.close()

    def expire_sessions(self) -> None:
        """End all leases and all sessions, as if their clients had not been heard from for too long.

        Returns once they have ended: their keys and ephemeral znodes are gone, and locks that hung on them are free.
        For clients in this process, `lock.held` is then false.  Other clients learn of it a moment later.
        """
        if self._thread is None:
            raise NodeStopped("the server does not run")
        self._thread.call(self._expire())

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        self.stop()

    async def __aenter__(self) -> Self:
        starting = asyncio.ensure_future(asyncio.to_thread(self.start))
        try:
            await asyncio.shield(starting)
        except asyncio.CancelledError:
            # The thread cannot be cancelled, and `__aexit__` will not be called.
            await asyncio.wait([starting])
            if not starting.cancelled() and starting.exception() is None:
                await asyncio.to_thread(self.stop)
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        await asyncio.to_thread(self.stop)

    # --- in the server's thread --------------------------------------------------------------

    async def _start(self) -> None:
        self._starting = asyncio.current_task()
        try:
            if self._folder is not None:
                self._disk = RealDisk(self._folder)
            environment = Environment(
                self._disk,
                _wall_ms,
                time.monotonic,
                random.SystemRandom(),
                os.getpid(),
                watch_loop=False,
                owns_loop=True,
            )
            config = self._config()
            services = [*host_services(config), *self._host_objects()]
            node = await start_node(config, self._disk, lambda settings: Node(settings, environment, services))
        except OSError as error:
            where = f" ({error.filename})" if error.filename else ""
            raise CannotStart(f"the server cannot start: {error.strerror or error}{where}") from error
        except _CANNOT_START as error:
            raise CannotStart(f"the server cannot start: {error}") from error
        self._node = node
        node.failed.add_done_callback(lambda _: self._close(node))
        for group in node.groups():
            await _served(group, node)
            if isinstance(group.door, EtcdDoor):
                self._etcd = Address(HOST, group.door.port)
            elif isinstance(group.door, ZooKeeperDoor):
                self._zookeeper = Address(HOST, group.door.port)
            elif isinstance(group.door, ObjectsDoor) and isinstance(group.door.front, HttpFront):
                self._objects = Address(HOST, group.door.front.port)

    def _host_objects(self) -> list[HostedService]:
        code = self._code
        if code is None:
            return []
        service = make_service(lambda: InlineWorker(code, real_world()), HttpFront)
        return [HostedService(SERVICE_GROUPS["objects"], service, *self._objects)]

    def _config(self) -> NodeConfig:
        listen = ListenConfig(NO_ADDRESS, NO_ADDRESS, self._zookeeper, self._etcd)
        storage = StorageConfig()
        if self._folder is None:
            storage = StorageConfig(segment_bytes=1 << 20, snapshot_threshold_bytes=16 << 20)
        return NodeConfig("quorate", 0, self._folder or Path(), {0: _NOBODY}, listen, storage=storage)

    async def _expire(self) -> None:
        node = self._node
        assert node is not None
        for group in node.groups():
            door = group.door
            if isinstance(door, EtcdDoor | ZooKeeperDoor):
                expired = ending = {*_alive(group.store)}
                # Again and again, since a session that its client takes up meanwhile has all its time before it.
                while ending := ending & _alive(group.store):
                    _check(node)
                    door.expire(ending)
                    await asyncio.sleep(LOOK_AGAIN_S)
                if isinstance(door, EtcdDoor):
                    mark_expired(expired)

    def _close(self, node: Node) -> asyncio.Task[None]:
        if self._closing is None:
            self._closing = asyncio.get_running_loop().create_task(node.stop())
        return self._closing

    async def _stop(self) -> None:
        if self._starting is not None and self._starting.cancel():  # Ctrl-C has interrupted `start`
            await asyncio.wait([self._starting])
        node, self._node = self._node, None
        try:
            if node is not None:
                await self._close(node)
                _check(node)
        finally:
            self._closing = None
            if isinstance(self._disk, RealDisk):
                self._disk.close()


def _known(address: Address) -> str:
    if not address.port:
        raise NodeStopped("the server has not been started, so it has no address yet")
    return str(address)


async def _served(group: ReplicatedGroup, node: Node) -> None:
    """Until the group's clients are served.  Raises NodeStopped."""
    while not group.opened.is_set():
        _check(node)
        await asyncio.sleep(LOOK_AGAIN_S)


def _check(node: Node) -> None:
    """Raises NodeStopped where the node has failed."""
    if node.failed.done():
        failure = node.failed.result()
        raise NodeStopped(f"the server failed: {failure}") from failure


def _alive(store: Any) -> set[int]:
    """Leases or sessions."""
    return {*(store.leases if isinstance(store, EtcdStore) else store.sessions)}


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000
