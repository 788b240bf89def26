"""`quorate leader`: lists the leader of each group and transfers leadership."""

from __future__ import annotations

import asyncio
import json
import sys
import time

import click

from quorate.cli.common.admin_client import DiscoveredAddress, Endpoints
from quorate.cli.common.cluster_status.diagnosis import unreachable_leader_warnings
from quorate.cli.common.cluster_status.formatting import term_heading
from quorate.cli.common.cluster_status.queries import admin_addresses, query_members, refresh_view
from quorate.cli.common.cluster_status.view import ClusterView, Leadership, group_quorum, service_of, shard_of
from quorate.cli.common.credentials import Credentials
from quorate.cli.common.endpoints import endpoint_option, fetch_cluster_view, format_command, timeout_option
from quorate.cli.common.errors import EXIT_FAILURE, CliError
from quorate.cli.common.tables import render_table
from quorate.cli.common.terminal import echo
from quorate.cli.ops.member_change import check_change_response, submit_change
from quorate.net.wire.admin import ChangeResponse
from quorate.node.config.address import Address

DEFAULT_TIMEOUT_S = 10.0
POLL_INTERVAL_S = 0.02
MAX_REDIRECTS = 4
"""The limit on redirects from a follower to its leader. More than this means that the nodes disagree about the
leader.
"""

EPILOG = """\b
Examples:
  quorate leader list
  quorate leader transfer                   transfer each group to its most up-to-date follower
  quorate leader transfer --to 2            transfer every group to node 2
  quorate leader transfer --to 2 --service etcd
"""


@click.group(epilog=EPILOG)
def leader() -> None:
    """List leaders, or transfer leadership to another node.

    A transfer does not have to wait for an election timeout.
    """


@leader.command("list", epilog="\b\nExamples:\n  quorate leader list\n  quorate leader list --endpoint 10.0.0.2:4181")
@click.option("--json", "as_json", is_flag=True, help="Print the leaders as JSON.")
@endpoint_option
def list_leaders(endpoints: Endpoints, as_json: bool) -> None:
    """Show the leader of each group.

    Exits with code 1 if any group has no leader, or its leader is not reachable from here.
    """
    view = _query_formed_cluster(endpoints)
    if as_json:
        groups = [_group_to_dict(view, group) for group in view.group_names]
        echo(json.dumps({"groups": groups, "unreachable_leaders": unreachable_leader_warnings(view)}, indent=2))
    else:
        echo(_format_leaders(view))
    if any(view.leadership(group) is None for group in view.group_names):
        sys.exit(EXIT_FAILURE)


def _group_to_dict(view: ClusterView, group: int) -> dict[str, object]:
    leadership = view.leadership(group)
    following, voters = (None, None) if leadership is None else _followers_and_voters(view, group, leadership)
    return {
        "group": group,
        "service": view.group_names[group],
        "leader": leadership and leadership.leader,
        "term": leadership and leadership.term,
        "ready": leadership is not None and leadership.ready,
        "followed_by": following,
        "voters": voters,
        "admin": leadership and next(str(node.admin) for node in view.nodes if node.node == leadership.leader),
    }


def _format_leaders(view: ClusterView) -> str:
    services = view.group_names
    rows = []
    for group, service in services.items():
        leadership = view.leadership(group)
        if leadership is None:
            rows.append([service, "unknown" if view.may_have_leader(group) else "none", "-", "-", "-", "-"])
            continue
        admin = next(node.admin for node in view.nodes if node.node == leadership.leader)
        ready = "yes" if leadership.ready else "no"
        following, voters = _followers_and_voters(view, group, leadership)
        followers = f"{len(following)} of {len(voters)} voters"
        rows.append([service, f"node {leadership.leader}", leadership.term_label[1], ready, followers, str(admin)])
    leaderships = [view.leadership(group) for group in services]
    term_header = term_heading(leadership.term_label[0] for leadership in leaderships if leadership is not None)
    headers = ["service", "leader", term_header, "ready", "followed by", "admin"]
    table = render_table(headers, rows, right_aligned=frozenset({term_header}))
    warnings = unreachable_leader_warnings(view)
    return "\n".join([table, "", *warnings]) if warnings else table


def _followers_and_voters(view: ClusterView, group: int, leadership: Leadership) -> tuple[list[int], list[int]]:
    """Return the voters that acknowledge the leader, including the leader itself, and all voters."""
    replicas = {status.node: g for status in view.statuses() for g in status.groups if g.group == group}
    voters = group_quorum(replicas[leadership.leader]).members
    following = [node for node in voters if node in replicas and replicas[node].leader == leadership.leader]
    return sorted(following), sorted(voters)


def _query_formed_cluster(endpoints: Endpoints) -> ClusterView:
    view = fetch_cluster_view(endpoints)
    if not view.statuses():
        raise CliError("the nodes stopped responding; try again")
    if not view.group_ids():
        raise CliError("the cluster has not formed yet: run `quorate status` to see what its nodes are waiting for")
    return view


