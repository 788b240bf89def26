"""The commands that change the Consul catalog, and the functions that apply them.

Each agent owns the registrations that it has received. Those of a server go straight into the log, marked as *managed*.
The catalog endpoints cannot change managed rows, because Consul's agent would undo such a change a minute later. Nor
can they change an agent's node, `consul` service or serfHealth check. A client agent keeps its managed rows in a store
of its own. Their copies in the cluster's catalog are ordinary rows, which that agent repairs.

A command validates everything before it changes the first row. A row that would stay the same is not written, so a
repeated registration or heartbeat uses no index and wakes no blocking query. The result of a command is a `Failure`, or
whether its target existed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from types import MappingProxyType
from typing import ClassVar, Final

from msgspec.structs import replace

from quorate.common.runtime.steps import Steps
from quorate.services.common.table import Table
from quorate.services.consul.store import catalog_rows as rows
from quorate.services.consul.store import sessions
from quorate.services.consul.store.catalog_rows import (
    CONSUL_SERVICE,
    CRITICAL,
    MAINTENANCE,
    PASSING,
    SERF_CHECK_ID,
    Check,
    Node,
    Service,
)
from quorate.services.consul.store.state import ROW_WORK, Command, Failure, Handlers, State, encode

MAX_COPIED_BYTES: Final = 4 << 20
"""Each check holds a copy of its service's name and tags. This limits the copies that one command writes."""
VERSION_MISMATCH: Final = 412
"""The status of a client agent's command that another one has overtaken. See `catalog_rows.client_agent_key`."""


class Register(Command, frozen=True, tag=30):
    """Creates or updates a node, and optionally a service and checks on it, for /v1/catalog/register.

    A known ID under another name renames the node. As in Consul, it loses its services, checks and sessions.
    """

    adds_data: ClassVar[bool] = True
    node: Node
    service: Service | None = None
    checks: tuple[Check, ...] = ()
    skip_node_update: bool = False


class Deregister(Command, frozen=True, tag=31):
    """Removes a service, else a check, else a whole node, for /v1/catalog/deregister."""

    node: str
    service_id: str = ""
    check_id: str = ""


class RegisterAgent(Command, frozen=True, tag=32):
    """Creates or updates a Quorate node's catalog node, its `consul` service and its serfHealth check."""

    node: Node
    service: Service | None = None
    is_alive: bool = True


class SetAgentHealth(Command, frozen=True, tag=33):
    """Sets an agent's serfHealth check to passing or critical."""

    node: str
    is_alive: bool


class RemoveAgent(Command, frozen=True, tag=34):
    """Removes an agent that has left the cluster, with its services, checks and sessions."""

    node: str


class AddService(Command, frozen=True, tag=35):
    """Creates or updates a managed service and its checks on an agent. Checks that exist keep their status."""

    adds_data: ClassVar[bool] = True
    service: Service
    checks: tuple[Check, ...] = ()
    replace_checks: bool = False
    """Whether to remove the instance's other checks."""


class AddCheck(Command, frozen=True, tag=36):
    """Creates or updates a managed check on an agent. A check that exists keeps its status."""

    adds_data: ClassVar[bool] = True
    check: Check


class RemoveService(Command, frozen=True, tag=37):
    """Removes a managed service and its checks."""

    node: str
    service_id: str


class RemoveCheck(Command, frozen=True, tag=38):
    """Removes a managed check."""

    node: str
    check_id: str


class UpdateCheck(Command, frozen=True, tag=39):
    """Sets the status and output of a managed check."""

    node: str
    check_id: str
    status: str
    output: str = ""
    if_modify_index: int = 0
    """If this is not zero, the command does nothing unless the check still has this `modify_index`."""


class RemoveCriticalService(Command, frozen=True, tag=40):
    """Removes the service of a check, unless the check's status has changed since `status_index`."""

    node: str
    check_id: str
    status_index: int


class RegisterClientAgent(Command, frozen=True, tag=41):
    """Creates or updates a client agent's node, and marks it as alive. A failed agent with the same name is replaced.

    This and the next two commands fail unless the agent has `version`, and their result is its new version.
    """

    node: Node
    version: int


