"""The permissions that a change to a service instance or a check requires.

They depend on the rows that the change replaces. As in Consul, those are read before the command is proposed, so a read
index must come first.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from quorate.common.security.principal import AuthMethod
from quorate.services.consul.api.request import Request
from quorate.services.consul.authorizer import Resource
from quorate.services.consul.store import catalog_rows as rows
from quorate.services.consul.store.catalog_rows import AliasAccess, Check, Node, Service

NODE_MAINTENANCE_ID: Final = "_node_maintenance"
SERVICE_MAINTENANCE_PREFIX: Final = "_service_maintenance:"


def owner_of(row: Node | Service | Check) -> tuple[Resource, str]:
    """Return the resource and the name whose ACL rule covers a stored row."""
    if isinstance(row, Check):
        return ("service", row.service_name) if row.service_id else ("node", row.node)
    return "node" if isinstance(row, Node) else "service", row.name


def may_write(request: Request, row: Service | Check) -> bool:
    """Return whether the caller may change a stored instance or check."""
    return request.authorizer.allows(*owner_of(row), "write")


def authorize_check(request: Request, check: Check) -> None:
    """Require write access to the service of a stored check, or to its node if it has none."""
    request.authorizer.require(*owner_of(check), "write")


def with_alias_access(request: Request, check: Check, service: Service | None) -> Check:
    """Limit a new alias check to the health that the caller may read. `service` is registered together with it."""
    definition, authorizer = check.definition, request.authorizer
    if definition.alias_node:
        caller = request.principal
        access = AliasAccess(caller.name if caller.auth_method is AuthMethod.TOKEN else "")
    else:
        target = rows.get_service(request.backend.store.table, check.node, definition.alias_service)
        # A target that is registered later often has its ID as its name.
        names = {definition.alias_service, *(each.name for each in (target, service) if each is not None)}
        readable = tuple(name for name in sorted(names) if authorizer.allows("service", name, "read"))
        access = AliasAccess(
            services=None if authorizer.allows_prefix("service", "", "read") else readable,
            reads_node=authorizer.allows("node", check.node, "read"),
        )
    return replace(check, definition=replace(definition, alias_access=access))


async def authorize_registration(request: Request, service: Service | None, checks: Iterable[Check]) -> None:
    """Require write access to a new instance and new checks, and to those with the same IDs that they replace."""
    store, require = request.backend.store, request.authorizer.require
    if service is not None:
        require("service", service.name, "write")
        if old_service := rows.get_service(store.table, service.node, service.id):
            require("service", old_service.name, "write")
    for check in checks:
        await request.backend.pace(request.client)  # Each of the rows below may have a megabyte.
        table = store.table
        node = rows.get_node(table, check.node)
        node_name = check.node if node is None else node.name
        check_id = rows.fold_case(check.id)
        if check_id == NODE_MAINTENANCE_ID or check_id.startswith(SERVICE_MAINTENANCE_PREFIX):
            require("node", node_name, "write")  # While such a check exists, enabling maintenance does nothing.
        if old_check := rows.get_check(table, check.node, check.id):
            authorize_check(request, old_check)
        if service is not None and rows.fold_case(check.service_id) == rows.fold_case(service.id):
            continue
        if owner := rows.get_service(table, check.node, check.service_id):
            require("service", owner.name, "write")
        else:
            require("node", node_name, "write")
