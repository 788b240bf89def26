"""`quorate up`: a whole cluster on this machine, supervised."""

from __future__ import annotations

import asyncio
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path

import click

from quorate.cli.common.cluster_dir import ClusterMark, locked_folder, open_cluster, remove_cluster
from quorate.cli.common.discovery import DATA, OBSERVERS
from quorate.cli.common.errors import EXIT_FAILURE
from quorate.cli.common.ports import BasePorts, check_ports
from quorate.cli.run.local_cluster import node_config, run_cluster, this_command, token_option
from quorate.cli.run.node import parse_settings
from quorate.node.config.address import Address
from quorate.node.config.config import DEFAULT_SERVICES, MAX_MEMBERS, NodeConfig, SettingValue, parse_services
from quorate.node.config.protocols import PROTOCOL_NAMES, protocol_text, protocols_of

DEFAULT_NODES = 3
DEFAULT_ZOOKEEPER_PORT = 2181
DEFAULT_ETCD_PORT = 2379
PEER_PORT_DISTANCE = 1000
ADMIN_PORT_DISTANCE = 2000
SETTABLE = ("timing", "limits", "storage", "etcd", "log")
"""Sections of the settings that this command leaves alone."""

PYTHON = """\
or in Python:

  import quorate
  with quorate.Client({address}) as client, client.lock("printer") as lock:
      print("the lock is mine, with token", lock.token)

"""

KAZOO = """\
or in Python, with `pip install kazoo`:

  from kazoo.client import KazooClient
  client = KazooClient(hosts="{hosts}")
  client.start()
  with client.Lock("/printer", "me"):
      print("the lock is mine")

"""

EPILOG = """\b
Examples:
  quorate up                              three nodes, data in ./quorate-data
  quorate up --nodes 5 --data /srv/lab    five nodes, data elsewhere
  quorate up --zookeeper-port 12181       beside a ZooKeeper on 2181
  quorate up --services etcd              no ZooKeeper; decided for good when the data is made
  quorate up --set log.format=json        the nodes' logs as JSON
  quorate up --fresh                      forget the data of earlier runs

Node I, counted from 0, listens on each port + I, on 127.0.0.1 only: with five nodes ZooKeeper has 2181
to 2185, etcd 2379 to 2383, peers 3181 to 3185, status and metrics 4181 to 4185. To spread a cluster over
machines, run `quorate node` on each; docs/deployment.md shows it. A cluster that runs grows by
`quorate member add`, with the new node started by hand.
"""


@click.command(epilog=EPILOG)
@click.option(
    "--nodes",
    type=click.IntRange(1, MAX_MEMBERS),
    metavar="N",
    help=f"How many nodes.  [default: {DEFAULT_NODES}, or as the data was made]",
)
@click.option(
    "--data",
    type=click.Path(path_type=Path),
    default=DATA,
    show_default=True,
    metavar="DIR",
    help="Folder for settings, logs and data of all nodes. It survives between runs.",
)
@click.option(
    "--protocol",
    metavar="NAME",
    help=f"Consensus protocol: {', '.join(PROTOCOL_NAMES)}, one for each group, as in etcd=raft,zookeeper=zab; "
    "with paxos:4+2, 4 nodes elect and 2 decide. "
    f"[default: {protocol_text(protocols_of(None, DEFAULT_SERVICES))}, or as the data was made]",
)
@click.option(
    "--services",
    callback=lambda context, option, value: None if value is None else _parse_services(value),
    metavar="NAMES",
    help=f"What it serves, separated by commas.  [default: {','.join(DEFAULT_SERVICES)}, or as the data was made]",
)
@click.option(
    "--zookeeper-port",
    type=click.IntRange(1, 65535),
    default=DEFAULT_ZOOKEEPER_PORT,
    show_default=True,
    metavar="PORT",
    help="Port of node 0 for ZooKeeper clients.",
)
@click.option(
    "--etcd-port",
    type=click.IntRange(1, 65535),
    default=DEFAULT_ETCD_PORT,
    show_default=True,
    metavar="PORT",
    help="Port of node 0 for etcd clients.",
)
@click.option(
    "--peer-port",
    type=click.IntRange(1, 65535),
    metavar="PORT",
    help=f"Port of node 0 for the other nodes.  [default: --zookeeper-port + {PEER_PORT_DISTANCE}]",
)
@click.option(
    "--admin-port",
    type=click.IntRange(1, 65535),
    metavar="PORT",
    help=f"Port of node 0 for status and metrics.  [default: --zookeeper-port + {ADMIN_PORT_DISTANCE}]",
)
@click.option(
    "--set",
    "settings",
    multiple=True,
    callback=lambda context, option, value: _parse_settings(value),
    metavar="NAME=VALUE",
    help=f"A setting of all nodes, from {', '.join(f'[{section}]' for section in SETTABLE)}; repeatable.",
)
@click.option("--fresh", is_flag=True, help="Delete the data of earlier runs and begin anew.")
@click.option("--no-restart", is_flag=True, help="Leave a node that ended as it is.")
def up(
    nodes: int | None,
    data: Path,
    protocol: str | None,
    services: tuple[str, ...] | None,
    zookeeper_port: int,
    etcd_port: int,
    peer_port: int | None,
    admin_port: int | None,
    settings: dict[str, SettingValue],
    fresh: bool,
    no_restart: bool,
) -> None:
    """Run a durable cluster on this machine until Ctrl-C."""
    client_ports = {"zookeeper": zookeeper_port, "etcd": etcd_port}

    def ports_of(served: tuple[str, ...]) -> BasePorts:
        return BasePorts(
            {service: client_ports[service] for service in served},
            peer_port if peer_port is not None else zookeeper_port + PEER_PORT_DISTANCE,
            admin_port if admin_port is not None else zookeeper_port + ADMIN_PORT_DISTANCE,
        )

    def check(mark: ClusterMark) -> None:
        check_ports(ports_of(mark.services), mark.nodes)
        node_config(data, mark, ports_of(mark.services), 0, settings)

    with locked_folder(data):
        if fresh:
            # First, because nodes that still run on these ports would lose their data under their feet.
            check_ports(ports_of(services or DEFAULT_SERVICES), nodes or DEFAULT_NODES)
            remove_cluster(data)
        mark = open_cluster(data, nodes, protocol, services, default_nodes=DEFAULT_NODES, check=check)
        ports = ports_of(mark.services)
        clean = asyncio.run(run_cluster(data, mark, ports, what_to_try, settings=settings, restart=not no_restart))
    if not clean:
        sys.exit(EXIT_FAILURE)