class UpdateClientAgent(Command, frozen=True, tag=42):
    """Writes a service and checks on a client agent's node, and then removes others."""

    node: str
    version: int
    service: Service | None = None
    checks: tuple[Check, ...] = ()
    removed_service_ids: tuple[str, ...] = ()
    removed_check_ids: tuple[str, ...] = ()


class RemoveClientAgent(Command, frozen=True, tag=43):
    """Removes a client agent, with its services, checks and sessions."""

    node: str
    version: int


# --- the catalog endpoints -----------------------------------------------------------------------


def register(state: State, command: Register, *, is_from_agent: bool = False) -> Steps[bool | Failure]:
    table, name, service = state.table, command.node.name, command.service
    if service is not None and _is_protected_service(table, name, service.id):
        return _owned_by_agent(f'service "{service.id}"', name)
    for check in command.checks:
        if _is_protected_check(table, name, check.id):
            return _owned_by_agent(f'check "{check.id}"', name)
        if check.service_id and (service is None or rows.fold_case(service.id) != rows.fold_case(check.service_id)):
            if rows.get_service(table, name, check.service_id) is None:
                return Failure(500, f'failed inserting check: Missing service registration on node "{name}"')
            if _is_protected_service(table, name, check.service_id):
                return _owned_by_agent(f'service "{check.service_id}"', name)
        yield ROW_WORK
    if failure := _check_copied_bytes(state, name, service, [check.service_id for check in command.checks]):
        return failure
    node = rows.get_node(table, name)
    if node is None or not command.skip_node_update:
        node_id = command.node.id
        former = node if rows.has_id(node, node_id) else next(iter(rows.nodes_with_id(state, node_id)), None)
        if failure := _check_node_id(table, command.node, node, former):
            return failure
        if node is None or not node.is_agent:
            create_index = 0
            if former is not None and former != node:
                create_index = former.create_index
                yield from _delete_node(state, former.name)
            node = yield from _put_node(state, replace(command.node, is_agent=False), create_index)
    if service is not None:
        if node.is_client and not is_from_agent and (old := rows.get_service(table, name, service.id)):
            # Only the agent decides whether tags may be overridden, and clients often omit the field.
            service = replace(service, enable_tag_override=old.enable_tag_override)
        yield from _put_service(state, replace(service, node=node.name, is_managed=False))
    yield from _put_checks(state, (replace(check, node=node.name, is_managed=False) for check in command.checks))
    return True


def deregister(state: State, command: Deregister) -> Steps[bool | Failure]:
    table, name = state.table, command.node
    if command.service_id:
        if _is_protected_service(table, name, command.service_id):
            return _owned_by_agent(f'service "{command.service_id}"', name)
        return (yield from _delete_service(state, rows.get_service(table, name, command.service_id)))
    if command.check_id:
        if _is_protected_check(table, name, command.check_id):
            return _owned_by_agent(f'check "{command.check_id}"', name)
        return (yield from _delete_check(state, rows.get_check(table, name, command.check_id)))
    if _is_server(table, name) and rows.is_alive(table, name):
        return Failure(400, f'Node "{name}" is a member of the cluster; it leaves the catalog when it is removed')
    return (yield from _delete_node(state, name))


def _check_node_id(table: Table, new: Node, namesake: Node | None, former: Node | None) -> Failure | None:
    """Refuse to rename an agent, or to take the name of a healthy node. `former` is the node that has the new ID."""
    if not new.id or rows.has_id(namesake, new.id):
        return None
    if former is not None and former.is_agent:
        return _owned_by_agent(f'node ID "{new.id}"', former.name)
    if namesake is None or (former is None and not namesake.id):
        return None
    health = rows.get_check(table, namesake.name, SERF_CHECK_ID)
    if health is None or health.status == CRITICAL:
        return None
    address = "" if former is None else f" ({new.address})"
    return Failure(
        500,
        f'failed inserting node: Error while renaming Node ID: "{new.id}"{address}: Node name {new.name} is reserved '
        f"by node {namesake.id} with name {namesake.name} ({namesake.address})",
    )


