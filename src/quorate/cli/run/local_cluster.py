"""Starts, supervises and monitors a cluster on this machine until Ctrl-C, for `quorate up` and `quorate serve`."""

from __future__ import annotations

import asyncio
import math
import os
import shlex
import shutil
import signal
import sys
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import takewhile
from pathlib import Path
from types import MappingProxyType

from quorate.cli.common.admin_client import AdminRequestError, Endpoints
from quorate.cli.common.cluster_dir import (
    SECRET_FILE,
    ClusterMetadata,
    node_directory,
    write_metadata,
    write_node_config,
    write_secrets,
)
from quorate.cli.common.cluster_status.formatting import format_shards
from quorate.cli.common.cluster_status.queries import admin_addresses, query_members
from quorate.cli.common.cluster_status.view import ClusterView, Leadership, service_of, shard_of
from quorate.cli.common.credentials import Credentials
from quorate.cli.common.discovery import OBSERVERS_FILE, OPERATORS_FILE, local_cluster_dir
from quorate.cli.common.errors import EXIT_INVALID_CONFIG, CliError
from quorate.cli.common.ports import HOST, BasePorts
from quorate.cli.common.tables import render_table
from quorate.cli.common.terminal import echo
from quorate.cli.ops.console import link_for_output
from quorate.cli.ops.shard import ShardAdmin, reshard_progress
from quorate.cli.run.supervisor import NodeLaunchSpec, Supervisor, tail
from quorate.common.text import format_count
from quorate.net.wire.admin import NodeStatus
from quorate.node.config.address import Address
from quorate.node.config.config import MAX_CORE_NODES, ConfigError, NodeConfig, SettingValue, make_config
from quorate.services.common.schema_registry import CodeRefusedError
from quorate.services.objects.workers.code_check import find_start_failure
from quorate.services.registry import SERVICES

LEADER_WARNING_DELAY_S = 30.0
"""After this long without a leader, point the user to the node logs and keep waiting."""

STRAGGLER_TIMEOUT_S = 5.0
"""How long the startup summary waits for every node to learn the leader."""

STARTUP_POLL_INTERVAL_S = 0.1
POLL_INTERVAL_S = 1.0
"""Polling at this interval adds about 10% to the work of an idle node."""

MAX_REASON_LINES = 500

NO_OVERRIDES: Mapping[str, SettingValue] = MappingProxyType({})

NextStepsFormatter = Callable[[Sequence[NodeConfig], int | None, Path], str]
"""Builds the suggestions printed after startup, from the node configurations, the leader's PID and the cluster
directory.
"""


class ReloadRequested(Exception):
    """Raised by `run_cluster` after it has stopped the nodes, so that its caller starts them with new code."""


class WorkerStartError(CliError):
    """Raised by `run_cluster` after it has stopped the nodes, because none of them could start a worker process."""


class MissingCredentialsError(CliError):
    """Raised by `run_cluster` after it has stopped the nodes, because they lack a required credential."""


def build_node_config(
    cluster_dir: Path,
    metadata: ClusterMetadata,
    ports: BasePorts,
    node: int,
    settings: Mapping[str, SettingValue] = NO_OVERRIDES,
) -> NodeConfig:
    """Build the configuration of one node. `settings` holds the user's overrides, keyed by dotted name.

    Raises:
        CliError: An override is invalid.
    """
    core_nodes = range(min(metadata.nodes, MAX_CORE_NODES))
    base_settings = {
        "cluster": metadata.cluster,
        "node": node,
        "data": str((node_directory(cluster_dir, node) / "data").absolute()),
        "protocol": metadata.protocol,
        "services": [*metadata.services],
        "role": "core" if node in core_nodes else "data",
        "join": metadata.formed or node not in core_nodes,
        "members": {str(member): str(ports.addresses(member)["peer"]) for member in (*core_nodes, node)},
        "listen": {name: str(address) for name, address in ports.addresses(node).items()},
        "secret_file": str((cluster_dir / SECRET_FILE).absolute()),
        "admin": {
            "operator_token_file": str((cluster_dir / OPERATORS_FILE).absolute()),
            "observer_token_file": str((cluster_dir / OBSERVERS_FILE).absolute()),
        },
    }
    try:
        return make_config(base_settings, settings, source="--set")
    except ConfigError as error:
        raise CliError(str(error)) from error


