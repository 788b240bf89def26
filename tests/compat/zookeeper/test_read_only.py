"""Tests read-only mode with kazoo and real node processes."""

from __future__ import annotations

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import NoAuthError, NotReadOnlyCallError
from kazoo.protocol.states import KazooState, KeeperState
from kazoo.security import make_digest_acl

from tests.support.e2e.cluster import READY_TIMEOUT_S, Cluster, eventually

pytestmark = pytest.mark.processes


def test_isolated_node_serves_reads_across_a_restart_until_the_quorum_returns(cluster: Cluster) -> None:
    survivor, others = cluster.leader(), cluster.followers()
    retry = {"max_tries": -1, "max_delay": 0.2}
    owner, reader = (KazooClient(survivor.address, 30, read_only=True, connection_retry=retry) for _ in range(2))
    owner_states: list[str] = []
    try:
        owner.start(READY_TIMEOUT_S)
        owner.add_listener(owner_states.append)
        owner.create("/lock", b"held", ephemeral=True)
        owner.create("/secret", b"", acl=[make_digest_acl("user", "password", all=True)])
        session = owner.client_id
        conf = eventually(lambda: "membership: \n" in (text := owner.command(b"conf")) and text, "conf lists members")
        assert str(survivor.data) not in str(conf)
        assert all(f"\nserver.{node.node}={node.peer}:" in str(conf) for node in cluster.nodes)
        for node in others:
            node.kill()

        reader.start(READY_TIMEOUT_S)
        assert reader.client_state == KeeperState.CONNECTED_RO
        with pytest.raises(NotReadOnlyCallError):
            reader.create("/new")

        survivor.kill()
        eventually(lambda: not reader.connected, "the reader notices the crash")
        cluster.start_node(survivor)
        eventually(lambda: reader.client_state == KeeperState.CONNECTED_RO, "the reader reconnects")
        assert reader.get("/lock")[0] == b"held"
        with pytest.raises(NoAuthError):
            reader.get("/secret")
        reader.add_auth("digest", "user:password")
        reader.get("/secret")
        assert owner_states == [KazooState.SUSPENDED]

        for node in others:
            cluster.start_node(node)
        eventually(lambda: reader.client_state == owner.client_state == KeeperState.CONNECTED, "both can write")
        reader.create("/new")
        assert owner.client_id == session
        assert owner.exists("/lock")
        assert owner_states == [KazooState.SUSPENDED, KazooState.CONNECTED]
    finally:
        for client in (owner, reader):
            client.stop()
            client.close()
