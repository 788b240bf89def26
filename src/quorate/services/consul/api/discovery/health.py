"""The endpoints under `/v1/health/`."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import Final

from quorate.net.http1.messages import HandlerResult
from quorate.services.consul.api.discovery.json_forms import Json, check_json, node_json, service_json
from quorate.services.consul.api.discovery.listing import (
    Listing,
    parse_bool,
    read_instances,
    read_list,
    require_tail,
)
from quorate.services.consul.api.request import Request, Route
from quorate.services.consul.errors import ConsulError
from quorate.services.consul.store import catalog_rows as rows
from quorate.services.consul.store.catalog_rows import PASSING


def service(request: Request) -> HandlerResult:
    """List the instances of a service with their nodes and checks."""
    name, datacenter = require_tail(request, "service name"), request.backend.settings.datacenter
    only_passing = "passing" in request.query and parse_bool(request.query["passing"] or "true")
    if only_passing is None:
        raise ConsulError(400, "Invalid value for ?passing")

    def items(listing: Listing) -> Iterator[Json | int | None]:
        for service in listing.visible_services(name):
            yield None
            if service is None:
                continue
            checks = []
            for check in chain(*(yield from listing.checks(service))):
                if only_passing and check.status != PASSING:
                    break
                checks.append(check_json(check))
                yield None
            else:
                node = node_json(listing.node(service.node), datacenter)
                yield {"Node": node, "Service": service_json(service), "Checks": checks}

    return read_instances(request, rows.health_index_key(name), name, items)


def service_checks(request: Request) -> HandlerResult:
    """List the checks of a service's instances, without those of their nodes."""
    name = require_tail(request, "service name")

    def items(listing: Listing) -> Iterator[Json | None]:
        for service in rows.scan_services(listing.source, name):
            for check in rows.scan_checks(listing.source, service.node, service.id):
                yield check_json(check) if listing.can_read_check(check) and listing.has_node_meta(check.node) else None
            yield None

    return read_instances(request, rows.health_index_key(name), name, items)


def node_checks(request: Request) -> HandlerResult:
    name = require_tail(request, "node name")
    return _read_checks(request, rows.make_key(rows.CHECK_PREFIX, name), rows.node_checks_index_key(name), "any")


def checks_in_state(request: Request) -> HandlerResult:
    return _read_checks(request, rows.CHECK_PREFIX, rows.CHECKS_INDEX_KEY, require_tail(request, "check state"))


def _read_checks(request: Request, prefix: bytes, index_key: bytes, status: str) -> HandlerResult:
    def items(listing: Listing) -> Iterator[Json | None]:
        for check in map(rows.decode_check, listing.data_under(prefix)):
            is_listed = status in ("any", check.status) and listing.can_read_check(check)
            yield check_json(check) if is_listed and listing.has_node_meta(check.node) else None

    return read_list(request, index_key, prefix, items)


ROUTES: Final = (
    Route("GET", "/v1/health/service/", service),
    Route("GET", "/v1/health/checks/", service_checks),
    Route("GET", "/v1/health/node/", node_checks),
    Route("GET", "/v1/health/state/", checks_in_state),
)
