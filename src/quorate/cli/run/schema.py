"""`quorate schema`: checks object code against a running cluster, and lists and rolls back its schemas."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence
from pathlib import Path
from types import MappingProxyType

import click
import msgspec

from quorate.cli.common.admin_client import AdminRequestError, Endpoints, request_schema_check
from quorate.cli.common.endpoints import endpoint_option, fetch_cluster_view, find_node, format_command
from quorate.cli.common.errors import EXIT_FAILURE, CliError, UnavailableError
from quorate.cli.common.paths import UserPath
from quorate.cli.common.tables import render_table
from quorate.cli.common.terminal import echo
from quorate.cli.objects.session import RepairSession
from quorate.cli.ops.member_change import submit_change
from quorate.cli.run.serve import load_schema
from quorate.common.docs_links import docs_help
from quorate.common.text import escape_controls, format_count
from quorate.net.wire.admin import ClientReport, RegisteredSchema, SchemaCheck

CHECK_TIMEOUT_S = 30.0
EPILOG = """\b
Examples:
  quorate schema check shop.py
  quorate schema check shop.py --endpoint 10.0.0.1:4181
  quorate schema list
  quorate schema rollback
  quorate schema confirm-access

A schema describes the fields of the classes, and the parameters of the methods and transactions. A node registers the
schema of its code when it starts.
""" + docs_help("guides/object-upgrades.md")
CHECK_EPILOG = """\b
Examples:
  quorate schema check shop.py --migrate --endpoint 10.0.0.1:4181 && ./deploy.sh
  quorate schema check shop.py --fail-on-broken-clients

\b
Exit codes:
  0    the cluster would accept the code
  1    the code is incompatible with the stored data, cannot be loaded, or fails to migrate an object;
       old clients send back a record that has gained a field, or could fail and
       --fail-on-broken-clients is given
  69   the cluster could not be asked
