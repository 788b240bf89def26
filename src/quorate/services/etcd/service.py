"""Builds the `Service` through which a node creates the etcd store and frontend."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

from quorate.services.api import FrontendConfig, Group, Service
from quorate.services.config import ServiceContext
from quorate.services.etcd.auth.tokens import SimpleTokens, TokenProvider
from quorate.services.etcd.common.config import EtcdConfig
from quorate.services.etcd.frontend import EtcdFrontend
from quorate.services.etcd.store.store import EtcdStore

TokenProviderFactory: TypeAlias = Callable[[EtcdStore, Group], TokenProvider]


def create_service(options: EtcdConfig, context: ServiceContext | None = None) -> Service:
    """Return the etcd service for one node.

    Args:
        options: The etcd settings, which should be the same on all nodes of a cluster.
        context: Unused.

    Raises:
        OSError: `options.auth_token` is invalid, or its key files cannot be read.
    """
    make_token_provider = _token_provider_factory(options)

    def create_frontend(store: EtcdStore, group: Group, config: FrontendConfig) -> EtcdFrontend:
        return EtcdFrontend(store, group, config, options, make_token_provider(store, group))

    return Service("etcd", EtcdStore, create_frontend)


def create_store() -> EtcdStore:
    return EtcdStore()


def _token_provider_factory(options: EtcdConfig) -> TokenProviderFactory:
    if options.auth_token == "simple":
        return lambda store, _: SimpleTokens(store.auth_store, options.auth_token_ttl_s * 1_000)
    # Imported here so that the JWT dependencies are only required when JWT tokens are configured.
    from quorate.services.etcd.auth.jwt_tokens import JwtTokens, load_jwt_config

    try:
        keys = load_jwt_config(options.auth_token)
    except (OSError, ValueError) as error:
        raise OSError(f"etcd.auth_token: {error}") from error
    return lambda store, group: JwtTokens(keys, store.auth_store, group.wall_ms)
