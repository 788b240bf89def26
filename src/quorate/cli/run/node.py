"""`quorate node`: runs one node of a cluster in the foreground."""

from __future__ import annotations

import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NoReturn

import click

from quorate.cli.common.data_format import check_configured_format
from quorate.cli.common.errors import InvalidConfigError
from quorate.cli.common.paths import UserPath
from quorate.cli.common.terminal import echo
from quorate.common.docs_links import docs_help
from quorate.node.config.config import ConfigError, NodeConfig, SettingValue
from quorate.node.config.protocols import EXAMPLE_SPEC, PROTOCOL_NAMES
from quorate.node.config.variables import KEYS_BY_VARIABLE, ignored_variables, resolve_config, variable_for
from quorate.services.registry import SERVICES

STOP_GRACE_S = 10.0
"""How long a node may take to stop after its supervisor has exited, before it kills itself."""

EPILOG = """\b
A minimal FILE for node 0 of a three-machine cluster:
  cluster = "production"
  node = 0
  data = "/var/lib/quorate"
  [members]
  0 = "10.0.0.1:3181"
  1 = "10.0.0.2:3181"
  2 = "10.0.0.3:3181"
  [listen]
  zookeeper = "0.0.0.0:2181"
  etcd = "0.0.0.0:2379"
  admin = "0.0.0.0:4181"
  [tls]
  cert = "node-0.pem"
  key = "node-0.key"
  ca = "ca.pem"
  client_ca = "ca.pem"

\b
Examples:
  quorate node --config node.toml
  quorate node --config node.toml --node 2 --data /srv/quorate
  quorate node --config node.toml --protocol paxos
  quorate node --config node.toml --set timing.election_timeout_ms=1000

Every setting has an environment variable, such as QUORATE_TIMING_ELECTION_TIMEOUT_MS for timing.election_timeout_ms.
Write the members as QUORATE_MEMBERS=0=10.0.0.1:3181,1=10.0.0.2:3181,2=10.0.0.3:3181.
Separate several addresses of one listener with commas too.

A new cluster forms once all nodes in [members] have connected to each other. To add a node to an existing cluster,
set join = true in FILE, list the node and the current members in [members], and run `quorate member add`.

\b
Exit codes:
  0   stopped by SIGTERM or SIGINT, or removed from the cluster
  1   failed; a restart may help
  74  the data is corrupt and this is the only voter; see `quorate recover --help`
      (any other node quarantines corrupt data and resyncs from its peers)
  78  invalid configuration; a restart will not help
""" + docs_help("operations/deploy.md")


