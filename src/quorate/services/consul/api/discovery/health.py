"""The endpoints under `/v1/health/`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from quorate.common.runtime.steps import Steps
from quorate.net.http1.messages import HandlerResult
from quorate.services.consul.api.blocking import Found, Scan
from quorate.services.consul.api.discovery.json_forms import Json, check_json, instance_json
from quorate.services.consul.api.discovery.listing import (
    NodeMetaFilter,
    Source,
    can_read_check,
    data_under,
    find,
    parse_bool,
    require_tail,
    to_list,
    visible_instances,
)
from quorate.services.consul.api.request import Request, Route
from quorate.services.consul.errors import ConsulError
from quorate.services.consul.store import catalog_rows as rows
from quorate.services.consul.store.catalog_rows import PASSING, EncodedInstance
from quorate.services.consul.store.state import State


def service(request: Request) -> HandlerResult:
    """List the instances of a service with their nodes and checks."""
    name, datacenter = require_tail(request, "service name"), request.backend.settings.datacenter
    only_passing = "passing" in request.query and parse_bool(request.query["passing"] or "true")
    if only_passing is None:
        raise ConsulError(400, "Invalid value for ?passing")

    def items(encoded: list[EncodedInstance]) -> Iterator[Json | None]:
        for instance in visible_instances(request, encoded):
            if instance is None or (only_passing and any(check.status != PASSING for check in instance.checks)):
                yield None
            else:
                yield instance_json(instance, datacenter)

    def query(state: State) -> Found | Scan:
        encoded = rows.encoded_instances(state.table, name)
        steps = to_list(request, items(encoded))
        return find(request, state, rows.health_index_key(name), lambda _: steps, (), len(encoded))

    return request.read(query)


def service_checks(request: Request) -> HandlerResult:
    """List the checks of a service's instances, without those of their nodes."""
    name, node_meta = require_tail(request, "service name"), NodeMetaFilter(request)

    def items(encoded: list[EncodedInstance]) -> Iterator[Json | None]:
        for instance in map(rows.decode_instance, encoded):
            is_selected = node_meta.matches(instance.node)
            for check in instance.checks:
                yield check_json(check) if is_selected and check.service_id and can_read_check(request, check) else None

    def query(state: State) -> Found | Scan:
        encoded = rows.encoded_instances(state.table, name)
        steps = to_list(request, items(encoded))
        return find(request, state, rows.health_index_key(name), lambda _: steps, (), len(encoded))

    return request.read(query)


def node_checks(request: Request) -> HandlerResult:
    name = require_tail(request, "node name")
    return _read_checks(request, rows.make_key(rows.CHECK_PREFIX, name), rows.node_checks_index_key(name), "any")


def checks_in_state(request: Request) -> HandlerResult:
    return _read_checks(request, rows.CHECK_PREFIX, rows.CHECKS_INDEX_KEY, require_tail(request, "check state"))


def _read_checks(request: Request, prefix: bytes, index_key: bytes, status: str) -> HandlerResult:
    node_meta = NodeMetaFilter(request)

    def items(source: Source) -> Iterator[Json | None]:
        for check in map(rows.decode_check, data_under(source, prefix)):
            is_selected = status in ("any", check.status) and node_meta.matches_name(source, check.node)
            yield check_json(check) if is_selected and can_read_check(request, check) else None

    def build(source: Source) -> Steps[Any]:
        return to_list(request, items(source))

    return request.read(lambda state: find(request, state, index_key, build, (prefix, *node_meta.prefixes)))


ROUTES: Final = (
    Route("GET", "/v1/health/service/", service),
    Route("GET", "/v1/health/checks/", service_checks),
    Route("GET", "/v1/health/node/", node_checks),
    Route("GET", "/v1/health/state/", checks_in_state),
)