def _create_node_command(cluster_dir: Path, config: NodeConfig, formation: FormationTracker) -> NodeLaunchSpec:
    file = write_node_config(cluster_dir, config, formation.metadata.enabled)
    # -P prevents modules in the current directory from shadowing Quorate's imports.
    arguments = (sys.executable, "-P", "-m", "quorate", "node", "--config", str(file.absolute()))
    # A client in an activity would otherwise use the default ports, which may belong to another cluster.
    variables = {
        variable: str(config.listen[service])
        for service, variable in (("etcd", "QUORATE_URL"), ("objects", "QUORATE_OBJECTS_URL"))
        if service in config.services
    }
    if config.is_data_node:
        variables["QUORATE_URL"] = str(formation.ports.addresses(config.node % MAX_CORE_NODES)["etcd"])
    prepare = partial(formation.restore_config, config.node)
    return NodeLaunchSpec(config.node, arguments, file.with_name("node.log"), prepare, variables)


def print_line(line: str) -> None:
    """Print a line, ignoring errors from a closed pipe or terminal."""
    try:
        echo(line)
    except OSError:
        # Losing the output must not stop the cluster. Send later lines, and the flush at exit, to /dev/null.
        devnull_fd = os.open(os.devnull, os.O_WRONLY)
        os.dup2(devnull_fd, sys.stdout.fileno())
        os.close(devnull_fd)


async def run_cluster(
    cluster_dir: Path,
    metadata: ClusterMetadata,
    ports: BasePorts,
    format_next_steps: NextStepsFormatter,
    *,
    settings: Mapping[str, SettingValue] = NO_OVERRIDES,
    restart: bool = True,
    shards: int | None = None,
    replicas: int | None = None,
    wait_for_reload: Callable[[], Awaitable[None]] | None = None,
) -> bool:
    """Start and supervise the nodes until they stop. Return whether all of them stopped cleanly on request.

    If `shards` or `replicas` is given, the cluster is resharded accordingly before the startup summary is printed.

    Raises:
        ReloadRequested: `wait_for_reload` has returned, and the nodes were stopped for that reason.
        CodeRefusedError: The object code cannot read the stored data, and the nodes were stopped.
        MissingCredentialsError: The nodes would refuse all clients of a service, and were stopped.
        WorkerStartError: No node can run the object code, and the nodes were stopped.
    """
    write_secrets(cluster_dir)
    configs = [build_node_config(cluster_dir, metadata, ports, node, settings) for node in range(metadata.nodes)]
    formation = FormationTracker(cluster_dir, metadata, ports, settings)
    supervisor = Supervisor(
        [_create_node_command(cluster_dir, config, formation) for config in configs], restart, print_line
    )
    loop = asyncio.get_running_loop()

    is_reloading = False

    async def stop_for_reload(wait: Callable[[], Awaitable[None]]) -> None:
        nonlocal is_reloading
        await wait()
        if not supervisor.is_stopping:
            is_reloading = True
            supervisor.stop()
            monitor_task.cancel()

    def stop(signum: signal.Signals) -> None:
        nonlocal is_reloading
        is_reloading = False
        supervisor.stop()
        # The monitor ends first, because its progress bar would overwrite the line.
        monitor_task.cancel()
        line = f"\n{signum.name}: stopping all nodes (repeat to kill them) ..."
        monitor_task.add_done_callback(lambda _: print_line(line))

    for signum in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(signum, stop, signum)
    # nohup sets SIGHUP to "ignore", and installing a handler would undo that.
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:
        loop.add_signal_handler(signal.SIGHUP, stop, signal.SIGHUP)
    nodes = format_count(metadata.nodes, "node")
    print_line(f"Starting {nodes} of cluster {metadata.cluster} on {HOST} ...")
    monitor_task = asyncio.create_task(
        _monitor_cluster(cluster_dir, formation, configs, supervisor, format_next_steps, shards, replicas)
    )
    supervisor_task = asyncio.create_task(supervisor.run())
    helpers = [monitor_task]
    if wait_for_reload is not None:
        helpers.append(asyncio.create_task(stop_for_reload(wait_for_reload)))
    await asyncio.wait([*helpers, supervisor_task], return_when=asyncio.FIRST_COMPLETED)
    for task in helpers:
        if task.done() and not task.cancelled() and (error := task.exception()) is not None:
            if isinstance(error, CodeRefusedError | MissingCredentialsError | WorkerStartError):
                supervisor.stop()
                await supervisor_task
            raise error
        task.cancel()
    stopped_cleanly = await supervisor_task
    _raise_if_exited_with_refusal(supervisor)
    if is_reloading:
        raise ReloadRequested
    if stopped_cleanly:
        print_line("All nodes are stopped.")
    else:
        print_line(f"The cluster is down. See the node logs in {cluster_dir}/node-*/node.log")
    return stopped_cleanly