def _parse_services(text: str) -> tuple[str, ...]:
    try:
        services = parse_services(text.split(","))
    except ValueError as error:
        raise click.BadParameter(str(error)) from error
    if unknown := {*services} - {*DEFAULT_SERVICES}:
        raise click.BadParameter(f"{min(unknown)} need code to serve: quorate serve FILE")
    return services


def _parse_settings(settings: tuple[str, ...]) -> dict[str, SettingValue]:
    parsed = parse_settings(settings)
    for name in parsed:
        if name.partition(".")[0] not in SETTABLE:
            raise click.BadParameter(f"{name} is not for you to set here: `quorate up` decides it")
    return parsed


def what_to_try(configs: Sequence[NodeConfig], leader_process: int | None, data: Path) -> str:
    """Commands and client programs that work as they stand."""
    admin, token = configs[0].listen.admin, shlex.quote(str(data / OBSERVERS))
    status = f"{this_command()} status{_endpoint_option(admin)}{token_option(data)}"
    look = f'curl -H "Authorization: Bearer $(cat {token})" http://{admin}/status'
    served = {service: [str(config.clients()[service]) for config in configs] for service in configs[0].services}
    commands, program = [status, look], ""
    if "etcd" in served:
        url, endpoints = _url_option(served["etcd"]), ",".join(served["etcd"])
        commands += [f"{this_command()} put greeting hello{url}", f"{this_command()} get greeting{url}"]
        commands.append(f"{this_command()} lock printer{url} -- sleep 60        (and once more: it waits its turn)")
        commands.append(f"etcdctl --endpoints={endpoints} get greeting        (or any other client of etcd)")
        program = PYTHON.format(address=f'"{endpoints}"' if url else "")
    if "zookeeper" in served:
        commands.append(f"zkCli.sh -server {served['zookeeper'][0]}        (or any other client of ZooKeeper)")
        program = program or KAZOO.format(hosts=",".join(served["zookeeper"]))
    lines = "\n".join(f"  {command}" for command in commands)
    return f"""\
Try, in another terminal and in this folder:

{lines}

{program}then kill the leader and see the lock survive:

  kill -9 {leader_process}

Ctrl-C stops all nodes; the data stays in {data} (--fresh deletes it).
"""


def _url_option(endpoints: Sequence[str]) -> str:
    # What clients look for by themselves: `client.settings.LOCAL_CLUSTER`, which takes longer to import.
    is_found = endpoints[0] == f"127.0.0.1:{DEFAULT_ETCD_PORT}"
    return "" if is_found else f" --url {','.join(endpoints)}"


def _endpoint_option(admin: Address) -> str:
    if admin.port == DEFAULT_ZOOKEEPER_PORT + ADMIN_PORT_DISTANCE:
        return ""
    return f" --endpoint {admin}"
