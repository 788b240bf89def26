"""Submits a change to a node's admin API, prints the response, and waits for membership changes to be applied."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Mapping
from functools import partial

from quorate.cli.common.admin_client import (
    AccessDeniedError,
    AdminRequestError,
    ChangeOutcomeUnknownError,
    Endpoints,
    fetch_members,
    fetch_services,
    request_change,
)
from quorate.cli.common.cluster_status.queries import admin_address
from quorate.cli.common.credentials import Credentials
from quorate.cli.common.endpoints import find_node, format_command
from quorate.cli.common.errors import CliError, CommandInterruptedError, OutcomeUnknownError
from quorate.cli.common.progress import ProgressDisplay
from quorate.cli.common.terminal import echo
from quorate.net.wire.admin import ChangeResponse, MemberList, NodeStatus
from quorate.node.config.address import Address

CHANGE_TIMEOUT_S = 30.0
"""The timeout for the response to a change request. The node normally times out first and reports that."""
POLL_TIMEOUT_S = 2.0
POLL_INTERVAL_S = 0.1
DRAIN_POLL_INTERVAL_S = 0.5


async def submit_change(
    address: Address,
    credentials: Credentials,
    path: str,
    body: Mapping[str, object],
    status_command: str,
    *,
    is_quiet: bool = False,
) -> ChangeResponse:
    """Send a change request to a node, print its explanation unless `is_quiet`, and return its response.

    `status_command` is suggested to the user if the outcome is unknown. Pass the response to `check_change_response` to
    find out whether the change was accepted.

    Raises:
        CliError: The request failed, and nothing was changed.
        OutcomeUnknownError: The change may have been made.
    """
    try:
        response = await request_change(address, credentials, path, body, CHANGE_TIMEOUT_S)
    except AccessDeniedError as error:
        raise CliError(f"{address}: {error}. Nothing was changed.") from error
    except AdminRequestError as error:
        raise CliError(f"request to {address} failed: {error}. Nothing was changed.") from error
    except ChangeOutcomeUnknownError as error:
        raise OutcomeUnknownError(
            f"the outcome is unknown: {error}. The change may have been committed, or may still be. Check "
            f"`{status_command}` before you retry."
        ) from error
    if is_quiet:
        return response
    for line in response.lines:
        # Skip the problem and the danger here. `check_change_response` prints them last, with advice.
        if not any(reason is not None and reason in line for reason in (response.problem, response.danger)):
            echo(line)
    return response


def check_change_response(response: ChangeResponse, *, dry_run: bool, force: bool, status_command: str) -> None:
    """Raise `CliError` if the change was rejected, or would be rejected without --dry-run."""
    unchanged = "" if dry_run else " Nothing was changed."
    if response.problem is not None:
        hint = "" if f"`{status_command}`" in response.problem else f" See `{status_command}` for the current state."
        raise CliError(f"{_as_sentence(response.problem)}{unchanged}{hint}")
    if response.danger is not None:
        if not force:
            raise CliError(f"{_as_sentence(response.danger)}{unchanged} To proceed anyway, use --force.")
        echo(f"forced: {response.danger}")
    if dry_run:
        echo("dry run: nothing was changed")
    elif not response.done:
        raise CliError(
            f"the node did not make the change and gave no reason. See `{status_command}` for the current state."
        )


def _as_sentence(text: str) -> str:
    return text if text.endswith((".", "!", "?")) else f"{text}."


async def change_members(
    endpoints: Endpoints, body: Mapping[str, object], *, dry_run: bool, force: bool, drain_timeout_s: float
) -> tuple[Address, NodeStatus, ChangeResponse]:
    """Submit a membership change to the first node that responds.

    A removal waits for the drain, as long as a replica leaves or an activity ends every `drain_timeout_s`.

    Returns:
        The node's admin address, its status before the change, and its response.

    Raises:
        CliError: No node responded, or the change was rejected.
        OutcomeUnknownError: The change may have been committed.
        CommandInterruptedError: The user pressed Ctrl-C before the response arrived.
    """
    address, status = await find_node(endpoints)
    status_command = format_command("member list", endpoints)
    try:
        request = {**body, "dry_run": dry_run, "force": force, "expected": 0}
        submit = partial(submit_change, address, endpoints.credentials, "/members", request, status_command)
        response = await submit()
        if response.replicas_to_drain or response.attempts_to_drain:
            response = await _wait_for_drain(partial(submit, is_quiet=True), response, endpoints, drain_timeout_s)
    except asyncio.CancelledError:
        if dry_run:
            raise
        raise CommandInterruptedError(
            f"interrupted before {address} responded: the change may have been committed, or may still be. Check "
            f"`{status_command}` before you retry."
        ) from None
    check_change_response(response, dry_run=dry_run, force=force, status_command=status_command)
    return address, status, response


async def _wait_for_drain(
    repeat: Callable[[], Awaitable[ChangeResponse]], response: ChangeResponse, endpoints: Endpoints, timeout_s: float
) -> ChangeResponse:
    """Repeat a removal until the node is drained, and show the progress. Return the last response."""
    loop, total = asyncio.get_running_loop(), response.replicas_to_drain
    hint = (
        f"The node is still a member, and its drain continues: follow it with "
        f"`{format_command('shard list', endpoints)}`, and run this command again to remove the node."
    )
    echo(f"draining the node: {total} replicas must move" if total else "waiting for the node's running activities")
    deadline_s = loop.time() + timeout_s
    with ProgressDisplay(sys.stderr) as progress:
        while any(remaining := (response.replicas_to_drain, response.attempts_to_drain)):
            replicas, attempts = remaining
            left = f"{replicas} replicas" if replicas else f"{attempts} activities"
            if loop.time() >= deadline_s:
                raise CliError(f"{left} have not {'moved' if replicas else 'finished'} yet. {hint}")
            text = "moving replicas to other nodes" if replicas else f"waiting for {left}"
            progress.update(text.__str__, max(total - replicas, 0), total)
            try:
                await asyncio.sleep(DRAIN_POLL_INTERVAL_S)
            except asyncio.CancelledError:
                raise CommandInterruptedError(f"interrupted with {left} left. {hint}") from None
            try:
                response = await repeat()
            except OutcomeUnknownError:
                raise
            except CliError as error:  # Its message says that nothing was changed, but the drain has begun.
                raise CliError(f"the node did not accept the next request: {error.__cause__}. {hint}") from error
            if (response.replicas_to_drain, response.attempts_to_drain) < remaining:
                deadline_s = loop.time() + timeout_s
    if not response.done and (reason := response.problem or response.danger) is not None:
        raise CliError(f"{_as_sentence(reason)} {hint}")
    return response


class MembershipWaiter:
    """Polls the cluster until every group has applied a committed membership change, and prints the progress."""

    def __init__(self, address: Address, credentials: Credentials, status: NodeStatus, version: int) -> None:
        """Start from the node at `address`, whose status before the change was `status`."""
        self._credentials = credentials
        self.version = version
        """The membership version that contains the change."""
        self.latest: MemberList | None = None
        """The most recently received member list."""
        self._addresses = [address]
        self._add_admin_addresses(status)
        self._group_names = {str(group.group): group.name for group in status.groups}
        self._reported_versions: dict[str, int] = {}
        """The version at which each group was last reported as up to date."""

    async def wait(self, is_complete: Callable[[MemberList], bool], timeout_s: float) -> MemberList | None:
        """Return the member list once all groups have applied the change and `is_complete` is true.

        Return `None` on timeout.
        """
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + timeout_s
        with ProgressDisplay(sys.stderr) as progress:
            while True:
                members = await self._poll_members()
                if members is not None and members.version >= self.version:
                    self._report_applied_groups(members, progress)
                    if not members.pending_groups and is_complete(members):
                        return members
                if loop.time() >= deadline_s:
                    return None
                # Only the groups can be counted. The wait for a node to join has no total.
                pending, groups = len(members.pending_groups) if members else 0, len(self._group_names)
                progress.update(self.describe_pending, max(groups - pending, 0), groups if pending else None)
                await asyncio.sleep(POLL_INTERVAL_S)

    def describe_pending(self) -> str:
        """Describe what the change is still waiting for."""
        latest = self.latest
        if latest is None or latest.version < self.version:
            return "no responding node knows about the change"
        parts = [
            f"group {self._group_name(group)} is at version {version} of {latest.version}"
            for group, version in latest.pending_groups.items()
        ]
        parts += [f"node {m.node} has not joined yet" for m in latest.members if not m.incarnation]
        parts += [f"node {m.node} is not connected" for m in latest.members if m.incarnation and not m.connected]
        return "; ".join(parts) or f"the membership is at version {latest.version}"

    async def find_service_problems(self) -> list[str]:
        """Describe the services that a member cannot serve. A group waits forever for a node that holds no replica."""
        try:
            services = await fetch_services(self._addresses[0], self._credentials, POLL_TIMEOUT_S)
        except AdminRequestError:
            return []
        return [problem for service in services.values() for problem in service.problems()]

    def _group_name(self, group: str) -> str:
        return self._group_names.get(group, group)

    def _report_applied_groups(self, members: MemberList, progress: ProgressDisplay) -> None:
        """Print the groups that have reached the current version since the last call."""
        for group in self._group_names:
            if group not in members.pending_groups and self._reported_versions.get(group) != members.version:
                self._reported_versions[group] = members.version
                progress.clear()
                echo(f"group {self._group_name(group)}: applied version {members.version}")

    async def _poll_members(self) -> MemberList | None:
        """Fetch the member list from the first node that responds. Nodes that fail move to the end of the list."""
        for address in list(self._addresses):
            try:
                members = await fetch_members(address, self._credentials, POLL_TIMEOUT_S)
            except AdminRequestError:
                self._addresses.remove(address)
                self._addresses.append(address)
                continue
            self.latest = members
            self._add_admin_addresses(members)
            return members
        return None

    def _add_admin_addresses(self, source: NodeStatus | MemberList) -> None:
        for member in source.members:
            try:
                address = admin_address(member, source.cluster_id)
            except ValueError:
                continue
            if address is not None and address not in self._addresses:
                self._addresses.append(address)
