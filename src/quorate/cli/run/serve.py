"""`quorate serve`: serves a user's classes as replicated objects, on a local cluster or as one node of a larger one."""

from __future__ import annotations

import asyncio
import shlex
import subprocess
import sys
import tomllib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import click
from click.core import ParameterSource

from quorate.cli.common.cluster_dir import (
    ClusterMetadata,
    check_data_format,
    locked_directory,
    open_cluster,
    remove_cluster,
)
from quorate.cli.common.discovery import local_endpoints
from quorate.cli.common.errors import EXIT_FAILURE, CliError, InvalidConfigError
from quorate.cli.common.paths import UserPath
from quorate.cli.common.ports import BasePorts, check_ports, reserve_base_port
from quorate.cli.common.terminal import echo
from quorate.cli.run.local_cluster import (
    ReloadRequested,
    admin_command,
    build_node_config,
    format_suggestions,
    print_line,
    run_cluster,
)
from quorate.cli.run.node import (
    load_node_config,
    merge_settings,
    node_variables,
    parse_settings,
    run_and_exit,
    watch_supervisor,
)
from quorate.cli.run.options import (
    DEFAULT_NODES,
    OVERRIDABLE_KEYS,
    fresh_option,
    nodes_option,
    peer_and_admin_port_options,
    port_option,
    resolve_ports,
)
from quorate.cli.run.reload import CodeWatcher
from quorate.common.docs_links import docs_help
from quorate.common.user_files import read_text
from quorate.node.config.config import MAX_CORE_NODES, MAX_MEMBERS, NodeConfig, SettingValue
from quorate.node.config.variables import variable_for
from quorate.objects.model.schema import Schema, parse_schema
from quorate.objects.protocol.code_location import locate_code
from quorate.services import registry
from quorate.services.common.schema_registry import CodeRefusedError
from quorate.services.common.shard_map import MAX_SHARDS
from quorate.services.objects.config import ObjectsConfig

SERVICES = ("etcd", "objects")
"""The services of a local cluster. `quorate.Client` uses etcd for its keys, locks and queues."""
DEFAULT_ETCD_PORT = registry.SERVICES["etcd"].port
OVERRIDABLE_SECTIONS = ("objects", "etcd", "timing", "limits", "replication", "storage", "log", "advertise")
"""The configuration sections that --set may change in a local cluster. This command generates the others."""
LOAD_WARNING_DELAY_S = 10
"""If the user's file takes longer than this to load, print a hint that it may contain code that never returns."""

EPILOG = """\b
Examples:
  quorate serve shop.py                      three local nodes on ports 8000-8002, with data in ./shop-data
  quorate serve shop.app                     load a module by name, or use its path: shop/app.py
  quorate serve shop.py --objects-port 8100  use other ports
  quorate serve shop.py --nodes 6 --shards 16
                                             divide the objects over six nodes
  quorate serve shop.py --reload             restart the nodes after each edit
  quorate serve shop.py --set objects.secrets_dir=secrets
                                             read each quorate.Secret from a file in ./secrets
  quorate serve shop.py --fresh              delete the data of earlier runs
  quorate serve shop.py --config node.toml   run one node of a multi-machine cluster

After editing FILE, run the command again or use --reload. The data is kept. If a class has changed so that it
cannot read its stored objects, the command exits and explains what to add.
""" + docs_help("guides/objects.md")