def _check_copied_bytes(state: State, node: str, service: Service | None, service_ids: list[str]) -> Failure | None:
    """Refuse to write `service` and one check for each of `service_ids`, if that would multiply large tags."""
    check_counts: dict[bytes, int] = {}
    for key in [rows.service_key(node, service_id) for service_id in service_ids if service_id]:
        check_counts[key] = check_counts.get(key, 0) + 1
    size_bytes = 0
    if service is not None:
        old_count = state.count(rows.make_key(rows.CHECKS_BY_SERVICE, node, service.id))
        new_count = check_counts.pop(rows.service_key(node, service.id), 0)
        size_bytes = (old_count + new_count) * len(encode((service.name, service.tags)))
    for key, count in check_counts.items():
        size_bytes += count * len(rows.data_of(state.table, key))
    if size_bytes > MAX_COPIED_BYTES:
        return Failure(
            413, f"The service is too large: its tags, repeated in each check, exceed {MAX_COPIED_BYTES} bytes"
        )
    return None


def _is_agent(table: Table, name: str) -> bool:
    node = rows.get_node(table, name)
    return node is not None and node.is_agent


def _is_server(table: Table, name: str) -> bool:
    return _is_agent(table, name) and table.get(rows.client_agent_key(name)) is None


def _is_protected_service(table: Table, node: str, service_id: str) -> bool:
    service = rows.get_service(table, node, service_id)
    return service is not None and (service.is_managed or (service.id == CONSUL_SERVICE and _is_server(table, node)))


def _is_protected_check(table: Table, node: str, check_id: str) -> bool:
    check = rows.get_check(table, node, check_id)
    return check is not None and (check.is_managed or (check.id == SERF_CHECK_ID and _is_agent(table, node)))


def _owned_by_agent(subject: str, node: str) -> Failure:
    return Failure(400, f'The {subject} belongs to the agent "{node}"; change it through /v1/agent')


# --- agents --------------------------------------------------------------------------------------


def register_agent(state: State, command: RegisterAgent) -> Steps[bool | Failure]:
    if state.get(rows.client_agent_key(command.node.name)) is not None:  # A server takes its name from a client agent.
        yield from _delete_node(state, command.node.name)
    node = yield from _put_node(state, replace(command.node, is_agent=True))
    if command.service is not None:
        yield from _put_service(state, replace(command.service, node=node.name, is_managed=False))
    return (yield from set_agent_health(state, SetAgentHealth(node.name, command.is_alive)))


def set_agent_health(state: State, command: SetAgentHealth) -> Steps[bool | Failure]:
    node = rows.get_node(state.table, command.node)
    if node is None or not node.is_agent:
        return False
    status = PASSING if command.is_alive else CRITICAL
    output = "Agent alive and reachable" if command.is_alive else "Agent not live or unreachable"
    yield from _put_checks(state, [Check(node.name, SERF_CHECK_ID, "Serf Health Status", status, output)])
    if node.is_client:
        _raise_version(state, node.name)
    return True


def remove_agent(state: State, command: RemoveAgent) -> Steps[bool | Failure]:
    return _is_server(state.table, command.node) and (yield from _delete_node(state, command.node))


def add_service(state: State, command: AddService) -> Steps[bool | Failure]:
    service = command.service
    node = rows.get_node(state.table, service.node)
    if node is None or not node.is_agent:
        return _unknown_agent(service.node)
    if failure := check_reserved_ids(service.id, command.checks):
        return failure
    if failure := _check_copied_bytes(state, node.name, service, [service.id] * len(command.checks)):
        return failure
    yield from _put_service(state, replace(service, node=node.name, is_managed=True))
    checks = (replace(check, node=node.name, service_id=service.id) for check in command.checks)
    yield from _put_checks(state, (_as_managed(state, check) for check in checks))
    if command.replace_checks:
        kept_ids = {rows.fold_case(check.id) for check in command.checks}
        for check in rows.scan_checks(state, node.name, service.id):
            if rows.fold_case(check.id) not in kept_ids and check.type != MAINTENANCE:
                yield from _delete_check(state, check)
            yield ROW_WORK
    return True


def add_check(state: State, command: AddCheck) -> Steps[bool | Failure]:
    check = command.check
    node = rows.get_node(state.table, check.node)
    if node is None or not node.is_agent:
        return _unknown_agent(check.node)
    if check.service_id:
        service = rows.get_service(state.table, node.name, check.service_id)
        if service is None or not service.is_managed:
            return Failure(404, f'ServiceID "{check.service_id}" does not exist')
    if failure := check_reserved_ids("", (check,)):
        return failure
    yield from _put_checks(state, [_as_managed(state, replace(check, node=node.name))])
    return True


