"""The parts of Raft that can be told wrong by themselves: log, progress, hard state, barriers."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.consensus.api.membership import CONFIG_PREFIX, Configuration
from quorate.consensus.api.records import CompactedThrough, Entry, InvalidStateError, RecoveredState
from quorate.consensus.common.config_history import (
    ConfigHistory,
    add_learners_first,
    enter_joint,
    is_valid_target,
    leave_joint,
    recover_config_history,
)
from quorate.consensus.common.election_timeout import AdaptiveTimeout
from quorate.consensus.common.log import Log
from quorate.consensus.common.progress import Progress, ProgressState
from quorate.consensus.common.read_index import ForwardedReads, HeartbeatRounds, PendingRead
from quorate.consensus.raft.hard_state import InvalidHardStateError, decode_hard_state, encode_hard_state

TERMS = st.lists(st.integers(1, 5), max_size=12).map(sorted)


def log_of(terms: list[int], base_position: int = 0, base_term: int = 0) -> Log:
    return Log(base_position, base_term, [Entry(base_position + i, t, bytes(i)) for i, t in enumerate(terms, start=1)])


@given(TERMS, st.integers(0, 14), st.integers(0, 6))
def test_the_hint_is_the_last_place_with_a_term_that_is_not_higher(terms: list[int], position: int, term: int) -> None:
    log = log_of(terms)
    expected = max([p for p, t in enumerate(terms, start=1) if p <= position and t <= term], default=0)
    assert log.find_conflict_by_term(position, term) == expected


@given(TERMS, st.integers(0, 12), st.integers(0, 80))
def test_compaction_keeps_what_follows_and_at_most_so_many_bytes_before(
    terms: list[int], position: int, keep_bytes: int
) -> None:
    position = min(position, len(terms))
    log = log_of(terms)
    log.compact(position, keep_bytes)
    assert log.base_index <= position and log.last_index == len(terms)
    kept = log.between(log.base_index + 1, position) if log.base_index < position else []
    assert sum(len(entry.payload) for entry in kept) <= keep_bytes
    assert log.term_at(log.base_index) == ([0, *terms][log.base_index])
    assert log.term_at(log.base_index - 1) is None
    for p in range(log.base_index + 1, len(terms) + 1):
        assert log.term_at(p) == terms[p - 1]


def test_reading_stops_at_the_bound_but_gives_at_least_one_entry() -> None:
    log = log_of([1, 1, 1, 1], base_position=10, base_term=1)  # payloads of 1 ... 4 bytes
    assert [e.index for e in log.read(11, 3)[0]] == [11, 12]
    assert log.read(14, 1) == ((Entry(14, 1, bytes(4)),), 4)
    assert log.read(15, 100) == ((), 0)


def test_truncation_brings_the_last_term_back() -> None:
    log = log_of([1, 2, 2, 5], base_position=10, base_term=1)
    log.truncate_from(12)
    assert (log.last_index, log.last_term, log.term_at(12)) == (11, 1, None)
    log.truncate_from(11)
    assert (log.last_index, log.last_term) == (10, 1)


def test_a_gap_and_a_falling_term_are_bugs() -> None:
    log = log_of([1, 2])
    with pytest.raises(AssertionError, match="gap"):
        log.append(Entry(4, 2, b""))
    with pytest.raises(AssertionError, match="generation fell"):
        log.append(Entry(3, 1, b""))


def test_old_acknowledgements_move_nothing_back() -> None:
    progress = Progress(peer=2, next_index=1, max_in_flight_bytes=100)
    assert progress.on_ack(1, 0, acked_round=1, leader_last_index=0) is False
    assert progress.state is ProgressState.REPLICATE
    progress.on_send(1, 3, 30)
    progress.on_send(4, 5, 20)
    assert progress.on_ack(1, 3, acked_round=1, leader_last_index=5) is True
    assert (progress.match_index, progress.bytes_in_flight) == (3, 20)
    assert progress.on_ack(1, 1, acked_round=1, leader_last_index=5) is False
    assert (progress.match_index, progress.next_index, progress.bytes_in_flight) == (3, 6, 20)


def test_a_probe_forgets_what_was_in_flight() -> None:
    progress = Progress(peer=2, next_index=1, max_in_flight_bytes=100)
    progress.on_ack(1, 0, acked_round=1, leader_last_index=0)
    progress.on_send(1, 3, 30)
    progress.become_probe(2)
    assert (progress.state, progress.bytes_in_flight, progress.next_index) == (ProgressState.PROBE, 0, 2)
    progress.on_ack(1, 3, acked_round=1, leader_last_index=5)  # it had arrived after all
    assert (progress.state, progress.next_index) == (ProgressState.REPLICATE, 4)


def test_a_probe_ends_when_an_entry_was_taken_or_none_is_lacking() -> None:
    progress = Progress(peer=2, next_index=3, max_in_flight_bytes=100)
    progress.on_ack(1, 2, acked_round=1, leader_last_index=5)
    assert (progress.state, progress.match_index) == (ProgressState.PROBE, 2)
    progress.on_ack(1, 2, acked_round=1, leader_last_index=2)
    assert progress.state is ProgressState.REPLICATE
    progress.become_probe(3)
    progress.on_probe_point_confirmed()
    assert progress.window_bytes == 100  # there was no probe yet that could have been lost
    progress.on_send(3, 4, 20)
    progress.on_probe_point_confirmed()
    assert progress.window_bytes == 0
    progress.on_send(3, 4, 20)  # once more, instead of the first
    assert (progress.bytes_in_flight, progress.next_index) == (20, 3)
    progress.on_ack(1, 3, acked_round=1, leader_last_index=5)  # half of it, from elsewhere
    assert (progress.state, progress.bytes_in_flight, progress.next_index) == (ProgressState.REPLICATE, 0, 4)
    assert progress.can_send()


def test_a_window_that_a_loss_closed_is_opened_by_what_the_peer_takes() -> None:
    progress = Progress(peer=2, next_index=1, max_in_flight_bytes=100)
    progress.on_ack(1, 0, acked_round=1, leader_last_index=0)
    progress.on_send(1, 1, 60)
    assert progress.can_send()
    progress.on_send(2, 2, 40)
    assert not progress.can_send()
    assert progress.on_reject(1, 0, acked_round=1)
    assert (progress.state, progress.next_index, progress.window_bytes) == (ProgressState.PROBE, 1, 0)
    progress.on_send(1, 1, 60)
    progress.on_ack(1, 1, acked_round=1, leader_last_index=9)
    assert (progress.state, progress.window_bytes) == (ProgressState.REPLICATE, 60)
    progress.on_send(2, 3, 60)
    assert not progress.can_send()
    progress.on_ack(1, 3, acked_round=1, leader_last_index=9)
    assert progress.window_bytes == 100


@given(st.integers(0, (1 << 62) + 1), st.none() | st.integers(0, 1 << 40))
def test_hard_state_comes_back(term: int, voted_for: int | None) -> None:
    assert decode_hard_state(encode_hard_state(term, voted_for)) == (term, voted_for)


@pytest.mark.parametrize("data", [b"", b"\x01" * 5, b"\x01" + bytes(17)])
def test_damaged_hard_state_is_refused(data: bytes) -> None:
    with pytest.raises(InvalidHardStateError, match="expected"):
        decode_hard_state(data)


def test_barriers_pass_with_a_round_that_began_after_them() -> None:
    rounds = HeartbeatRounds()
    first, second = PendingRead(1, 1, None), PendingRead(2, 1, None)
    rounds.begin(now_ms=100, read_index=5)
    rounds.add_read(first)
    assert rounds.confirm(1) == []
    rounds.begin(now_ms=150, read_index=None)  # the opening entry is not committed
    assert rounds.confirm(2) == [] and rounds.needs_round()
    rounds.begin(now_ms=200, read_index=6)
    rounds.add_read(second)
    assert not rounds.needs_round()
    assert rounds.confirm(3) == [(first, 6)]
    assert rounds.contact_ms == 200
    assert rounds.fail_all() == [second]


def test_forwarded_barriers_expire_in_order() -> None:
    barriers = ForwardedReads()
    for barrier_id in (1, 2, 3):
        barriers.add(barrier_id, 100 * barrier_id)
    assert barriers.pop(1) and not barriers.pop(1)
    assert barriers.next_expiry_ms == 100  # early is harmless
    assert barriers.pop_expired(200) == [2]
    assert barriers.next_expiry_ms == 300
    assert barriers.pop_all() == [3] and barriers.next_expiry_ms is None


def test_the_election_timeout_follows_the_longest_round_trips_within_its_bounds() -> None:
    timing = AdaptiveTimeout(400, 4000)
    for _ in range(20):
        timing.record_round_trip(3)
        timing.record_round_trip(100)
        timing.record_round_trip(1)
        timing.on_heartbeat()
    assert timing.round_trip_ms == 100 and 1990 <= timing.election_timeout_ms <= 2000
    for _ in range(60):
        timing.record_round_trip(5)
        timing.on_heartbeat()
    assert (timing.round_trip_ms, timing.election_timeout_ms) == (5, 400)
    timing.record_round_trip(10_000)
    timing.on_heartbeat()
    assert timing.election_timeout_ms == 4000


def test_a_follower_takes_the_round_trip_over_from_its_leader() -> None:
    timing = AdaptiveTimeout(400, 4000)
    assert not timing.adopt_leader_estimate(20)  # which is 400 ms as well
    assert timing.adopt_leader_estimate(50) and timing.election_timeout_ms == 1000
    assert not timing.adopt_leader_estimate(50)
    assert timing.adopt_leader_estimate(0) and timing.election_timeout_ms == 400


def test_an_election_gets_the_time_of_four_syncs_within_the_same_bounds() -> None:
    timing = AdaptiveTimeout(400, 4000)
    for sync_ms, patience in [(0, 1), (100, 1), (350, 3), (5_000, 10), (0, 1)]:
        timing.sync_ms = sync_ms
        assert (timing.election_multiplier(), timing.election_timeout_ms) == (patience, 400)


def configurations() -> ConfigHistory:
    made = ConfigHistory(ONE, 10)
    made.append(12, TWO.encode())
    made.append(15, THREE.encode())
    return made


ONE, TWO, THREE = (Configuration.make(version, {1: "", 2: "", version: ""}) for version in (1, 2, 3))


@pytest.mark.parametrize(("position", "latest"), [(16, THREE), (15, TWO), (13, TWO), (12, ONE), (11, ONE)])
def test_truncation_brings_the_configuration_before_it_back(position: int, latest: Configuration) -> None:
    made = configurations()
    assert made.truncate_from(position) is (latest is not THREE)
    assert made.latest == latest


@pytest.mark.parametrize(("position", "there", "former"), [(11, ONE, TWO), (12, TWO, TWO), (15, THREE, THREE)])
def test_compaction_knows_who_decided_there(position: int, there: Configuration, former: Configuration) -> None:
    made = configurations()
    assert made.compact(position) == there
    assert made.latest == THREE and made.latest_index == 15
    assert made.previous == former


def test_recovered_configurations_that_make_no_sense_are_refused() -> None:
    with pytest.raises(InvalidStateError, match="configuration"):
        recover_config_history(ONE, RecoveredState(entries=(Entry(1, 1, CONFIG_PREFIX + b"x"),)))
    with pytest.raises(InvalidStateError, match="configuration"):
        recover_config_history(ONE, RecoveredState(compacted=CompactedThrough(1, 1, b"x")))


def test_steps_lead_to_the_goal() -> None:
    goal = Configuration.make(7, {2: "", 3: "c", 4: "d"}, {1: "x"})
    present = Configuration.make(6, {1: "", 2: "", 3: "c"}, {4: "former"})
    interim = add_learners_first(present, goal)
    assert interim == Configuration.make(6, present.voters, {4: "d"})
    assert add_learners_first(interim, goal) is None
    joint = enter_joint(interim, goal)
    assert joint == Configuration.make(7, goal.voters, goal.learners, present.voters)
    assert leave_joint(joint) == goal
    assert enter_joint(goal, Configuration.make(8, goal.voters)) == Configuration.make(8, goal.voters)


@pytest.mark.parametrize(
    "goal",
    [
        Configuration(2, {}),
        Configuration(2, {}, {1: ""}),
        Configuration(2, {1: ""}, {}, {2: ""}),
        Configuration(2, {1: "other"}),
        Configuration(2, {1: ""}, {1: ""}),
    ],
)
def test_no_step_leads_to_an_impossible_goal(goal: Configuration) -> None:
    assert not is_valid_target(ONE, goal) and is_valid_target(ONE, TWO)
