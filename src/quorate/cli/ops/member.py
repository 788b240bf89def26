"""`quorate member`: lists, adds, promotes, removes and replaces the members of a running cluster."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import click

from quorate.cli.common.admin_client import Endpoints
from quorate.cli.common.cluster_status.diagnosis import unreachable_leader_warnings
from quorate.cli.common.cluster_status.queries import admin_address, query_members
from quorate.cli.common.cluster_status.view import ClusterView
from quorate.cli.common.endpoints import Command, endpoint_option, fetch_cluster_view, format_command, timeout_option
from quorate.cli.common.errors import CliError, CommandInterruptedError
from quorate.cli.common.tables import render_table
from quorate.cli.common.terminal import echo
from quorate.cli.ops.config_template import NodeSpec, listening_addresses, render_node_config, start_command
from quorate.cli.ops.member_change import MembershipWaiter, change_members
from quorate.common.docs_links import docs_help
from quorate.common.text import format_count
from quorate.net.wire.admin import MemberList, NodeStatus
from quorate.node.config.address import Address, parse_address, unreachable_reason
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.services.registry import SERVICES

DEFAULT_TIMEOUT_S = 60.0
ROLLBACK_POLL_INTERVAL_S = 0.1

EPILOG = """\b
Examples:
  quorate member list
  quorate member add 3 10.0.0.4:3181        then start node 3 with join = true
  quorate member promote 3                  make node 3 a voter once it has caught up
  quorate member replace 1 4 10.0.0.5:3181  replace node 1 with node 4
  quorate member remove 2 --dry-run         show the effect on the quorum

\b
Exit codes:
  0   every group has applied the change (with --no-wait: the change is committed)
  1   the change was rejected, or it was committed but not applied by every group in time
  3   outcome unknown: check `quorate member list` before you retry
  130 interrupted by Ctrl-C; a change that was already committed continues
""" + docs_help("operations/members.md", "internals/membership.md")


@dataclass(frozen=True, slots=True)
class ChangeOptions:
    """The values of the options that all membership changes share."""

    endpoints: Endpoints
    dry_run: bool
    force: bool
    no_wait: bool
    timeout_s: float


def change_options(command: Command) -> Command:
    """Add the options of a membership change to a command, which receives the fields of `ChangeOptions`."""
    options = (
        click.option("--dry-run", is_flag=True, help="Show the effect on the quorum without changing anything."),
        click.option("--force", is_flag=True, help="Make the change even if it puts the quorum at risk."),
        click.option(
            "--no-wait",
            is_flag=True,
            help="Return once the change is committed, without waiting for every group to apply it.",
        ),
        timeout_option(DEFAULT_TIMEOUT_S, "Time to wait for every group to apply the change."),
        endpoint_option,
    )
    for option in reversed(options):
        command = option(command)
    return command


def parse_peer_address(context: click.Context, parameter: click.Parameter, value: str) -> Address:
    """Parse a HOST:PORT argument, rejecting addresses that other nodes could not connect to."""
    try:
        address = parse_address(value)
    except ValueError as error:
        raise click.BadParameter(str(error)) from error
    if problem := unreachable_reason(address):
        raise click.BadParameter(f"{address}: {problem}")
    return address


NODE_ID_TYPE = click.IntRange(0, 999_999_999)


@click.group(epilog=EPILOG)
def member() -> None:
    """List and change the members of a running cluster."""


# --- list ------------------------------------------------------------------------------------


@member.command(
    "list",
    epilog="""\b
Examples:
  quorate member list
  quorate member list --endpoint 10.0.0.2:4181 --json

\b
Roles:
  voter      votes and counts toward the quorum
  learner    replicates the log but does not vote; promote it when its lag is near 0.
             With "replaces 1", it automatically replaces node 1 once it has caught up
  data       hosts only shards, and does not vote on the membership
  resyncing  rejoined without its data, and votes again once it has caught up
  leaving    removed, but not every group has applied the removal yet