def _raise_if_exited_with_refusal(supervisor: Supervisor) -> None:
    """Raise `CodeRefusedError` if the only member has exited with it, which leaves the reason at the end of its log."""
    for node in supervisor.nodes:
        if node.exit_code == EXIT_INVALID_CONFIG:
            _, heading, rest = "\n".join(tail(node.command.log, MAX_REASON_LINES)).rpartition(CodeRefusedError.HEADING)
            lines = rest.splitlines()
            # Later records begin with their time. If there are any errors among them, the refusal is an earlier one.
            if heading and not any(" ERROR " in line for line in lines):
                raise CodeRefusedError("\n".join(takewhile(lambda line: not line[:1].isdigit(), lines)).strip("\n"))


class FormationTracker:
    """Records that a local cluster has formed, so that a node restarted without its data never forms a new one.

    It also records the enabled services, whose ports the next start checks and the data commands look up.
    """

    def __init__(
        self,
        cluster_dir: Path,
        metadata: ClusterMetadata,
        ports: BasePorts,
        settings: Mapping[str, SettingValue] = NO_OVERRIDES,
    ) -> None:
        self.metadata = metadata
        self._settings = settings
        self._cluster_dir = cluster_dir
        self.ports = ports
        self._formed_nodes: set[int] = set()

    def update(self, view: ClusterView) -> None:
        """Record which nodes report a cluster ID, which means that they have it on disk.

        Once all nodes have done so, mark the cluster as formed and rewrite their configurations with `join = true`.
        """
        self._formed_nodes |= {status.node for status in view.statuses() if status.cluster_id}
        metadata = self.metadata
        if self._formed_nodes >= set(range(metadata.nodes)):
            metadata = replace(metadata, formed=True)
        services = tuple(name for name in SERVICES if name in view.services())
        if services and services != metadata.current_services:
            metadata = replace(metadata, enabled=services)
        if metadata != self.metadata:
            try:
                write_metadata(self._cluster_dir, metadata)
                for node in range(metadata.nodes):
                    self._write_config(metadata, node)
            except OSError:
                # The disk may be full. Keep the cluster running and retry at the next poll.
                return
            self.metadata = metadata

    def restore_config(self, node: int) -> None:
        """Rewrite a node's configuration if it is missing, or raise `OSError`.

        Users delete a node's directory to watch it recover, which also deletes its configuration.
        """
        if not (node_directory(self._cluster_dir, node) / "node.toml").exists():
            self._write_config(self.metadata, node)

    def _write_config(self, metadata: ClusterMetadata, node: int) -> None:
        config = build_node_config(self._cluster_dir, metadata, self.ports, node, self._settings)
        write_node_config(self._cluster_dir, config, metadata.enabled)


class _WorkerMonitor:
    """Shows why the worker processes of a node cannot start, which the node writes only to its log."""

    def __init__(self, supervisor: Supervisor) -> None:
        self._supervisor = supervisor
        self._reported: set[int] = set()

    def raise_if_all_fail(self, view: ClusterView, metadata: ClusterMetadata) -> None:
        """Raise `WorkerStartError` if no node can start a worker, unless the cluster was created for other services."""
        failing = self._failing_nodes(view)
        if len(failing) == metadata.nodes and "objects" in metadata.services:
            raise WorkerStartError(self._describe(failing[0]))

    def report(self, view: ClusterView) -> None:
        """Print the reason for each node whose workers have begun to fail."""
        failing = self._failing_nodes(view)
        for command in failing:
            if command.node not in self._reported:
                print_line(self._describe(command))
        self._reported = {command.node for command in failing}

    def _failing_nodes(self, view: ClusterView) -> list[NodeLaunchSpec]:
        nodes = {s.node for s in view.statuses() for router in s.routers if router.frontend.get("workers_failing")}
        return [process.command for process in self._supervisor.nodes if process.command.node in nodes]

    @staticmethod
    def _describe(command: NodeLaunchSpec) -> str:
        reason = find_start_failure(command.log)
        return f"node {command.node} cannot start a worker process:\n{reason}\n  (from {command.log})"


