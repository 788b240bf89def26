"""A ZooKeeper store that checks its invariants during a simulation and compares its state with other replicas'.

The frontend reads the store's tree, sessions and zxid directly, so the checks are in a subclass instead of a wrapper.
It checks that all replicas agree, and also:

- "zxid order": Every command increments the zxid by exactly one.
- "time order": The time at which batches are applied never decreases, even across a snapshot.
- "ephemeral owner": The owner of every ephemeral znode is a live session, and the znode is in the list of those to
  delete with that session.
- "state machine agreement": A store that was restored from a snapshot equals the store that wrote the snapshot.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from struct import Struct
from typing import Final
from zlib import crc32

import msgspec

from quorate.consensus.api.replica import NodeId
from quorate.services.api import FrontendConfig, Group, Service
from quorate.services.zookeeper.config import ZooKeeperConfig
from quorate.services.zookeeper.frontend import ZooKeeperFrontend
from quorate.services.zookeeper.service import ZOOKEEPER
from quorate.services.zookeeper.store.snapshot import LoadedState, SnapshotWriter
from quorate.services.zookeeper.store.store import ZooKeeperStore
from quorate.services.zookeeper.store.tree import Result
from quorate.simulation.invariants.state_hash import StateHashChecker
from quorate.simulation.workloads.zookeeper.modeled.observed_reaper import ObservedReaper
from quorate.simulation.workloads.zookeeper.modeled.users import SUPER_USER, digest_id

_unpack_owner: Final = Struct(">44xq").unpack_from
"""Reads the `ephemeralOwner` field from a packed `protocol.STAT`."""
_encode: Final = msgspec.msgpack.encode
NODES_PER_CHUNK: Final = 8
"""Simulated stores are small. Small chunks make a snapshot take many steps, so that writes can interleave with it."""
WORK_PER_APPLY: Final = 1
"""The smallest possible budget, so that even the workload's small commands take several steps to apply."""
CONTAINER_SCAN_INTERVAL_MS: Final = 500
"""Simulated runs are short, so empty containers must be deleted quickly."""
SETTINGS: Final = ZooKeeperConfig(min_session_timeout_ms=1_000, super_digest=digest_id(SUPER_USER))
"""Short sessions are allowed, so that many expire during a run."""
MAX_EXPIRIES_PER_TICK: Final = 1
"""Sessions that time out together wait in the leader's queue, as thousands do in production."""


def make_observed_zookeeper(checker: StateHashChecker, node: NodeId) -> Service:
    """Return the ZooKeeper service for one node, with a store that reports to the group's state hash checker."""
    return replace(
        ZOOKEEPER, create_store=lambda: ObservedStore(checker, node), create_frontend=partial(_create_frontend, checker)
    )


def _create_frontend(
    checker: StateHashChecker, store: ZooKeeperStore, group: Group, config: FrontendConfig
) -> ZooKeeperFrontend:
    frontend = ZooKeeperFrontend(store, group, config, SETTINGS)
    store.delivery_estimator = lambda: None  # `ObservedStore` compares the points at which the replicas pause.
    frontend.expiry.max_expiries_per_tick = MAX_EXPIRIES_PER_TICK
    frontend.container_reaper = ObservedReaper(checker)
    frontend.container_reaper.scan_interval_ms = CONTAINER_SCAN_INTERVAL_MS
    return frontend


class SmallChunkStore(ZooKeeperStore):
    """A ZooKeeper store for simulations that writes snapshots in tiny chunks, so that writes interleave with them."""

    def snapshot(self) -> SnapshotWriter:
        writer = super().snapshot()
        writer.nodes_per_chunk = NODES_PER_CHUNK
        return writer


class ObservedStore(SmallChunkStore):
    """A ZooKeeper store for simulations that checks invariants and reports results and state to compare replicas."""

    def __init__(self, checker: StateHashChecker, node: NodeId) -> None:
        super().__init__()
        self.work_per_apply = WORK_PER_APPLY
        self._checker = checker
        self._node = node

    @property
    def applied_count(self) -> int:
        return self.zxid

    def apply(self, commands: Sequence[bytes], time_ms: int) -> list[Result]:
        zxid_before = self.zxid
        if time_ms < self.time_ms:
            text = f"node {self._node} at zxid {self.zxid}: time went backwards from {self.time_ms} ms to {time_ms} ms"
            self._checker.report_violation("time order", text)
        node_count_before = self.tree.node_count
        results = super().apply(commands, time_ms)
        self._checker.on_changes(abs(self.tree.node_count - node_count_before), len(results) < len(commands))
        applied = commands[: len(results)]
        if self.zxid != zxid_before + len(applied):
            text = f"node {self._node}: {len(applied)} commands changed the zxid from {zxid_before} to {self.zxid}"
            self._checker.report_violation("zxid order", text)
        if applied:
            self._checker.check_batch(self._node, self.zxid, crc32(_encode((applied, time_ms, results))))
            self._checker.on_applied(self.zxid, applied, results, time_ms)
        if not self.tree.ephemerals.keys() <= self.sessions.keys():
            self._check_owners_exist()
        return results

    def checksum(self, part: bytes) -> int:
        checksum = super().checksum(part)
        self._checker.check_partial_checksum(self._node, self.zxid, part, checksum)
        return checksum

    def snapshot(self) -> SnapshotWriter:
        self.check_state()
        return super().snapshot()

    def _install(self, state: LoadedState) -> None:
        super()._install(state)
        self.check_state()

    def check_state(self) -> None:
        """Check the ephemeral owners and compare the whole state with the other replicas'.

        Takes about 1 us per znode.
        """
        self._check_owners_exist()
        state_hash = crc32(_encode((self.zxid, self.time_ms)))
        for session in self.sessions.values():
            state_hash += crc32(_encode(session))
        for path in self.tree.containers:
            state_hash += crc32(path)
        for path, ttl_ms in self.tree.ttls.items():
            state_hash += crc32(path) + ttl_ms
        ephemeral_count = 0
        stack = [(b"", self.tree.root)]
        while stack:
            path, znode = stack.pop()
            # Summing makes the hash independent of the order of the children in their dict.
            state_hash += crc32(znode.acl, crc32(znode.stat, crc32(znode.data_buffer, crc32(path))))
            (owner,) = _unpack_owner(znode.stat)
            if owner:
                ephemeral_count += 1
                if path not in self.tree.ephemerals.get(owner, ()):
                    self._report_owner_violation(
                        f"{path!r} is missing from the ephemeral znodes of its session {owner:#x}"
                    )
            for name, child in znode.children.items():
                stack.append((path + b"/" + name, child))
        listed_count = sum(map(len, self.tree.ephemerals.values()))
        if listed_count != ephemeral_count:
            self._report_owner_violation(
                f"the sessions list {listed_count} ephemeral znodes, but the tree has {ephemeral_count}"
            )
        self._checker.check_state(self._node, self.zxid, state_hash)

    def _check_owners_exist(self) -> None:
        for session_id in sorted(self.tree.ephemerals.keys() - self.sessions.keys()):
            self._report_owner_violation(
                f"session {session_id:#x} has ended but still owns {sorted(self.tree.ephemerals[session_id])}"
            )

    def _report_owner_violation(self, text: str) -> None:
        self._checker.report_violation("ephemeral owner", f"node {self._node} at zxid {self.zxid}: {text}")
