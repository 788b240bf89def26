"""The endpoints under `/v1/health/`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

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
from quorate.services.consul.api.discovery.response_cache import ResponseCache
from quorate.services.consul.api.request import Request, Route
from quorate.services.consul.errors import ConsulError
from quorate.services.consul.store import catalog_index
from quorate.services.consul.store import catalog_rows as rows
from quorate.services.consul.store.catalog_rows import PASSING

SMALL_INSTANCE_BYTES: Final = 16 << 10
"""An instance whose tags, node and checks are stored in at most this size is encoded in one step, and cached."""
_STEP_WORK: Final = 100
"""Several instances share a step, because each yield passes through six generators."""


def service(request: Request) -> HandlerResult:
    """List the instances of a service with their nodes and checks."""
    name, datacenter = require_tail(request, "service name"), request.backend.settings.datacenter
    only_passing = "passing" in request.query and parse_bool(request.query["passing"] or "true")
    if only_passing is None:
        raise ConsulError(400, "Invalid value for ?passing")
    cache, has_filter = request.backend.component(ResponseCache), bool(request.query.get("filter"))

    def write_instances(listing: Listing) -> Iterator[int]:
        source, admits_all, min_index, work = listing.source, listing.admits_all, listing.source.min_index, 0
        for key in listing.instance_links(name):
            if work > _STEP_WORK or not admits_all:  # `is_visible` may decode a large node.
                yield work
                work = 0
            index, service_key = source.get(key) or (0, b"")
            instance = None if has_filter else cache.get_instance(key, (index, min_index))
            if instance is not None:
                work += ROW_WORK + len(instance.json) // ENCODED_BYTES_PER_WORK
                if (admits_all or listing.is_visible(instance)) and (instance.is_passing or not only_passing):
                    listing.body.add_encoded(instance.json)
                continue
            service = rows.decode_service(data := rows.data_of(source, service_key))
            size_bytes = len(data)
            work += ROW_WORK + size_bytes // ENCODED_BYTES_PER_WORK
            if not (admits_all or listing.is_visible(service)):
                continue
            checks, is_passing = [], True
            for check_key in catalog_index.check_keys(source, service_key):
                check = rows.decode_check(data := rows.data_of(source, check_key))
                size_bytes += len(data)
                work += ROW_WORK + len(data) // ENCODED_BYTES_PER_WORK
                if work > 2 * _STEP_WORK:
                    yield work
                    work = 0
                is_passing &= check.status == PASSING
                if only_passing and not is_passing:
                    break  # Many instances may share many checks.
                checks.append(check_json(check))
                if check.service_id:  # Its copy of the tags takes ten times more memory than their encoding.
                    checks[-1]["ServiceTags"] = service.tags
            else:
                data = rows.data_of(source, catalog_index.node_key_of(service_key))
                node = node_json(rows.decode_node(data), datacenter)
                item = {"Node": node, "Service": service_json(service), "Checks": checks}
                if has_filter or size_bytes + len(data) > SMALL_INSTANCE_BYTES:
                    if listing.is_selected(item):
                        yield from listing.write_with_checks(item)
                    yield 2 * ROW_WORK
                else:
                    json = cache.put_instance(key, (index, min_index), service, is_passing, item)
                    work += listing.body.add_encoded(json) // ENCODED_BYTES_PER_WORK
        yield work

    return read_instances(request, rows.health_index_key(name), name, write_instances)


def service_checks(request: Request) -> HandlerResult:
    """List the checks of a service's instances, without those of their nodes."""
    name = require_tail(request, "service name")

    def items(listing: Listing) -> Iterator[Json | None]:
        source = listing.source
        for link in catalog_index.instance_links(source, name):
            for key in catalog_index.check_keys(source, rows.data_of(source, link), includes_node=False):
                check = rows.decode_check(rows.data_of(source, key))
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
        keys = None if status == "any" else catalog_index.find(listing.source, catalog_index.STATUS, status)
        for check in map(rows.decode_check, listing.data_under(prefix, keys)):
            is_listed = status in ("any", check.status) and listing.can_read_check(check)
            yield check_json(check) if is_listed and listing.has_node_meta(check.node) else None

    return read_list(request, index_key, prefix, items)


ROUTES: Final = (
    Route("GET", "/v1/health/service/", service),
    Route("GET", "/v1/health/checks/", service_checks),
    Route("GET", "/v1/health/node/", node_checks),
    Route("GET", "/v1/health/state/", checks_in_state),
)
