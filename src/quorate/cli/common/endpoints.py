"""`--endpoint` and its like: where a command finds the cluster, and as whom it asks."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

import click

from quorate.cli.common.admin_client import Endpoints, NoAnswer, NodeStatus, NotAllowed
from quorate.cli.common.cluster_status import first_answer
from quorate.cli.common.credentials import Access, certificate_options, token_option
from quorate.cli.common.discovery import DATA, endpoints_here
from quorate.cli.common.errors import CommandError
from quorate.node.config.address import Address, parse_address

DEFAULT_ENDPOINTS = tuple(f"127.0.0.1:{port}" for port in (4181, 4182, 4183))
"""The admin listeners of `quorate up`, so that the answer does not hang on node 0 being alive."""


def default_endpoints() -> tuple[str, ...]:
    """Those of the cluster whose data lies here, which may have other ports."""
    return endpoints_here("admin") or DEFAULT_ENDPOINTS


Command = Callable[..., None]


def _parse(context: click.Context, option: click.Parameter, value: Sequence[str]) -> list[Address]:
    try:
        return [parse_address(endpoint) for endpoint in value]
    except ValueError as error:
        raise click.BadParameter(str(error)) from error


def endpoint_option(command: Command) -> Command:
    """Gives a command the argument `endpoints`."""

    @click.option(
        "--endpoint",
        "addresses",
        metavar="HOST:PORT",
        multiple=True,
        default=default_endpoints,
        show_default=f"those of ./{DATA}, else {', '.join(DEFAULT_ENDPOINTS)}",
        callback=_parse,
        help="Admin listener of any node; the others are found from it. "
        "May be given more than once. The first that answers carries a command out; who the members are "
        "is the word of the node that knows most, of all these and all that they name.",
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
        **rest: Any,
    ) -> None:
        command(endpoints=Endpoints(tuple(addresses), Access.choose(ca, cert, key_file, token_file)), **rest)

    return with_endpoints


def command_line(command: str, endpoints: Endpoints) -> str:
    """`quorate COMMAND` for people to type, with the options where they are not the default."""
    given = tuple(str(address) for address in endpoints.addresses)
    options = "" if given == default_endpoints() else "".join(f" --endpoint {address}" for address in given)
    return f"quorate {command}{options}{endpoints.access.options}"


def no_node_answers(error: NoAnswer) -> CommandError:
    """For people, where `view_cluster` or `first_answer` found nobody."""
    if isinstance(error, NotAllowed):
        return CommandError(str(error))
    return CommandError(
        f"no node answers ({error}). Is the cluster running (`quorate up`)? "
        "Give the address of an admin listener with --endpoint."
    )


async def find_node(endpoints: Endpoints) -> tuple[Address, NodeStatus]:
    """`first_answer`.  Raises CommandError."""
    try:
        return await first_answer(endpoints)
    except NoAnswer as error:
        raise no_node_answers(error) from error