async def _monitor_cluster(
    cluster_dir: Path,
    formation: FormationTracker,
    configs: Sequence[NodeConfig],
    supervisor: Supervisor,
    format_next_steps: NextStepsFormatter,
    shards: int | None,
    replicas: int | None = None,
) -> None:
    """Wait for the first leaders, print the startup summary, and then report every leader change."""
    loop = asyncio.get_running_loop()
    metadata = formation.metadata
    admins: dict[int, Address | None] = {config.node: config.listen.admin for config in configs}
    credentials = Credentials.from_directory(cluster_dir)
    started_s = loop.time()
    workers = _WorkerMonitor(supervisor)

    async def wait_until_started() -> ClusterView:
        warned = False
        ready_s: float | None = None
        while True:
            view = await query_members(admins, credentials, metadata.cluster)
            formation.update(view)
            refused = [router.schemas for s in view.statuses() for router in s.routers if router.schemas.refusal]
            # A refusal may end once the other nodes have given up their previous code, unless one of them never starts.
            if final := [each for each in refused if each.is_refusal_final or warned]:
                raise CodeRefusedError(final[0].refusal or "")
            workers.raise_if_all_fail(view, metadata)
            # The first reshard should include the data nodes.
            is_joining = configs[-1].is_data_node and not formation.metadata.formed and not warned
            if ready_s is None and _all_services_ready(view):
                ready_s = loop.time()
            waited_s = 0.0 if ready_s is None else loop.time() - ready_s
            if not refused and not is_joining and _is_startup_complete(view, configs[0].node, waited_s):
                _check_credentials(view)
                if warned or not any(status.credentials.missing for status in view.statuses()):
                    return view
            if not warned and loop.time() - started_s > LEADER_WARNING_DELAY_S:
                _warn_of_slow_start(cluster_dir, metadata, view)
                warned = True
            await asyncio.sleep(STARTUP_POLL_INTERVAL_S)

    view = await wait_until_started()
    if shards or replicas:
        await _reshard(Endpoints(tuple(config.listen.admin for config in configs), credentials), shards, replicas)
        view = await wait_until_started()
    previous_leaders = view.leaders()
    print_line(f"{_describe_leaders(previous_leaders)} after {loop.time() - started_s:.1f} s.\n")
    print_line(await _format_startup_summary(cluster_dir, configs, view, supervisor, format_next_steps))
    if {router.frontend.get("code_hash") for status in view.statuses() for router in status.routers} == {0}:
        print_line(f"No worker process has loaded the code yet. See {cluster_dir}/node-*/node.log")
    had_held_rules = False
    while True:
        has_held_rules = any(router.schemas.held_rules for status in view.statuses() for router in status.routers)
        if has_held_rules and not had_held_rules:
            command = admin_command("schema confirm-access", configs[0].listen.admin, cluster_dir, OPERATORS_FILE)
            print_line(f"The stricter access rules of the previous code still apply. To lift them, run:\n  {command}")
        had_held_rules = has_held_rules
        await asyncio.sleep(POLL_INTERVAL_S)
        view = await query_members(admins, credentials, metadata.cluster)
        formation.update(view)
        if supervisor.is_stopping:
            continue  # Leaders disappear during a shutdown, which is not a failure to report.
        track_membership(view, admins, supervisor)
        workers.report(view)
        # If no node responds, the services still exist and have no leader.
        leaders = view.leaders() or dict.fromkeys(previous_leaders)
        for line in (
            *describe_service_changes({*map(service_of, previous_leaders)}, {*map(service_of, leaders)}, configs),
            *describe_leader_changes(previous_leaders, leaders),
        ):
            print_line(line)
        previous_leaders = leaders


def _check_credentials(view: ClusterView) -> None:
    """Raise `MissingCredentialsError` if the cluster requires a credential that this run's settings omit."""
    reports = [status.credentials for status in view.statuses()]
    if missing := sorted({name for each in reports for name in each.missing if name not in each.optional}):
        raise MissingCredentialsError(
            f"this cluster requires {' and '.join(missing)}, as in an earlier run. Repeat that run's --set options, or "
            f"admit clients without credentials with --set optional_credentials={','.join(missing)}"
        )


def _warn_of_slow_start(cluster_dir: Path, metadata: ClusterMetadata, view: ClusterView) -> None:
    print_line(f"No leader after {LEADER_WARNING_DELAY_S:g} s, still waiting. See {cluster_dir}/node-*/node.log")
    if metadata.formed and any(status.state == "joining" for status in view.statuses()):
        print_line("Nodes that lost their data are waiting for the others to admit them. Use --fresh to start over.")


