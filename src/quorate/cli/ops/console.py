"""`quorate console`: where the cluster's live page is, with a link that logs in."""

from __future__ import annotations

import asyncio
import os
import stat
import time

import click

from quorate.cli.common.admin_client import Endpoints
from quorate.cli.common.endpoints import endpoint_option, find_node
from quorate.node.config.address import Address
from quorate.node.security.browser_sessions import LINK_S, make_link

EPILOG = f"""\b
Examples:
  quorate console                                  the cluster of `quorate up`
  quorate console --endpoint 10.0.0.1:4181 --ca ca.pem --token-file operators
  xdg-open "$(quorate console)"                    open it

The link logs in once, within {LINK_S // 60} minutes, with the rights of your token. If you have a certificate in place
of a token, your browser needs that certificate, too.
"""


@click.command(epilog=EPILOG)
@endpoint_option
def console(endpoints: Endpoints) -> None:
    """Print the address of the cluster's live page."""
    address, _ = asyncio.run(find_node(endpoints))
    access = endpoints.access
    click.echo(console_link(address, access.changes, "http" if access.tls is None else "https"))


def printed_link(address: Address, token: str, output: int = 1) -> str:
    """Without the login where `output`, a descriptor, is a file that others can read: they could log in first."""
    mode = os.fstat(output).st_mode
    is_secret = not (stat.S_ISREG(mode) and mode & 0o044)
    return console_link(address, token if is_secret else "")


def console_link(address: Address, token: str, scheme: str = "http") -> str:
    """What is behind the # never leaves the browser, but to log in."""
    return f"{scheme}://{address}/" + (f"#{make_link(token, time.time())}" if token else "")
