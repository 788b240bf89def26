"""Tests for `SessionLimit`, which prevents one host from using up all of a node's sessions."""

from __future__ import annotations

from quorate.services.zookeeper.server.session_manager import SessionLimit
from quorate.services.zookeeper.store import commands
from quorate.services.zookeeper.store.store import ZooKeeperStore

NODE = 1


def open_until_limit(store: ZooKeeperStore, limit: SessionLimit, host: str) -> list[int]:
    """Open sessions from `host` until the limit is reached, and return their IDs."""
    opened: list[int] = []
    while limit.can_open(f"{host}:{len(opened)}"):
        session = len(store.sessions) + 1
        store.apply([commands.create_session(session, 10_000, bytes(16), NODE)], 0)
        limit.on_opened(session, f"{host}:{len(opened)}")
        limit.recount()
        opened.append(session)
    return opened


def test_hosts_with_few_sessions_share_a_reserve() -> None:
    store = ZooKeeperStore()
    limit = SessionLimit(store, NODE, max_connections=200)
    assert [len(open_until_limit(store, limit, host)) for host in "abcd"] == [400, 60, 40, 0]


def test_ended_sessions_no_longer_count_against_their_host() -> None:
    store = ZooKeeperStore()
    limit = SessionLimit(store, NODE, max_connections=200)
    open_until_limit(store, limit, "hasty")
    first, second, *_ = open_until_limit(store, limit, "other")
    limit.on_ended(first)
    assert limit.can_open("other:1")
    limit.on_opened(first, "other:1")
    del store.sessions[second]
    assert not limit.can_open("other:1")
    limit.on_restored()
    assert limit.can_open("other:1")