async def _reshard(endpoints: Endpoints, shards: int | None, replicas: int | None) -> None:
    """Reshard a cluster that has just started. It rejects the request until all nodes have connected, so retry."""
    admin, loop = ShardAdmin(endpoints), asyncio.get_running_loop()
    warn_at_s = loop.time() + STRAGGLER_TIMEOUT_S
    while True:
        try:
            listing = await admin.connect()
            shard_count = shards or listing.final_shard_count()
            await admin.start_reshard(listing, shard_count, replicas)
            if listing.final_shard_count() != shard_count:
                print_line(f"Resharding from {len(listing.shards)} to {shard_count} shards ...")
            await admin.wait(reshard_progress, math.inf)
            return
        except CliError as error:
            if loop.time() >= warn_at_s:
                print_line(f"Cannot reshard yet, still trying: {error.message}")
                warn_at_s = loop.time() + LEADER_WARNING_DELAY_S
            await asyncio.sleep(STARTUP_POLL_INTERVAL_S)


def track_membership(view: ClusterView, admins: dict[int, Address | None], supervisor: Supervisor) -> None:
    """Add new members to `admins`, because they count toward the quorum, and stop restarting removed members."""
    statuses = [status for status in view.statuses() if status.membership.version]
    if not statuses:
        return
    newest = max(statuses, key=lambda status: status.membership.version)
    try:
        current_admins = admin_addresses(newest)
    except AdminRequestError:
        return
    admins.update({node: admin for node, admin in current_admins.items() if node not in admins or admins[node] is None})
    for process in supervisor.nodes:
        if process.command.node not in current_admins:
            supervisor.retire(process.command.node)


def _all_services_ready(view: ClusterView) -> bool:
    """Return whether every service has a leader that is ready for requests."""
    return view.all_services_have_leader() and all(
        leadership is not None and leadership.ready for leadership in view.leaders().values()
    )


def _is_startup_complete(view: ClusterView, first_node: int, waited_s: float) -> bool:
    """Return whether the cluster is ready and every node serves clients and knows the leader of each service.

    `waited_s` is the time since all services first had a leader. Slow nodes are ignored after a timeout. `first_node`
    gets a longer one, because the printed examples use its address.
    """
    if not _all_services_ready(view):
        return False
    known_leaders = {
        (status.node, group.service): group.leader
        for status in view.statuses()
        for group in status.groups
        if group.serving and group.frontend.get("code_hash") != 0  # 0 means that the object classes are not loaded yet
    }
    routing = {(status.node, r.service) for status in view.statuses() for r in status.routers if r.serving}
    nodes = {node.node for node in view.nodes}
    if waited_s > STRAGGLER_TIMEOUT_S:
        nodes = {first_node} if waited_s <= LEADER_WARNING_DELAY_S else set()
    return all(
        (node, service_of(name)) in routing
        if shard_of(name) is not None
        else leadership is not None and known_leaders.get((node, name)) == leadership.leader
        for name, leadership in view.leaders().items()
        for node in nodes
    )


def _describe_leaders(leaders: Mapping[str, Leadership | None]) -> str:
    """Describe the leaders as the beginning of a sentence."""
    by_service = {service: leadership.leader for service, leadership in leaders.items() if leadership is not None}
    if len(set(by_service.values())) == 1:
        return f"Node {next(iter(by_service.values()))} leads"
    shards = sum(shard_of(name) is not None for name in by_service)
    clauses = ", ".join(
        [f"node {node} leads {name}" for name, node in by_service.items() if shard_of(name) is None]
        + ([f"all {shards} shards have a leader"] if shards else [])
    )
    return f"{clauses[0].upper()}{clauses[1:]},"


def describe_service_changes(
    before: Collection[str], after: Collection[str], configs: Sequence[NodeConfig]
) -> Iterator[str]:
    """Yield one line for each service that was enabled or disabled."""
    for name in SERVICES:
        if name in after and name not in before:
            yield f"{name} is enabled, at {','.join(str(config.listen[name]) for config in configs[:MAX_CORE_NODES])}"
        elif name in before and name not in after:
            yield f"{name} is disabled"


