"""A node as an operating system process: logging, the event loop, signals, exit codes."""

from __future__ import annotations

import asyncio
import logging
import os
import random
import signal
import sys
import time
from collections.abc import Iterator
from functools import partial

from quorate.node.config.address import wildcard_mismatch
from quorate.node.config.config import SERVICE_GROUPS, NodeConfig
from quorate.node.host.environment import Environment
from quorate.node.host.fd_limit import fit_connections
from quorate.node.host.gc_tuning import Collector, tune_collector
from quorate.node.host.port_check import listener_problems
from quorate.node.membership.peer_admission import RemovedFromCluster
from quorate.node.node import HostedService, Node
from quorate.node.rejoin import DAMAGED, can_be_refilled, start_node
from quorate.node.security.bearer_tokens import Tokens
from quorate.node.security.context import Guards
from quorate.objects.protocol.messages import ObjectName
from quorate.runtime.format_version import UnknownFormat
from quorate.runtime.log_config import set_up_logging
from quorate.services.api import RestorableStore, Service
from quorate.storage.datadir.metadata import IdentityMismatch
from quorate.storage.disk.api import Disk
from quorate.storage.disk.posix import DataFolderInUse, RealDisk
from quorate.storage.wal.errors import LogSyncFailed

_log = logging.getLogger(__name__)

EXIT_OK = 0
EXIT_FAILED = 1
EXIT_DAMAGED_DATA = 74
"""The data folder is damaged (EX_IOERR): starting again will not mend it."""
EXIT_WRONG_CONFIGURATION = 78
"""The settings do not fit the data folder or this machine (EX_CONFIG): starting again will not help."""

_MISFIT = (IdentityMismatch, UnknownFormat)
_REFUSED_BY_SYSTEM = (LogSyncFailed, OSError)
"""No bug of ours: a full or failing disk, an address in use."""


def run_node(config: NodeConfig) -> int:
    """Run a node until SIGTERM, SIGINT or a failure; returns an exit code.  Blocks."""
    set_up_logging(config.log, config.node)
    config = fit_connections(config)
    tune_collector()
    # The interpreter's 5 ms would starve the thread that syncs a slow disk (docs/performance.md, "How to sync").
    sys.setswitchinterval(0.0005)
    try:
        with asyncio.Runner(loop_factory=_loop_factory()) as runner:
            return runner.run(_run(config))
    except KeyboardInterrupt:
        return EXIT_OK


def _loop_factory() -> type[asyncio.AbstractEventLoop] | None:
    try:
        import uvloop
    except ImportError:
        _log.info("uvloop is not installed: the standard event loop is slower")
        return None
    loop_type: type[asyncio.AbstractEventLoop] = uvloop.Loop
    return loop_type


async def _run(config: NodeConfig) -> int:
    stopping, reload = asyncio.Event(), asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stopping.set)
    loop.add_signal_handler(signal.SIGHUP, reload.set)
    try:
        disk = RealDisk(config.data)
    except DataFolderInUse as error:
        _log.error("%s", error)
        return EXIT_WRONG_CONFIGURATION
    except OSError as error:
        _log.error("the data folder %s cannot be used: %s", config.data, error)
        return EXIT_WRONG_CONFIGURATION
    try:
        if problems := listener_problems(config):
            _log.error("cannot start: %s", "; ".join(problems))
            return EXIT_FAILED
        return await run_on(config, disk, stopping, reload)
    finally:
        disk.close()


async def run_on(config: NodeConfig, disk: Disk, stopping: asyncio.Event, reload: asyncio.Event | None = None) -> int:
    """Run a node on the running loop until `stopping` is set or it fails; returns an exit code.

    `reload`: certificates and tokens are to be read again now.
    """
    environment = Environment(
        disk, lambda: time.time_ns() // 1_000_000, time.monotonic, random.SystemRandom(), os.getpid(), owns_loop=True
    )
    try:
        guards = Guards.post(config, environment.wall_ms)
        services = host_services(config, guards.gate.callers)
    except OSError as error:
        _log.error("cannot start: %s", error)
        return EXIT_WRONG_CONFIGURATION
    try:
        node = await start_node(config, disk, lambda settings: Node(settings, environment, services, guards=guards))
    except (*DAMAGED, *_MISFIT, *_REFUSED_BY_SYSTEM) as error:
        return _explain("cannot start", error)
    collector = Collector(node.prepare_for_pause)
    collector.collect_all()
    collecting = asyncio.create_task(collector.run())
    collecting.add_done_callback(lambda done: done.cancelled() or done.result())
    # Before it belongs to a cluster, it serves its peers and its operators only, and says so itself.
    clients = "".join(f"{name} clients on {address}, " for name, address in config.clients().items())
    clients = clients if node.groups() else ""
    _log.info("serving %speers on %s, admin on %s", clients, config.listen.peer, config.listen.admin)
    for name, address in config.clients().items():
        if (mismatch := wildcard_mismatch(address, config.members[config.node])) is not None:
            _log.warning("listen.%s: %s", name, mismatch)
    node.failed.add_done_callback(lambda _: stopping.set())
    refreshing = asyncio.create_task(guards.keep_fresh(reload or asyncio.Event()))
    refreshing.add_done_callback(_log_refresh_failure)
    await stopping.wait()
    refreshing.cancel()
    collecting.cancel()
    failure = node.failed.result() if node.failed.done() else None
    if isinstance(failure, RemovedFromCluster):
        _log.warning("this node stops: %s", failure)
        return await _stop(node)
    if failure is None:
        _log.info("stopping")
        return await _stop(node)
    code = _explain("this node stops", failure)
    await _stop(node)
    if code == EXIT_DAMAGED_DATA and can_be_refilled(config, disk):
        _log.error("started again, this node sets the damaged data aside, and the others refill it")
        return EXIT_FAILED
    return code


