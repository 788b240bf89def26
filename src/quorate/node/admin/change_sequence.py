"""Carries out a request for several membership changes, such as ZooKeeper's `reconfig`, as a sequence of single ones.

The cluster makes one change at a time, so the sequence is not atomic. Three rules keep it predictable:

- The whole sequence is first run through the safety check on a copy of the membership, and new nodes are probed.
- The first change is conditional on the version that the caller saw, so only one of two concurrent sequences starts.
- A sequence that stops after its first change reports an unknown outcome, because an error would mean that nothing
  has changed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, TypeAlias

from msgspec.structs import replace

from quorate.node.admin.operations import AdminOperations
from quorate.node.config.address import parse_address, unreachable_reason
from quorate.node.config.protocols import fixed_membership_reason
from quorate.node.membership.peer_admission import PeerAdmission
from quorate.node.membership.peer_status import PeerTracker
from quorate.services.cluster_admin import ClusterChangeError, ClusterErrorCode, MembershipChanges
from quorate.services.membership.commands import Add, BindIncarnation, IncrementVersion, Promote, Remove, VersionReached
from quorate.services.membership.frontend import ChangeRejectedError, ClusterFrontend, OutcomeUnknownError
from quorate.services.membership.safety_check import assess_change, simulate_change
from quorate.services.membership.store import ClusterStore

STEP_TIMEOUT_S: Final = 60.0
"""How long a sequence waits for one change to take effect. A promotion waits until the node has all the data."""
JOIN_TIMEOUT_S: Final = 5.0
"""How long a sequence waits for a running learner to join. Joining changes the version that the caller receives."""
POLL_INTERVAL_S: Final = 0.05

Step: TypeAlias = Add | Promote | Remove


class ChangeSequence:
    """The single membership changes that make up one `MembershipChanges` request, in a safe order."""

    def __init__(
        self,
        *,
        members: ClusterStore,
        cluster_frontend: Callable[[], ClusterFrontend | None],
        admission: PeerAdmission,
        peer_status: PeerTracker,
        operations: AdminOperations,
        changes: MembershipChanges,
    ) -> None:
        self._members = members
        self._cluster_frontend = cluster_frontend
        self._admission = admission
        self._peer_status = peer_status
        self._operations = operations
        self._version = changes.version
        self._steps = self._order_steps(changes)
        self._roles = _roles(self._members)
        """Whether each member votes, after the steps that were committed so far."""

    def _order_steps(self, changes: MembershipChanges) -> list[Step]:
        """Return the steps. Voters join before others leave, and this node leaves last, because it then stops."""
        voters, working = self._members.voters, self._peer_status.working_nodes()
        this_node = self._admission.node
        leaving = sorted(changes.remove, key=lambda node: (node == this_node, node in working, node))
        early = [node for node in leaving if node not in voters and node != this_node]
        steps: list[Step] = [Promote(0, node) for node in changes.promote if node not in changes.add]
        steps += [Remove(0, node) for node in early]
        for node, address in changes.add.items():
            steps.append(Add(0, node, address))
            if node in changes.promote:
                steps.append(Promote(0, node))
        return steps + [Remove(0, node) for node in leaving if node not in early]

    # --- validation --------------------------------------------------------------------------

    def check(self) -> None:
        """Raise `ClusterChangeError` if any step would be rejected, assuming that new nodes join and catch up."""
        if (reason := fixed_membership_reason(self._admission.local_identity().protocol)) is not None:
            raise ClusterChangeError(ClusterErrorCode.FORBIDDEN, reason)
        self._check_version()
        state = ClusterStore.deserialize(self._members.serialize(), self._members.cluster_format)
        reachable = set(self._peer_status.working_nodes())
        for step in self._steps:
            if isinstance(step, Promote) and step.node not in reachable:
                raise ClusterChangeError(ClusterErrorCode.DANGEROUS, f"node {step.node} cannot be reached")
            verdict = assess_change(state, step, reachable, dict.fromkeys(reachable, 0))
            if verdict.problem is not None:
                raise ClusterChangeError(ClusterErrorCode.FORBIDDEN, verdict.problem)
            # `ClusterApi` allows a removal that leaves no spare voter.
            if verdict.danger is not None and not (isinstance(step, Remove) and verdict.after.spare == 0):
                raise ClusterChangeError(ClusterErrorCode.DANGEROUS, verdict.danger)
            simulate_change(state, step)
            if isinstance(step, Add):
                if (reason := unreachable_reason(parse_address(step.address))) is not None:
                    raise ClusterChangeError(ClusterErrorCode.FORBIDDEN, f"{step.address}: {reason}")
                state.execute(BindIncarnation(step.node, f"new-{step.node}", step.address, ""))
                reachable.add(step.node)
            for group in state.groups:
                state.execute(VersionReached(group, state.version))

    def _check_version(self) -> None:
        if (version := self._members.version) != self._version:
            raise ClusterChangeError(
                ClusterErrorCode.CONFLICT, f"the membership is at version {version}, not {self._version}"
            )

    async def _probe_new_nodes(self) -> set[int]:
        """Return the new nodes that are running. Raise if one cannot join, or should vote but is not running."""
        running = set()
        for step in self._steps:
            if isinstance(step, Add):
                rejection, notes = await self._operations.probe_new_node(step)
                if rejection is not None:
                    raise ClusterChangeError(ClusterErrorCode.FORBIDDEN, rejection)
                if not notes:
                    running.add(step.node)
                elif Promote(0, step.node) in self._steps:
                    raise ClusterChangeError(ClusterErrorCode.DANGEROUS, notes[0])
        return running

    # --- execution ---------------------------------------------------------------------------

    async def run(self, submit: Callable[[Step], Awaitable[None]]) -> None:
        """Validate the steps, pass each to `submit`, and return once every group has adopted the last one."""
        self.check()
        running = await self._probe_new_nodes()
        members = self._members
        try:
            await (
                submit(replace(self._steps[0], expected_version=self._version))
                if self._steps
                else self._increment_version()
            )
        except ClusterChangeError as error:
            if error.code is not ClusterErrorCode.UNKNOWN:
                self._check_version()
            raise
        for index, step in enumerate(self._steps):
            if index:
                await self._submit_later_step(step, submit)
            if isinstance(step, Remove):
                del self._roles[step.node]
            else:
                self._roles[step.node] = isinstance(step, Promote)
        await _wait_until(
            lambda: all((member := members.member(node)) and member.client_addresses for node in running),
            JOIN_TIMEOUT_S,
        )
        if not await _wait_until(lambda: not members.pending_groups(), STEP_TIMEOUT_S):
            raise ClusterChangeError(ClusterErrorCode.UNKNOWN, "the change is committed, but is still in progress")
        self._check_roles()

    async def _increment_version(self) -> None:
        """Increment the membership version, so that concurrent requests fail even if this one changes no member."""
        frontend = self._cluster_frontend()
        assert frontend is not None
        try:
            result = await frontend.submit(IncrementVersion(self._version))
        except (ChangeRejectedError, OutcomeUnknownError) as error:
            raise ClusterChangeError(ClusterErrorCode.UNKNOWN, str(error)) from error
        if result.problem is not None:
            raise ClusterChangeError(ClusterErrorCode.FORBIDDEN, result.problem)

    async def _submit_later_step(self, step: Step, submit: Callable[[Step], Awaitable[None]]) -> None:
        """Submit a step, and retry while the previous one is in progress or a new node is still catching up."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + STEP_TIMEOUT_S
        while True:
            # A node that joins changes the version too, so compare the members instead.
            self._check_roles()
            try:
                return await submit(replace(step, expected_version=self._members.version))
            except ClusterChangeError as error:
                if error.code is ClusterErrorCode.UNKNOWN or loop.time() >= deadline_s:
                    message = f"only some of the changes were made: {error}"
                    raise ClusterChangeError(ClusterErrorCode.UNKNOWN, message) from error
            await asyncio.sleep(POLL_INTERVAL_S)

    def _check_roles(self) -> None:
        if _roles(self._members) != self._roles:
            raise ClusterChangeError(ClusterErrorCode.UNKNOWN, "another membership change interrupted this one")


def _roles(store: ClusterStore) -> dict[int, bool]:
    return {node: member.voter for node, member in store.core_members.items()}


async def _wait_until(condition: Callable[[], bool], timeout_s: float) -> bool:
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + timeout_s
    while not condition() and loop.time() < deadline_s:  # noqa: ASYNC110
        await asyncio.sleep(POLL_INTERVAL_S)
    return condition()
