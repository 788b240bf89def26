"""The objects service, as a node knows it."""

from __future__ import annotations

from collections.abc import Callable

from quorate.objects.protocol.worker_api import Worker
from quorate.services.api import DoorConfig, Group, Service
from quorate.services.objects.execution.quota import OpaqueKeyLimits
from quorate.services.objects.frontend import Front, ObjectsDoor
from quorate.services.objects.store.store import Store


def make_service(
    create_worker: Callable[[], Worker],
    create_front: Callable[[ObjectsDoor, DoorConfig], Front],
    key_limits: OpaqueKeyLimits | None = None,
) -> Service:
    """One of these for each node.  `create_worker`: who runs the user's code; `create_front`: the clients' listener."""

    def create_door(store: Store, group: Group, config: DoorConfig) -> ObjectsDoor:
        return ObjectsDoor(store, group, config, create_worker(), create_front, key_limits or OpaqueKeyLimits())

    return Service("objects", Store, create_door)
