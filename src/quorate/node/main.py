"""Runs a node as an operating system process: sets up logging, the event loop, signals and exit codes."""

from __future__ import annotations

import asyncio
import importlib
import logging
import os
import random
import signal
import sys
import time
from functools import partial
from typing import NoReturn

from quorate.common.docs_links import docs_link
from quorate.common.runtime.background_loop import loop_factory
from quorate.common.runtime.format_version import UnknownFormatError
from quorate.common.runtime.log_config import configure_logging
from quorate.net.server.connection_budget import ConnectionBudget
from quorate.node.config.access import enable_problem
from quorate.node.config.address import format_addresses, wildcard_mismatch
from quorate.node.config.config import NodeConfig
from quorate.node.groups.catalog import HostedService
from quorate.node.host.allocator import disable_protobuf_trim, tune_allocator
from quorate.node.host.environment import NodeEnvironment
from quorate.node.host.fd_limit import FdLimit
from quorate.node.host.gc_tuning import GcScheduler, tune_collector
from quorate.node.host.memory_limit import read_memory_limit
from quorate.node.host.port_check import listener_problems
from quorate.node.membership.peer_admission import RemovedFromClusterError
from quorate.node.node import Node
from quorate.node.rejoin import CORRUPTION_ERRORS, can_resync, start_node
from quorate.node.security.authorizer import Authorizer
from quorate.node.security.context import SecurityContext
from quorate.services.api import Service
from quorate.services.common.schema_registry import CodeRefusedError
from quorate.services.config import ServiceContext
from quorate.services.frontends import NoFrontend
from quorate.services.registry import SERVICES
from quorate.services.sharded import SHARDED_SERVICE, ShardedService
from quorate.storage.datadir.metadata import IdentityMismatchError
from quorate.storage.disk.api import Disk
from quorate.storage.disk.posix import DataDirInUseError, PosixDisk
from quorate.storage.s3 import S3Error, is_url, require_s3fs
from quorate.storage.wal.errors import WalSyncError

_log = logging.getLogger(__name__)

EXIT_OK = 0
EXIT_FAILED = 1
EXIT_CORRUPT_DATA = 74
"""The data directory is corrupt (EX_IOERR). Restarting will not help."""
EXIT_BAD_CONFIG = 78
"""The configuration does not match the data directory or this machine (EX_CONFIG). Restarting will not help."""

_MISMATCH_ERRORS = (IdentityMismatchError, UnknownFormatError, CodeRefusedError)
_SYSTEM_ERRORS = (WalSyncError, OSError)
"""Errors from the environment that are not bugs, such as a full or failing disk or an address in use."""


def run_node(config: NodeConfig) -> int:
    """Run a node until SIGTERM, SIGINT or a failure, and return the exit code. Blocks."""
    configure_logging(config.log, config.node)
    tune_collector()
    tune_allocator()
    if config.disable_protobuf_trim:
        disable_protobuf_trim()
    # The default switch interval of 5 ms would starve the thread that syncs a slow disk (docs/internals/storage.md,
    # "How to sync").
    sys.setswitchinterval(0.0005)
    try:
        with asyncio.Runner(loop_factory=loop_factory()) as runner:
            return runner.run(_run(config))
    except KeyboardInterrupt:
        return EXIT_OK


async def _run(config: NodeConfig) -> int:
    stop_event, reload_event = asyncio.Event(), asyncio.Event()
    loop = asyncio.get_running_loop()
    for signum in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(signum, stop_event.set)
    loop.add_signal_handler(signal.SIGHUP, reload_event.set)
    try:
        disk = PosixDisk(config.data)
    except DataDirInUseError as error:
        _log.error("%s", error)
        return EXIT_BAD_CONFIG
    except OSError as error:
        _log.error("cannot use the data directory %s: %s", config.data, error)
        return EXIT_BAD_CONFIG
    try:
        if problems := listener_problems({name: config.listen.addresses(name) for name in config.listeners()}):
            _log.error("cannot start: %s", "; ".join(problems))
            return EXIT_FAILED
        connections = ConnectionBudget(FdLimit(config).client_capacity)
        return await run_until_stopped(config, disk, stop_event, reload_event, connections)
    finally:
        disk.close()