def remove_service(state: State, command: RemoveService) -> Steps[bool | Failure]:
    service = rows.get_service(state.table, command.node, command.service_id)
    return service is not None and service.is_managed and (yield from _delete_service(state, service))


def remove_check(state: State, command: RemoveCheck) -> Steps[bool | Failure]:
    check = rows.get_check(state.table, command.node, command.check_id)
    return check is not None and check.is_managed and (yield from _delete_check(state, check))


def update_check(state: State, command: UpdateCheck) -> Steps[bool | Failure]:
    check = rows.get_check(state.table, command.node, command.check_id)
    if check is None or not check.is_managed or command.if_modify_index not in (0, check.modify_index):
        return False
    yield from _put_checks(state, [replace(check, status=command.status, output=command.output)])
    return True


def remove_critical_service(state: State, command: RemoveCriticalService) -> Steps[bool | Failure]:
    check = rows.get_check(state.table, command.node, command.check_id)
    if check is None or check.status != CRITICAL or check.status_index != command.status_index:
        return False
    return (yield from remove_service(state, RemoveService(check.node, check.service_id)))


def _unknown_agent(node: str) -> Failure:
    return Failure(500, f'The agent "{node}" is not in the catalog yet; retry')


def check_reserved_ids(service_id: str, checks: tuple[Check, ...]) -> Failure | None:
    if rows.fold_case(service_id) == CONSUL_SERVICE:
        return Failure(400, f'The service ID "{CONSUL_SERVICE}" is reserved for the servers; choose another ID')
    if any(rows.fold_case(check.id) == rows.fold_case(SERF_CHECK_ID) for check in checks):
        return Failure(400, f'The check ID "{SERF_CHECK_ID}" is reserved for the servers; choose another ID')
    return None


def _as_managed(state: State, check: Check) -> Check:
    old = rows.get_check(state.table, check.node, check.id)
    if old is not None and old.is_managed:
        check = replace(check, status=old.status, output=old.output)
    return replace(check, is_managed=True)


# --- client agents -------------------------------------------------------------------------------


def register_client_agent(state: State, command: RegisterClientAgent) -> Steps[int | Failure]:
    node = replace(command.node, is_agent=True, is_client=True)
    if client_agent_version(state, node.name) != command.version:
        return _version_mismatch()
    old = rows.get_node(state.table, node.name)
    if old is not None and (old.is_client, old.id, old.address) != (True, node.id, node.address):
        if _is_server(state.table, old.name) or (old.is_client and rows.is_alive(state.table, old.name)):
            holder = f"node {old.id} with name {old.name} ({old.address})"
            return Failure(409, f"Node name {node.name} is reserved by {holder}; give each host its own node_name")
        yield from _delete_node(state, old.name)
    yield from _put_node(state, node)
    yield from set_agent_health(state, SetAgentHealth(node.name, is_alive=True))
    return state.next_index


def update_client_agent(state: State, command: UpdateClientAgent) -> Steps[int | Failure]:
    name = command.node
    if not _has_version(state, name, command.version):
        return _version_mismatch()
    if failure := check_reserved_ids(command.service.id if command.service else "", command.checks):
        return failure
    registration = Register(Node(name), command.service, command.checks, skip_node_update=True)
    if isinstance(result := (yield from register(state, registration, is_from_agent=True)), Failure):
        return Failure(409, result.message)  # The agent takes status 500 for an outage.
    for service_id in command.removed_service_ids:
        yield from _delete_service(state, rows.get_service(state.table, name, service_id))
        yield ROW_WORK
    for check_id in command.removed_check_ids:
        if not _is_protected_check(state.table, name, check_id):
            yield from _delete_check(state, rows.get_check(state.table, name, check_id))
        yield ROW_WORK
    return _raise_version(state, name)


def remove_client_agent(state: State, command: RemoveClientAgent) -> Steps[int | Failure]:
    if not _has_version(state, command.node, command.version):
        return _version_mismatch()
    yield from _delete_node(state, command.node)
    return 0