""",
)
@endpoint_option
@click.option("--json", "as_json", is_flag=True, help="Print the members as JSON.")
def list_members(endpoints: Endpoints, as_json: bool) -> None:
    """List the members with their roles and replication lag."""
    view = fetch_cluster_view(endpoints)
    if not view.statuses():
        raise CliError("the nodes stopped responding; try again")
    echo(json.dumps(members_to_dict(view), indent=2) if as_json else format_members(view))


def best_membership_source(view: ClusterView) -> NodeStatus:
    """Return the status whose member list should be shown.

    The leader of the cluster group is preferred if it is up to date, because it knows which members are connected.
    """
    newest = view.newest_status()
    leadership = view.leadership(CLUSTER_GROUP)
    for status in view.statuses():
        if leadership is not None and status.node == leadership.leader:
            return status if status.membership.version == newest.membership.version else newest
    return newest


def replication_lags(view: ClusterView) -> dict[int, int]:
    """Return each responding node's largest lag in any group, in log entries."""
    highest = view.highest_commit_indexes()
    return {
        status.node: max(highest[group.group] - group.applied_index for group in status.groups)
        for status in view.statuses()
        if status.groups
    }


def members_to_dict(view: ClusterView) -> dict[str, object]:
    """Return the output of `quorate member list --json`."""
    status = best_membership_source(view)
    lags = replication_lags(view)
    return {
        "cluster": status.cluster,
        "cluster_id": status.cluster_id,
        "version": status.membership.version,
        "pending_groups": dict(status.membership.pending_groups),
        "members": [
            {
                "node": m.node,
                "role": m.role,
                "peer": m.peer,
                "admin": m.admin or None,
                "connected": m.connected,
                "incarnation": m.incarnation or None,
                "replaces": m.replaces,
                "lag": lags.get(m.node),
            }
            for m in status.members
        ],
    }


def format_members(view: ClusterView) -> str:
    status = best_membership_source(view)
    lags = replication_lags(view)
    rows = [
        [
            str(m.node),
            m.role if m.replaces is None or m.voter else f"{m.role}, replaces {m.replaces}",
            m.peer,
            m.admin or "?",
            "yes" if m.connected else "no",
            (m.incarnation or "")[:8] or "not joined yet",
            f"{lags[m.node]:,}" if m.node in lags else "-",
        ]
        for m in status.members
    ]
    headers = ["node", "role", "address", "admin", "connected", "incarnation", "lag"]
    membership = status.membership
    if status.cluster_id:
        voters = sum(m.voter and not m.leaving for m in status.members)
        summary = f"id {status.cluster_id}, version {membership.version}, {format_count(voters, 'voter')}"
    else:
        summary = "not formed yet"
    lines = [f"cluster {status.cluster} ({summary})", "", render_table(headers, rows, right_aligned=frozenset({"lag"}))]
    notes = [
        f"in progress: group {group_name(status, group)} is at version {version} of {membership.version}"
        for group, version in membership.pending_groups.items()
    ]
    notes += [
        f"node {node_status.node} is {node_status.state}: {node_status.waiting_for or 'waiting for the other nodes'}"
        for node_status in view.statuses()
        if node_status.state != "member"
    ]
    notes += unreachable_leader_warnings(view, [CLUSTER_GROUP])
    if not view.may_have_leader(CLUSTER_GROUP):
        notes.append("the cluster group has no leader with a quorum, so the membership cannot be changed now")
    return "\n".join([*lines, *([""] if notes else []), *notes])


def group_name(status: NodeStatus, group: str) -> str:
    return next((g.name for g in status.groups if str(g.group) == group), group)


# --- changes ---------------------------------------------------------------------------------


@member.command(
    epilog="""\b
Examples:
  quorate member add 3 10.0.0.4:3181 --dry-run
  quorate member add 3 10.0.0.4:3181

Start the new node with join = true in its configuration, either before or after this command. It replicates the log
without voting until you run `quorate member promote`. A data node needs neither command: start it with role = "data".
"""
)
@click.argument("node", metavar="ID", type=NODE_ID_TYPE)
@click.argument("address", metavar="HOST:PORT", callback=parse_peer_address)
@change_options
def add(node: int, address: Address, **options: Any) -> None:
    """Add a new node as a learner.

    HOST:PORT is the address at which the other nodes reach it (its listen.peer).
    """
    change = {"change": "add", "node": node, "address": str(address)}

    def success_message(members: MemberList, status: NodeStatus) -> str:
        new_member = members.member(node)
        promote_command = format_command(f"member promote {node}", options["endpoints"])
        if new_member is not None and new_member.incarnation:
            message = f"node {node} is a learner. When it has caught up, promote it:  {promote_command}"
        else:
            message = (
                f"node {node} is a learner. {format_start_instructions(node, address, members, status)}\nThen run: "
                f"{promote_command}"
            )
        return f"{message}{single_voter_warning(members)}"

    _run_change(
        change, ChangeOptions(**options), until_present(node), success_message, undo_command=f"member remove {node}"
    )


