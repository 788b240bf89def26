"""The endpoints under `/v1/catalog/`, and `/v1/operator/usage`, which counts the catalog's rows."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import msgspec

from quorate.common.runtime.steps import TURN_WORK, Steps, sort_keys
from quorate.net.http1.messages import HandlerResult, Response
from quorate.services.consul.api.blocking import Found, Scan, View
from quorate.services.consul.api.body import TENANCY_FIELDS, Body
from quorate.services.consul.api.discovery.definitions import (
    CatalogCheckBody,
    CheckName,
    Name,
    ServiceBody,
    Weights,
    find_meta_error,
    limit_checks,
)
from quorate.services.consul.api.discovery.json_forms import Json, catalog_service_json, node_json, service_json
from quorate.services.consul.api.discovery.listing import (
    ROW_WORK,
    Listing,
    find,
    read_instances,
    read_list,
    require_tail,
)
from quorate.services.consul.api.discovery.permissions import authorize_check, authorize_registration
from quorate.services.consul.api.request import Request, Route
from quorate.services.consul.authorizer import ALLOW_ALL
from quorate.services.consul.errors import ConsulError, PermissionDeniedError
from quorate.services.consul.store import catalog, catalog_index
from quorate.services.consul.store import catalog_rows as rows
from quorate.services.consul.store.catalog_rows import Node, Service
from quorate.services.consul.store.state import State
from quorate.services.consul.uuids import UUID

_UUID_CHARS: Final = 36
_MESH_KINDS: Final = (
    "api-gateway",
    "connect-native",
    "connect-proxy",
    "ingress-gateway",
    "mesh-gateway",
    "terminating-gateway",
)
_TAG_BYTES: Final = 100
"""The memory of a tag in a set, without its text."""


class CatalogServiceBody(ServiceBody):
    """The instance in a `RegisterBody` or in a transaction."""

    ignored_fields = ("Datacenter", "ContentHash", "CreateIndex", "ModifyIndex")

    service: Name = ""

    def to_row(self, node: str) -> Service:
        if not self.service and self.id:
            raise ConsulError(500, "Must provide service name with ID")
        if not self.service:
            raise ConsulError(500, "failed inserting service: failed inserting service: object missing primary index")
        if self.weights == Weights():  # The Go client cannot leave them out.
            self.weights = None
        service = self.to_service(node, self.service, 500)
        if error := find_meta_error(self.meta):
            subject = f"node {node} and serviceID {service.id}"
            raise ConsulError(500, f"failed inserting service: Invalid Service Meta for {subject}: {error}")
        return service


class RegisterBody(Body):
    """The body of /v1/catalog/register."""

    ignored_fields = ("Token",)  # Consul replaces it with the token of the request.
    unsupported_fields = (*TENANCY_FIELDS, "Locality", "PeerName")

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


class DeregisterBody(Body):
    """The body of /v1/catalog/deregister."""

    ignored_fields = ("Token", "Address")
    unsupported_fields = (*TENANCY_FIELDS, "PeerName")

    datacenter: str = ""
    node: Name = ""
    service_id: Name = ""
    check_id: CheckName = ""


def register(request: Request) -> HandlerResult:
    body = request.decode(RegisterBody)
    _validate_target(request, body)
    if not body.address and not body.skip_node_update:
        raise ConsulError(500, "Must provide address if SkipNodeUpdate is not set")
    check_node_id(body.id)
    limit_checks(body.checks)
    command = catalog.Register(
        Node(body.node, body.address, body.id, body.tagged_addresses, body.node_meta),
        None if body.service is None else body.service.to_row(body.node),
        tuple(check.to_check(body.node) for check in (*body.checks, body.check) if check is not None),
        body.skip_node_update,
    )
    request.audit_details = {"node": body.node, "service_id": command.service.id if command.service else ""}
    return request.write(command) if request.authorizer is ALLOW_ALL else _authorize_and_register(request, command)


async def _authorize_and_register(request: Request, command: catalog.Register) -> Response:
    """The permissions depend on the rows that the command replaces. The router has waited for a read index."""
    new = command.node
    old = rows.get_node(request.backend.store.table, new.name)
    is_same = old is not None and msgspec.structs.replace(old, create_index=0, modify_index=0) == new
    if old is None or not (is_same or command.skip_node_update):
        request.authorizer.require("node", new.name if old is None else old.name, "write")
    for former in rows.nodes_with_id(request.backend.store, new.id):
        # A rename deletes this node. An agent is never renamed, so its copy of an ID must not block the owner.
        if former != old and not (former.is_agent and rows.has_id(old, new.id)):
            request.authorizer.require("node", former.name, "write")
    await authorize_registration(request, command.service, command.checks)
    await request.submit(command)
    return request.respond(True)


def _validate_target(request: Request, body: RegisterBody | DeregisterBody) -> None:
    if body.datacenter not in ("", request.backend.settings.datacenter):
        raise ConsulError(500, "No path to datacenter")
    if not body.node:
        raise ConsulError(500, "Must provide node")


def check_node_id(node_id: str) -> None:
    if node_id and not UUID.fullmatch(node_id):
        reason = "uuid string is wrong length" if len(node_id) != _UUID_CHARS else "uuid is improperly formatted"
        raise ConsulError(500, f"Bad node ID: {reason}")


async def deregister(request: Request) -> Response:
    body = request.decode(DeregisterBody)
    _validate_target(request, body)
    request.audit_details = {"node": body.node, "service_id": body.service_id, "check_id": body.check_id}
    await request.sync()
    table = request.backend.store.table
    node = rows.get_node(table, body.node)
    if not request.authorizer.allows("node", body.node if node is None else node.name, "write"):
        if body.service_id and (service := rows.get_service(table, body.node, body.service_id)):
            request.authorizer.require("service", service.name, "write")
        elif not body.service_id and (check := rows.get_check(table, body.node, body.check_id)):
            authorize_check(request, check)
        else:
            raise PermissionDeniedError("node", body.node, "write")
    await request.submit(catalog.Deregister(body.node, body.service_id, body.check_id))
    return request.respond(True)


def datacenters(request: Request) -> Response:
    return request.respond([request.backend.settings.datacenter])


def nodes(request: Request) -> HandlerResult:
    datacenter = request.backend.settings.datacenter

    def items(listing: Listing) -> Iterator[Json | None]:
        for node in map(rows.decode_node, listing.data_under(rows.NODE_PREFIX)):
            is_listed = listing.acl.can_read("node", node.name) and listing.has_node_meta(node.name)
            yield node_json(node, datacenter) if is_listed else None

    return read_list(request, rows.NODES_INDEX_KEY, rows.NODE_PREFIX, items)


def services(request: Request) -> HandlerResult:
    """List the names of the services, each with the tags of all its instances."""
    datacenter = request.backend.settings.datacenter

    def build(listing: Listing) -> Steps[Any]:
        body, tags = listing.body, dict[bytes, set[bytes]]()
        keys = None if listing.has_conditions else catalog_index.distinct_services(listing.source)
        for service in map(rows.decode_service, listing.data_under(rows.SERVICE_PREFIX, keys)):
            is_listed = (
                listing.acl.can_read("service", service.name)
                and listing.has_node_meta(service.node)
                and (
                    keys is not None
                    or listing.is_selected(catalog_service_json(listing.node(service.node), service, datacenter))
                )
            )
            if is_listed:
                known = tags.setdefault(service.name.encode(), set())
                new = set(map(str.encode, service.tags)) - known
                body.charge(_TAG_BYTES * len(new) + sum(map(len, new)))
                known |= new
            yield ROW_WORK + len(service.tags) // 8
        body.begin(b"{")
        for name in (yield from sort_keys(tags, TURN_WORK)):
            body.begin(msgspec.json.encode(name.decode()) + b":[")
            for tag in (yield from sort_keys(tags.pop(name), TURN_WORK)):
                yield 1 + (body.add(tag.decode()) >> 9)
            body.end(b"]")
            yield 1
        body.end(b"}")
        return body.finish()

    return request.read(lambda state: find(request, state, rows.SERVICES_INDEX_KEY, rows.SERVICE_PREFIX, build))


def service(request: Request) -> HandlerResult:
    name, datacenter = require_tail(request, "service name"), request.backend.settings.datacenter

    def items(listing: Listing) -> Iterator[Json | None]:
        for link in listing.instance_links(name):
            each = rows.decode_service(rows.data_of(listing.source, rows.data_of(listing.source, link)))
            yield catalog_service_json(listing.node(each.node), each, datacenter) if listing.is_visible(each) else None

    return read_instances(request, rows.service_index_key(name), name, items)


def mesh_service(request: Request) -> HandlerResult:
    """List the instances of a service that belong to the service mesh. None can be registered."""
    name = require_tail(request, "service name")
    return read_instances(request, rows.service_index_key(name), name, lambda listing: ())


def node(request: Request) -> HandlerResult:
    return _read_node(request, as_map=True)


def node_services(request: Request) -> HandlerResult:
    return _read_node(request, as_map=False)


def _read_node(request: Request, *, as_map: bool) -> HandlerResult:
    name, datacenter = require_tail(request, "node name"), request.backend.settings.datacenter
    prefix = rows.make_key(rows.SERVICE_PREFIX, name)

    def build(listing: Listing) -> Steps[Any]:
        node, can_read = rows.get_node(listing.source, name), listing.acl.can_read
        if node is None or not can_read("node", node.name):
            return None if as_map else {"Node": None, "Services": None}
        items = (
            service_json(service) if can_read("service", service.name) else None
            for service in map(rows.decode_service, listing.data_under(prefix))
        )
        listing.body.begin(b'{"Node":%b,"Services":' % msgspec.json.encode(node_json(node, datacenter)))
        yield from listing.write(items, "ID" if as_map else "")
        listing.body.end(b"}")
        return listing.body.finish()

    return request.read(lambda state: find(request, state, rows.node_index_key(name), prefix, build))


def usage(request: Request) -> HandlerResult:
    index_keys = rows.NODES_INDEX_KEY, rows.SERVICES_INDEX_KEY

    def query(state: State) -> Scan:
        request.authorizer.require("operator", "", "read")
        index, instance_count = max(map(state.index_of, index_keys)), state.count(rows.SERVICE_PREFIX)
        server_count = state.count(rows.make_key(rows.SERVICES_BY_NAME, rows.CONSUL_SERVICE))
        counts = {
            "Nodes": state.count(rows.NODE_PREFIX),
            "ServiceInstances": instance_count,
            "BillableServiceInstances": instance_count - server_count,
            "ConnectServiceInstances": dict.fromkeys(_MESH_KINDS, 0),
        }

        def build(view: View) -> Steps[Found]:
            name_count, last_name = 0, b""
            for key, _, _ in view.scan(rows.SERVICES_BY_NAME):
                name = key.partition(b"\0")[0]
                name_count, last_name = name_count + (name != last_name), name
                yield 1
            by_datacenter = {request.backend.settings.datacenter: counts | {"Services": name_count}}
            return Found({"Usage": by_datacenter} | request.query_metadata(index), index)

        return Scan(index_keys, build, (rows.SERVICES_BY_NAME,))

    return request.read(query)


ROUTES: Final = (
    Route("GET", "/v1/operator/usage", usage),
    Route("PUT", "/v1/catalog/register", register),
    Route("PUT", "/v1/catalog/deregister", deregister),
    Route("GET", "/v1/catalog/datacenters", datacenters),
    Route("GET", "/v1/catalog/nodes", nodes),
    Route("GET", "/v1/catalog/services", services),
    Route("GET", "/v1/catalog/service/", service),
    Route("GET", "/v1/catalog/connect/", mesh_service),
    Route("GET", "/v1/catalog/node/", node),
    Route("GET", "/v1/catalog/node-services/", node_services),
)
