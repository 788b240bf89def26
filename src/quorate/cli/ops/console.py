"""`quorate console`: prints a single-use login link for the web console, signed locally with the user's token."""

from __future__ import annotations

import asyncio
import os
import stat
import time

import click

from quorate.cli.common.admin_client import Endpoints
from quorate.cli.common.endpoints import endpoint_option, find_node
from quorate.cli.common.terminal import echo
from quorate.node.config.address import Address
from quorate.node.security.browser_sessions import LINK_TTL_S, create_login_code

EPILOG = f"""\b
Examples:
  quorate console                                  for the cluster started by `quorate up`
  quorate console --endpoint 10.0.0.1:4181 --ca ca.pem --token-file operators
  xdg-open "$(quorate console)"                    open the console in a browser

The link can be used once, expires after {LINK_TTL_S // 60} minutes, and grants the permissions of your token. If
you authenticate with a certificate instead of a token, install that certificate in your browser too.
"""


@click.command(epilog=EPILOG)
@endpoint_option
def console(endpoints: Endpoints) -> None:
    """Print a link to the cluster's web console."""
    address, _ = asyncio.run(find_node(endpoints))
    credentials = endpoints.credentials
    echo(console_link(address, credentials.write_token, "http" if credentials.tls is None else "https"))


def link_for_output(address: Address, token: str, output_fd: int = 1) -> str:
    """Return a console link to print to `output_fd`.

    The login code is omitted if the output is a file that other users can read, because they could use it first.
    """
    mode = os.fstat(output_fd).st_mode
    is_private = not (stat.S_ISREG(mode) and mode & 0o044)
    return console_link(address, token if is_private else "")


def console_link(address: Address, token: str, scheme: str = "http") -> str:
    """Return the console's URL. The login code is in the fragment, which the browser only sends when it logs in."""
    return f"{scheme}://{address}/" + (f"#{create_login_code(token, time.time())}" if token else "")
