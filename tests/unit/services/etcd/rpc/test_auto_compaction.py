"""History that is old is forgotten, without anybody asking for it."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import pytest

from quorate.consensus.api.replica import Leadership, Role
from quorate.services.etcd.common.config import EtcdOptions
from quorate.services.etcd.pipeline.proposer import Proposal, Waiter
from quorate.services.etcd.rpc.auto_compaction import Compacting
from quorate.services.etcd.store.store import Store
from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd.errors import EtcdError
from tests.support.e2e.cluster import eventually
from tests.support.etcd.auth_client import Somebody
from tests.support.etcd.frontend_cluster import serving
from tests.support.etcd.frontend_fakes import Stage
from tests.support.etcd.store_helpers import apply_all, put

HISTORY_S = 3_600


class Log:
    """Applies what is proposed, at once."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self.proposals = 0

    def propose(self, command: bytes, waiter: Waiter, cost: object = None) -> None:
        raise AssertionError("it is the leader's, and nobody else's")

    def propose_as_leader(self, commands: Sequence[bytes], waiters: Sequence[Proposal], generation: int) -> None:
        self.proposals += 1
        for waiter, result in zip(waiters, apply_all(self.store, [*commands]), strict=True):
            waiter.applied(result)


class Writing:
    """A store in which a key is written once a minute."""

    def __init__(self, quota_bytes: int = 1 << 30) -> None:
        self.store = Store(quota_bytes)
        self.log = Log(self.store)
        self.group = Stage()
        self.compacting = Compacting(self.store, self.group, self.log, HISTORY_S * 1000, 1000)
        self.minutes = 0

    def write(self, minutes: int, value: bytes = b"") -> None:
        for _ in range(minutes):
            put(self.store, b"key", value)
            self.rest(1)

    def rest(self, minutes: int) -> None:
        for _ in range(minutes):
            self.minutes += 1
            self.compacting.tick(self.minutes * 60_000)


def test_an_hour_of_history_is_kept_and_not_much_more() -> None:
    writing = Writing()
    writing.write(60)
    assert writing.store.compacted_revision == -1
    writing.write(240)
    assert 60 <= writing.store.revision - writing.store.compacted_revision <= 67


def test_an_idle_cluster_writes_no_log() -> None:
    writing = Writing()
    writing.rest(600)
    assert writing.log.proposals == 0
    writing.write(1)
    writing.rest(600)
    assert (writing.log.proposals, writing.store.compacted_revision) == (1, writing.store.revision)


def test_whoever_leads_next_goes_on() -> None:
    writing = Writing()
    writing.group.leadership = Leadership(Role.FOLLOWER, 1, 1, True)
    writing.write(120)
    assert writing.log.proposals == 0
    writing.group.leadership = Leadership(Role.LEADER, 0, 2, True)
    writing.write(7)
    assert writing.store.revision - writing.store.compacted_revision <= 67


def test_history_gives_way_before_the_quota_refuses_writes() -> None:
    writing = Writing(quota_bytes=30_000)
    for _ in range(300):
        writing.write(1, bytes(500))
        assert not writing.store.lacks_space(1000)


def test_what_was_lost_is_made_up_for(monkeypatch: pytest.MonkeyPatch) -> None:
    writing = Writing()

    def lose(commands: Sequence[bytes], waiters: Sequence[Proposal], generation: int) -> None:
        waiters[0].failed(EtcdError.TIMEOUT)

    with monkeypatch.context() as losing:
        losing.setattr(writing.log, "propose_as_leader", lose)
        writing.write(120)
        assert writing.store.compacted_revision == -1
    writing.write(7)
    assert writing.store.revision - writing.store.compacted_revision <= 67


def test_it_works_with_users_and_on_all_nodes() -> None:
    with serving(2, EtcdOptions(bcrypt_cost=4, history_ms=100)) as doors:
        root = Somebody(doors).enable()
        first = root.ask(pb.PutRequest(key=b"a")).header.revision
        root.do(pb.PutRequest(key=b"a"))
        old = pb.RangeRequest(key=b"a", revision=first, serializable=True)
        for there in (root, root.at(1)):
            eventually(partial(_is_forgotten, there, old), "it is forgotten")


def _is_forgotten(there: Somebody, request: pb.RangeRequest) -> bool:
    return there.ask(request) is EtcdError.COMPACTED
