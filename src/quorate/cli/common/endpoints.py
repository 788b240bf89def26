"""The `--endpoint` and credential options that tell an admin command how to reach the cluster."""

from __future__ import annotations

import asyncio
import functools
import os
from collections.abc import Callable, Sequence
from typing import Any

import click

from quorate.cli.common.admin_client import RENEWAL_ADVICE, AccessDeniedError, AdminRequestError, Endpoints
from quorate.cli.common.cluster_status.queries import query_cluster, query_first_endpoint
from quorate.cli.common.cluster_status.view import ClusterView
from quorate.cli.common.credentials import Credentials, certificate_options, token_option
from quorate.cli.common.discovery import DEFAULT_DATA_DIR, local_cluster_dir, local_endpoints
from quorate.cli.common.errors import CliError
from quorate.common.addresses import split_addresses
from quorate.common.security.ip_addresses import is_loopback
from quorate.net.wire.admin import NodeStatus
from quorate.node.config.address import Address, parse_address

ENDPOINTS_ENV_VAR = "QUORATE_ADMIN_ENDPOINTS"
DEFAULT_ENDPOINTS = tuple(f"127.0.0.1:{port}" for port in (4181, 4182, 4183))
"""The default admin addresses of `quorate up`. All three are listed so that commands work while node 0 is down."""


def default_endpoints() -> tuple[str, ...]:
    """Return the admin addresses of the local cluster, which may use custom ports, or the defaults."""
    return local_endpoints("admin", local_cluster_dir()) or DEFAULT_ENDPOINTS


Command = Callable[..., None]


def _parse_endpoints(context: click.Context, option: click.Parameter, value: Sequence[str]) -> list[Address]:
    # Click has split the variable at whitespace, so a comma may be an item of its own.
    endpoints = [endpoint for item in value if item != "," for endpoint in split_addresses(item)]
    if not endpoints:
        raise click.BadParameter(f"the option or {ENDPOINTS_ENV_VAR} contains no address")
    try:
        return [*map(parse_address, endpoints)]
    except ValueError as error:
        raise click.BadParameter(str(error)) from error


def endpoint_option(command: Command) -> Command:
    """Add the endpoint and credential options to a command, which receives them as `endpoints`."""

    @click.option(
        "--endpoint",
        "addresses",
        metavar="HOST:PORT",
        multiple=True,
        envvar=ENDPOINTS_ENV_VAR,
        show_envvar=True,
        default=default_endpoints,
        show_default=f"the nodes in ./{DEFAULT_DATA_DIR} or ./NAME-data, or {', '.join(DEFAULT_ENDPOINTS)}",
        callback=_parse_endpoints,
        help="Admin address of any node. The other nodes are discovered from it. Repeat the option or use commas to "
        "give several: the first node that responds runs the command, and the member list comes from the most "
        "up-to-date node.",
    )
    @certificate_options
    @token_option
    @functools.wraps(command)
    def with_endpoints(
        addresses: list[Address],
        ca: str | None,
        cert: str | None,
        key_file: str | None,
        token_file: str | None,
        **kwargs: Any,
    ) -> None:
        command(
            endpoints=Endpoints(tuple(addresses), Credentials.from_options(ca, cert, key_file, token_file)), **kwargs
        )

    return with_endpoints


def timeout_option(default_s: float, help_text: str) -> Callable[[Command], Command]:
    """Return the `--timeout` option of a command that waits for a change, which receives it as `timeout_s`."""
    return click.option(
        "--timeout",
        "timeout_s",
        type=click.FloatRange(min=0),
        default=default_s,
        show_default=True,
        metavar="SECONDS",
        help=help_text,
    )


def format_command(command: str, endpoints: Endpoints) -> str:
    """Return a `quorate` command line to suggest to the user, including any non-default connection options."""
    addresses = tuple(str(address) for address in endpoints.addresses)
    is_default = addresses == default_endpoints() and not os.environ.get(ENDPOINTS_ENV_VAR)
    options = "" if is_default else "".join(f" --endpoint {address}" for address in addresses)
    return f"quorate {command}{options}{endpoints.credentials.cli_flags}"


def to_command_error(error: AdminRequestError, endpoints: Endpoints) -> CliError:
    """Convert a failure of `query_cluster` or `query_first_endpoint` into an error for the user."""
    if isinstance(error, AccessDeniedError):
        return CliError(str(error))
    if RENEWAL_ADVICE in str(error):
        return CliError(f"no node could be queried ({error})")
    is_local = all(is_loopback(each.host) or str(each) in default_endpoints() for each in endpoints.addresses)
    hint = " (`quorate up`)" if is_local else ""
    return CliError(
        f"no node responded ({error}). Check that the cluster is running{hint}, or pass an admin address "
        f"with --endpoint or {ENDPOINTS_ENV_VAR}."
    )


async def find_node(endpoints: Endpoints) -> tuple[Address, NodeStatus]:
    """Return the admin address and status of an endpoint, preferably one with a leader, or raise `CliError`."""
    try:
        return await query_first_endpoint(endpoints, prefers_leader=True)
    except AdminRequestError as error:
        raise to_command_error(error, endpoints) from error


def fetch_cluster_view(endpoints: Endpoints) -> ClusterView:
    """Query every node of the cluster, or raise `CliError` if no endpoint responds."""
    try:
        return asyncio.run(query_cluster(endpoints))
    except AdminRequestError as error:
        raise to_command_error(error, endpoints) from error
