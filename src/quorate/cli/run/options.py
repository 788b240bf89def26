"""The options that `quorate up` and `quorate serve` share, and their defaults."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial

import click
from click.decorators import FC

from quorate.cli.common.ports import BasePorts
from quorate.node.config.config import MAX_CORE_NODES

OVERRIDABLE_KEYS = ("admin.allowed_hosts", "optional_credentials")
"""The settings that `--set` accepts for a local cluster, besides those of some sections."""
DEFAULT_NODES = 3
PEER_PORT_OFFSET = 1000
ADMIN_PORT_OFFSET = 2000

nodes_option = partial(
    click.option,
    "--nodes",
    type=click.IntRange(1, MAX_CORE_NODES),
    metavar="N",
    help=f"Number of nodes.  [default: {DEFAULT_NODES}, or that of the existing cluster]",
)
fresh_option = click.option("--fresh", is_flag=True, help="Delete the data of earlier runs before starting.")
port_option = partial(click.option, type=click.IntRange(1, 65535), metavar="PORT", show_default=True)


def peer_and_admin_port_options(base_option: str) -> Callable[[FC], FC]:
    """Add --peer-port and --admin-port, whose defaults are relative to the port that `base_option` sets."""
    peer = port_option("--peer-port", help=f"Peer port of node 0.  [default: {base_option} + {PEER_PORT_OFFSET}]")
    admin = port_option(
        "--admin-port",
        help=f"Admin port of node 0, for status and metrics.  [default: {base_option} + {ADMIN_PORT_OFFSET}]",
    )
    return lambda command: peer(admin(command))


def resolve_ports(clients: Mapping[str, int], base_port: int, peer: int | None, admin: int | None) -> BasePorts:
    """Return the ports of node 0. A peer or admin port that was not given is derived from `base_port`."""
    return BasePorts(clients, peer or base_port + PEER_PORT_OFFSET, admin or base_port + ADMIN_PORT_OFFSET)