@member.command(
    epilog="""\b
Examples:
  quorate member promote 3 --dry-run
  quorate member promote 3

Each group makes the node a voter once it has caught up. Until then, the quorum does not change.
"""
)
@click.argument("node", metavar="ID", type=NODE_ID_TYPE)
@change_options
def promote(node: int, **options: Any) -> None:
    """Promote a learner to a voter once it has caught up."""

    def success_message(members: MemberList, status: NodeStatus) -> str:
        return f"node {node} is now a voter"

    change = {"change": "promote", "node": node}
    _run_change(
        change, ChangeOptions(**options), until_present(node), success_message, undo_command=f"member remove {node}"
    )


@member.command(
    epilog="""\b
Examples:
  quorate member remove 2 --dry-run
  quorate member remove 2

The removed node exits with code 0, and its data directory cannot be reused. To rejoin, it needs an empty directory
and `quorate member add`.

In a sharded cluster, the node's replicas first move to other nodes, even if it is down. --timeout then also limits
the wait for each replica.

This command also undoes an `add` or `promote` that is still in progress.
"""
)
@click.argument("node", metavar="ID", type=NODE_ID_TYPE)
@change_options
def remove(node: int, **options: Any) -> None:
    """Remove a voter, learner or data node from the cluster."""

    def success_message(members: MemberList, status: NodeStatus) -> str:
        return f"node {node} was removed; its process exits automatically"

    change = {"change": "remove", "node": node}
    _run_change(change, ChangeOptions(**options), until_absent(node), success_message)


@member.command(
    epilog="""\b
Examples:
  quorate member replace 1 4 10.0.0.5:3181 --dry-run
  quorate member replace 1 4 10.0.0.5:3181

Adds node NEW, waits for it to catch up, and then swaps it for node OLD in one step, so the number of voters never
drops. Start the new node with join = true, before or while this command runs.
"""
)
@click.argument("old", metavar="OLD", type=NODE_ID_TYPE)
@click.argument("new", metavar="NEW", type=NODE_ID_TYPE)
@click.argument("address", metavar="HOST:PORT", callback=parse_peer_address)
@change_options
def replace(old: int, new: int, address: Address, **options: Any) -> None:
    """Replace node OLD with node NEW at HOST:PORT."""
    change = {"change": "replace", "node": old, "new_node": new, "address": str(address)}

    def is_replaced(members: MemberList) -> bool:
        new_member = members.member(new)
        return new_member is not None and new_member.voter and until_absent(old)(members)

    def success_message(members: MemberList, status: NodeStatus) -> str:
        return f"node {new} is now a voter in place of node {old}, whose process exits automatically"

    def start_instructions(members: MemberList, status: NodeStatus) -> str | None:
        new_member = members.member(new)
        return (
            None
            if new_member is not None and new_member.incarnation
            else format_start_instructions(new, address, members, status)
        )

    _run_change(
        change,
        ChangeOptions(**options),
        is_replaced,
        success_message,
        start_instructions,
        undo_command=f"member remove {new}",
    )


def until_present(node: int) -> Callable[[MemberList], bool]:
    """Return a completion condition that holds once `node` is in the member list."""
    return lambda members: members.member(node) is not None


def until_absent(node: int) -> Callable[[MemberList], bool]:
    """Return a completion condition that holds once `node` is no longer in the member list."""
    return lambda members: members.member(node) is None


MessageBuilder = Callable[[MemberList, NodeStatus], str | None]
"""Builds a message from the member list after a change and the responding node's status before it."""


