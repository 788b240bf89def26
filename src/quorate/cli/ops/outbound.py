"""`quorate outbound`: resumes the outbound HTTP requests of objects, and Consul's probes, after a restore."""

from __future__ import annotations

import asyncio

import click

from quorate.cli.common.admin_client import Endpoints
from quorate.cli.common.endpoints import endpoint_option, find_node, format_command
from quorate.cli.ops.member_change import check_change_response, submit_change

EPILOG = """\b
Examples:
  quorate outbound enable
  quorate outbound enable --endpoint 10.0.0.1:4181

After `quorate snapshot restore` or `quorate recover`, the requests that objects schedule with later().post() are kept
but not sent, and Consul's HTTP and TCP checks do not run. `quorate status` shows how many are pending. Do not enable
them in a rehearsal.
"""


@click.group(epilog=EPILOG)
def outbound() -> None:
    """Resume outbound requests after a restore."""


@outbound.command(epilog=EPILOG)
@endpoint_option
def enable(endpoints: Endpoints) -> None:
    """Send the pending outbound requests, and all future ones.

    The original cluster may already have sent or cancelled some of the pending requests.
    """
    asyncio.run(_enable(endpoints))


async def _enable(endpoints: Endpoints) -> None:
    address, _ = await find_node(endpoints)
    status_command = format_command("status", endpoints)
    response = await submit_change(address, endpoints.credentials, "/outbound/enable", {}, status_command)
    check_change_response(response, dry_run=False, force=False, status_command=status_command)