def _listen_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add an option --listen-NAME for each listener of the services that have no launcher of their own."""
    for listener in reversed([each for spec in SERVICES.values() if not spec.launcher for each in spec.listeners]):
        help_text = f"Address to listen on for {listener.title} clients."
        command = click.option(f"--listen-{listener.name}", listener.name, metavar="HOST:PORT", help=help_text)(command)
    return command


@click.command(epilog=EPILOG)
@click.option(
    "--config",
    "file",
    metavar="FILE",
    type=UserPath(readable=False, path_type=Path),
    help="Configuration file, in TOML. Optional if environment variables provide the settings.",
)
@click.option("--node", "node_id", type=int, metavar="ID", help="ID of this node in [members].")
@click.option(
    "--data", type=UserPath(path_type=Path), metavar="DIR", help="Directory for the write-ahead log and snapshots."
)
@click.option(
    "--protocol",
    metavar="NAME",
    help=f"Consensus protocol: {', '.join(PROTOCOL_NAMES)}, or one per group, as in {EXAMPLE_SPEC}. Must be the same "
    "on every node, and cannot be changed later.  [default: the protocol of the existing data]",
)
@_listen_options
@click.option("--listen-peer", metavar="HOST:PORT", help="Address to listen on for other nodes.")
@click.option(
    "--listen-admin", metavar="HOST:PORT", help="Address to listen on for status, health and metrics requests."
)
@click.option(
    "--set",
    "settings",
    metavar="NAME=VALUE",
    multiple=True,
    help="Override any other setting by its dotted name. Can be repeated.",
)
@click.option("--stop-with-fd", type=int, hidden=True, help="Stop when the other end of this pipe is closed.")
def node(
    file: Path | None,
    node_id: int | None,
    data: Path | None,
    protocol: str | None,
    listen_peer: str | None,
    listen_admin: str | None,
    settings: tuple[str, ...],
    stop_with_fd: int | None,
    **listen_clients: str | None,
) -> None:
    """Run one node in the foreground.

    The node runs until it receives SIGTERM or SIGINT. Options override environment variables, which override the
    configuration file.
    """
    flags: dict[str, SettingValue | None] = {
        "node": node_id,
        "data": str(data.absolute()) if data is not None else None,
        "protocol": protocol,
        **{f"listen.{name}": address for name, address in listen_clients.items()},
        "listen.peer": listen_peer,
        "listen.admin": listen_admin,
    }
    if stop_with_fd is not None:
        watch_supervisor(stop_with_fd)
    overrides = merge_settings(parse_settings(settings), flags)
    variables = node_variables(stop_with_fd)
    if file is None and not overrides and KEYS_BY_VARIABLE.keys().isdisjoint(variables):
        raise click.UsageError(
            "Pass --config FILE, or set QUORATE_CLUSTER, QUORATE_NODE, QUORATE_DATA and QUORATE_MEMBERS."
        )
    run_and_exit(load_node_config(file, variables, overrides))


def node_variables(stop_with_fd: int | None) -> Mapping[str, str]:
    """Return the environment variables from which a node takes settings.

    A supervised node, such as one of `quorate up` or of a test cluster, takes none. Its supervisor has written its
    complete configuration, and an inherited QUORATE_DATA would point it at another node's data.
    """
    return os.environ if stop_with_fd is None else {}


def load_node_config(file: Path | None, variables: Mapping[str, str], overrides: dict[str, SettingValue]) -> NodeConfig:
    """Load a node's configuration and check its listeners, or raise `InvalidConfigError`."""
    for name in ignored_variables(variables):
        echo(f"Warning: the environment variable {name} is not a setting, and is ignored.", err=True)
    if file is not None and file.is_file():
        # This comes first, because the file of an old directory may have settings that no longer exist.
        check_configured_format(file, overrides.get("data") or variables.get(variable_for("data")))
    try:
        return resolve_config(file, variables, overrides)
    except ConfigError as error:
        raise InvalidConfigError(str(error)) from error


def run_and_exit(config: NodeConfig) -> NoReturn:
    """Run a node until it stops, and exit this process with its exit code."""
    from quorate.node.main import run_node

    sys.exit(run_node(config))


def watch_supervisor(pipe_fd: int) -> None:
    """Start a thread that stops this process once the write end of `pipe_fd` is closed."""
    threading.Thread(target=_stop_on_pipe_close, args=(pipe_fd,), name="supervisor-watch", daemon=True).start()


def parse_settings(settings: tuple[str, ...]) -> dict[str, SettingValue]:
    """Split `--set` options into names and text values. `make_config` converts each to the type of its setting."""
    parsed: dict[str, SettingValue] = {}
    for setting in settings:
        name, equals, value = setting.partition("=")
        if not equals or not name:
            raise click.BadParameter(
                f"{setting!r} must be NAME=VALUE, as in timing.election_timeout_ms=1000", param_hint="--set"
            )
        if parsed.setdefault(name, value) != value:
            raise click.BadParameter(f"{name} is set twice; separate a list's items with commas", param_hint="--set")
    return parsed


def merge_settings(settings: Mapping[str, SettingValue], flags: Mapping[str, Any]) -> dict[str, SettingValue]:
    """Combine the values of `--set` with those that other options give. An option that is not used has None."""
    given = {name: value for name, value in flags.items() if value is not None}
    for name in given.keys() & settings.keys():
        if str(given[name]) != str(settings[name]):
            raise click.BadParameter(f"{name} is also set by another argument; remove one of them", param_hint="--set")
    return {**settings, **given}


def _stop_on_pipe_close(pipe_fd: int) -> None:
    """Send SIGTERM to this process once the write end of `pipe_fd` is closed, and SIGKILL after a grace period.

    The supervisor holds the write end and never writes to it. However the supervisor dies, the kernel closes that end,
    so no node outlives it. `PR_SET_PDEATHSIG` is not used because it works only on Linux and is tied to the thread that
    started the node.
    """
    while os.read(pipe_fd, 1):
        pass
    logging.getLogger(__name__).warning("the supervisor of this node has exited; stopping")
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(STOP_GRACE_S)
    os.kill(os.getpid(), signal.SIGKILL)
