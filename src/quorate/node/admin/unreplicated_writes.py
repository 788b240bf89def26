"""Checks that removing or replacing a member discards no writes to eventually consistent objects.

Such a write is acknowledged as soon as one replica has logged it, so a quorum of the other members may lack it. Before
a member leaves, the node that received the request polls the member's `ServiceReport`. The member may keep serving
writes, so its lag need not reach zero. It is enough that the lag is shorter than the time since the request arrived,
because all earlier writes are then confirmed. Once the member knows that it is leaving, it acknowledges only writes
that a quorum of the replicas has logged (see `RouterHost.is_leaving`).

A member that is unreachable or has no router cannot replicate its writes. Its removal is routine after a failure, so it
only gets a warning.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Final, NamedTuple

from quorate.consensus.api.replica import NodeId
from quorate.node.admin.services import ServiceOperations
from quorate.node.membership.peer_status import PeerTracker
from quorate.node.replication.messages import EventualReport, ServiceReport
from quorate.node.sharding.hosted_router import HostedRouter
from quorate.services.membership.store import ClusterStore
from quorate.services.sharded import SHARDED_SERVICE

WAIT_TIMEOUT_S: Final = 5.0
DRY_RUN_TIMEOUT_S: Final = 2.5
LAG_UNCERTAINTY_S: Final = 1.5
"""A member measures its lag as of each replica's last summary, which can be this old. Every check takes this long."""
POLL_INTERVAL_S: Final = 0.1


class WriteLossRisk(NamedTuple):
    """What a member's departure may lose. The change is refused with a `danger`, unless it is forced."""

    danger: str | None = None
    warning: str | None = None
    is_deferred: bool = False
    """Nothing was checked, because the member must be drained first."""


async def collect_eventual_reports(
    members: ClusterStore, service_operations: ServiceOperations
) -> dict[NodeId, ServiceReport | None]:
    """Return the members' reports, or an empty dictionary if none of them has eventually consistent classes or data.

    This node alone cannot tell, because it may run older code and have received no such data.
    """
    if not members.directory.groups_of(SHARDED_SERVICE):
        return {}
    reports = await service_operations.collect_reports()
    return reports if any(report is not None and report.eventual is not None for report in reports.values()) else {}


class WriteLossCheck:
    """Finds out whether a member can leave without losing writes to eventually consistent objects."""

    def __init__(
        self,
        *,
        members: ClusterStore,
        peer_status: PeerTracker,
        routers: Mapping[int, HostedRouter],
        service_operations: ServiceOperations,
    ) -> None:
        self._members = members
        self._peer_status = peer_status
        self._routers = routers
        self._service_operations = service_operations

    async def assess(self, leaving: NodeId, *, is_replaced: bool, dry_run: bool) -> WriteLossRisk:
        """Wait briefly until the member's writes have reached the other replicas, and return the remaining risk."""
        member = self._members.member(leaving)
        if (
            member is None
            or not member.incarnation
            or not await collect_eventual_reports(self._members, self._service_operations)
        ):
            return WriteLossRisk()
        is_only_replica = any(
            [*hosted.replicas(shard)] == [leaving]
            for hosted in self._routers.values()
            for shard in hosted.shard_map().groups
        )
        if is_replaced and is_only_replica:
            # The replacement takes over once the consensus groups have caught up, whatever anti-entropy has copied.
            return WriteLossRisk(
                f"node {leaving} is the only replica of some eventually consistent objects, which a replacement may "
                f"lose: add and promote the new node instead, and then remove node {leaving}"
            )
        loop = asyncio.get_running_loop()
        started_s, timeout_s = loop.time(), DRY_RUN_TIMEOUT_S if dry_run else WAIT_TIMEOUT_S
        condition = "cannot be reached"
        while leaving in self._peer_status.connected_nodes():
            needs_drain = not is_replaced and bool(self._members.shards_to_drain(leaving))
            if needs_drain and not dry_run:
                return WriteLossRisk(is_deferred=True)
            waited_s = loop.time() - started_s
            report = (await self._service_operations.collect_reports()).get(leaving)
            if report is None:
                obstacle: str | None = "it does not report its state"
            elif not report.has_router:
                condition = "cannot serve objects"
                break
            else:
                is_drained = not is_replaced and not needs_drain
                obstacle = None if report.eventual is None else _find_obstacle(report.eventual, waited_s, is_drained)
            if obstacle is None:
                return WriteLossRisk()
            if waited_s >= timeout_s:
                return WriteLossRisk(
                    f"node {leaving} may hold the only copy of writes to eventually consistent objects, which would "
                    f"be lost: {obstacle}. Check `quorate status`, start or replace any node that is down, and try "
                    "again"
                )
            await asyncio.sleep(POLL_INTERVAL_S)
        lost = "the objects of which it is the only replica, and " if is_only_replica else ""
        return WriteLossRisk(
            warning=f"warning: node {leaving} {condition}. Its removal loses {lost}any writes to eventually "
            "consistent objects that it has not replicated, such as those that it accepted while partitioned"
        )


def _find_obstacle(report: EventualReport, waited_s: float, is_drained: bool) -> str | None:
    if report.handoff_slots:
        return f"it has not handed off {report.handoff_slots} slots to their new replicas"
    if is_drained and report.shard_count:
        return "it has not learned yet that its shards have moved"
    if report.lag_ms / 1000 + LAG_UNCERTAINTY_S > waited_s:
        return f"a replica has not confirmed its writes for {report.lag_ms / 1000:.1f} s"
    if report.divergent_slots:
        # The lag covers only the member's own writes. A new replica may also lack older data.
        return f"it may differ from another replica in {report.divergent_slots} slots"
    return None
