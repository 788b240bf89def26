"""Defines the Consul service for a node by pairing its store with its frontend."""

from __future__ import annotations

from functools import partial

from quorate.services.api import Service
from quorate.services.config import ServiceContext
from quorate.services.consul.config import ConsulConfig
from quorate.services.consul.frontend import ConsulFrontend
from quorate.services.consul.store.store import ConsulStore


def create_service(config: ConsulConfig, context: ServiceContext | None = None) -> Service:
    """Return the Consul service for one node."""
    return Service("consul", ConsulStore, partial(ConsulFrontend, settings=config, context=context or ServiceContext()))


def create_store() -> ConsulStore:
    return ConsulStore()
