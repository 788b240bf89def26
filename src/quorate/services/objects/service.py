"""Builds the `Service` definition through which a node hosts the objects service."""

from __future__ import annotations

from collections.abc import Callable

from quorate.objects.protocol.worker_api import Worker
from quorate.services.api import FrontendConfig, Group, Service
from quorate.services.objects.execution.quota import OpaqueKeyLimits
from quorate.services.objects.frontend import Listener, ObjectsFrontend
from quorate.services.objects.store.store import Store


def make_service(
    create_worker: Callable[[], Worker],
    create_listener: Callable[[ObjectsFrontend, FrontendConfig], Listener],
    key_limits: OpaqueKeyLimits | None = None,
) -> Service:
    """Return the objects service for one node.

    Args:
        create_worker: Creates the worker that runs user code.
        create_listener: Creates the listener that accepts client requests.
        key_limits: Limits on the cached results of opaque idempotency keys. `None` uses the defaults.
    """

    def create_frontend(store: Store, group: Group, config: FrontendConfig) -> ObjectsFrontend:
        return ObjectsFrontend(store, group, config, create_worker(), create_listener, key_limits or OpaqueKeyLimits())

    return Service("objects", Store, create_frontend)