def client_agent_version(state: State, node: str) -> int:
    """Return an agent's version. That of an unknown agent rises too, so a delayed registration cannot undo a leave."""
    return state.index_of(rows.client_agent_key(node)) or state.index_of(rows.agent_removal_key(node))


def _has_version(state: State, node: str, version: int) -> bool:
    return 0 < version == state.index_of(rows.client_agent_key(node))


def _raise_version(state: State, node: str) -> int:
    state.put(rows.client_agent_key(node), rows.node_key(node))
    return state.next_index


def _version_mismatch() -> Failure:
    return Failure(VERSION_MISMATCH, "The agent's node has changed in the meantime; retry")


# --- rows ----------------------------------------------------------------------------------------


def _put_node(state: State, node: Node, create_index: int = 0) -> Steps[Node]:
    """Store a node unless it is unchanged, and return the stored row. A renamed node brings its `create_index`."""
    old = rows.get_node(state.table, node.name)
    if old is not None:
        # The first spelling of the name stays, because the node's services and checks repeat it.
        node = replace(node, name=old.name, create_index=old.create_index, modify_index=old.modify_index)
        if node == old:
            return old
        _unlink(state, rows.node_links(old))
    index = state.next_index
    node = replace(node, create_index=create_index or (index if old is None else old.create_index), modify_index=index)
    key = rows.node_key(node.name)
    state.put(key, encode(node))
    for link in rows.node_links(node):
        state.put(link, key, is_link=True)
    _touch(state, rows.NODES_INDEX_KEY, rows.node_index_key(node.name))
    if old is None:
        _touch(state, rows.node_checks_index_key(node.name))
    else:  # These listings can be filtered by the node's fields.
        _touch(state, rows.SERVICES_INDEX_KEY, rows.CHECKS_INDEX_KEY)
    yield from _touch_services(state, node.name, rows.service_index_key, rows.health_index_key)
    return node


def _delete_node(state: State, name: str) -> Steps[bool]:
    node = rows.get_node(state.table, name)
    if node is None:
        return False
    for _, _, data in state.scan(rows.make_key(rows.SERVICE_PREFIX, name)):
        yield from _delete_service(state, rows.decode_service(data))
    for check in rows.scan_checks(state, name, ""):
        yield from _delete_check(state, check)
    yield from sessions.invalidate_node(state, name)
    state.delete(rows.node_key(name))
    _unlink(state, rows.node_links(node))
    _touch(state, rows.NODES_INDEX_KEY)
    if node.is_client:
        _touch(state, rows.agent_removal_key(name))
    _delete_index_rows(state, rows.node_index_key(name), rows.node_checks_index_key(name))
    return True


def _put_service(state: State, service: Service) -> Steps[None]:
    old = rows.get_service(state.table, service.node, service.id)
    if old is not None:
        if replace(service, create_index=old.create_index, modify_index=old.modify_index) == old:
            return
        _unlink(state, rows.service_links(old))
    index = state.next_index
    service = replace(service, create_index=index if old is None else old.create_index, modify_index=index)
    key = rows.service_key(service.node, service.id)
    state.put(key, encode(service))
    for link in rows.service_links(service):
        state.put(link, key, is_link=True)
    _on_service_changed(state, service)
    if old is not None:
        if rows.fold_case(old.name) != rows.fold_case(service.name):
            _on_service_changed(state, old)
        # This copies the new name and tags.
        yield from _put_checks(state, rows.scan_checks(state, service.node, service.id))


def _delete_service(state: State, service: Service | None) -> Steps[bool]:
    if service is None:
        return False
    for check in rows.scan_checks(state, service.node, service.id):
        yield from _delete_check(state, check)
    state.delete(rows.service_key(service.node, service.id))
    _unlink(state, rows.service_links(service))
    _on_service_changed(state, service)
    yield 8 * ROW_WORK
    return True


def _unlink(state: State, links: list[bytes]) -> None:
    for link in links:
        state.delete(link)


def _on_service_changed(state: State, service: Service) -> None:
    _touch(state, rows.SERVICES_INDEX_KEY, rows.node_index_key(service.node))
    index_keys = rows.service_index_key(service.name), rows.health_index_key(service.name)
    if state.keys(rows.make_key(rows.SERVICES_BY_NAME, service.name), 1):
        _touch(state, *index_keys)
    else:
        _delete_index_rows(state, *index_keys)


