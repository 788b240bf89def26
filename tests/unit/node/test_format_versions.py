"""Formats of whole nodes: when a newer one is used, and how a node refuses what it does not know."""

from __future__ import annotations

import dataclasses

import pytest

from quorate.net.peer.handshake import LocalIdentity
from quorate.node.membership.peer_admission import Roster
from quorate.runtime.format_version import NEWEST, OLDEST, UnknownFormat
from quorate.services.membership.commands import Add
from quorate.simulation.runtime.disk import SimulatedDisk
from tests.support.node.simulated_cluster import WholeNodes
from tests.unit.node.replication.test_failover import client_of

FORMATS = {
    "quorate.runtime.format_version.NEWEST": f"identity.json has format {NEWEST}",
    "quorate.storage.wal.segments.FORMAT_VERSION": r"log/0+1\.segment has format 2",
    "quorate.consensus.raft.hard_state._VERSION": "the hard state of Raft in the log has format 1",
    "quorate.consensus.zab.hard_state._VERSION": "the hard state of ZAB in the log has format 1",
    "quorate.storage.snapshots.FORMAT_VERSION": r"snapshots/1-.*\.snapshot has format 1",
    "quorate.services.zookeeper.store.snapshot.READABLE_VERSIONS": "the snapshot of zookeeper has format 2",
    "quorate.services.membership.store._FORMAT": "the list of members has format 1",
}
"""Where a release says what it reads -> how another one is told from it."""


def files_of(disk: SimulatedDisk) -> dict[str, bytes]:
    return {
        path: disk.read(path)
        for folder in ("", "log", "snapshots")
        for name in disk.list(folder)
        if name not in ("log", "snapshots")
        for path in [f"{folder}/{name}" if folder else name]
    }


def test_another_format_is_refused_by_name_and_nothing_is_touched(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = WholeNodes(3, seed=1, protocol="cluster=raft,zookeeper=zab")
    cluster.start_all()

    async def write() -> None:
        async with client_of(cluster) as client:
            await client.create("/precious")

    cluster.run(write())
    cluster.wait_for(lambda: cluster.settled(1) or None)
    for node in cluster.members:
        cluster.simulation.start(cluster.machine(node), take_snapshots(cluster, node))
    cluster.pass_time(3)
    for node in cluster.members:
        cluster.kill(node)
    ended: list[BaseException] = []
    cluster.on_end = lambda node, error, served: ended.append(error)
    cluster.on_set_aside = lambda node, why: pytest.fail(f"it counts as damage: {why}")
    disk = cluster.disks[0]
    before = files_of(disk)
    assert len([path for path in before if path.startswith("snapshots/")]) == 2
    for constant, said in FORMATS.items():
        with monkeypatch.context() as release:
            if constant == "quorate.runtime.format_version.NEWEST":
                release.setattr("quorate.runtime.format_version.OLDEST", 9)
            release.setattr(constant, (9,) if constant.endswith("VERSIONS") else 9)
            cluster.start(0)
            cluster.pass_time(1)
        with pytest.raises(UnknownFormat, match=f"{said}, and Quorate .* use an older release first"):
            raise ended.pop()
        assert not cluster.is_up(0) and files_of(disk) == before, constant
    cluster.start_all()

    async def read() -> None:
        async with client_of(cluster) as client:
            assert await client.exists("/precious")

    cluster.run(read())
    cluster.close()


async def take_snapshots(cluster: WholeNodes, node: int) -> None:
    cluster.nodes[node].snapshotter.ask()


# --- a newer release, node by node -----------------------------------------------------------


class Upgraded(WholeNodes):
    """Some nodes run a release that reads one format more."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *newer: int, spares: int = 0) -> None:
        super().__init__(3, spares=spares)
        self.newer = {*newer}
        for module in ("runtime.format_version", "node.replication.messages"):
            monkeypatch.setattr(f"quorate.{module}.NEWEST", NEWEST + 1)
        local = Roster.local

        def newer_local(roster: Roster) -> LocalIdentity:
            known = local(roster)
            reads = NEWEST + 1 if known.node in self.newer else NEWEST
            return dataclasses.replace(known, formats=(OLDEST, reads))

        monkeypatch.setattr(Roster, "local", newer_local)
        self.start_all()
        self.wait_for(lambda: self.settled(1) or None)

    def formats(self) -> set[tuple[int, int]]:
        """Of each node's folder and service, after a write; one where they agree."""
        self.pass_time(1)

        async def write() -> None:
            async with client_of(self) as client:
                await client.set("/", b"")

        self.run(write())
        self.pass_time(1)
        return {(node.status()["format"], self.stores[number].common_format) for number, node in self.nodes.items()}


def test_a_newer_format_is_used_once_every_member_reads_it(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Upgraded(monkeypatch, 0, 1)
    assert cluster.formats() == {(NEWEST, NEWEST)}
    cluster.kill(2)
    cluster.newer.add(2)
    assert cluster.formats() == {(NEWEST, NEWEST)}, "nobody knows what a node reads that is down"
    cluster.start_and_wait(2)
    assert cluster.formats() == {(NEWEST + 1, NEWEST + 1)}
    cluster.kill(0)
    cluster.start_and_wait(0)
    assert cluster.formats() == {(NEWEST + 1, NEWEST + 1)}
    cluster.close()


def test_a_new_member_reads_what_the_others_write(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Upgraded(monkeypatch, 0, 1, 2, spares=1)
    assert cluster.formats() == {(NEWEST + 1, NEWEST + 1)}
    cluster.start(3)
    with pytest.raises(AssertionError, match="still waiting"):
        cluster.change(Add(0, 3, cluster.peer_address(3)), limit_s=5)
    assert f"reads formats {OLDEST} to {NEWEST}; node" in str(cluster.nodes[3].status()["waiting_for"])
    cluster.kill(3)
    cluster.newer.add(3)
    cluster.start(3)
    cluster.wait_for(lambda: cluster.settled(2) or None)
    assert cluster.formats() == {(NEWEST + 1, NEWEST + 1)}
    cluster.close()
