"""The endpoints that servers provide to client agents (see `agent.protocol`), and `/v1/agent/force-leave`."""

from __future__ import annotations

from collections.abc import Awaitable
from http import HTTPStatus
from typing import Any, Final

import msgspec

from quorate.common.runtime.steps import Steps
from quorate.net.http1.messages import AnyResponse, DeferredResponse, HandlerResult, Response
from quorate.services.consul.acl.access_control import AccessControl
from quorate.services.consul.acl.permissions import rules_of
from quorate.services.consul.agent import protocol
from quorate.services.consul.agent.client_liveness import ClientLiveness
from quorate.services.consul.agent.liveness import agent_node
from quorate.services.consul.api.blocking import Found, Scan
from quorate.services.consul.api.body import Body
from quorate.services.consul.api.discovery.catalog import CatalogServiceBody
from quorate.services.consul.api.discovery.definitions import (
    CatalogCheckBody,
    CheckName,
    Name,
    find_meta_error,
    limit_checks,
)
from quorate.services.consul.api.discovery.listing import ROW_WORK, Listing, find, require_tail
from quorate.services.consul.api.discovery.permissions import NODE_MAINTENANCE_ID, SERVICE_MAINTENANCE_PREFIX
from quorate.services.consul.api.request import EMPTY, Request, Route
from quorate.services.consul.config import NODE_NAME
from quorate.services.consul.dns.messages import MAX_QUERY_BYTES
from quorate.services.consul.dns.service import DnsService
from quorate.services.consul.errors import ConsulError
from quorate.services.consul.store import catalog
from quorate.services.consul.store import catalog_rows as rows
from quorate.services.consul.store.catalog_rows import CRITICAL, Check, Service
from quorate.services.consul.store.state import State
from quorate.services.consul.uuids import UUID


class _NodeBody(Body):
    id: str = ""
    address: Name = ""
    datacenter: str = ""
    meta: dict[str, str] | None = None


class _UpdateBody(Body):
    token: str = ""
    """The token that registered `service` and `checks` with the agent."""
    service: CatalogServiceBody | None = None
    checks: tuple[CatalogCheckBody, ...] = ()
    removed_service_ids: tuple[Name, ...] = ()
    removed_check_ids: tuple[CheckName, ...] = ()


def _authorize_node(request: Request) -> str:
    """Require write access to the node that the path names, and return that name."""
    if not NODE_NAME.fullmatch(request.tail):
        raise ConsulError(400, "Invalid node name")
    request.authorizer.require("node", request.tail, "write")
    if (node := rows.get_node(request.backend.store.table, request.tail)) and node.name != request.tail:
        request.authorizer.require("node", node.name, "write")  # The catalog ignores letter case, but ACL rules do not.
    return request.tail


def _index_of(state: State, name: str) -> int:
    keys = rows.node_index_key(name), rows.node_checks_index_key(name)
    return max(state.min_index, *map(state.index_of, keys))


def heartbeat(request: Request, *, is_current: bool = False) -> HandlerResult:
    """Respond when the leader has renewed the agent's timer. This uses callbacks, because it runs so often."""
    backend, name = request.backend, _authorize_node(request)
    backend.config.connections.identify(request.http.peer, request.principal.verified_name)
    liveness = backend.component(ClientLiveness)
    if not liveness.is_alive(name, request.http.body.decode(errors="replace")):
        return _heartbeat_response(request, 0) if is_current else _heartbeat_after_sync(request)
    deferred, renewal, index = DeferredResponse(), liveness.renew(name), _index_of(backend.store, name)

    def on_done(_: object) -> None:
        deferred.resolve(_heartbeat_response(request, index if renewal.result() else 0))

    def on_abandoned() -> None:
        renewal.remove_done_callback(on_done)

    renewal.add_done_callback(on_done)
    deferred.on_abandoned = on_abandoned
    return deferred