def _log_refresh_failure(task: asyncio.Task[None]) -> None:
    """The node keeps serving with the certificates that it has: a bad file would otherwise stop every node at once."""
    if not task.cancelled():
        _log.error("certificates and tokens are no longer reloaded: restart this node", exc_info=task.exception())


def host_services(config: NodeConfig, callers: Tokens | None = None) -> list[HostedService]:
    """The services of the settings, each with its group and address.  `callers`: who may call objects, if not all."""
    return [
        HostedService(SERVICE_GROUPS[name], _make_service(name, config, callers), address.host, address.port)
        for name, address in config.clients().items()
    ]


def create_store(service: str) -> RestorableStore:
    """Return an empty store of a service in `SERVICE_GROUPS`, for use outside a node."""
    if service == "zookeeper":
        from quorate.services.zookeeper.store.store import Store as ZooKeeperStore

        return ZooKeeperStore()
    if service == "objects":
        from quorate.services.objects.store.store import Store as ObjectsStore

        return ObjectsStore()
    assert service == "etcd", service
    from quorate.services.etcd.store.store import Store as EtcdStore

    return EtcdStore()


def stored_objects(disk: Disk) -> tuple[int, Iterator[tuple[ObjectName, bytes]]]:
    """Return the revision and all objects in the data directory of a stopped node.

    Raises the errors of `recovery.examine`.
    """
    from quorate.node.disaster_recovery import examine
    from quorate.services.objects.store.commands import object_of
    from quorate.services.objects.store.store import Store

    loaded = examine(disk, create_store).stores.get(SERVICE_GROUPS["objects"])
    store = Store() if loaded is None else loaded.store
    assert isinstance(store, Store)
    table = store.objects
    return store.revision, (
        (object_of(key), row[1]) for key in table.keys(b"", None, len(table)) if (row := table.get(key))
    )


def _make_service(name: str, config: NodeConfig, callers: Tokens | None) -> Service:
    # Imported where they are served only: etcd's messages take a protobuf library, for example.
    if name == "zookeeper":
        from quorate.services.zookeeper.service import make_service as make_zookeeper
        from quorate.services.zookeeper.store.session import SessionTimeouts

        zookeeper = config.zookeeper
        return make_zookeeper(SessionTimeouts(zookeeper.min_session_timeout_ms, zookeeper.max_session_timeout_ms))
    if name == "objects":
        from quorate.services.objects.execution.quota import OpaqueKeyLimits
        from quorate.services.objects.http import HttpFront
        from quorate.services.objects.service import make_service as make_objects
        from quorate.services.objects.workers.pool import WorkerPair
        from quorate.services.objects.workers.supervisor import WorkerOptions

        objects = config.objects
        assert objects.code is not None, "the settings were checked"
        options = WorkerOptions(
            objects.code, objects.call_timeout_ms / 1000, objects.max_memory_bytes, config.log, config.node
        )
        holder_of = None if callers is None else callers.holder_of
        key_limits = OpaqueKeyLimits(objects.idempotency_retention_s * 1000, objects.idempotency_cache_bytes)
        return make_objects(lambda: WorkerPair(options), partial(HttpFront, holder_of=holder_of), key_limits)
    assert name == "etcd", name
    from quorate.services.etcd.common.config import EtcdOptions
    from quorate.services.etcd.service import make_service

    etcd = config.etcd
    return make_service(
        EtcdOptions(
            quota_bytes=etcd.quota_bytes,
            history_ms=etcd.auto_compaction_retention_s * 1_000,
            max_txn_ops=etcd.max_txn_ops,
            max_request_bytes=etcd.max_request_bytes,
            watch_progress_interval_ms=etcd.watch_progress_interval_ms,
            auth_token=etcd.auth_token,
            bcrypt_cost=etcd.bcrypt_cost,
            token_ttl_ms=etcd.auth_token_ttl_s * 1_000,
        )
    )


async def _stop(node: Node) -> int:
    try:
        await node.stop()
    except _REFUSED_BY_SYSTEM as error:
        return _explain("what was not acknowledged yet could not be written at the end", error)
    return EXIT_OK


def _explain(what: str, error: BaseException) -> int:
    """Log why a node ends, with a trace only where that is a bug of ours; returns the exit code."""
    if isinstance(error, DAMAGED):
        return _damaged(error)
    if isinstance(error, _MISFIT):
        _log.error("%s: %s", what, error)
        return EXIT_WRONG_CONFIGURATION
    if isinstance(error, _REFUSED_BY_SYSTEM):
        _log.error("%s: %s", what, error)
    else:
        _log.critical("%s: %s", what, error, exc_info=error)
    return EXIT_FAILED


def _damaged(error: BaseException) -> int:
    _log.critical(
        "damaged data: %s; this node neither votes nor serves, so that nothing wrong is spread "
        "(docs/operations.md says what to do)",
        error,
    )
    return EXIT_DAMAGED_DATA
