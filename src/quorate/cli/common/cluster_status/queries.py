"""Discovers the members of a cluster from some endpoints, and queries their statuses concurrently."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from quorate.cli.common.admin_client import (
    AccessDeniedError,
    AdminRequestError,
    DiscoveredAddress,
    Endpoints,
    NoTlsError,
    UnreachableError,
    discover_admin_address,
    fetch_status,
)
from quorate.cli.common.cluster_status.view import ClusterView, NodeQueryResult, membership_freshness
from quorate.cli.common.credentials import Credentials
from quorate.net.wire.admin import MemberStatus, NodeStatus
from quorate.node.config.address import Address, parse_address

ENDPOINT_STAGGER_S = 1.0
"""The head start of an endpoint over the next. It allows for the several connections that a client port needs."""
STATUS_TIMEOUT_S = 2.0
MAX_CONCURRENT_QUERIES = 40
MAX_DISCOVERY_ROUNDS = 3
"""The maximum number of rounds of querying newly discovered members. One is enough unless the membership is
changing.
"""


async def query_members(
    admins: Mapping[int, Address | None], credentials: Credentials, cluster: str, cluster_id: str | None = None
) -> ClusterView:
    """Query all members concurrently, waiting at most `STATUS_TIMEOUT_S` seconds for each."""

    # Parsing the other responses counts toward a query's timeout, and TLS handshakes do too.
    slots = asyncio.Semaphore(MAX_CONCURRENT_QUERIES)

    async def query(node: int, admin: Address | None) -> NodeQueryResult:
        if admin is None:
            return NodeQueryResult(node, None, None, "its admin address is not known yet")
        try:
            async with slots:
                response = await fetch_status(admin, credentials, STATUS_TIMEOUT_S)
            admin_addresses(response.status)
        except AdminRequestError as error:
            return NodeQueryResult(
                node,
                admin,
                None,
                str(error),
                is_unreachable=isinstance(error, UnreachableError),
                lacks_tls=isinstance(error, NoTlsError),
                is_denied=isinstance(error, AccessDeniedError),
            )
        status = response.status
        if (status.cluster, status.node) != (cluster, node):
            return NodeQueryResult(
                node, admin, None, f"the address belongs to node {status.node} of cluster {status.cluster}"
            )
        if not _is_same_cluster(status, cluster, cluster_id):
            assert status.cluster_id is not None
            other_cluster = f"another cluster named {cluster} (id {status.cluster_id[:8]})"
            return NodeQueryResult(node, admin, None, f"the address belongs to node {node} of {other_cluster}")
        return NodeQueryResult(node, admin, response)

    return ClusterView(tuple(await asyncio.gather(*(query(*member) for member in sorted(admins.items())))))


async def refresh_view(view: ClusterView, credentials: Credentials) -> ClusterView:
    """Query the members again, without waiting once more for the silent ones. At least one must have responded."""
    status = view.newest_status()
    admins = {node.node: node.admin for node in view.nodes if not node.is_unreachable}
    fresh = await query_members(admins, credentials, status.cluster, status.cluster_id)
    results = {node.node: node for node in (*view.nodes, *fresh.nodes)}
    return ClusterView(tuple(results.values()))


async def query_cluster(endpoints: Endpoints) -> ClusterView:
    """Query all members of the cluster that the first responding endpoint belongs to.

    An endpoint can be an admin listener or a client port. The member list comes from the node with the most recent
    membership, among the endpoints and the members that they report. The first node may not be reliable, because a
    resyncing node knows only the members in its configuration. Nodes given as endpoints are always included, even if
    they are not members.

    Raises:
        AdminRequestError: No endpoint responded.
    """
    admin, first = await query_first_endpoint(endpoints)
    cluster_id = first.cluster_id
    credentials, seed_addresses = endpoints.credentials, endpoints.addresses
    # The user's own addresses need no confirmation, which a node cannot give before it has joined.
    configured: dict[Address | None, Address] = {address: address for address in seed_addresses}
    admins = {node: configured.get(each, each) for node, each in admin_addresses(first).items()} | {first.node: admin}
    remaining = Endpoints(tuple(address for address in seed_addresses if address not in admins.values()), credentials)
    view, others = await asyncio.gather(
        query_members(admins, credentials, first.cluster, cluster_id), _query_other_endpoints(remaining, first)
    )
    responding_seeds = {node.node: node.admin for node in view.nodes if node.response and node.admin in seed_addresses}
    seed_admins = {**others, **responding_seeds, first.node: admin}
    for _ in range(MAX_DISCOVERY_ROUNDS):
        # Query again if there are new members, or endpoints that are not in the view yet.
        newest = view.newest_status() if view.statuses() else first
        newest_admin = {node.node: node.admin for node in view.nodes if node.node == newest.node}
        reported_admins = {node: address or admins.get(node) for node, address in admin_addresses(newest).items()}
        next_admins = {**reported_admins, **newest_admin, **seed_admins}
        newest_id = newest.cluster_id or cluster_id
        if (next_admins, newest_id) == (admins, cluster_id):
            break
        admins, cluster_id = next_admins, newest_id
        view = await query_members(admins, credentials, first.cluster, cluster_id)
    return view


async def _query_other_endpoints(endpoints: Endpoints, first: NodeStatus) -> dict[int, Address | None]:
    """Return the admin address of each endpoint that responds in time and is in the same cluster, by node ID.

    If two endpoints claim the same ID, the one with the more recent membership wins.
    """

    async def query(endpoint: Address) -> tuple[Address, NodeStatus] | None:
        try:
            async with asyncio.timeout(STATUS_TIMEOUT_S):
                return await _query_endpoint(endpoint, endpoints.credentials)
        except AdminRequestError, TimeoutError:
            return None

    responses = [
        response for response in await asyncio.gather(*map(query, endpoints.addresses)) if response is not None
    ]
    responses = [
        (admin, status) for admin, status in responses if _is_same_cluster(status, first.cluster, first.cluster_id)
    ]
    return {
        status.node: admin
        for admin, status in sorted(responses, key=lambda response: membership_freshness(response[1]))
    }


def _is_same_cluster(status: NodeStatus, cluster: str, cluster_id: str | None) -> bool:
    """Return whether a node may belong to the cluster. A forming or joining node has no cluster ID to compare."""
    return status.cluster == cluster and not (cluster_id and status.cluster_id and status.cluster_id != cluster_id)


async def query_first_endpoint(endpoints: Endpoints, *, prefers_leader: bool = False) -> tuple[Address, NodeStatus]:
    """Return the admin address and status of the first endpoint that responds, or raise `AdminRequestError`.

    The queries are staggered and overlap, so a silent endpoint costs little time. With `prefers_leader`, a node that
    knows no leader is returned only if no other endpoint knows one.
    """
    untried = [*dict.fromkeys(endpoints.addresses)]
    errors = dict.fromkeys(untried, "")
    queries: dict[asyncio.Task[tuple[Address, NodeStatus]], Address] = {}
    leaderless: tuple[Address, NodeStatus] | None = None
    try:
        while untried or (queries and leaderless is None):
            if untried:
                endpoint = untried.pop(0)
                queries[asyncio.create_task(_query_endpoint(endpoint, endpoints.credentials))] = endpoint
            await asyncio.wait(queries, timeout=ENDPOINT_STAGGER_S, return_when=asyncio.FIRST_COMPLETED)
            for query in [query for query in queries if query.done()]:
                endpoint = queries.pop(query)
                try:
                    admin, status = query.result()
                    admin_addresses(status)
                except AdminRequestError as error:
                    errors[endpoint] = f"{endpoint}: {error}"
                    if isinstance(error, AccessDeniedError) and leaderless is None:
                        raise AccessDeniedError(errors[endpoint]) from error
                else:
                    if status.leader is not None or not prefers_leader:
                        return admin, status
                    leaderless = leaderless or (admin, status)
    finally:
        for query in queries:
            query.cancel()
        await asyncio.gather(*queries, return_exceptions=True)
    if leaderless is None:
        raise AdminRequestError("; ".join(errors.values()))
    return leaderless


def admin_addresses(status: NodeStatus) -> dict[int, Address | None]:
    """Return the admin address of each member that a node reports, or `None` where it is unknown.

    Raises:
        AdminRequestError: The node reported an invalid address.
    """
    try:
        return {member.node: admin_address(member, status.cluster_id) for member in status.members}
    except ValueError as error:
        raise AdminRequestError(f"the node reported an invalid member address: {error}") from error


def admin_address(member: MemberStatus, cluster_id: str | None) -> Address | None:
    """Return a member's admin address, if known. Raise `ValueError` if it has an invalid address."""
    return DiscoveredAddress.parse(member.admin, parse_address(member.peer), cluster_id) if member.admin else None


async def _query_endpoint(endpoint: Address, credentials: Credentials) -> tuple[Address, NodeStatus]:
    """Return the admin address and status of the node at `endpoint`, which may be a client port."""
    try:
        return endpoint, (await fetch_status(endpoint, credentials, STATUS_TIMEOUT_S)).status
    except AdminRequestError as error:
        # A client port rejects the request at once, so silence would only repeat for each protocol.
        if str(error) == "connection refused" or isinstance(error, AccessDeniedError | UnreachableError):
            raise
        try:
            admin = await discover_admin_address(endpoint, credentials, STATUS_TIMEOUT_S)
        except AdminRequestError as discovery_error:
            raise AdminRequestError(str(error)) from discovery_error
        return admin, (await fetch_status(admin, credentials, STATUS_TIMEOUT_S)).status