async def _heartbeat_after_sync(request: Request) -> AnyResponse:
    await request.sync()  # This node may lag behind the agent's registration.
    result = heartbeat(request, is_current=True)
    return await result if isinstance(result, Awaitable) else result


def _heartbeat_response(request: Request, index: int) -> Response:
    backend = request.backend
    members = () if backend.config.cluster is None else backend.config.cluster.members()
    servers = tuple([member.client_address for member in members if member.client_address])
    mode = backend.component(AccessControl).mode
    return request.respond(protocol.HeartbeatResponse(index, mode, servers, backend.config.cluster_id))


def read_node(request: Request) -> HandlerResult:
    def query(state: State) -> Found | Scan:
        name = _authorize_node(request)
        if (node := rows.get_node(state, name)) is None or not node.is_client:
            return Found(protocol.NodeSummary(catalog.client_agent_version(state, name)), 0)
        version, index = state.index_of(rows.client_agent_key(name)), _index_of(state, name)
        is_alive, check_prefix = rows.is_alive(state.table, name), rows.make_key(rows.CHECK_PREFIX, name)

        def build(listing: Listing) -> Steps[Any]:
            services, checks = [], []
            for data in listing.data_under(rows.make_key(rows.SERVICE_PREFIX, name)):
                services.append(protocol.summarize_service(rows.decode_service(data)))
                listing.body.charge(len(data))
                yield 2 * ROW_WORK
            for data in listing.data_under(check_prefix):
                if (check := rows.decode_check(data)).id != rows.SERF_CHECK_ID:
                    checks.append(protocol.summarize_check(check))
                    listing.body.charge(len(data))
                yield 2 * ROW_WORK
            identity, meta = protocol.identity_of(node), node.meta or {}
            return protocol.NodeSummary(version, index, identity, is_alive, meta, tuple(services), tuple(checks))

        return find(request, state, rows.node_index_key(name), check_prefix, build)

    return request.read(query, can_block=False, has_index=False)


async def register_node(request: Request) -> Response:
    backend, body = request.backend, request.decode(_NodeBody)
    await request.sync()
    name, datacenter = _authorize_node(request), backend.settings.datacenter
    if body.datacenter != datacenter:
        raise ConsulError(400, f'the servers are in the datacenter "{datacenter}"; set the agent\'s datacenter to it')
    if not UUID.fullmatch(body.id) or not body.address:
        raise ConsulError(400, "A node needs an ID and an address")
    if error := find_meta_error(body.meta):
        raise ConsulError(400, error)
    node = agent_node(name, body.address, body.id, body.meta)
    old = rows.get_node(backend.store.table, name)
    if old is None or old.meta != node.meta:
        backend.check_quota()
    return request.respond(await request.submit(catalog.RegisterClientAgent(node, request.uint("version") or 0)))


def remove_node(request: Request) -> HandlerResult:
    return request.write(catalog.RemoveClientAgent(_authorize_node(request), request.uint("version") or 0))


async def update(request: Request) -> Response:
    backend, body = request.backend, request.decode(_UpdateBody)
    await request.sync()
    name = _authorize_node(request)
    limit_checks(body.checks)
    service = None if body.service is None else body.service.to_row(name)
    if service is not None:
        request.audit_details = {"service": service.name, "service_id": service.id}
        backend.component(AccessControl).resolve(body.token).require("service", service.name, "write")
        backend.check_quota()
    checks = []
    for check in (each.to_check(name) for each in body.checks):
        await backend.pace(request.client)
        _authorize_check(request, body.token, service, check)
        checks.append(_within_quota(request, check))
    command = catalog.UpdateClientAgent(
        name, request.uint("version") or 0, service, tuple(checks), body.removed_service_ids, body.removed_check_ids
    )
    return request.respond(await request.submit(command))


