"""Tests for the objects service during a cluster upgrade from format 3 to format 4."""

from __future__ import annotations

import dataclasses
import gc
import warnings
from collections.abc import Iterator

import msgspec
import pytest

import quorate
from quorate.node.membership.peer_admission import PeerAdmission
from quorate.objects.protocol.messages import ObjectName
from quorate.services.objects.store.commands import object_key
from quorate.storage.datadir.metadata import Identity
from tests.support.objects.idempotency import UUID, error_of, sleep
from tests.support.objects_cluster import APPLES, Cell, Cluster, move


class Pair(quorate.Object):
    """An object whose two fields can refer to the same list."""

    left: list[int] | None = None
    right: list[int] | None = None

    def share(self, n: int) -> None:
        self.left = self.right = [n]


@quorate.transaction
async def share(t: quorate.Transaction, n: int) -> None:
    (await t.get(Pair, "b")).share(n)


@pytest.fixture
def old_nodes(monkeypatch: pytest.MonkeyPatch) -> Iterator[set[int]]:
    """Provide the set of nodes that advertise support for format 3 only."""
    nodes: set[int] = set()
    local_identity = PeerAdmission.local_identity
    monkeypatch.setattr(
        PeerAdmission,
        "local_identity",
        lambda admission: (
            dataclasses.replace(local_identity(admission), formats=(3, 3))
            if admission.node in nodes
            else local_identity(admission)
        ),
    )
    yield nodes
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "coroutine .* was never awaited", RuntimeWarning)
        gc.collect()


def stored_items(cluster: Cluster, n: int) -> list[int]:
    """Store a shared list by a call and by a transaction, and return the number of items in each stored state."""
    frontend, arguments = cluster.frontend(0), b'{"n": %d}' % n
    assert error_of(cluster.run(0, frontend.call(ObjectName("pair", "a"), "share", arguments))) is None
    assert error_of(cluster.run(0, frontend.run("share", arguments))) is None
    sleep(cluster, 0.2)
    rows = [cluster.shard(0).store.objects.get(object_key(ObjectName("pair", key))) for key in "ab"]
    return [len(msgspec.msgpack.decode(row[1])) for row in rows if row]


def test_new_cluster_accepts_an_opaque_key_as_its_first_request(old_nodes: set[int]) -> None:
    cluster = Cluster()
    cluster.nodes.kill(cluster.leader)
    [follower] = [node for node in range(3) if node != cluster.leader and cluster.nodes.is_up(node)]
    assert cluster.add(follower, APPLES, 1, UUID).value == b"1"


def test_format_4_is_used_only_after_the_last_member_is_upgraded(
    old_nodes: set[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Identity, "upgrade_format", lambda *_: pytest.fail("this write blocks the event loop"))
    old_nodes.add(2)
    cluster = Cluster(served=(Cell, move, Pair, share))
    sleep(cluster, 2)
    for node in range(2):
        assert error_of(cluster.add(node, APPLES, 1, UUID)) == "UpgradeIncomplete"
        assert error_of(cluster.move(node, "apples", "pears", 0, request_id=UUID)) == "UpgradeIncomplete"
        assert (
            error_of(cluster.run(node, cluster.frontend(node).delete(APPLES, request_id=UUID))) == "UpgradeIncomplete"
        )
    assert stored_items(cluster, 1) == [2, 2]

    cluster.nodes.kill(2)
    old_nodes.clear()
    cluster.nodes.start(2)
    sleep(cluster, 4)
    assert [cluster.add(node, APPLES, 1, UUID).value for node in range(3)] == [b"1"] * 3
    assert stored_items(cluster, 2) == [3, 3]
