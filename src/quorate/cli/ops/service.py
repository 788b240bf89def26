"""`quorate service`: lists, enables and disables the services of a running cluster."""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
from collections.abc import Callable, Mapping

import click
import msgspec

from quorate.cli.common.admin_client import AdminRequestError, Endpoints, fetch_services
from quorate.cli.common.endpoints import endpoint_option, find_node, format_command, timeout_option
from quorate.cli.common.errors import CliError, CommandInterruptedError
from quorate.cli.common.progress import ProgressDisplay
from quorate.cli.common.tables import render_table
from quorate.cli.common.terminal import echo
from quorate.cli.ops.member_change import POLL_INTERVAL_S, check_change_response, submit_change
from quorate.common.docs_links import docs_help
from quorate.net.wire.admin import ServiceStatus
from quorate.node.config.address import Address
from quorate.node.config.protocols import PROTOCOL_NAMES
from quorate.services.registry import SERVICES

DEFAULT_TIMEOUT_S = 60.0
LIST_TIMEOUT_S = 5.0

EPILOG = """\b
Examples:
  quorate service list
  quorate service enable zookeeper
  quorate service disable zookeeper --yes    delete its data without asking

\b
Exit codes:
  0   the service is enabled and served, or disabled, even if it already was
  1   the change was rejected, or it was committed but did not finish in time
  2   invalid arguments, or a confirmation is needed and there is no terminal
  3   outcome unknown: repeat the command
  130 interrupted by Ctrl-C; a change that was already committed continues
""" + docs_help("operations/services.md")

json_option = click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
wait_option = timeout_option(DEFAULT_TIMEOUT_S, "Time to wait for the members to apply the change.")


@click.group(epilog=EPILOG)
def service() -> None:
    """List, enable and disable the services of a cluster."""


@service.command("list", epilog="\b\nExamples:\n  quorate service list\n  quorate service list --json")
@endpoint_option
@json_option
def list_services(endpoints: Endpoints, as_json: bool) -> None:
    """List the services, and the addresses of those that are enabled."""
    _, services = asyncio.run(_find_services(endpoints))
    if as_json:
        echo(json.dumps({"services": msgspec.to_builtins([*services.values()])}, indent=2))
        return
    rows = [
        [s.name, "enabled", str(s.protocol), str(s.group), _serving_count(s), _addresses(s) or "-"]
        if s.enabled
        else [s.name, "disabled", "-", "-", "-", "-"]
        for s in services.values()
    ]
    echo(render_table(["service", "state", "protocol", "group", "serving", "addresses"], rows))
    for status in services.values():
        for problem in status.problems():
            echo(problem)
        for node in (member.node for member in status.members if member.state == "starting"):
            echo(f"node {node} does not serve {status.name} yet. If this persists, check its log")


@service.command(
    epilog="\b\nExamples:\n  quorate service enable zookeeper\n  quorate service enable etcd --protocol paxos"
)
@click.argument("name", metavar="NAME")
@click.option(
    "--protocol",
    metavar="NAME",
    help=f"Consensus protocol: {', '.join(PROTOCOL_NAMES)}.  [default: "
    f"{', '.join(f'{spec.protocol} for {name}' for name, spec in SERVICES.items())}]",
)
@wait_option
@endpoint_option
@json_option
def enable(name: str, protocol: str | None, timeout_s: float, endpoints: Endpoints, as_json: bool) -> None:
    """Start an empty service on every member, and wait until it is served.

    Each node listens on listen.NAME from its configuration. Nothing is changed unless every member can run the service.
    """
    address, _ = asyncio.run(_find_service(endpoints, name))
    body = {"service": name, "protocol": protocol}
    _run_change(
        address, endpoints, "enable", body, timeout_s, as_json, lambda s: f"{name} is served at {_addresses(s)}"
    )


@service.command(epilog="\b\nExamples:\n  quorate service disable zookeeper\n  quorate service disable etcd --yes")
@click.argument("name", metavar="NAME")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@wait_option
@endpoint_option
@json_option
def disable(name: str, yes: bool, timeout_s: float, endpoints: Endpoints, as_json: bool) -> None:
    """Stop a service on every member, and delete all of its data."""
    address, services = asyncio.run(_find_service(endpoints, name))
    current = services[name]
    # The node rejects disabling the last service, so there would be nothing to confirm.
    is_deletion = current.enabled and sum(other.enabled for other in services.values()) > 1
    if is_deletion and not yes:
        if not sys.stdin.isatty():
            raise click.UsageError(f"disabling {name} deletes all of its data: pass --yes to confirm")
        click.confirm(f"Delete all data of {name} on every node of the cluster at {address}?", abort=True, err=True)
    # Without a confirmation, no group has the ID 0, so a node that knows better than its listing deletes nothing.
    body = {"service": name, "group": None if yes else current.group if is_deletion else 0}

    def describe(result: ServiceStatus) -> str:
        absent = [member.node for member in result.members if member.state == "unknown"]
        notes = "".join(f"\nnode {node} did not respond; it deletes the data when it returns" for node in absent)
        return f"{name} is disabled, and its data is deleted{notes}"

    _run_change(address, endpoints, "disable", body, timeout_s, as_json, describe)