@click.command(epilog=EPILOG)
@click.argument("file", type=UserPath(path_type=Path))
@click.option(
    "--config",
    type=UserPath(readable=False, path_type=Path),
    metavar="FILE",
    help="Run a single node with this configuration file.",
)
@nodes_option(
    type=click.IntRange(1, MAX_MEMBERS),
    help=f"Number of nodes. Those after the first {MAX_CORE_NODES} are data nodes, and make two shards per node the "
    f"default.  [default: {DEFAULT_NODES}, or that of the existing cluster]",
)
@click.option(
    "--shards",
    type=click.IntRange(1, MAX_SHARDS),
    metavar="N",
    help="Number of shards. Existing data is resharded online.  [default: 1, or that of the existing cluster]",
)
@click.option(
    "--replicas",
    type=click.IntRange(min=1),
    metavar="N",
    help="Number of replicas of each shard. 5 tolerate two failures.  [default: 3, or that of the existing cluster]",
)
@port_option(
    "--objects-port", default=registry.SERVICES["objects"].port, help="HTTP port of node 0. Node I uses PORT + I."
)
@port_option(
    "--etcd-port",
    help=f"Port of node 0 for keys, locks and queues.  [default: {DEFAULT_ETCD_PORT}, or a free port if that is taken]",
)
@peer_and_admin_port_options("--objects-port")
@click.option(
    "--data",
    type=UserPath(readable=False, path_type=Path),
    metavar="DIR",
    help="Data directory.  [default: NAME-data for the file NAME.py]",
)
@fresh_option
@click.option("--reload", is_flag=True, help="Restart the nodes when FILE or a local module that it imports changes.")
@click.option(
    "--cors-origin",
    multiple=True,
    metavar="ORIGIN",
    help="Let web pages from this origin, such as http://localhost:5173, call the objects. Can be repeated.",
)
@click.option(
    "--set",
    "overrides",
    multiple=True,
    metavar="NAME=VALUE",
    help="Override a setting by its dotted name, such as objects.token_file. Can be repeated.",
)
@click.option("--stop-with-fd", type=int, hidden=True, help="Stop when the other end of this pipe is closed.")
def serve(
    file: Path,
    config: Path | None,
    nodes: int | None,
    shards: int | None,
    replicas: int | None,
    objects_port: int,
    etcd_port: int | None,
    peer_port: int | None,
    admin_port: int | None,
    data: Path | None,
    fresh: bool,
    reload: bool,
    cors_origin: tuple[str, ...],
    overrides: tuple[str, ...],
    stop_with_fd: int | None,
) -> None:
    """Serve the classes in FILE as replicated objects.

    FILE is a Python file, which may be inside a package, or the name of a module in the current directory or in an
    installed package. A local cluster also serves keys, locks and queues.
    """
    settings = parse_settings(overrides)
    if "objects.code" in settings:
        raise click.BadParameter("objects.code cannot be set here, because FILE names the code", param_hint="--set")
    if config is not None:
        _reject_local_cluster_options(click.get_current_context(), config)
        if stop_with_fd is not None:
            watch_supervisor(stop_with_fd)
        run_and_exit(_load_single_node_config(file, config, node_variables(stop_with_fd), settings))

    settings = _local_cluster_settings(file, cors_origin, settings)
    location = locate_code(file.absolute())
    watcher = CodeWatcher(file) if reload else None
    if watcher is not None and location.file.is_file():
        asyncio.run(watcher.wait_for_new_code())
    schema = load_schema(file)
    data = data or Path(f"{location.path.name}-data")
    ports = resolve_ports({"objects": objects_port}, objects_port, peer_port, admin_port)
    if etcd_port is None:
        node_count = nodes or max(DEFAULT_NODES, len(local_endpoints("admin", data)))
        etcd_port = click.get_current_context().with_resource(reserve_base_port("etcd", ports, node_count))
        if etcd_port != DEFAULT_ETCD_PORT:
            print_line(f"The ports from {DEFAULT_ETCD_PORT} are in use, so locks and queues get port {etcd_port}.")
    ports = replace(ports, clients={**ports.clients, "etcd": etcd_port})
    # Check the settings first, so that a mistake in them does not leave the data deleted by --fresh.
    build_node_config(data, ClusterMetadata("check", 1, "raft", SERVICES), ports, 0, settings)
    if not fresh:
        check_data_format(data)
    with locked_directory(data):
        if fresh:
            # Check first, so that the data is not deleted while its nodes still run, or if the new ones cannot.
            _check_cluster(ports, nodes or DEFAULT_NODES, replicas)
            remove_cluster(data)
        run = partial(_run_local_cluster, file, data, nodes, shards, replicas, ports, settings, watcher)
        try:
            stopped_cleanly = run(schema)
        except ReloadRequested:
            assert watcher is not None
            stopped_cleanly = _run_reloaded(lambda: run(load_schema(file)), watcher)
    if not stopped_cleanly:
        sys.exit(EXIT_FAILURE)


