"""The commands that change the Consul catalog."""

from __future__ import annotations

import msgspec

from quorate.services.consul.store.catalog_rows import Check, Node, Service


class Register(msgspec.Struct, frozen=True, array_like=True, tag=30):
    """Creates or updates a node, and optionally a service and checks on it, for /v1/catalog/register."""

    node: Node
    service: Service | None = None
    checks: tuple[Check, ...] = ()
    skip_node_update: bool = False


class Deregister(msgspec.Struct, frozen=True, array_like=True, tag=31):
    """Removes a service, else a check, else a whole node, for /v1/catalog/deregister."""

    node: str
    service_id: str = ""
    check_id: str = ""


class RegisterAgent(msgspec.Struct, frozen=True, array_like=True, tag=32):
    """Creates or updates a Quorate node's catalog node, its `consul` service and its serfHealth check."""

    node: Node
    service: Service | None = None
    is_alive: bool = True


class SetAgentHealth(msgspec.Struct, frozen=True, array_like=True, tag=33):
    """Sets an agent's serfHealth check to passing or critical."""

    node: str
    is_alive: bool


class RemoveAgent(msgspec.Struct, frozen=True, array_like=True, tag=34):
    """Removes an agent that has left the cluster, with its services, checks and sessions."""

    node: str


class AddService(msgspec.Struct, frozen=True, array_like=True, tag=35):
    """Creates or updates a managed service and its checks on an agent. Checks that exist keep their status."""

    service: Service
    checks: tuple[Check, ...] = ()
    replace_checks: bool = False
    """Whether to remove the instance's other checks."""


class AddCheck(msgspec.Struct, frozen=True, array_like=True, tag=36):
    """Creates or updates a managed check on an agent. A check that exists keeps its status."""

    check: Check


class RemoveService(msgspec.Struct, frozen=True, array_like=True, tag=37):
    """Removes a managed service and its checks."""

    node: str
    service_id: str


class RemoveCheck(msgspec.Struct, frozen=True, array_like=True, tag=38):
    """Removes a managed check."""

    node: str
    check_id: str


class UpdateCheck(msgspec.Struct, frozen=True, array_like=True, tag=39):
    """Sets the status and output of a managed check."""

    node: str
    check_id: str
    status: str
    output: str = ""
    if_modify_index: int = 0
    """If this is not zero, the command does nothing unless the check still has this `modify_index`."""


class RemoveCriticalService(msgspec.Struct, frozen=True, array_like=True, tag=40):
    """Removes the service of a check, unless the check's status has changed since `status_index`."""

    node: str
    check_id: str
    status_index: int