async def _find_services(endpoints: Endpoints) -> tuple[Address, dict[str, ServiceStatus]]:
    """Return the admin address of the first node that responds, and its list of services. Raises `CliError`."""
    address, status = await find_node(endpoints)
    if status.state != "member":
        raise CliError(f"node {status.node} is still {status.state}. Try again, or choose another with --endpoint.")
    try:
        return address, await fetch_services(address, endpoints.credentials, LIST_TIMEOUT_S)
    except AdminRequestError as error:
        raise CliError(f"request to {address} failed: {error}") from error


async def _find_service(endpoints: Endpoints, name: str) -> tuple[Address, dict[str, ServiceStatus]]:
    """Like `_find_services`, but also check that the cluster knows the service."""
    address, services = await _find_services(endpoints)
    if name not in services:
        raise CliError(f"unknown service {name!r}: expected one of {', '.join(services)}")
    return address, services


def _run_change(
    address: Address,
    endpoints: Endpoints,
    change: str,
    body: Mapping[str, object],
    timeout_s: float,
    as_json: bool,
    describe: Callable[[ServiceStatus], str],
) -> None:
    """Request a change, wait until the members have applied it, and print the result."""
    name, status_command = str(body["service"]), format_command("service list", endpoints)

    async def run() -> tuple[bool, ServiceStatus]:
        try:
            response = await submit_change(address, endpoints.credentials, f"/services/{change}", body, status_command)
            check_change_response(response, dry_run=False, force=False, status_command=status_command)
            if response.changed:
                echo(f"committed; waiting for the members to {'start' if change == 'enable' else 'stop'} {name}")
            return response.changed, await _wait(address, endpoints, name, change == "enable", timeout_s)
        except asyncio.CancelledError:
            # `asyncio.run` cancels this task on Ctrl-C.
            raise CommandInterruptedError(f"interrupted: the change may continue. Check `{status_command}`.") from None

    with contextlib.redirect_stdout(sys.stderr if as_json else sys.stdout):
        changed, result = asyncio.run(run())
    if as_json:
        echo(json.dumps({"changed": changed, **msgspec.to_builtins(result)}, indent=2))
    elif changed or result.enabled:
        echo(describe(result))


async def _wait(address: Address, endpoints: Endpoints, name: str, enabled: bool, timeout_s: float) -> ServiceStatus:
    """Wait until every member serves the service, or until no reachable member runs it. Raises `CliError`."""
    loop = asyncio.get_running_loop()
    deadline_s, final_states = loop.time() + timeout_s, ("serving",) if enabled else ("stopped", "unknown")
    with ProgressDisplay(sys.stderr) as progress:
        while True:
            try:
                services = await fetch_services(address, endpoints.credentials, LIST_TIMEOUT_S)
            except AdminRequestError as error:
                pending = f"{address}: {error}"
            else:
                # A service that the node does not know is listed only while it is enabled.
                status = services.get(name, ServiceStatus(name, False, None, None, ()))
                if status.enabled != enabled:
                    raise CliError(f"another operator has {'disabled' if enabled else 'enabled'} {name} again")
                if enabled and (problems := status.problems()):
                    raise CliError(f"{name} is enabled, but {'; '.join(problems)}")
                late = [member for member in status.members if member.state not in final_states]
                if not late:
                    return status
                pending = "; ".join(
                    f"node {m.node} {'does not respond' if m.state == 'unknown' else f'is {m.state}'}" for m in late
                )
                progress.update(pending.__str__, len(status.members) - len(late), len(status.members))
            if loop.time() >= deadline_s:
                raise CliError(
                    f"the change is committed but has not finished after {timeout_s:g} s: {pending}. Check the logs of "
                    f"the nodes, and follow it with `{format_command('service list', endpoints)}`."
                )
            await asyncio.sleep(POLL_INTERVAL_S)


def _serving_count(status: ServiceStatus) -> str:
    states = [member.state for member in status.members]
    unknown = f", {states.count('unknown')} unknown" if "unknown" in states else ""
    return f"{states.count('serving')} of {len(states)}{unknown}"


def _addresses(status: ServiceStatus) -> str:
    return ",".join(member.address for member in status.members if member.address)