def _put_checks(state: State, checks: Iterable[Check]) -> Steps[None]:
    """Store checks of one node. However many of them count against the whole node, its services are visited once."""
    changed_node = ""
    for check in checks:
        if (yield from _put_check(state, check)):
            changed_node = check.node
    if changed_node:
        yield from _touch_services(state, changed_node, rows.health_index_key)


def _put_check(state: State, check: Check) -> Steps[bool]:
    """Store a check unless it is unchanged, and return whether that changed the node's own checks.

    Its node and its service must exist.
    """
    service = rows.get_service(state.table, check.node, check.service_id) if check.service_id else None
    if service is not None:
        check = replace(check, service_id=service.id, service_name=service.name, service_tags=service.tags)
    index = state.next_index
    old = rows.get_check(state.table, check.node, check.id)
    if old is None:
        check = replace(check, create_index=index, status_index=index)
    else:
        status_index = old.status_index if old.status == check.status else index
        check = replace(check, create_index=old.create_index, modify_index=old.modify_index, status_index=status_index)
        if check == old:
            yield ROW_WORK
            return False
    key = rows.check_key(check.node, check.id)
    state.put(key, encode(replace(check, modify_index=index)))
    links, old_links = rows.check_links(check), [] if old is None else rows.check_links(old)
    if links != old_links:
        _unlink(state, old_links)
        for link in links:
            state.put(link, key, is_link=True)
        if old is not None:
            yield from _on_check_changed(state, old)
    yield from _on_check_changed(state, check)
    if check.status == CRITICAL:
        yield from sessions.invalidate_check(state, check.node, check.id)
    return not check.service_id or (old is not None and not old.service_id)


def _delete_check(state: State, check: Check | None) -> Steps[bool]:
    if check is None:
        return False
    state.delete(rows.check_key(check.node, check.id))
    _unlink(state, rows.check_links(check))
    yield from _on_check_changed(state, check)
    if not check.service_id:
        yield from _touch_services(state, check.node, rows.health_index_key)
    yield from sessions.invalidate_check(state, check.node, check.id)
    return True


def _on_check_changed(state: State, check: Check) -> Steps[None]:
    _touch(state, rows.CHECKS_INDEX_KEY, rows.node_checks_index_key(check.node))
    if check.service_id:
        _touch(state, rows.health_index_key(check.service_name))
        _touch_instance(state, rows.instance_key(check.service_name, check.node, check.service_id))
    yield 4 * ROW_WORK


def _touch_services(state: State, node: str, *index_keys: Callable[[str], bytes]) -> Steps[None]:
    """Record a change that concerns every service on a node."""
    for _, _, data in state.scan(rows.make_key(rows.SERVICE_PREFIX, node)):
        service = rows.decode_service(data)
        for index_key in index_keys:
            state.put(index_key(service.name))
        _touch_instance(state, rows.instance_key(service.name, node, service.id))
        yield 3 * ROW_WORK


def _touch_instance(state: State, key: bytes) -> None:
    """Record a change to an instance's node or checks. See `catalog_rows.instance_key`."""
    if (link := state.get(key)) is not None and link[0] != state.next_index:
        state.put(key, link[1], is_link=True)


def _touch(state: State, *index_keys: bytes) -> None:
    """Record that the results of these index rows have changed."""
    for key in index_keys:
        state.put(key)


def _delete_index_rows(state: State, *index_keys: bytes) -> None:
    for key in index_keys:
        state.delete(key)
    _touch(state, rows.DELETION_INDEX_KEY)


HANDLERS: Final[Handlers] = MappingProxyType(
    {
        Register: register,
        Deregister: deregister,
        RegisterAgent: register_agent,
        SetAgentHealth: set_agent_health,
        RemoveAgent: remove_agent,
        AddService: add_service,
        AddCheck: add_check,
        RemoveService: remove_service,
        RemoveCheck: remove_check,
        UpdateCheck: update_check,
        RemoveCriticalService: remove_critical_service,
        RegisterClientAgent: register_client_agent,
        UpdateClientAgent: update_client_agent,
        RemoveClientAgent: remove_client_agent,
    }
)