def _run_local_cluster(
    file: Path,
    data: Path,
    nodes: int | None,
    shards: int | None,
    replicas: int | None,
    ports: BasePorts,
    settings: Mapping[str, SettingValue],
    watcher: CodeWatcher | None,
    schema: Schema,
) -> bool:
    """Run the nodes with one version of the code, and return whether they stopped cleanly. Raises `ReloadRequested`."""
    metadata = open_cluster(
        data,
        nodes,
        default_nodes=DEFAULT_NODES,
        default_services=SERVICES,
        validate=lambda metadata: _check_cluster(ports, metadata.nodes, replicas),
    )
    if "objects" not in (*metadata.services, *metadata.enabled):
        raise CliError(f"the cluster in {data} was created by `quorate up`. Choose another directory with --data.")
    if shards is None and metadata.nodes > MAX_CORE_NODES and not metadata.formed:
        shards = min(2 * metadata.nodes, MAX_SHARDS)  # Data nodes serve nothing without shards.
    next_steps, wait = partial(format_next_steps, schema), watcher.wait_for_new_code if watcher else None
    cluster = run_cluster(
        data, metadata, ports, next_steps, settings=settings, shards=shards, replicas=replicas, wait_for_reload=wait
    )
    try:
        return asyncio.run(cluster)
    except CodeRefusedError as error:
        advice = "Or start over with --fresh, which deletes all stored objects."
        raise CliError(f"{file} is incompatible with the objects stored in {data}:\n{error.reason}\n{advice}") from None


def _check_cluster(ports: BasePorts, nodes: int, replicas: int | None) -> None:
    """Raise an error if a local cluster with this many nodes cannot start."""
    if replicas is not None and replicas > nodes:
        problem = f"{replicas} replicas of each shard need as many nodes, but the cluster has {nodes} (see --nodes)"
        raise click.BadParameter(problem, param_hint="--replicas")
    check_ports(ports, nodes)


def _local_cluster_settings(
    file: Path, cors_origins: tuple[str, ...], overrides: Mapping[str, SettingValue]
) -> dict[str, SettingValue]:
    """Return the settings that the command line gives to every node of a local cluster."""
    for name in overrides:
        if name.partition(".")[0] not in OVERRIDABLE_SECTIONS and name not in OVERRIDABLE_KEYS:
            sections = ", ".join(f"[{section}]" for section in OVERRIDABLE_SECTIONS)
            problem = f"without --config, {name} must be in one of {sections}, or be {' or '.join(OVERRIDABLE_KEYS)}"
            raise click.BadParameter(problem, param_hint="--set")
    if cors_origins:
        for _, _, requirement in ObjectsConfig(cors_origins=cors_origins).problems():
            raise click.BadParameter(requirement, param_hint="--cors-origin")
    flags = {"objects.code": str(file.absolute()), "objects.cors_origins": ",".join(cors_origins) or None}
    return merge_settings(overrides, flags)


def _run_reloaded(run: Callable[[], bool], watcher: CodeWatcher) -> bool:
    """Run each new version of the code, and return whether the last cluster stopped cleanly.

    The nodes check the code when they start, so incompatible code leaves them stopped until the next edit.
    """
    while True:
        print_line("Reloading ...")
        try:
            return run()
        except ReloadRequested:
            continue
        except CliError as error:
            print_line(f"{error.message}\nThe nodes are stopped. Waiting for the next change.")
        asyncio.run(watcher.wait_for_new_code())