def _run_change(
    change: Mapping[str, object],
    options: ChangeOptions,
    is_complete: Callable[[MemberList], bool],
    success_message: MessageBuilder,
    pending_message: MessageBuilder = lambda members, status: None,
    undo_command: str | None = None,
) -> None:
    """Request a membership change, and wait until every group has applied it and `is_complete` is true.

    `pending_message` is printed before waiting and `success_message` afterwards. `undo_command` is suggested if the
    change does not finish.

    Raises:
        CliError: The change was rejected or did not finish in time.
        OutcomeUnknownError: It is unknown whether the change was committed.
        CommandInterruptedError: The user pressed Ctrl-C.
    """
    endpoints, timeout_s = options.endpoints, options.timeout_s
    status_command = format_command("member list", endpoints)
    undo_hint = f", or undo it with `{format_command(undo_command, endpoints)}`" if undo_command is not None else ""
    continuation_hint = f"The change continues in the background: follow it with `{status_command}`{undo_hint}."

    async def run() -> None:
        address, status, response = await change_members(
            endpoints,
            change,
            dry_run=options.dry_run,
            force=options.force,
            drain_timeout_s=0 if options.no_wait else timeout_s,
        )
        if options.dry_run:
            return
        if options.no_wait:
            echo(
                f"committed as version {response.version}. The groups apply it in the background; follow it with "
                f"`{status_command}`"
            )
            return
        waiter = MembershipWaiter(address, endpoints.credentials, status, response.version)
        try:
            await waiter.wait(is_complete, 0)
            if waiter.latest is not None and (message := pending_message(waiter.latest, status)) is not None:
                echo(message)
            members = await waiter.wait(is_complete, timeout_s)
        except asyncio.CancelledError:
            # `asyncio.run` cancels this task on Ctrl-C.
            raise CommandInterruptedError(
                f"interrupted after the change was committed (version {response.version}) but before it finished: "
                f"{waiter.describe_pending()}. {continuation_hint}"
            ) from None
        if members is None:
            reasons = [waiter.describe_pending(), *await waiter.find_service_problems()]
            raise CliError(
                f"the change was committed (version {response.version}) but has not finished after {timeout_s:g} s: "
                f"{'; '.join(reasons)}. {continuation_hint}"
            )
        await _wait_for_rollback(status, members, options)
        if (message := success_message(members, status)) is not None:
            echo(message)

    asyncio.run(run())


async def _wait_for_rollback(before: NodeStatus, members: MemberList, options: ChangeOptions) -> None:
    """If the last member with the newest object code has left, wait until the other nodes have rolled back."""
    newest = {node for router in before.routers for each in router.schemas.registered[-1:] for node in each.nodes}
    if not newest or any(map(members.member, newest)):
        return
    admins = {member.node: admin_address(member, members.cluster_id) for member in members.members}
    try:
        async with asyncio.timeout(options.timeout_s):
            while True:
                view = await query_members(admins, options.endpoints.credentials, before.cluster)
                reports = [router.schemas for status in view.statuses() for router in status.routers]
                running = {node for report in reports for each in report.registered for node in each.nodes}
                if reports and running.isdisjoint(newest) and not any(report.is_rollback_due for report in reports):
                    break
                await asyncio.sleep(ROLLBACK_POLL_INTERVAL_S)
    except TimeoutError:
        raise CliError(
            f"the member was removed, but the rollback of its object code has not finished after {options.timeout_s:g} "
            f"s. It continues in the background: follow it with `{format_command('status', options.endpoints)}`."
        ) from None
    echo("no other member has the newest object code, so its rollout has ended")
    for message in dict.fromkeys(name for report in reports for name in report.stranded):
        echo(f"warning: stored data needs that code: {message}")


def single_voter_warning(members: MemberList) -> str:
    """Return configuration advice for a cluster that has a single voter, or "" if it has several."""
    voters = [m.node for m in members.members if m.voter]
    if len(voters) != 1:
        return ""
    return (
        f"\nNode {voters[0]} is the only voter. Set `join = true` in its configuration too, and list the other "
        "members there. If it ever loses its data directory, it will then wait to rejoin instead of forming a new, "
        "empty cluster."
    )


def format_start_instructions(node: int, address: Address, members: MemberList, status: NodeStatus) -> str:
    """Return instructions for starting a new member, with the configuration of the responding node as the template."""
    template = status.settings
    if template is None or template.get("role") == "data":
        source = f"node {status.node}" if template is None else "a core node"
        return (
            f"Start it with a copy of {source}'s configuration file. Set `node = {node}`, `join = true` and "
            f'an empty `data` directory, add `{node} = "{address}"` to [members], and adapt [listen] and [tls].'
        )
    if not template["services"]:
        return (
            f"Start your program with the same `Replicated` arguments as on node {status.node}, including `tls` and "
            f"`secret_file`, but with node={node}, join=True, an empty `data_dir`, and itself in `members`."
        )
    peers = {m.node: parse_address(m.peer) for m in members.members if m.node != node and not m.leaving}
    admins = [
        admin for m in members.members if m.node != node and (admin := admin_address(m, members.cluster_id)) is not None
    ]
    running = status.services()
    services = [name for name in SERVICES if name in running] if status.directory.groups else template["services"]
    spec = NodeSpec(status.cluster, node, "DIR", status.protocol, services, {**peers, node: address})
    return f"""\
Save these settings as FILE:

{render_node_config(spec, template, [*peers.values(), *admins, *listening_addresses(template)])}

Start the node with: {start_command(spec.services, template)}
DIR is an empty directory. The other settings are copied from node {status.node}, so copy the files they name too."""