@leader.command(
    epilog="""\b
Examples:
  quorate leader transfer --dry-run
  quorate leader transfer --to 2
  quorate leader transfer --service etcd

\b
Exit codes:
  0   leadership was transferred (with --dry-run: it would be)
  1   rejected, no leader, or the leader gave up because the target did not catch up
  3   outcome unknown: check `quorate leader list` before you retry

A node that is stopped with SIGTERM transfers its leadership automatically.
"""
)
@click.option(
    "--to",
    type=click.IntRange(0),
    metavar="ID",
    help="Node to transfer leadership to.  [default: the most up-to-date follower]",
)
@click.option(
    "--service", metavar="NAME", help="Transfer only this service, or one shard such as objects/3.  [default: all]"
)
@click.option("--dry-run", is_flag=True, help="Show what would be done, without doing it.")
@timeout_option(
    DEFAULT_TIMEOUT_S, "Time to wait in each group for a current leader, and then again for the new leader."
)
@endpoint_option
def transfer(to: int | None, service: str | None, dry_run: bool, timeout_s: float, endpoints: Endpoints) -> None:
    """Transfer leadership to another voter."""
    view = _query_formed_cluster(endpoints)
    names = view.group_names
    groups = {group: name for group, name in names.items() if service in (None, name, service_of(name))}
    if not groups:
        expected = ", ".join(dict.fromkeys(map(service_of, names.values())))
        raise click.BadParameter(f"expected one of: {expected}", param_hint="--service")
    status_command = format_command("leader list", endpoints)
    if to is not None:
        # A node can lead only the shards that it holds. If it holds none of them, the leader explains that.
        held = {group.group for status in view.statuses() if status.node == to for group in status.groups}
        groups = {group: name for group, name in groups.items() if shard_of(name) is None or group in held} or groups
    for group, name in groups.items():
        asyncio.run(
            _transfer_leadership(view, endpoints.credentials, group, name, to, dry_run, timeout_s, status_command)
        )


async def _transfer_leadership(
    initial_view: ClusterView,
    credentials: Credentials,
    group: int,
    service: str,
    to: int | None,
    dry_run: bool,
    timeout_s: float,
    status_command: str,
) -> None:
    """Ask a group's leader to transfer leadership, and wait until the new leader is ready."""
    status = initial_view.newest_status()
    admins = {**admin_addresses(status), **{node.node: node.admin for node in initial_view.nodes}}
    deadline_s = time.monotonic() + timeout_s

    async def query() -> ClusterView:
        """Wait for the silent nodes again only if the leader may be among them."""
        view = await refresh_view(initial_view, credentials)
        if unreachable_leader_warnings(view, [group]):
            return await query_members(admins, credentials, status.cluster, status.cluster_id)
        return view

    while True:
        # Query the nodes again, because the leader may have just changed, perhaps due to the previous group's transfer.
        view = await query()
        before = view.leadership(group)
        if before is not None:
            if before.leader == to:
                echo(f"{service}: node {to} is already the leader")
                return
            admin = next(node.admin for node in view.nodes if node.node == before.leader)
            assert admin is not None
            requested_s = time.monotonic()
            response = await _request_transfer(
                admin,
                status.cluster_id,
                credentials,
                {"service": service, "node": to, "dry_run": dry_run},
                status_command,
            )
            if response is not None:
                break
        if time.monotonic() >= deadline_s:
            [problem] = unreachable_leader_warnings(view, [group]) or [f"{service} still has no leader"]
            raise CliError(
                f"cannot transfer leadership: {problem} after {timeout_s:g} s. See `quorate status` for details."
            )
        await asyncio.sleep(POLL_INTERVAL_S)
    check_change_response(response, dry_run=dry_run, force=False, status_command=status_command)
    if dry_run:
        echo(f"{service}: node {before.leader} is the leader")
        return
    while True:
        current_view = await query()
        after = current_view.leadership(group)
        if after is not None and after.ready and after.leader != before.leader and to in (None, after.leader):
            break
        if time.monotonic() - requested_s >= timeout_s:
            [problem] = unreachable_leader_warnings(current_view, [group]) or ["there is no leader"]
            current_state = f"node {after.leader} is the leader" if after is not None else problem
            raise CliError(
                f"{service}: {current_state} after {timeout_s:g} s. No data was lost. Check the current leader with "
                f"`{status_command}`."
            )
        await asyncio.sleep(POLL_INTERVAL_S)
    echo(
        f"{service}: transferred leadership from node {before.leader} to node {after.leader} "
        f"({' '.join(after.term_label)}) in {time.monotonic() - requested_s:.2f} s"
    )


async def _request_transfer(
    admin: Address, cluster_id: str | None, credentials: Credentials, body: dict[str, object], status_command: str
) -> ChangeResponse | None:
    """Send a transfer request to `admin`, following redirects. Return `None` if a node knows of no leader.

    Raises:
        CliError: The request failed, or the nodes disagree about the leader.
        OutcomeUnknownError: The transfer may have started.
    """
    for _ in range(MAX_REDIRECTS):
        response = await submit_change(admin, credentials, "/transfer", body, status_command)
        if response.done or response.leader_admin is None:
            return response
        if not response.leader_admin:
            return None
        try:
            admin = DiscoveredAddress.parse(response.leader_admin, admin, cluster_id)
        except ValueError as error:
            raise CliError(f"{admin} reported an invalid leader address: {error}") from error
    raise CliError(f"the nodes disagree about the leader of {body['service']}. Check `{status_command}` and try again.")