def describe_leader_changes(
    before: Mapping[str, Leadership | None], after: Mapping[str, Leadership | None]
) -> Iterator[str]:
    """Yield one line for each service whose leader or term has changed, and for shards that lost or have a leader."""
    shards = {name: shard for name in after if (shard := shard_of(name)) is not None and name in before}
    if lost := [shard for name, shard in shards.items() if before[name] is not None and after[name] is None]:
        yield f"no leader of {format_shards(lost)} is followed by a quorum of the voters"
    if found := [shard for name, shard in shards.items() if before[name] is None and after[name] is not None]:
        yield f"{format_shards(found)} {'have' if len(found) > 1 else 'has'} a leader now"
    for service, leadership in after.items():
        if shard_of(service) is not None:
            continue
        previous, suffix = before.get(service), f" {service}" if len(after) > 1 else ""
        if leadership is None:
            if previous is not None:
                yield f"no leader{suffix and f' of{suffix}'} is followed by a quorum of the voters"
        elif previous is None or (previous.leader, previous.term) != (leadership.leader, leadership.term):
            yield f"node {leadership.leader} leads{suffix} now ({' '.join(leadership.term_label)})"


async def _format_startup_summary(
    cluster_dir: Path,
    configs: Sequence[NodeConfig],
    view: ClusterView,
    supervisor: Supervisor,
    format_next_steps: NextStepsFormatter,
) -> str:
    """Return the table of nodes and their ports, the console link and the suggested next steps."""
    leaders = {service: leadership.leader for service, leadership in view.leaders().items() if leadership is not None}
    services = tuple(name for name in SERVICES if name in view.services())
    configs = [config if config.is_data_node else replace(config, services=services) for config in configs]
    roles = {status.node: _describe_role(status, leaders) for status in view.statuses()}
    rows = []
    for config in configs:
        process_id, listeners = supervisor.process_id(config.node), config.client_listeners()
        rows.append(
            [
                str(config.node),
                roles.get(config.node, "starting"),
                str(process_id) if process_id is not None else "-",
                *(str(listeners[name].port) if name in listeners else "-" for name in configs[0].client_listeners()),
                str(config.listen.admin.port),
            ]
        )
    table = render_table(["node", "role", "process", *configs[0].client_listeners(), "admin"], rows)
    example = example_service(configs[0].services)
    leader_pid = supervisor.process_id(leaders[example if example in leaders else f"{example}/0"])
    console = await link_for_output(configs[0].listen.admin, Credentials.from_directory(cluster_dir))
    return (
        f"{table}\n\nConsole: {console}\n\n{format_next_steps(configs[:MAX_CORE_NODES], leader_pid, cluster_dir)}\n\n"
        f"Ctrl-C stops all nodes; the data stays in {cluster_dir} (--fresh deletes it).\n"
    )


def example_service(services: Sequence[str]) -> str:
    """Return the service that the suggested commands use: the user's objects, or else the clients' default."""
    return next((name for name in ("objects", "etcd") if name in services), services[0])


def format_suggestions(commands: Sequence[str], leader_pid: int | None) -> str:
    """Return the commands to try after startup, followed by one that kills the leader if it is still running."""
    lines = ["Try, in another terminal and in this directory:", *(f"  {command}" for command in commands)]
    if leader_pid is not None:
        lines += ["Then kill the leader and watch the cluster recover:", f"  kill -9 {leader_pid}"]
    return "\n".join(lines)


def _describe_role(status: NodeStatus, leaders: Mapping[str, int]) -> str:
    """Return a node's role, naming the services that it leads if it does not lead all of them."""
    led_services = [service for service, leader in leaders.items() if leader == status.node]
    if any(shard_of(name) is not None for name in leaders):
        whole = [name for name in led_services if shard_of(name) is None]
        shards = len(led_services) - len(whole)
        return "leads " + " and ".join([*whole, format_count(shards, "shard")])
    return f"leads {' and '.join(led_services)}" if 0 < len(led_services) < len(leaders) else status.role


def admin_command(arguments: str, admin: Address, cluster_dir: Path, token_file: str = OBSERVERS_FILE) -> str:
    """Return a command line for a local cluster. It needs options unless it can find the directory."""
    command = f"{program_name()} {arguments}"
    if cluster_dir == local_cluster_dir():
        return command
    return f"{command} --endpoint {admin} --token-file {shlex.quote(str(cluster_dir / token_file))}"


def program_name() -> str:
    """Return the command that runs this program from the user's shell, in the current directory."""
    program = Path(sys.argv[0])
    if program.name != "quorate":
        return f"{sys.executable} -m quorate"
    on_path = shutil.which("quorate")
    if on_path is not None and os.path.samefile(on_path, program):
        return "quorate"
    return shlex.quote(str(program.relative_to(Path.cwd()) if Path.cwd() in program.parent.parents else program))
