"""Tests Consul sessions, their timers and their locks on a simulated cluster."""

from __future__ import annotations

from typing import Any

import pytest

from quorate.net.wire.consul import DISK_FULL_PREFIX
from quorate.services.consul.store import catalog, sessions
from quorate.services.consul.store.catalog_rows import CRITICAL, PASSING, Check, Node
from quorate.services.consul.store.state import Command, encode
from quorate.services.consul.store.store import ConsulStore
from tests.support.consul_cluster import ConsulCluster

pytestmark = pytest.mark.integration


def create_cluster() -> ConsulCluster:
    cluster = ConsulCluster()
    cluster.run(0, cluster.frontend(0).backend.submit(catalog.Register(Node("web", "10.0.0.1"))))
    return cluster


def create_session(cluster: ConsulCluster, **fields: Any) -> str:
    return str(cluster.put("/v1/session/create", {"Node": "web", "Checks": [], **fields}).json["ID"])


def test_session_expires_twice_its_ttl_after_the_last_renewal() -> None:
    cluster = create_cluster()
    session = create_session(cluster, TTL="10s", Behavior="delete")
    assert cluster.put(f"/v1/kv/lock?acquire={session}").json is True
    cluster.sleep(2)
    assert cluster.put(f"/v1/session/renew/{session}", node=cluster.follower).json[0]["TTL"] == "10s"
    listed = cluster.get("/v1/session/node/WEB")
    query = cluster.start_get(f"/v1/session/list?index={listed.index}")
    cluster.sleep(19.5)
    assert [each["ID"] for each in listed.json] == [session] and not query.done()
    cluster.sleep(1)
    assert query.result().json == [] and cluster.get("/v1/kv/lock").status == 404
    assert cluster.put(f"/v1/session/renew/{session}").status == 404
    assert cluster.put(f"/v1/kv/other?acquire={session}").text.startswith("invalid session")


def test_locks_are_released_and_sessions_expire_on_full_disks(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = create_cluster()
    session = create_session(cluster, TTL="10s", Behavior="delete")
    for key in "abc":
        assert cluster.put(f"/v1/kv/{key}?acquire={session}", b"owner").json is True
    for node in cluster.nodes.nodes.values():
        monkeypatch.setattr(node.disk_space, "is_full", lambda: True)
    assert cluster.put(f"/v1/kv/a?release={session}", b"more data").text.startswith(DISK_FULL_PREFIX)
    assert cluster.put(f"/v1/kv/a?release={session}", b"owner").json is True
    unlock = {"Verb": "unlock", "Key": "b", "Session": session}
    assert cluster.put("/v1/txn", [{"KV": unlock | {"Value": "AAAAAAAA"}}]).text.startswith(DISK_FULL_PREFIX)
    assert cluster.put("/v1/txn", [{"KV": unlock}]).status == 200
    cluster.sleep(2)
    assert cluster.put(f"/v1/session/renew/{session}", node=cluster.follower).status == 200
    cluster.sleep(19)
    assert cluster.get("/v1/kv/c").status == 200
    cluster.sleep(2)
    assert cluster.get("/v1/kv/c").status == 404


def test_lock_delay_follows_invalidation_and_survives_an_election() -> None:
    cluster = create_cluster()
    first, second = create_session(cluster, LockDelay=3), create_session(cluster)
    node = cluster.follower

    def change(operation: str, session: str) -> Any:
        return cluster.put(f"/v1/kv/lock?{operation}={session}", b"value", node=node).json

    assert change("acquire", second) and not change("acquire", first) and not change("release", first)
    assert change("release", second) and change("acquire", first) and change("acquire", first)
    assert cluster.put(f"/v1/session/destroy/{first}").json is True
    cluster.nodes.kill(cluster.leader)
    cluster.sleep(2.9)
    assert change("acquire", second) is False
    cluster.sleep(3)
    assert change("acquire", second) is True
    assert cluster.get("/v1/kv/lock", node=node).json[0]["LockIndex"] == 3


def apply(store: ConsulStore, command: Command) -> tuple[Any, int]:
    """Return a command's result and the number of calls that it took."""
    calls = 1
    while not (results := store.apply([encode(command)], 0)):
        calls += 1
    return results[0], calls


def test_critical_check_releases_many_keys_in_steps_and_leaves_no_rows() -> None:
    store, node = ConsulStore(), Node("web")
    session = sessions.Session(f"{0:08}-0000-0000-0000-{0:012}", "web", lock_delay_ns=10**9, node_checks=("disk",))
    apply(store, catalog.Register(node, checks=(Check("web", "disk", status=PASSING),)))
    apply(store, sessions.CreateSession(session))
    timer_id = -store.index
    for number in range(300):
        assert apply(store, sessions.AcquireLock(str(number), b"", 0, session.id))[0] is True
    index = store.index
    assert apply(store, catalog.Register(node, checks=(Check("web", "disk", status=CRITICAL),)))[1] > 1
    assert store.index == index + 1 and store.count(b"kl") == 0 and sessions.is_in_lock_delay(store, "299")
    assert apply(store, sessions.CreateSession(session))[0].message == "Check 'disk' is in critical state"
    apply(store, sessions.ExpireTimers((timer_id,), store.min_index + 1))
    assert sessions.is_in_lock_delay(store, "0")
    apply(store, sessions.ExpireTimers((timer_id,), store.min_index))
    assert store.keys(b"s", 10) == [sessions.INDEX_KEY]
    apply(store, sessions.CreateSession(sessions.Session(session.id, "web")))
    assert sessions.get_session(store, session.id) is not None
    apply(store, catalog.Deregister("web"))
    assert store.keys(b"s", 10) == [sessions.INDEX_KEY]
