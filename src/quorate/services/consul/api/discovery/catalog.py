"""The endpoints under `/v1/catalog/`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import msgspec

from quorate.common.runtime.steps import Steps
from quorate.net.http1.messages import HandlerResult, Response
from quorate.services.consul.api.blocking import Found, Scan
from quorate.services.consul.api.discovery.definitions import (
    CatalogCheckBody,
    Name,
    ServiceBody,
    find_meta_error,
    limit_checks,
)
from quorate.services.consul.api.discovery.json_forms import Json, catalog_service_json, node_json, service_json
from quorate.services.consul.api.discovery.listing import (
    NodeMetaFilter,
    Source,
    data_under,
    find,
    require_tail,
    select,
    to_list,
    to_map,
    visible_instances,
)
from quorate.services.consul.api.discovery.permissions import authorize_check, authorize_registration
from quorate.services.consul.api.request import Request, Route
from quorate.services.consul.errors import PERMISSION_DENIED, ConsulError
from quorate.services.consul.store import catalog
from quorate.services.consul.store import catalog_rows as rows
from quorate.services.consul.store.catalog_rows import Node, Service
from quorate.services.consul.store.state import State
from quorate.services.consul.uuids import UUID

_UUID_CHARS: Final = 36


class CatalogServiceBody(ServiceBody):
    """The instance in a `RegisterBody`."""

    service: Name = ""


class RegisterBody(msgspec.Struct):
    """The body of /v1/catalog/register."""

    datacenter: str = ""
    id: str = ""
    node: Name = ""
    address: str = ""
    tagged_addresses: dict[str, str] | None = None
    node_meta: dict[str, str] | None = None
    service: CatalogServiceBody | None = None
    check: CatalogCheckBody | None = None
    checks: tuple[CatalogCheckBody, ...] = ()
    skip_node_update: bool = False


class DeregisterBody(msgspec.Struct):
    """The body of /v1/catalog/deregister."""

    datacenter: str = ""
    node: Name = ""
    service_id: Name = ""
    check_id: Name = ""


async def register(request: Request) -> Response:
    body = request.decode(RegisterBody)
    _validate_target(request, body)
    if not body.address and not body.skip_node_update:
        raise ConsulError(500, "Must provide address if SkipNodeUpdate is not set")
    if body.id and not UUID.fullmatch(body.id):
        reason = "uuid string is wrong length" if len(body.id) != _UUID_CHARS else "uuid is improperly formatted"
        raise ConsulError(500, f"Bad node ID: {reason}")
    limit_checks(body.checks)
    command = catalog.Register(
        Node(body.node, body.address, body.id, body.tagged_addresses, body.node_meta),
        None if body.service is None else _to_service(body.node, body.service),
        tuple(check.to_check(body.node) for check in (*body.checks, body.check) if check is not None),
        body.skip_node_update,
    )
    request.audit_details = {"node": body.node, "service_id": command.service.id if command.service else ""}
    await request.backend.sync()
    old = rows.get_node(request.backend.store.table, body.node)
    is_same = old is not None and msgspec.structs.replace(old, create_index=0, modify_index=0) == command.node
    if old is None or not (is_same or body.skip_node_update):
        request.authorizer.require("node", body.node if old is None else old.name, "write")
    for former in rows.nodes_with_id(request.backend.store.table, body.id):
        if former != old:  # A rename deletes this node.
            request.authorizer.require("node", former.name, "write")
    authorize_registration(request, command.service, command.checks)
    await request.submit(command)
    return request.respond(True)


def _validate_target(request: Request, body: RegisterBody | DeregisterBody) -> None:
    if body.datacenter not in ("", request.backend.settings.datacenter):
        raise ConsulError(500, "No path to datacenter")
    if not body.node:
        raise ConsulError(500, "Must provide node")


def _to_service(node: str, body: CatalogServiceBody) -> Service:
    if not body.service and body.id:
        raise ConsulError(500, "Must provide service name with ID")
    if not body.service:
        raise ConsulError(500, "failed inserting service: failed inserting service: object missing primary index")
    service = body.to_service(node, body.service, 500)
    if error := find_meta_error(body.meta):
        subject = f"node {node} and serviceID {service.id}"
        raise ConsulError(500, f"failed inserting service: Invalid Service Meta for {subject}: {error}")
    return service


async def deregister(request: Request) -> Response:
    body = request.decode(DeregisterBody)
    _validate_target(request, body)
    request.audit_details = {"node": body.node, "service_id": body.service_id, "check_id": body.check_id}
    await request.backend.sync()
    table = request.backend.store.table
    node = rows.get_node(table, body.node)
    if not request.authorizer.allows("node", body.node if node is None else node.name, "write"):
        if body.service_id and (service := rows.get_service(table, body.node, body.service_id)):
            request.authorizer.require("service", service.name, "write")
        elif not body.service_id and (check := rows.get_check(table, body.node, body.check_id)):
            authorize_check(request, check)
        else:
            raise ConsulError(403, PERMISSION_DENIED)
    await request.submit(catalog.Deregister(body.node, body.service_id, body.check_id))
    return request.respond(True)


def datacenters(request: Request) -> Response:
    return request.respond([request.backend.settings.datacenter])


def nodes(request: Request) -> HandlerResult:
    node_meta, datacenter = NodeMetaFilter(request), request.backend.settings.datacenter

    def items(source: Source) -> Iterator[Json | None]:
        for node in map(rows.decode_node, data_under(source, rows.NODE_PREFIX)):
            is_listed = node_meta.matches(node) and request.authorizer.allows("node", node.name, "read")
            yield node_json(node, datacenter) if is_listed else None

    def build(source: Source) -> Steps[Any]:
        return to_list(request, items(source))

    return request.read(lambda state: find(request, state, rows.NODES_INDEX_KEY, build, (rows.NODE_PREFIX,)))


def services(request: Request) -> HandlerResult:
    """List the names of the services, each with the tags of all its instances."""
    node_meta, datacenter = NodeMetaFilter(request), request.backend.settings.datacenter

    def items(source: Source) -> Iterator[Json | None]:
        node: Node | None = None
        for service in map(rows.decode_service, data_under(source, rows.SERVICE_PREFIX)):
            if node is None or node.name != service.node:
                row = source.get(rows.node_key(service.node))
                assert row is not None
                node = rows.decode_node(row[1])
            is_listed = node_meta.matches(node) and request.authorizer.allows("service", service.name, "read")
            yield catalog_service_json(node, service, datacenter) if is_listed else None

    def build(source: Source) -> Steps[Any]:
        tags: dict[str, set[str]] = {}

        def add(item: Json) -> None:
            tags.setdefault(item["ServiceName"], set()).update(item["ServiceTags"])

        yield from select(request, items(source), add)
        return {name: sorted(tags[name]) for name in sorted(tags)}

    prefixes = rows.SERVICE_PREFIX, rows.NODE_PREFIX
    return request.read(lambda state: find(request, state, rows.SERVICES_INDEX_KEY, build, prefixes))


def service(request: Request) -> HandlerResult:
    name, datacenter = require_tail(request, "service name"), request.backend.settings.datacenter

    def query(state: State) -> Found | Scan:
        encoded = rows.encoded_instances(state.table, name, with_checks=False)
        items = (
            each and catalog_service_json(each.node, each.service, datacenter)
            for each in visible_instances(request, encoded)
        )
        steps = to_list(request, items)
        return find(request, state, rows.service_index_key(name), lambda _: steps, (), len(encoded))

    return request.read(query)


def node(request: Request) -> HandlerResult:
    return _read_node(request, as_map=True)


def node_services(request: Request) -> HandlerResult:
    return _read_node(request, as_map=False)


def _read_node(request: Request, *, as_map: bool) -> HandlerResult:
    name, datacenter = require_tail(request, "node name"), request.backend.settings.datacenter
    key, prefix = rows.node_key(name), rows.make_key(rows.SERVICE_PREFIX, name)

    def build(source: Source) -> Steps[Any]:
        row, allows = source.get(key), request.authorizer.allows
        node = None if row is None else rows.decode_node(row[1])
        if node is None or not allows("node", node.name, "read"):
            return None if as_map else {"Node": None, "Services": None}
        items = (
            service_json(service) if allows("service", service.name, "read") else None
            for service in map(rows.decode_service, data_under(source, prefix))
        )
        steps = to_map(request, items, "ID") if as_map else to_list(request, items)
        return {"Node": node_json(node, datacenter), "Services": (yield from steps)}

    return request.read(lambda state: find(request, state, rows.node_index_key(name), build, (key, prefix)))


ROUTES: Final = (
    Route("PUT", "/v1/catalog/register", register),
    Route("PUT", "/v1/catalog/deregister", deregister),
    Route("GET", "/v1/catalog/datacenters", datacenters),
    Route("GET", "/v1/catalog/nodes", nodes),
    Route("GET", "/v1/catalog/services", services),
    Route("GET", "/v1/catalog/service/", service),
    Route("GET", "/v1/catalog/node/", node),
    Route("GET", "/v1/catalog/node-services/", node_services),
)
