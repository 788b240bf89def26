"""The etcd service, as a node knows it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TypeAlias

from quorate.services.api import DoorConfig, Group, Service
from quorate.services.etcd.auth.tokens import SimpleTokens, Tokens
from quorate.services.etcd.common.config import EtcdOptions
from quorate.services.etcd.frontend import EtcdDoor
from quorate.services.etcd.store.store import Store

MakeTokens: TypeAlias = Callable[[Store, Group], Tokens]


def make_service(options: EtcdOptions) -> Service:
    """One of these for each node; its options should be the same on all nodes of a cluster.

    Raises OSError where `options.auth_token` cannot be used.
    """
    make_tokens = _token_maker(options)

    def create_door(store: Store, group: Group, config: DoorConfig) -> EtcdDoor:
        return EtcdDoor(store, group, config, options, make_tokens(store, group))

    return Service("etcd", partial(Store, options.quota_bytes), create_door)


def _token_maker(options: EtcdOptions) -> MakeTokens:
    if options.auth_token == "simple":
        return lambda store, _: SimpleTokens(store.accounts, options.token_ttl_ms)
    # Only who wants these tokens has to have what makes them.
    from quorate.services.etcd.auth.jwt_tokens import JwtTokens, read_keys

    try:
        keys = read_keys(options.auth_token)
    except (OSError, ValueError) as error:
        raise OSError(f"etcd.auth_token: {error}") from error
    return lambda store, group: JwtTokens(keys, store.accounts, group.wall_ms)
