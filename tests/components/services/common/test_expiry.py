"""Tests for `ExpiryManager`, which gives ZooKeeper sessions and etcd leases the same behavior."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection

import pytest

from quorate.common.runtime.scheduler import Scheduler
from quorate.consensus.api.replica import Leadership, NodeId, Role
from quorate.services.common import expiry, expiry_queue
from quorate.services.common.expiry import EXPIRY_RETRY_MS, TICK_MS, ExpiryManager
from quorate.services.common.keepalive_batches import KeepAliveBatcher, decode, encode_confirmation, encode_report

TIMEOUT_MS = 2_000
MARGIN_MS = 800


class Harness:
    """The group and the host of one manager on node 1, with a manual clock."""

    node_id = 1

    def __init__(self, id_count: int, max_expiries_per_tick: int = 100) -> None:
        self.timeouts_ms = dict.fromkeys(range(1, id_count + 1), TIMEOUT_MS)
        self.time_ms = 0
        self.contact_age_ms = 0
        self.leadership = Leadership(Role.FOLLOWER, None, 0, False)
        self.read_callbacks: list[Callable[[bool], None]] = []
        self.messages: list[bytes] = []
        self.proposed: list[int] = []
        self.confirmed: list[int] = []
        self.keepalives = KeepAliveBatcher()
        self.manager = ExpiryManager(self, self, Scheduler(), self.keepalives, MARGIN_MS, max_expiries_per_tick)

    def now_ms(self) -> int:
        return self.time_ms

    def quorum_contact_ms(self) -> int:
        return self.time_ms - self.contact_age_ms

    def read_index(self, callback: Callable[[bool], None]) -> None:
        self.read_callbacks.append(callback)

    def send_message(self, node: NodeId, message: bytes) -> None:
        self.messages.append(message)

    def expirable_ids(self) -> Collection[int]:
        return self.timeouts_ms

    def timeout_ms(self, id_: int) -> int | None:
        return self.timeouts_ms.get(id_)

    def propose_expiries(self, ids: list[int], term: int) -> None:
        assert term == self.leadership.term
        self.proposed += ids

    def on_confirmed(self, ids: list[int]) -> None:
        self.confirmed += ids

    def elect(self, leader: NodeId) -> Harness:
        role = Role.LEADER if leader == self.node_id else Role.FOLLOWER
        self.leadership = Leadership(role=role, leader=leader, term=self.leadership.term + 1, ready=role is Role.LEADER)
        self.manager.on_leadership_change(self.leadership)
        while self.read_callbacks:
            self.read_callbacks.pop()(True)
        return self

    def ping(self, id_: int) -> None:
        self.keepalives.record_ping(id_)
        self.manager.report_pings()

    def run_for(self, duration_ms: int) -> None:
        for _ in range(duration_ms // TICK_MS):
            self.time_ms += TICK_MS
            self.manager.tick(self.time_ms)

    def assert_expires_after(self, duration_ms: int, ids: list[int]) -> None:
        self.proposed.clear()
        self.run_for(duration_ms - TICK_MS)
        assert not self.proposed
        self.run_for(TICK_MS)
        assert self.proposed == ids


def test_new_leader_grants_the_timeout_plus_the_margin() -> None:
    Harness(2).elect(1).assert_expires_after(TIMEOUT_MS + MARGIN_MS, [1, 2])


@pytest.mark.parametrize("later", [Leadership(Role.FOLLOWER, 2, 2, False), Leadership(Role.LEADER, 1, 3, True)])
def test_read_index_of_an_earlier_term_starts_no_tracking(later: Leadership) -> None:
    harness = Harness(1)
    harness.manager.on_leadership_change(Leadership(Role.LEADER, 1, 1, True))
    harness.manager.on_leadership_change(later)
    harness.read_callbacks[0](True)
    assert not harness.manager.is_tracking()


def test_renewal_does_not_cancel_the_margin() -> None:
    """The previous leader may confirm a later keep-alive of the same id until the margin has passed."""
    harness = Harness(1).elect(1)
    harness.ping(1)
    assert harness.confirmed == [1]
    harness.assert_expires_after(TIMEOUT_MS + MARGIN_MS, [1])


@pytest.mark.parametrize("is_deposed", [False, True])
def test_deadlines_load_incrementally_and_start_at_the_end(monkeypatch: pytest.MonkeyPatch, is_deposed: bool) -> None:
    monkeypatch.setattr(expiry, "TURN_WORK", 2)

    async def run() -> None:
        harness = Harness(5).elect(1)
        harness.ping(1)
        harness.time_ms += 10 * TIMEOUT_MS
        assert not harness.manager.is_tracking()
        assert not harness.confirmed
        for id_ in (2, 5):
            del harness.timeouts_ms[id_]
            harness.manager.remove(id_)
        if is_deposed:
            harness.elect(2)
        for _ in range(5):
            await asyncio.sleep(0)
        harness.assert_expires_after(TIMEOUT_MS + MARGIN_MS, [] if is_deposed else [1, 3, 4])

    asyncio.run(run())


def test_leader_without_recent_quorum_contact_confirms_nothing() -> None:
    harness = Harness(1).elect(1)
    harness.contact_age_ms = MARGIN_MS + 1
    harness.ping(1)
    harness.manager.on_message(2, encode_report(1, [1]))
    assert (harness.confirmed, harness.messages) == ([], [])
    assert harness.manager.confirmed_deadlines() is None
    assert harness.manager.unconfirmed_since_ms == 0
    harness.contact_age_ms = MARGIN_MS
    harness.run_for(TICK_MS)
    assert harness.confirmed == [1]
    assert harness.manager.unconfirmed_since_ms is None


def test_failed_expiry_is_retried_and_never_confirmed() -> None:
    harness = Harness(1).elect(1)
    harness.manager.expire([1])
    harness.manager.retry(1)
    harness.ping(1)
    harness.manager.on_message(2, encode_report(7, [1]))
    assert harness.messages == [encode_confirmation(7, [1])]
    harness.assert_expires_after(EXPIRY_RETRY_MS, [1])
    assert not harness.confirmed


def test_waiting_ids_are_rechecked_before_their_expiry_is_proposed() -> None:
    harness = Harness(3, max_expiries_per_tick=1).elect(1)
    harness.manager.expire([1, 2, 3])
    harness.manager.add(2)
    del harness.timeouts_ms[3]
    harness.assert_expires_after(TIMEOUT_MS, [2])
    assert harness.manager.tracked_count() == 2


def test_ids_behind_a_backlog_of_expiries_can_be_renewed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(expiry_queue, "MAX_POPS_PER_CALL", 3)
    harness = Harness(4, max_expiries_per_tick=1).elect(1)
    harness.manager.expire([1, 2, 3, 4])
    harness.run_for(TICK_MS)
    harness.ping(4)
    assert harness.confirmed == [4]


def test_stall_extends_deadlines() -> None:
    harness = Harness(1).elect(1)
    harness.time_ms += 10 * TIMEOUT_MS
    harness.assert_expires_after(TIMEOUT_MS + MARGIN_MS, [1])


def test_idle_period_without_ticks_is_not_a_stall() -> None:
    harness = Harness(0).elect(1)
    assert harness.manager.is_idle()
    harness.time_ms += 3_600_000
    harness.timeouts_ms[1] = TIMEOUT_MS
    harness.manager.add(1)
    assert not harness.manager.is_idle()
    harness.assert_expires_after(TIMEOUT_MS, [1])


def test_follower_has_one_report_in_flight_until_the_leader_changes() -> None:
    harness = Harness(3).elect(2)
    harness.ping(1)
    harness.ping(2)
    assert [decode(message) for message in harness.messages] == [(1, (1,))]
    harness.elect(3)
    harness.ping(3)
    assert decode(harness.messages[-1]) == (2, (1, 2, 3))


def test_ping_of_an_ended_id_is_not_confirmed() -> None:
    harness = Harness(2).elect(2)
    harness.keepalives.record_ping(1)
    harness.ping(2)
    harness.manager.remove(1)
    harness.manager.on_message(2, encode_confirmation(1, []))
    assert harness.confirmed == [2]
    assert not harness.keepalives.has_pending()
