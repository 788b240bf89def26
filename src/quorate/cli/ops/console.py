"""`quorate console`: asks a node for a single-use login link to its web console, and prints it."""

from __future__ import annotations

import asyncio
import os
import stat

import click
import msgspec

from quorate.cli.common.admin_client import AdminRequestError, Endpoints, post_json
from quorate.cli.common.credentials import Credentials
from quorate.cli.common.endpoints import endpoint_option, find_node
from quorate.cli.common.errors import CliError
from quorate.cli.common.terminal import echo
from quorate.node.config.address import Address
from quorate.node.security.browser_sessions import LINK_TTL_S

TIMEOUT_S = 10.0

EPILOG = f"""\b
Examples:
  quorate console                                  for the cluster started by `quorate up`
  quorate console --endpoint 10.0.0.1:4181 --ca ca.pem --token-file operators
  xdg-open "$(quorate console)"                    open the console in a browser

The link can be used once, on the node that issued it and until that node restarts. It expires after
{LINK_TTL_S // 60} minutes, and grants the permissions of your token. If you authenticate with a certificate instead of
a token, install that certificate in your browser too.
"""


class _LinkResponse(msgspec.Struct):
    """The response to `POST /-/link`."""

    link: str | None


@click.command(epilog=EPILOG)
@endpoint_option
def console(endpoints: Endpoints) -> None:
    """Print a link to the cluster's web console."""
    address, _ = asyncio.run(find_node(endpoints))
    try:
        echo(asyncio.run(request_link(address, endpoints.credentials)))
    except AdminRequestError as error:
        raise CliError(f"{address} did not issue a login link: {error}") from error


async def link_for_output(address: Address, credentials: Credentials, output_fd: int = 1) -> str:
    """Return a console link to print to `output_fd`, or only the console's address if the node issues none.

    No link is requested if the output is a file that other users can read, because they could use it first.
    """
    mode = os.fstat(output_fd).st_mode
    if stat.S_ISREG(mode) and mode & 0o044:
        return _console_url(address, credentials)
    try:
        return await request_link(address, credentials)
    except AdminRequestError as error:
        return f"{_console_url(address, credentials)} (no login link: {error}; run `quorate console`)"


async def request_link(address: Address, credentials: Credentials) -> str:
    """Return the URL of a node's console, with a login code if the node knows the token. Raises `AdminRequestError`.

    The code is in the fragment, which the browser only sends when it logs in.
    """
    code = (await post_json(address, credentials, "/-/link", b"{}", _LinkResponse, TIMEOUT_S)).link
    return _console_url(address, credentials) + (f"#{code}" if code else "")


def _console_url(address: Address, credentials: Credentials) -> str:
    return f"{'http' if credentials.tls is None else 'https'}://{address}/"
