"""`quorate agent`: runs the Consul client agent of one application host in the foreground."""

from __future__ import annotations

import signal
import socket
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import click

from quorate.cli.common.errors import InvalidConfigError
from quorate.cli.common.paths import UserPath
from quorate.cli.common.terminal import echo
from quorate.common.addresses import split_addresses
from quorate.common.docs_links import docs_help

EPILOG = """\b
Examples:
  quorate agent --join q0.example.com,q1.example.com --config-dir /etc/consul.d
  quorate agent --join q0.example.com --config-dir /etc/consul.d --check
  quorate agent --join 127.0.0.1 --node web-1 --http-port 18500 --dns-port 18600

SIGHUP or `consul reload` reads the files again. SIGTERM, Ctrl-C or `consul leave` removes this host from the catalog
and stops the agent.

\b
Exit codes:
  0   stopped
  1   failed; a restart may help
  74  a file in the data directory is corrupt
  78  invalid configuration; a restart will not help
""" + docs_help("operations/consul-agent.md")
_PATH = UserPath(path_type=Path)


@click.command(epilog=EPILOG)
@click.option(
    "--join",
    metavar="HOST[:PORT],...",
    multiple=True,
    help="The Consul API of one or more servers, by default on port 8500.  [default: retry_join in the files]",
)
@click.option(
    "--config-dir",
    type=_PATH,
    metavar="DIR",
    multiple=True,
    help="Directory with .hcl and .json files. Can be repeated.",
)
@click.option(
    "--config-file", type=_PATH, metavar="FILE", multiple=True, help="File to read after those. Can be repeated."
)
@click.option(
    "--data-dir", metavar="DIR", help="Directory for the node ID and registrations.  [default: quorate-agent-data]"
)
@click.option("--node", "node_name", metavar="NAME", help="Name of this host in the catalog.  [default: the host name]")
@click.option("--datacenter", metavar="NAME", help="The servers' consul.datacenter.  [default: dc1]")
@click.option(
    "--advertise",
    "advertise_addr",
    metavar="IP",
    help="Address of this host in the catalog.  [default: the address from which it reaches the servers]",
)
@click.option(
    "--client", "client_addr", metavar="IP", help="Addresses to listen on, separated by spaces.  [default: 127.0.0.1]"
)
@click.option("--http-port", type=int, metavar="PORT", help="Port of the HTTP API, or -1 for none.  [default: 8500]")
@click.option("--dns-port", type=int, metavar="PORT", help="Port for DNS, or -1 for none.  [default: 8600]")
@click.option("--enable-local-script-checks", is_flag=True, default=None, help="Run the script checks in the files.")
@click.option("--check", is_flag=True, help="Report all problems of the configuration, and exit.")
def agent(
    join: tuple[str, ...],
    config_dir: tuple[Path, ...],
    config_file: tuple[Path, ...],
    http_port: int | None,
    dns_port: int | None,
    check: bool,
    **settings: Any,
) -> None:
    """Run a Consul client agent on an application host.

    The agent registers this host and its services with the cluster, runs their health checks, and serves the Consul
    API and DNS to local applications. It reads Consul's configuration files. Options override the files.
    """
    # A reload that follows the start closely must wait for its handler, instead of ending the process.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGHUP])
    click.get_current_context().call_on_close(partial(signal.pthread_sigmask, signal.SIG_SETMASK, mask))

    from quorate.cli.run.agent_process import run_agent
    from quorate.services.consul.client_agent.config import AgentConfigError, load_config

    servers = [server for each in join for server in split_addresses(each) if server]
    options = (*settings.items(), ("ports", (("http", http_port), ("dns", dns_port))))
    load = partial(load_config, [*config_dir, *config_file], servers, (("node_name", socket.gethostname()),), options)
    try:
        config = load()
    except AgentConfigError as error:
        if check:
            _print_accepted_settings(error.warnings, error.notes)
        raise InvalidConfigError(str(error)) from None
    if not check:
        sys.exit(run_agent(config, load))
    _print_accepted_settings(config.warnings, config.notes)
    echo("The configuration is valid.")


def _print_accepted_settings(warnings: Sequence[str], notes: Sequence[str]) -> None:
    for note in notes:
        echo(f"Note: {note}", err=True)
    for warning in warnings:
        echo(f"Warning: {warning}", err=True)