def _reject_local_cluster_options(context: click.Context, config: Path) -> None:
    """Reject the options that --config would ignore, so that the user does not assume that they took effect."""
    for name in ("shards", "replicas"):
        if context.params[name] is not None:
            raise click.UsageError(
                f"--{name} only applies to a local cluster. Start the nodes, then run `quorate shard reshard`."
            )
    ports = ("objects_port", "etcd_port", "peer_port", "admin_port")
    for name in ("nodes", *ports, "data", "fresh", "reload", "cors_origin"):
        if context.get_parameter_source(name) is not ParameterSource.DEFAULT:
            option = f"--{name.replace('_', '-')}"
            raise click.UsageError(
                f"{option} only applies to a local cluster. With --config, the settings come from {config}."
            )


def _load_single_node_config(
    file: Path, config: Path, variables: Mapping[str, str], overrides: Mapping[str, SettingValue]
) -> NodeConfig:
    """Load the configuration for --config, and check that the code in `file` can be loaded.

    Raises:
        InvalidConfigError: Either is invalid, so a process supervisor should not retry.
    """
    settings = load_node_config(config, variables, {**_config_overrides(config, file, variables), **overrides})
    try:
        load_schema(file)
    except CliError as error:
        raise InvalidConfigError(error.message) from error
    return settings


def _config_overrides(config: Path, file: Path, variables: Mapping[str, str]) -> dict[str, SettingValue]:
    """Return the settings that this command adds to the configuration file. An unreadable file is reported later."""
    settings: dict[str, SettingValue] = {"objects.code": str(file.absolute())}
    try:
        has_services = "services" in tomllib.loads(read_text(config))
    except OSError, ValueError:
        has_services = True
    return settings if has_services or variable_for("services") in variables else {"services": "objects", **settings}


def load_schema(file: Path) -> Schema:
    """Return the schema of the classes in `file`, or raise `CliError`.

    The file is loaded in a subprocess, because it can run arbitrary code.
    """
    command = [sys.executable, "-P", "-m", "quorate.objects.worker.main", str(file.absolute())]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe, text=True) as process:
        try:
            stdout, stderr = process.communicate(timeout=LOAD_WARNING_DELAY_S)
        except subprocess.TimeoutExpired:
            # Keep waiting, because the file may just have slow imports.
            hint = "put code that runs forever under `if __name__ == '__main__':`"
            echo(f"{file} is still loading after {LOAD_WARNING_DELAY_S} s: {hint}", err=True)
            stdout, stderr = process.communicate()
    if process.returncode == 0 and stdout:
        return parse_schema(stdout)
    # Show all of stderr, including anything that the user's file printed.
    raise CliError(stderr.strip() or f"{file} exited with code {process.returncode} while loading")


def format_next_steps(schema: Schema, configs: Sequence[NodeConfig], leader_pid: int | None, data: Path) -> str:
    """Return the URLs and ready-to-run example commands that are printed after startup."""
    address = configs[0].listen["objects"]
    served_names = ", ".join([*(class_schema.name for class_schema in schema.classes.values()), *schema.transactions])
    commands = []
    if schema.example is not None:
        path, arguments = schema.example
        commands.append(
            f"curl localhost:{address.port}{path} -H 'content-type: application/json' -d {shlex.quote(arguments)}"
        )
    commands.append(admin_command("status", configs[0].listen.admin, data))
    return (
        f"Serving {served_names}.\nAPI browser: http://localhost:{address.port} (OpenAPI at /openapi.json)\n"
        + f"{_describe_client_access(configs)}\n\n"
        + format_suggestions(commands, leader_pid)
    )


def _describe_client_access(configs: Sequence[NodeConfig]) -> str:
    if "etcd" not in configs[0].services:
        return "Keys, locks and queues are disabled. Enable them with `quorate service enable etcd`."
    if configs[0].listen["etcd"].port == DEFAULT_ETCD_PORT:
        return f"Keys, locks and queues: quorate.Client(), on port {DEFAULT_ETCD_PORT}"
    url = ",".join(str(config.listen["etcd"]) for config in configs)
    return f"Keys, locks and queues: quorate.Client() reaches this cluster only after\n  export QUORATE_URL={url}"
