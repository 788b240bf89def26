"""The endpoints under `/v1/health/`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from quorate.common.runtime.steps import Steps
from quorate.net.http1.messages import HandlerResult
from quorate.services.consul.api.discovery.json_forms import Json, check_json, node_json, service_json
from quorate.services.consul.api.discovery.listing import (
    ENCODED_BYTES_PER_WORK,
    ROW_WORK,
    Listing,
    parse_bool,
    read_instances,
    read_list,
    require_tail,
)
from quorate.services.consul.api.discovery.response_cache import EncodedInstance, ResponseCache
from quorate.services.consul.api.request import Request, Route
from quorate.services.consul.errors import ConsulError
from quorate.services.consul.store import catalog_rows as rows
from quorate.services.consul.store.catalog_rows import PASSING, Service

SMALL_INSTANCE_BYTES: Final = 16 << 10
"""An instance whose tags, node and checks are stored in at most this size is encoded in one step, and cached."""


def service(request: Request) -> HandlerResult:
    """List the instances of a service with their nodes and checks."""
    name, datacenter = require_tail(request, "service name"), request.backend.settings.datacenter
    only_passing = "passing" in request.query and parse_bool(request.query["passing"] or "true")
    if only_passing is None:
        raise ConsulError(400, "Invalid value for ?passing")
    cache, has_filter = request.backend.component(ResponseCache), bool(request.query.get("filter"))

    def write_instances(listing: Listing) -> Steps[None]:
        source = listing.source
        for key, index, service_key in source.scan(rows.make_key(rows.SERVICES_BY_NAME, name)):
            indexes = index, source.min_index
            instance = None if has_filter else cache.get_instance(key, indexes)
            service = rows.decode_service(rows.data_of(source, service_key)) if instance is None else instance.summary
            if not listing.is_visible(service):
                yield ROW_WORK if instance is None else ROW_WORK + len(instance.json) // ENCODED_BYTES_PER_WORK
                continue
            if instance is None:
                found = yield from _read_instance(listing, service, datacenter, only_passing)
                if found is None:
                    yield 3 * ROW_WORK
                    continue
                item, is_passing, is_small = found
                if has_filter or not is_small:
                    if listing.is_selected(item):
                        yield from listing.write_with_checks(item)
                    yield ROW_WORK
                    continue
                instance = EncodedInstance.create(indexes, service, is_passing, item)
                cache.put_instance(key, instance)
            if instance.is_passing or not only_passing:
                listing.body.add_encoded(instance.json)
            yield ROW_WORK + len(instance.json) // ENCODED_BYTES_PER_WORK

    return read_instances(request, rows.health_index_key(name), name, write_instances)


def _read_instance(
    listing: Listing, service: Service, datacenter: str, only_passing: bool
) -> Steps[tuple[Json, bool, bool] | None]:
    """Return an instance with its node and checks, whether all of these pass, and whether it is small.

    With `only_passing`, return None at the first check that fails, because many instances may share many checks.
    """
    stored = rows.scan_health(listing.source, service)
    node_data = next(stored)
    checks: list[Json] = []
    size_bytes, is_passing = len(node_data) + sum(map(len, service.tags)) + len(service.tags), True
    for data in stored:
        check = rows.decode_check(data)
        if only_passing and check.status != PASSING:
            return None
        checks.append(check_json(check))
        if check.service_id:  # Its copy of the tags takes ten times more memory than their encoding.
            checks[-1]["ServiceTags"] = service.tags
        is_passing &= check.status == PASSING
        size_bytes += len(data)
        yield 2 * ROW_WORK
    node = node_json(rows.decode_node(node_data), datacenter)
    item = {"Node": node, "Service": service_json(service), "Checks": checks}
    return item, is_passing, size_bytes <= SMALL_INSTANCE_BYTES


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
