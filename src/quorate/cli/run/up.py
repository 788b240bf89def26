"""`quorate up`: runs a local cluster with one process per node, and restarts nodes that crash."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import click

from quorate.cli.common.cluster_dir import (
    ClusterMetadata,
    check_data_format,
    locked_directory,
    open_cluster,
    remove_cluster,
)
from quorate.cli.common.discovery import DEFAULT_DATA_DIR
from quorate.cli.common.errors import EXIT_FAILURE
from quorate.cli.common.paths import UserPath
from quorate.cli.common.ports import BasePorts, check_ports
from quorate.cli.run.local_cluster import (
    admin_command,
    build_node_config,
    example_service,
    format_suggestions,
    program_name,
    run_cluster,
)
from quorate.cli.run.node import parse_settings
from quorate.cli.run.options import (
    DEFAULT_NODES,
    OVERRIDABLE_KEYS,
    fresh_option,
    nodes_option,
    peer_and_admin_port_options,
    port_option,
    resolve_ports,
)
from quorate.common.docs_links import docs_help
from quorate.common.text import split_list
from quorate.node.config.config import NodeConfig, SettingValue, parse_services
from quorate.node.config.protocols import PROTOCOL_NAMES, format_protocols, parse_protocols
from quorate.services.registry import CLIENT_LISTENERS, SERVICES, listeners_of

LOCAL_SERVICES = tuple(name for name, spec in SERVICES.items() if not spec.launcher)
"""The services that this command can run, and with which it forms a new cluster. Each has ports even while it is
disabled.
"""
OVERRIDABLE_SECTIONS = ("timing", "limits", "replication", "storage", *LOCAL_SERVICES, "log", "advertise")
"""The configuration sections that --set may change. This command generates the others."""

EPILOG = """\b
Examples:
  quorate up                              three nodes, with data in ./quorate-data
  quorate up --nodes 5 --data /srv/lab    five nodes, with data in /srv/lab
  quorate up --zookeeper-port 12181       avoid a ZooKeeper that already uses port 2181
  quorate up --services etcd              serve only etcd (`quorate service` changes this later)
  quorate up --set log.format=json        write the node logs as JSON
  quorate up --fresh                      delete the data of earlier runs

Nodes are numbered from 0 and listen only on 127.0.0.1. Node I uses each base port + I. With five nodes, ZooKeeper
uses ports 2181-2185, etcd 2379-2383, Consul 8500-8504, DNS 8600-8604, peers 3181-3185, and status and metrics
4181-4185.

To run a cluster on several machines, use `quorate node` on each. To grow a running
cluster, use `quorate member add` and start the new node manually.
""" + docs_help("operations/deploy.md")


def _client_port_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add an option --NAME-port for each listener of the services."""
    for name in reversed(listeners_of(LOCAL_SERVICES)):
        spec = CLIENT_LISTENERS[name]
        option = port_option(f"--{name}-port", name, default=spec.port, help=f"{spec.title} client port of node 0.")
        command = option(command)
    return command