def _authorize_check(request: Request, token: str, service: Service | None, check: Check) -> None:
    """Require `token` to own a check, unless it is critical.

    The agent's token may remove the node's services anyway. In Consul, an instance whose token has expired stays
    healthy in the catalog after its check has failed.
    """
    if check.status == CRITICAL:
        return
    authorizer = request.backend.component(AccessControl).resolve(token)
    if service is None or rows.fold_case(service.id) != rows.fold_case(check.service_id):
        service = rows.get_service(request.backend.store.table, check.node, check.service_id)
    if service is not None:
        authorizer.require("service", service.name, "write")
    else:
        authorizer.require("node", check.node, "write")


def _within_quota(request: Request, check: Check) -> Check:
    """At the storage quota, a check's status must still change, but its row must not grow."""
    backend = request.backend
    if not backend.config.quota.is_reached():
        return check
    if old := rows.get_check(backend.store.table, check.node, check.id):
        size = len(old.output.encode())
        if old.service_id == check.service_id and check.status in (rows.PASSING, rows.WARNING, CRITICAL):
            output = check.output.encode()[:size].decode(errors="ignore")
            return msgspec.structs.replace(old, status=check.status, output=output)
    if check.id in (NODE_MAINTENANCE_ID, SERVICE_MAINTENANCE_PREFIX + check.service_id):  # Their number is bounded.
        return Check(check.node, check.id, service_id=check.service_id, type=rows.MAINTENANCE)
    backend.check_quota()
    return check


async def permissions(request: Request) -> Response:
    if not request.has_synced:
        await request.sync()  # A server that lags must not tell an agent that ACLs are disabled.
    backend = request.backend
    access_control = backend.component(AccessControl)
    request.resolve_token()
    if not access_control.mode or (token := access_control.find_token(request.token)) is None:
        return request.respond(protocol.Permissions(access_control.mode))
    rules = tuple(rules_of(backend.store, token, backend.settings.datacenter))
    expires_in_ms = token.expires_ms - backend.group.wall_ms() if token.expires_ms else None
    return request.respond(protocol.Permissions(access_control.mode, token.id, rules, expires_in_ms))


async def answer_dns(request: Request) -> Response:
    request.resolve_token()
    try:
        question = msgspec.json.decode(request.http.body[: protocol.MAX_DNS_QUESTION_BYTES], type=protocol.DnsQuestion)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise ConsulError(400, f"Request decode failed: {error}") from None
    if len(question.query) > MAX_QUERY_BYTES:
        raise ConsulError(400, "The DNS query is too large")
    dns = request.backend.component(DnsService)
    steps = dns.answer(question.query, question.is_tcp, question.settings, request.authorizer)
    response = await dns.run_for_agent(request.http.client_host, steps)
    return Response(HTTPStatus.OK, "application/dns-message", response or b"")


async def force_leave(request: Request) -> Response:
    """Remove a failed client agent at once. As in Consul, this has no effect on a healthy one."""
    backend, name = request.backend, require_tail(request, "node name")
    request.authorizer.require("operator", "", "write")
    await request.sync()
    if (node := rows.get_node(backend.store.table, name)) is None or not node.is_agent:
        raise ConsulError(500, f"agent: No node found with name '{name}'")
    if not node.is_client:
        raise ConsulError(400, f'Node "{name}" is a server; use `quorate member remove`')
    if not rows.is_alive(backend.store.table, name):
        await request.submit(catalog.RemoveClientAgent(name, backend.store.index_of(rows.client_agent_key(name))))
    return EMPTY


ROUTES: Final = (
    Route("PUT", protocol.HEARTBEAT_PATH, heartbeat),
    Route("GET", protocol.NODE_PATH, read_node),
    Route("PUT", protocol.NODE_PATH, register_node),
    Route("DELETE", protocol.NODE_PATH, remove_node),
    Route("PUT", protocol.UPDATE_PATH, update),
    Route("GET", protocol.PERMISSIONS_PATH, permissions),
    Route("POST", protocol.DNS_PATH, answer_dns),
    Route("PUT", "/v1/agent/force-leave/", force_leave),
)