"""
ORDER_ADVICE = MappingProxyType(
    {
        "any": "any",
        "nodes_first": "nodes first, then clients",
        "clients_first": "clients first, then nodes",
        "none": "none is safe for all requests; split the release, or avoid those listed until both are deployed",
    }
)

json_option = click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")


@click.group(epilog=EPILOG)
def schema() -> None:
    """Check object code against the stored data, list schemas, and roll back."""


@schema.command(epilog=CHECK_EPILOG)
@click.argument("file", type=UserPath(path_type=Path))
@click.option("--migrate", is_flag=True, help="Also load every stored object with the code, and name those that fail.")
@click.option("--fail-on-broken-clients", is_flag=True, help="Exit with 1 if requests of old clients could fail.")
@click.option(
    "--allow-field-reset", is_flag=True, help="Accept that old clients send back a record that has gained a field."
)
@json_option
@endpoint_option
def check(
    endpoints: Endpoints,
    file: Path,
    migrate: bool,
    fail_on_broken_clients: bool,
    allow_field_reset: bool,
    as_json: bool,
) -> None:
    """Check whether a running cluster would accept the code in FILE, without deploying it.

    This is the check that a node makes when it starts with FILE. With --migrate, the command also downloads the objects
    and runs their __upgrade__() on this machine. It never writes anything.

    It also reports the effect on clients that have the running code, and the order in which to deploy.
    """
    result, report = asyncio.run(_check(endpoints, load_schema(file).to_json())), None
    if migrate and result.compatible:
        from quorate.cli.objects.migration_check import check_migration

        report = asyncio.run(check_migration(RepairSession(endpoints), file.absolute()))
    if as_json:
        _print_json(msgspec.structs.asdict(result) | ({"migration": report} if migrate else {}))
    elif not result.compatible:
        raise CliError("\n".join([f"{file} is incompatible with the stored data:", *result.problems]))
    elif report is not None and report.failed:
        lines = [escape_controls(f"{each.class_name} {each.key!r}: {each.error}") for each in report.failed]
        raise CliError("\n".join([f"{file} cannot migrate {len(lines):,} of {report.checked:,} objects:", *lines]))
    else:
        known = "has a new schema" if result.number is None else f"has schema {result.number}"
        echo(f"{file} is compatible with the stored data, and {known}")
        if report is not None:
            echo(f"loaded {format_count(report.checked, 'object')} without an error")
        if result.number is None or result.clients != ClientReport():
            _print_client_report(result.clients)
    if not result.compatible or (report is not None and report.failed):
        sys.exit(EXIT_FAILURE)
    if result.clients.reset_fields and not allow_field_reset:
        failure = "old clients do not know a field; pass --allow-field-reset if it stays unused until they are gone"
    elif result.clients.old_clients and fail_on_broken_clients:
        failure = f"{file} breaks old clients"
    else:
        return
    raise SystemExit(EXIT_FAILURE) if as_json else CliError(failure)


def _print_client_report(report: ClientReport) -> None:
    if not report.old_clients and not report.reset_fields:
        echo("old clients keep working")
    for heading, problems in (
        ("warning: old clients send back a record that has gained a field:", report.reset_fields),
        ("warning: old clients can fail once a node has this code:", report.old_clients),
        ("new clients can fail until the nodes have this code:", report.new_clients),
    ):
        if problems:
            echo("\n  ".join([heading, *map(str, problems)]))
    echo(f"deployment order: {ORDER_ADVICE[report.order]}")


@schema.command("list", epilog=EPILOG)
@json_option
@endpoint_option
def list_(endpoints: Endpoints, as_json: bool) -> None:
    """List the registered schemas, the nodes that run them, and their retired classes and methods."""
    registered = fetch_cluster_view(endpoints).registered_schemas()
    if as_json:
        _print_json({"schemas": registered})
        return
    rows = [
        (str(each.number), each.release, ", ".join(map(str, each.nodes)) or "-", ", ".join(each.retired) or "-")
        for each in registered
    ]
    echo(render_table(("SCHEMA", "FIRST RELEASE", "NODES", "RETIRED"), rows) if rows else "no schemas")


@schema.command(epilog=EPILOG)
@click.argument("number", type=click.IntRange(1, 999_999_999), required=False)
@endpoint_option
def rollback(endpoints: Endpoints, number: int | None) -> None:
    """Let the nodes run the earlier schema NUMBER again.

    Restart one node with the older code, run this command, and then restart the others. NUMBER defaults to the schema
    before the newest, and is required if the target is unclear. It is refused if stored data needs the newer code.
    """
    if number is None:
        view = fetch_cluster_view(endpoints)
        superseded = {router.schemas.superseded or 0 for status in view.statuses() for router in status.routers} - {0}
        number = rollback_target(view.registered_schemas(), superseded)
    is_changed = asyncio.run(_change(endpoints, "/schemas/rollback", {"number": number}))
    outcome = f"rolled back to schema {number}" if is_changed else f"schema {number} is already the current one"
    echo(f"{outcome}; restart every node that has other code")


@schema.command("confirm-access", epilog=EPILOG)
@endpoint_option
def confirm_access(endpoints: Endpoints) -> None:
    """Confirm that looser access rules may apply after a rollback or the removal of a member.

    Clients then get the access that the code of all members allows, also to data that stricter code has written.
    """
    is_changed = asyncio.run(_change(endpoints, "/schemas/confirm-access", {}))
    echo("only the access rules of the members' code apply now" if is_changed else "there is nothing to confirm")


def rollback_target(schemas: Sequence[RegisteredSchema], superseded: set[int]) -> int:
    """Return the default schema for a rollback. Repeating the command must not undo it, or go back further."""
    releases, digests = [each.release for each in schemas], [each.digest for each in schemas]
    if len(releases) < 2:
        raise CliError(
            "there is no earlier schema; if only the bodies of methods have changed, just deploy the old code"
        )
    is_rolled_back = releases.index(releases[-1]) < releases.index(releases[-2])
    if others := sorted(superseded - {len(releases) - 1, len(releases)}):
        raise CliError(
            f"the target is unclear, because a node has the superseded schema {others[0]} and the current one is "
            f"{len(releases)}: run `quorate schema rollback NUMBER` with a number from `quorate schema list`"
        )
    if not superseded and not is_rolled_back and (schemas[-1].release_count > 1 or digests[-1] in digests[:-1]):
        raise CliError(
            "no node waits for a rollback: if the node that you restarted runs the older code, restart the others; "
            "to return to another schema, run `quorate schema rollback NUMBER` with a number from `quorate schema list`"
        )
    return len(releases) if is_rolled_back else len(releases) - 1


async def _change(endpoints: Endpoints, path: str, body: dict[str, object]) -> bool:
    address, _ = await find_node(endpoints)
    response = await submit_change(address, endpoints.credentials, path, body, format_command("status", endpoints))
    if not response.done:
        raise CliError(response.problem or "the node gave no reason")
    return response.changed


async def _check(endpoints: Endpoints, schema_json: str) -> SchemaCheck:
    try:
        address, _ = await find_node(endpoints)
        return await request_schema_check(address, endpoints.credentials, schema_json, CHECK_TIMEOUT_S)
    except CliError as error:
        raise UnavailableError(error.message) from error
    except AdminRequestError as error:
        raise UnavailableError(f"the code could not be checked: {error}") from error


def _print_json(document: object) -> None:
    echo(msgspec.json.format(msgspec.json.encode(document), indent=2).decode())
