"""Collects the facts that `quorate doctor` judges: the view of `quorate status`, and each node's diagnostics."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from quorate.cli.common.admin_client import (
    AdminRequestError,
    Endpoints,
    UnreachableError,
    fetch_diagnostics,
    fetch_shards,
    fetch_status,
)
from quorate.cli.common.cluster_status.diagnosis import cluster_conditions, lag_warnings, link_warnings
from quorate.cli.common.cluster_status.queries import STATUS_TIMEOUT_S, query_cluster, refresh_view
from quorate.cli.common.cluster_status.view import ClusterView, NodeQueryResult
from quorate.cli.common.credentials import Credentials
from quorate.cli.common.endpoints import to_command_error
from quorate.net.wire.admin import Diagnostics, ShardList
from quorate.node.config.address import Address
from quorate.node.config.protocols import CLUSTER_GROUP

REQUEST_TIMEOUT_S = 6.0
"""Longer than a node waits for its disk probe."""
CONNECT_TIMEOUT_S = 0.5
"""Enough for one round trip, because the kernel accepts a connection however busy the process is."""
LAG_SAMPLES = 3
LAG_SAMPLE_INTERVAL_S = 0.25
"""Under load, a healthy node is sometimes behind or silent for a moment, so the nodes are then queried again."""


@dataclass(frozen=True, slots=True)
class NodeReport:
    """The outcome of asking one node for its diagnostics."""

    diagnostics: Diagnostics | None
    error: str = ""
    clock_offset_ms: tuple[float, float] = (0.0, 0.0)
    """The lower and upper bound of the node's clock minus this machine's monotonic clock."""


@dataclass(frozen=True, slots=True)
class Survey:
    """Everything that `quorate doctor` knows about a cluster."""

    view: ClusterView
    reports: Mapping[int, NodeReport] = field(default_factory=dict)
    """One report for each node that has a status in `view`."""
    shards: ShardList | None = None
    """The placement according to the leader of the cluster group, if it was requested and received."""
    error: str = ""
    """Why no node responded, or why the placement is missing."""
    unresponsive: Sequence[Address] = ()
    """The admin addresses that accept a TCP connection, but from which no response arrives."""


async def survey_cluster(endpoints: Endpoints, *, with_shards: bool = False) -> Survey:
    """Query all members. Failures are part of the result."""
    try:
        view = await query_cluster(endpoints)
        for _ in range(LAG_SAMPLES - 1):
            if (
                lag_warnings(view)
                or link_warnings(view)
                or any(condition.fails for condition in cluster_conditions(view))
            ):
                await asyncio.sleep(LAG_SAMPLE_INTERVAL_S)
                view = await refresh_view(view, endpoints.credentials)
    except AdminRequestError as error:
        unresponsive = await _find_unresponsive(endpoints.addresses, endpoints.credentials)
        return Survey(ClusterView(()), error=to_command_error(error, endpoints).message, unresponsive=unresponsive)
    if not view.statuses():
        return Survey(view, error="the nodes stopped responding")
    responding = {node.node: node for node in view.nodes if node.response is not None}
    results, unresponsive = await asyncio.gather(
        asyncio.gather(*(_query_node(node, endpoints.credentials) for node in responding.values())),
        _find_unresponsive(
            [node.admin for node in view.nodes if node.admin and node.is_unreachable], endpoints.credentials
        ),
    )
    reports = dict(zip(responding, results, strict=True))
    if with_shards and view.shard_leaders() and (leadership := view.leadership(CLUSTER_GROUP)) is not None:
        admin = responding[leadership.leader].admin
        assert admin is not None
        try:
            shards = await fetch_shards(admin, endpoints.credentials, REQUEST_TIMEOUT_S)
        except AdminRequestError as error:
            return Survey(view, reports, error=str(error), unresponsive=unresponsive)
        return Survey(view, reports, shards, unresponsive=unresponsive)
    return Survey(view, reports, unresponsive=unresponsive)


async def _find_unresponsive(addresses: Sequence[Address], credentials: Credentials) -> list[Address]:
    """Return the addresses that accept a connection and then time out."""

    async def is_unresponsive(address: Address) -> bool:
        try:
            _, writer = await asyncio.wait_for(asyncio.open_connection(*address), CONNECT_TIMEOUT_S)
            writer.close()
            await fetch_status(address, credentials, STATUS_TIMEOUT_S)
        except (AdminRequestError, OSError, UnicodeError) as error:
            return isinstance(error, UnreachableError)
        return False

    results = await asyncio.gather(*map(is_unresponsive, addresses))
    return [address for address, result in zip(addresses, results, strict=True) if result]


async def _query_node(node: NodeQueryResult, credentials: Credentials) -> NodeReport:
    assert node.admin is not None
    sent_ms = 0.0

    def on_connected() -> None:
        nonlocal sent_ms
        sent_ms = time.monotonic() * 1000

    try:
        diagnostics = await fetch_diagnostics(node.admin, credentials, REQUEST_TIMEOUT_S, on_connected)
    except AdminRequestError as error:
        return NodeReport(None, str(error))
    # The node received the request after it was sent, and responded before now. It rounds its times down.
    offset_ms = (diagnostics.responded_ms - time.monotonic() * 1000, diagnostics.received_ms + 1 - sent_ms)
    return NodeReport(diagnostics, clock_offset_ms=offset_ms)
