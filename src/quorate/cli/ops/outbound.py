"""`quorate outbound`: let a restored cluster send the outbound HTTP requests of its objects."""

from __future__ import annotations

import asyncio

import click

from quorate.cli.common.admin_client import Endpoints
from quorate.cli.common.endpoints import command_line, endpoint_option, find_node
from quorate.cli.ops.member_change import ask, check_verdict

EPILOG = """\b
Examples:
  quorate outbound enable
  quorate outbound enable --endpoint 10.0.0.1:4181

After `quorate snapshot restore` or `quorate recover`, the requests that objects schedule with later().post() are kept
but not sent. `quorate status` shows how many are pending. Do not enable them in a rehearsal.
"""


@click.group(epilog=EPILOG)
def outbound() -> None:
    """Enable the outbound requests of objects, which a restore pauses."""


@outbound.command(epilog=EPILOG)
@endpoint_option
def enable(endpoints: Endpoints) -> None:
    """Send the pending outbound requests, and all future ones.

    The original cluster may already have sent or cancelled some of the pending requests.
    """
    asyncio.run(_enable(endpoints))


async def _enable(endpoints: Endpoints) -> None:
    address, _ = await find_node(endpoints)
    look = command_line("status", endpoints)
    verdict = await ask(address, endpoints.access, "/outbound/enable", {}, look)
    check_verdict(verdict, dry_run=False, force=False, look=look)