async def run_until_stopped(
    config: NodeConfig,
    disk: Disk,
    stop_event: asyncio.Event,
    reload_event: asyncio.Event | None = None,
    connections: ConnectionBudget | None = None,
) -> int:
    """Run a node on the current event loop until `stop_event` is set or the node fails. Return the exit code.

    Setting `reload_event` reloads certificates and tokens immediately.
    """
    environment = NodeEnvironment(
        disk,
        lambda: time.time_ns() // 1_000_000,
        time.monotonic,
        random.SystemRandom(),
        os.getpid(),
        owns_loop=True,
        memory_limit_bytes=read_memory_limit(),
        connections=connections,
    )
    try:
        security = SecurityContext.from_config(config, disk, environment.wall_ms)
        services = [build_service(name, config, security.authorizer) for name in config.services]
        if is_url(config.backup.destination):
            require_s3fs()
    except (OSError, S3Error) as error:
        _log.error("cannot start: %s", error)
        return EXIT_BAD_CONFIG
    find = partial(_find_service, config, security)
    try:
        node = await start_node(
            config, disk, lambda settings: Node(settings, environment, services, security=security, find_service=find)
        )
    except (*CORRUPTION_ERRORS, *_MISMATCH_ERRORS, *_SYSTEM_ERRORS) as error:
        return _report_failure("cannot start", error)
    gc_scheduler = GcScheduler(node.prepare_for_pause)
    gc_scheduler.collect_all()
    gc_task = asyncio.create_task(_manage_memory(gc_scheduler, node))
    gc_task.add_done_callback(lambda task: task.cancelled() or task.result())
    # Until the node joins a cluster it has no client listeners, and `Node.start` logs what it is waiting for.
    served, listen = {hosted.service.name: hosted.addresses for hosted in node.served()}, config.listen.to_text()
    clients = "".join(f"{name} clients on {format_addresses(addresses)}, " for name, addresses in served.items())
    _log.info("serving %speers on %s, admin on %s", clients if node.groups() else "", listen["peer"], listen["admin"])
    for name, addresses in served.items():
        mismatches = [wildcard_mismatch(address, config.members[config.node]) for address in addresses]
        if all(mismatches) and name not in config.advertise:
            _log.warning("listen.%s: %s", name, mismatches[0])
    node.failed.add_done_callback(lambda _: stop_event.set())
    reload_task = asyncio.create_task(security.reload_forever(reload_event or asyncio.Event()))
    reload_task.add_done_callback(_log_reload_failure)
    await stop_event.wait()
    reload_task.cancel()
    gc_task.cancel()
    failure = node.failed.result() if node.failed.done() else None
    if isinstance(failure, RemovedFromClusterError):
        _log.warning("stopping this node: %s", failure)
        return await _stop_node(node)
    if failure is None:
        _log.info("stopping")
        return await _stop_node(node)
    exit_code = _report_failure("stopping this node", failure)
    await _stop_node(node)
    if exit_code == EXIT_CORRUPT_DATA and can_resync(config, disk):
        _log.error("after a restart, this node will quarantine the corrupt data and resync from its peers")
        return EXIT_FAILED
    return exit_code


def _log_reload_failure(task: asyncio.Task[None]) -> None:
    """Log that the reload task has failed.

    The node keeps its current certificates, because a bad file could otherwise stop all nodes at the same time.
    """
    if not task.cancelled():
        _log.error("certificates and tokens are no longer reloaded: restart this node", exc_info=task.exception())


def build_service(name: str, config: NodeConfig, authorizer: Authorizer | None = None) -> HostedService:
    """Create a registered service with its founding group ID and its listen address.

    Without an `authorizer`, callers need no bearer token and there are no SASL users. Raises OSError, naming the
    setting, if the configuration does not allow this node to run the service.
    """
    if problem := enable_problem(config, name):
        raise OSError(problem)
    tokens = authorizer.caller_tokens.get(name) if authorizer is not None else None
    passwords = authorizer.passwords.get(name) if authorizer is not None else None
    context = ServiceContext(
        config.node,
        config.log,
        tokens.authenticate if tokens is not None else None,
        passwords.find_password if passwords is not None else None,
        authorizer.read_token if authorizer is not None else lambda key: None,
    )
    spec = SERVICES[name]
    service = spec.create_service(config.service_configs[name], context)
    extra_addresses = {listener.name: config.listen.addresses(listener.name) for listener in spec.extra_listeners}
    addresses = config.listen.addresses(name)
    return HostedService(
        spec.group_id, service, *addresses[0], extra_addresses=extra_addresses, secondary_addresses=addresses[1:]
    )


async def _find_service(config: NodeConfig, security: SecurityContext, name: str) -> HostedService | None:
    """Return a service that the cluster has enabled although the configuration does not list it."""
    spec = SERVICES.get(name)
    if spec is None:
        return None
    # Importing the service and loading its keys can take longer than an election timeout, and would block all nodes at
    # the same time. Simulated nodes have their own finder, so these threads do not affect determinism.
    await asyncio.to_thread(importlib.import_module, spec.module)
    try:
        hosted = await asyncio.to_thread(build_service, name, config, security.authorizer)
        await security.preload_credentials(name)
    except Exception as error:  # The store needs only the module, so the node can still replicate the service.
        if not isinstance(error, OSError):
            _log.exception("cannot create the service %s", name)
        problem = str(error) or type(error).__name__
        if spec.is_sharded:
            return HostedService(spec.group_id, ShardedService(name, spec.create_store, _no_router), problem=problem)
        return HostedService(spec.group_id, Service(name, spec.create_store, NoFrontend), problem=problem)
    return hosted


def _no_router(*arguments: object) -> NoReturn:
    raise AssertionError("a node creates no router for a service that it cannot serve")


async def _stop_node(node: Node) -> int:
    try:
        await node.stop()
    except _SYSTEM_ERRORS as error:
        return _report_failure("cannot flush unacknowledged writes during shutdown", error)
    return EXIT_OK


async def _manage_memory(scheduler: GcScheduler, node: Node) -> None:
    await asyncio.gather(scheduler.run(), scheduler.release_after_shrinking(node.quotas.quota_of(SHARDED_SERVICE)))


def _report_failure(context: str, error: BaseException) -> int:
    """Log why the node is exiting and return the exit code. Only bugs are logged with a traceback."""
    if isinstance(error, CORRUPTION_ERRORS):
        return _report_corruption(error)
    if isinstance(error, _MISMATCH_ERRORS):
        _log.error("%s: %s", context, error)
        return EXIT_BAD_CONFIG
    if isinstance(error, _SYSTEM_ERRORS):
        _log.error("%s: %s", context, error)
    else:
        _log.critical("%s: %s", context, error, exc_info=error)
    return EXIT_FAILED


def _report_corruption(error: BaseException) -> int:
    _log.critical(
        "corrupt data: %s; this node will not vote or serve clients, so that the corruption cannot spread (see %s)",
        error,
        docs_link("operations/troubleshoot.md"),
    )
    return EXIT_CORRUPT_DATA
