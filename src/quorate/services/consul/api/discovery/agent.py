"""The endpoints under `/v1/agent/` that register, list and update an agent's services and checks.

A Consul agent keeps its registrations in its own memory. Here they are managed rows of the catalog, so these endpoints
need a quorum, and their reads are linearizable.

A request that names an instance or a check by its ID means the one on this agent. If this agent has none and exactly
one other agent does, it means that one. Clients behind a load balancer can therefore send heartbeats and deregister.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from http import HTTPStatus
from types import MappingProxyType
from typing import Any, Final, TypeVar
from urllib.parse import quote

import msgspec

from quorate.common.addresses import is_host_ambiguous, show_address, split_url
from quorate.common.runtime.steps import Steps
from quorate.common.security.outbound_policy import AllowList
from quorate.net.http1.messages import HandlerResult, Response
from quorate.services.consul.agent.check_runner import CheckRunner
from quorate.services.consul.api.blocking import Found, Scan
from quorate.services.consul.api.body import Body
from quorate.services.consul.api.discovery.definitions import (
    STATUSES,
    AgentServiceBody,
    CheckRegistrationBody,
    refuse_script,
)
from quorate.services.consul.api.discovery.json_forms import (
    Json,
    agent_check_json,
    agent_health_check_json,
    agent_service_json,
)
from quorate.services.consul.api.discovery.listing import ROW_WORK, Listing, find, parse_bool, require_tail
from quorate.services.consul.api.discovery.permissions import (
    NODE_MAINTENANCE_ID,
    SERVICE_MAINTENANCE_PREFIX,
    authorize_check,
    authorize_registration,
    may_write,
    owner_of,
    with_alias_access,
)
from quorate.services.consul.api.large_body import LargeBody
from quorate.services.consul.api.request import EMPTY, TEXT, Request, Route
from quorate.services.consul.errors import ConsulError
from quorate.services.consul.store import catalog
from quorate.services.consul.store import catalog_rows as rows
from quorate.services.consul.store.catalog_rows import CRITICAL, MAINTENANCE, PASSING, WARNING, Check, Service
from quorate.services.consul.store.state import State

R = TypeVar("R", Service, Check)

MAX_HEALTH_BYTES: Final = 8 << 20
"""The limit for a response of /v1/agent/health, which is not streamed."""
_HEALTH_STATUS: Final = MappingProxyType({PASSING: 200, WARNING: 429, CRITICAL: 503, MAINTENANCE: 503})


class UpdateBody(Body):
    """The body of /v1/agent/check/update."""

    status: str = ""
    output: str = ""


# --- Finding the target of a request -------------------------------------------------------------


def _find_service(request: Request, service_id: str) -> Service | None:
    table = request.backend.store.table
    return _choose(request, "service", rows.managed_services_with_id(table, service_id))


def _find_check(request: Request, check_id: str) -> Check | None:
    checks = rows.managed_checks_with_id(request.backend.store.table, check_id)
    if check_id.lower() == NODE_MAINTENANCE_ID:  # Every agent uses this ID for itself.
        checks = [check for check in checks if _is_local(request, check)]
    return _choose(request, "check", checks)


def _require_service(request: Request) -> Service:
    """Return the instance whose ID ends the path."""
    if request.tail and (service := _find_service(request, require_tail(request, "service ID"))):
        return service
    raise _unknown_id("service", request.tail)


def _require_check(request: Request) -> Check:
    """Return the check whose ID ends the path."""
    if request.tail and (check := _find_check(request, require_tail(request, "check ID"))):
        return check
    raise _unknown_id("check", request.tail)


def _unknown_id(kind: str, id_: str) -> ConsulError:
    return ConsulError(404, f'Unknown {kind} ID "{id_}". Ensure that the {kind} ID is passed, not the {kind} name.')


def _choose(request: Request, kind: str, candidates: list[R]) -> R | None:
    """Return this agent's candidate, or else the only one.

    Candidates that the caller may write come first, so that reusing an ID cannot block another service's heartbeats.
    """
    if len(candidates) > 1:
        candidates = [candidate for candidate in candidates if may_write(request, candidate)] or candidates
    for candidate in candidates:
        if _is_local(request, candidate):
            return candidate
    if len(candidates) > 1:
        raise ConsulError(
            409,
            f'The {kind} ID "{candidates[0].id}" is unknown to this agent and registered with {len(candidates)} others;'
            " send the request to the agent that received the registration",
        )
    return candidates[0] if candidates else None


def _is_local(request: Request, row: Service | Check) -> bool:
    return rows.fold_case(row.node) == rows.fold_case(request.backend.node_name)


# --- Registration --------------------------------------------------------------------------------


async def register_service(request: Request) -> Response:
    service, checks = request.decode(AgentServiceBody).to_rows(request.backend.node_name)
    request.audit_details = {"service": service.name, "service_id": service.id}
    replace_checks = request.query.get("replace-existing-checks") in ("", "true")
    await request.sync()
    checks = await _prepare_registration(request, service, checks)
    await request.submit(catalog.AddService(service, checks, replace_checks))
    return EMPTY


async def _prepare_registration(
    request: Request, service: Service | None, checks: Sequence[Check]
) -> tuple[Check, ...]:
    """Refuse a forbidden registration, restart the timers of the checks that it repeats, and return those to store."""
    await authorize_registration(request, service, checks)
    prepared = []
    for check in checks:
        refuse_script(check.definition)
        prepared.append(with_alias_access(request, check, service) if check.type == "alias" else check)
        await request.backend.pace(request.client)
    _require_allowed_targets(request, checks)
    await request.backend.component(CheckRunner).restart_timers(checks)
    await authorize_registration(request, service, checks)  # The rows that it replaces may have changed meanwhile.
    return tuple(prepared)


def _require_allowed_targets(request: Request, checks: Sequence[Check]) -> None:
    """Refuse probes that the allow-list would block. The prober enforces it again, also for redirects."""
    if not (entries := request.backend.settings.check_allow_list):
        return
    allow_list = AllowList(entries)
    for check in checks:
        if target := check.definition.target:
            try:
                host = split_url(check.definition.http or f"//{target}").hostname
            except ValueError as error:
                raise ConsulError(400, f"Invalid check: {error}") from None
            if host and not allow_list.allows(host):
                shown = show_address(target) if is_host_ambiguous(target) else host
                raise ConsulError(400, f'Invalid check: the host "{shown}" is not in consul.check_allow_list')


async def register_check(request: Request) -> Response:
    check = request.decode(CheckRegistrationBody).to_row(request.backend.node_name)
    request.audit_details = {"check_id": check.id}
    await request.sync()
    if check.service_id:
        if (service := _find_service(request, check.service_id)) is None:
            raise ConsulError(404, f'ServiceID "{check.service_id}" does not exist')
        check = msgspec.structs.replace(check, node=service.node)
    (check,) = await _prepare_registration(request, None, [check])
    await request.submit(catalog.AddCheck(check))
    return EMPTY


async def deregister_service(request: Request) -> Response:
    await request.sync()
    service = _require_service(request)
    request.authorizer.require("service", service.name, "write")
    await request.submit(catalog.RemoveService(service.node, service.id))
    return EMPTY


async def deregister_check(request: Request) -> Response:
    await request.sync()
    check = _require_check(request)
    authorize_check(request, check)
    await request.submit(catalog.RemoveCheck(check.node, check.id))
    return EMPTY


# --- Heartbeats and maintenance ------------------------------------------------------------------


async def set_status(status: str, request: Request) -> Response:
    return await _heartbeat(request, status, request.query.get("note", ""))


async def update_check(request: Request) -> Response:
    body = request.decode(UpdateBody)
    if body.status not in STATUSES:
        raise ConsulError(400, f"Invalid check status: '{body.status}'")
    return await _heartbeat(request, body.status, body.output)


async def _heartbeat(request: Request, status: str, output: str) -> Response:
    await request.sync()
    check = _require_check(request)
    authorize_check(request, check)
    if not check.definition.ttl_ns:
        raise ConsulError(500, f'CheckID "{request.tail}" does not have associated TTL')
    await request.backend.component(CheckRunner).heartbeat(check, status, output)
    return EMPTY


async def node_maintenance(request: Request) -> Response:
    is_enabled, node = _parse_enable(request), request.backend.node_name
    request.authorizer.require("node", node, "write")
    await request.sync()
    return await _set_maintenance(request, Check(node, NODE_MAINTENANCE_ID, "Node Maintenance Mode"), is_enabled)


async def service_maintenance(request: Request) -> Response:
    require_tail(request, "service ID")
    is_enabled = _parse_enable(request)
    await request.sync()
    service = _require_service(request)
    request.authorizer.require("service", service.name, "write")
    check_id = SERVICE_MAINTENANCE_PREFIX + service.id
    check = Check(service.node, check_id, "Service Maintenance Mode", service_id=service.id)
    return await _set_maintenance(request, check, is_enabled)


def _parse_enable(request: Request) -> bool:
    if "enable" not in request.query:
        raise ConsulError(400, "Missing value for enable")
    if (is_enabled := parse_bool(request.query["enable"])) is None:
        raise ConsulError(400, f'Invalid value for enable: "{request.query["enable"]}"')
    return is_enabled


async def _set_maintenance(request: Request, check: Check, is_enabled: bool) -> Response:
    """Add or remove the critical check that marks maintenance. Enabling it again keeps the first reason."""
    if not is_enabled:
        await request.submit(catalog.RemoveCheck(check.node, check.id))
    elif rows.get_check(request.backend.store.table, check.node, check.id) is None:
        subject = "service" if check.service_id else "node"
        default = (
            f"Maintenance mode is enabled for this {subject}, but no reason was provided. This is a default message."
        )
        reason = request.query.get("reason") or default
        await request.submit(catalog.AddCheck(msgspec.structs.replace(check, notes=reason, type=MAINTENANCE)))
    return EMPTY


# --- Reads ---------------------------------------------------------------------------------------


def services(request: Request) -> HandlerResult:
    prefix = rows.make_key(rows.SERVICE_PREFIX, request.backend.node_name)

    def items(listing: Listing) -> Iterator[Json | None]:
        for service in map(rows.decode_service, listing.data_under(prefix)):
            is_listed = service.is_managed and listing.acl.can_read("service", service.name)
            yield agent_service_json(service, request.backend.settings.datacenter) if is_listed else None

    return _read_map(request, prefix, lambda listing: listing.respond(items(listing), "ID"))


def checks(request: Request) -> HandlerResult:
    prefix = rows.make_key(rows.CHECK_PREFIX, request.backend.node_name)

    def items(listing: Listing) -> Iterator[Json | None]:
        for check in map(rows.decode_check, listing.data_under(prefix)):
            is_listed = check.is_managed and listing.acl.can_read(*owner_of(check))
            yield agent_check_json(check) if is_listed else None

    return _read_map(request, prefix, lambda listing: listing.respond(items(listing), "CheckID"))


def _read_map(request: Request, prefix: bytes, build: Callable[[Listing], Steps[Any]]) -> HandlerResult:
    index_key = rows.node_index_key(request.backend.node_name)
    return request.read(lambda state: find(request, state, index_key, prefix, build), can_block=False, has_index=False)


def service(request: Request) -> HandlerResult:
    def query(state: State) -> Found:
        found = _find_service(request, require_tail(request, "service ID")) if request.tail else None
        if found is None:
            raise ConsulError(404, f"unknown service ID: {request.tail}")
        request.authorizer.require("service", found.name, "read")
        item = agent_service_json(found, request.backend.settings.datacenter)
        content_hash = hashlib.sha256(msgspec.json.encode(item)).hexdigest()[:16]
        response = request.respond(item | {"ContentHash": content_hash})
        response = _with_header(response, "X-Consul-ContentHash", content_hash)
        keys = [rows.service_key(node, found.id) for node in (found.node, request.backend.node_name)]
        return Found(response, int(content_hash, 16), keys, is_hash=True)

    text = request.query.get("hash", "")
    seen_hash = int(text, 16) if re.fullmatch("[0-9a-f]{16}", text) else 0
    return request.read(query, can_block=False, has_index=False, seen_hash=seen_hash)


def health_by_id(request: Request) -> HandlerResult:
    if not request.tail:
        raise ConsulError(400, "Missing serviceID")

    def query(state: State) -> Found | Scan:
        found = _find_service(request, require_tail(request, "service ID"))
        if found is None:
            item = {"AggregatedStatus": CRITICAL, "Service": None, "Checks": None}
            return Found(_health(request, 404, f"ServiceId {quote(request.tail)} not found", item), 0)
        request.authorizer.require("service", found.name, "read")

        def build(listing: Listing) -> Steps[Response]:
            status = yield from _write_health(request, listing, found)
            return _health(request, _HEALTH_STATUS[status], status, listing.body.finish())

        return find(request, state, rows.health_index_key(found.name), rows.service_key(found.node, found.id), build)

    return request.read(query, can_block=False, has_index=False)


def health_by_name(request: Request) -> HandlerResult:
    if not request.tail:
        raise ConsulError(400, "Missing service Name")
    name, node = require_tail(request, "service name"), request.backend.node_name

    def build(listing: Listing) -> Steps[Response]:
        statuses: dict[str, None] = {}
        listing.body.begin(b"[")
        for each in rows.scan_services(listing.source, name, node):
            if each.is_managed and each.name == name:
                statuses[(yield from _write_health(request, listing, each))] = None
            yield ROW_WORK
        listing.body.end(b"]")
        if not statuses:
            return _health(request, 404, f"ServiceName {quote(name)} Not Found", [])
        status = max(statuses, key=_HEALTH_STATUS.__getitem__)
        return _health(request, _HEALTH_STATUS[status], status, listing.body.finish())

    def query(state: State) -> Found | Scan:
        request.authorizer.require("service", name, "read")
        prefix = rows.make_key(rows.SERVICES_BY_NAME, name, node)
        return find(request, state, rows.health_index_key(name), prefix, build)

    return request.read(query, can_block=False, has_index=False)


def _write_health(request: Request, listing: Listing, service: Service) -> Steps[str]:
    """Write an instance with its managed checks and those of its node, and return their combined status."""
    of_node, own = yield from listing.checks(service)
    checks = [check for check in own + of_node if check.is_managed]
    status = MAINTENANCE if any(check.type == MAINTENANCE for check in checks) else rows.worst_status(checks)
    yield len(checks) // 8
    if not _wants_text(request):
        item = {"AggregatedStatus": status, "Service": agent_service_json(service, request.backend.settings.datacenter)}
        yield from listing.write_with_checks(item | {"Checks": map(agent_health_check_json, checks)})
        if listing.body.size_bytes > MAX_HEALTH_BYTES:
            raise ConsulError(500, f"the response exceeds {MAX_HEALTH_BYTES} bytes; use ?format=text or /v1/health")
    return status


def _wants_text(request: Request) -> bool:
    return request.query.get("format") == "text" or request.http.headers.get("accept", "").startswith("text/plain")


def _health(request: Request, status: int, reason: str, value: Any) -> Response:
    if _wants_text(request):
        response = Response(HTTPStatus(status), TEXT, reason.encode())
    else:
        response = request.respond(msgspec.Raw(value.join()) if isinstance(value, LargeBody) else value, status)
    return _with_header(response, "X-Consul-Reason", reason)


def _with_header(response: Response, name: str, value: str) -> Response:
    return Response(response.status, response.content_type, response.body, ((name, value),))


ROUTES: Final = (
    Route("GET", "/v1/agent/services", services),
    Route("GET", "/v1/agent/checks", checks),
    Route("GET", "/v1/agent/service/", service),
    Route("GET", "/v1/agent/health/service/id/", health_by_id),
    Route("GET", "/v1/agent/health/service/name/", health_by_name),
    Route("PUT", "/v1/agent/service/register", register_service),
    Route("PUT", "/v1/agent/service/deregister/", deregister_service),
    Route("PUT", "/v1/agent/service/maintenance/", service_maintenance),
    Route("PUT", "/v1/agent/maintenance", node_maintenance),
    Route("PUT", "/v1/agent/check/register", register_check),
    Route("PUT", "/v1/agent/check/deregister/", deregister_check),
    Route("PUT", "/v1/agent/check/pass/", partial(set_status, PASSING)),
    Route("PUT", "/v1/agent/check/warn/", partial(set_status, WARNING)),
    Route("PUT", "/v1/agent/check/fail/", partial(set_status, CRITICAL)),
    Route("PUT", "/v1/agent/check/update/", update_check),
)