@click.command(epilog=EPILOG)
@nodes_option()
@click.option(
    "--data",
    type=UserPath(readable=False, path_type=Path),
    default=DEFAULT_DATA_DIR,
    show_default=True,
    metavar="DIR",
    help="Directory for the configuration, logs and data of all nodes. It is kept between runs.",
)
@click.option(
    "--protocol",
    metavar="NAME",
    help=f"Consensus protocol: {', '.join(PROTOCOL_NAMES)}, or one per group, as in etcd=raft,zookeeper=zab. paxos:4+2 "
    "uses an election quorum of 4 and a write quorum of 2.  [default: "
    f"{format_protocols(parse_protocols(None, LOCAL_SERVICES))}, or that of the existing cluster]",
)
@click.option(
    "--services",
    callback=lambda context, option, value: None if value is None else _parse_services(value),
    metavar="NAMES",
    help=f"Comma-separated services to run.  [default: {','.join(LOCAL_SERVICES)}, or those of the existing cluster]",
)
@_client_port_options
@peer_and_admin_port_options("--zookeeper-port")
@click.option(
    "--set",
    "settings",
    multiple=True,
    callback=lambda context, option, value: _parse_settings(value),
    metavar="NAME=VALUE",
    help=f"Override a setting on all nodes, in {', '.join(f'[{section}]' for section in OVERRIDABLE_SECTIONS)}, or "
    f"{' or '.join(OVERRIDABLE_KEYS)}. Can be repeated.",
)
@fresh_option
@click.option("--no-restart", is_flag=True, help="Do not restart nodes that exit.")
def up(
    nodes: int | None,
    data: Path,
    protocol: str | None,
    services: tuple[str, ...] | None,
    peer_port: int | None,
    admin_port: int | None,
    settings: dict[str, SettingValue],
    fresh: bool,
    no_restart: bool,
    **client_ports: int,
) -> None:
    """Run a durable cluster on this machine until Ctrl-C."""

    def base_ports(enabled_services: tuple[str, ...]) -> BasePorts:
        clients = {name: client_ports[name] for name in listeners_of(enabled_services) if name in client_ports}
        return resolve_ports(clients, client_ports["zookeeper"], peer_port, admin_port)

    ports = base_ports(LOCAL_SERVICES)

    def validate(metadata: ClusterMetadata) -> None:
        check_ports(base_ports((*metadata.services, *metadata.enabled)), metadata.nodes)
        build_node_config(data, metadata, ports, 0, settings)

    if not fresh:
        check_data_format(data)
    with locked_directory(data):
        if fresh:
            # Check the ports first, so that the data of nodes that are still running is not deleted.
            check_ports(base_ports(services or LOCAL_SERVICES), nodes or DEFAULT_NODES)
            remove_cluster(data)
        metadata = open_cluster(
            data,
            nodes,
            protocol,
            services,
            default_nodes=DEFAULT_NODES,
            default_services=LOCAL_SERVICES,
            validate=validate,
        )
        stopped_cleanly = asyncio.run(
            run_cluster(data, metadata, ports, format_next_steps, settings=settings, restart=not no_restart)
        )
    if not stopped_cleanly:
        sys.exit(EXIT_FAILURE)


def _parse_services(text: str) -> tuple[str, ...]:
    try:
        services = parse_services(split_list(text) or [text])
    except ValueError as error:
        raise click.BadParameter(str(error)) from error
    for name in services:
        if launcher := SERVICES[name].launcher:
            raise click.BadParameter(f"the {name} service needs code to serve: use `{launcher}`")
    return services


def _parse_settings(settings: tuple[str, ...]) -> dict[str, SettingValue]:
    parsed = parse_settings(settings)
    for name in parsed:
        if name.partition(".")[0] not in OVERRIDABLE_SECTIONS and name not in OVERRIDABLE_KEYS:
            raise click.BadParameter(f"{name} cannot be set here, because `quorate up` generates it")
    return parsed


def format_next_steps(configs: Sequence[NodeConfig], leader_pid: int | None, data: Path) -> str:
    """Return ready-to-run commands that write and read a key in one enabled service, and then kill its leader."""
    service = example_service(configs[0].services)
    if service in ("etcd", "zookeeper", "consul"):
        key = "/greeting" if service == "zookeeper" else "greeting"
        url = _url_flag(service, [str(config.listen[service]) for config in configs])
        commands = [f"{program_name()} put {key} hello{url}", f"{program_name()} get {key}{url}"]
    else:
        commands = [admin_command("status", configs[0].listen.admin, data)]
    return format_suggestions(commands, leader_pid)


def _url_flag(service: str, endpoints: Sequence[str]) -> str:
    if service != "etcd":
        return f" --url {service}://{','.join(endpoints)}"
    # Clients connect to this address by default. Their constant is not used here, because it is slow to import.
    is_default = endpoints[0] == f"127.0.0.1:{SERVICES['etcd'].port}"
    return "" if is_default else f" --url {','.join(endpoints)}"
