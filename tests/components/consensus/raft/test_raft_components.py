"""Unit tests for Raft's components: the log, progress, hard state, read index, timeouts and configuration history."""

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
from quorate.consensus.common.election_timeout import AdaptiveElectionTimeout
from quorate.consensus.common.log import Log
from quorate.consensus.common.progress import Progress, ProgressState
from quorate.consensus.common.read_index import ForwardedReads, HeartbeatRounds, PendingRead
from quorate.consensus.raft.hard_state import InvalidHardStateError, decode_hard_state, encode_hard_state

TERMS = st.lists(st.integers(1, 5), max_size=12).map(sorted)


def make_log(terms: list[int], base_index: int = 0, base_term: int = 0) -> Log:
    return Log(base_index, base_term, [Entry(base_index + i, t, bytes(i)) for i, t in enumerate(terms, start=1)])


@given(TERMS, st.integers(0, 14), st.integers(0, 6))
def test_conflict_hint_is_the_last_index_whose_term_is_not_higher(terms: list[int], index: int, term: int) -> None:
    log = make_log(terms)
    expected = max([p for p, t in enumerate(terms, start=1) if p <= index and t <= term], default=0)
    assert log.find_conflict_by_term(index, term) == expected


@given(TERMS, st.integers(0, 12), st.integers(0, 80))
def test_compaction_keeps_later_entries_and_at_most_keep_bytes_of_earlier_ones(
    terms: list[int], index: int, keep_bytes: int
) -> None:
    index = min(index, len(terms))
    log = make_log(terms)
    log.compact(index, keep_bytes)
    assert log.base_index <= index and log.last_index == len(terms)
    retained = log.between(log.base_index + 1, index) if log.base_index < index else []
    assert sum(len(entry.payload) for entry in retained) <= keep_bytes
    assert log.term_at(log.base_index) == ([0, *terms][log.base_index])
    assert log.term_at(log.base_index - 1) is None
    for p in range(log.base_index + 1, len(terms) + 1):
        assert log.term_at(p) == terms[p - 1]


def test_read_respects_the_byte_limit_but_returns_at_least_one_entry() -> None:
    log = make_log([1, 1, 1, 1], base_index=10, base_term=1)  # The payloads have 1 to 4 bytes.
    assert [e.index for e in log.read(11, 3)[0]] == [11, 12]
    assert log.read(14, 1) == ((Entry(14, 1, bytes(4)),), 4)
    assert log.read(15, 100) == ((), 0)


def test_truncation_restores_the_previous_last_term() -> None:
    log = make_log([1, 2, 2, 5], base_index=10, base_term=1)
    log.truncate_from(12)
    assert (log.last_index, log.last_term, log.term_at(12)) == (11, 1, None)
    log.truncate_from(11)
    assert (log.last_index, log.last_term) == (10, 1)


def test_append_asserts_on_a_gap_or_a_decreasing_term() -> None:
    log = make_log([1, 2])
    with pytest.raises(AssertionError, match="gap"):
        log.append(Entry(4, 2, b""))
    with pytest.raises(AssertionError, match="term decreased"):
        log.append(Entry(3, 1, b""))


def test_stale_acknowledgements_do_not_move_progress_back() -> None:
    progress = Progress(peer=2, next_index=1, max_in_flight_bytes=100)
    assert progress.on_ack(1, 0, acked_round=1, leader_last_index=0) is False
    assert progress.state is ProgressState.REPLICATE
    progress.on_send(1, 3, 30)
    progress.on_send(4, 5, 20)
    assert progress.on_ack(1, 3, acked_round=1, leader_last_index=5) is True
    assert (progress.match_index, progress.bytes_in_flight) == (3, 20)
    assert progress.on_ack(1, 1, acked_round=1, leader_last_index=5) is False
    assert (progress.match_index, progress.next_index, progress.bytes_in_flight) == (3, 6, 20)


def test_entering_probe_state_resets_bytes_in_flight() -> None:
    progress = Progress(peer=2, next_index=1, max_in_flight_bytes=100)
    progress.on_ack(1, 0, acked_round=1, leader_last_index=0)
    progress.on_send(1, 3, 30)
    progress.become_probe(2)
    assert (progress.state, progress.bytes_in_flight, progress.next_index) == (ProgressState.PROBE, 0, 2)
    progress.on_ack(1, 3, acked_round=1, leader_last_index=5)  # The entries had arrived after all.
    assert (progress.state, progress.next_index) == (ProgressState.REPLICATE, 4)


def test_probing_ends_when_the_peer_accepts_an_entry_or_is_up_to_date() -> None:
    progress = Progress(peer=2, next_index=3, max_in_flight_bytes=100)
    progress.on_ack(1, 2, acked_round=1, leader_last_index=5)
    assert (progress.state, progress.match_index) == (ProgressState.PROBE, 2)
    progress.on_ack(1, 2, acked_round=1, leader_last_index=2)
    assert progress.state is ProgressState.REPLICATE
    progress.become_probe(3)
    progress.on_probe_point_confirmed()
    assert progress.window_bytes == 100  # No probe has been sent yet, so none can have been lost.
    progress.on_send(3, 4, 20)
    progress.on_probe_point_confirmed()
    assert progress.window_bytes == 0
    progress.on_send(3, 4, 20)  # This retransmission replaces the first probe.
    assert (progress.bytes_in_flight, progress.next_index) == (20, 3)
    # The peer received half of the entries from another source.
    progress.on_ack(1, 3, acked_round=1, leader_last_index=5)
    assert (progress.state, progress.bytes_in_flight, progress.next_index) == (ProgressState.REPLICATE, 0, 4)
    assert progress.can_send()


def test_window_closes_on_loss_and_grows_with_acknowledged_bytes() -> None:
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
def test_hard_state_round_trips(term: int, voted_for: int | None) -> None:
    assert decode_hard_state(encode_hard_state(term, voted_for)) == (term, voted_for)


@pytest.mark.parametrize("data", [b"", b"\x01" * 5, b"\x01" + bytes(17)])
def test_corrupt_hard_state_is_rejected(data: bytes) -> None:
    with pytest.raises(InvalidHardStateError, match="expected"):
        decode_hard_state(data)


def test_reads_are_confirmed_only_by_a_round_that_started_after_them() -> None:
    rounds = HeartbeatRounds()
    first, second = PendingRead(1, 1, None), PendingRead(2, 1, None)
    rounds.begin(now_ms=100, read_index=5)
    rounds.add_read(first)
    assert rounds.confirm(1) == []
    rounds.begin(now_ms=150, read_index=None)  # The no-op entry is not committed yet.
    assert rounds.confirm(2) == [] and rounds.needs_round()
    rounds.begin(now_ms=200, read_index=6)
    rounds.add_read(second)
    assert not rounds.needs_round()
    assert rounds.confirm(3) == [(first, 6)]
    assert rounds.contact_ms == 200
    assert rounds.fail_all() == [second]


def test_forwarded_reads_expire_in_order() -> None:
    reads = ForwardedReads()
    for read_id in (1, 2, 3):
        reads.add(read_id, 100 * read_id)
    assert reads.pop(1) and not reads.pop(1)
    assert reads.next_expiry_ms == 100  # An early deadline is harmless.
    assert reads.pop_expired(200) == [2]
    assert reads.next_expiry_ms == 300
    assert reads.pop_all() == [3] and reads.next_expiry_ms is None


def test_election_timeout_tracks_the_longest_round_trip_within_bounds() -> None:
    timing = AdaptiveElectionTimeout(400, 4000)
    for _ in range(20):
        timing.record_round_trip(3)
        timing.record_round_trip(100)
        timing.record_round_trip(1)
        timing.on_heartbeat()
    assert 1990 <= timing.election_timeout_ms <= 2000
    for _ in range(60):
        timing.record_round_trip(5)
        timing.on_heartbeat()
    assert (timing.extension_ms, timing.election_timeout_ms) == (0, 400)
    timing.record_round_trip(10_000)
    timing.on_heartbeat()
    assert timing.election_timeout_ms == 4000


def test_steady_latency_barely_extends_the_election_timeout() -> None:
    timing = AdaptiveElectionTimeout(300, 3000)
    timeouts_ms = []
    for round_trip_ms in [*[80] * 16, 180]:
        timing.record_round_trip(round_trip_ms)
        timing.on_heartbeat()
        timeouts_ms.append(timing.election_timeout_ms)
    assert timeouts_ms[-3:] == [1599, 460, 1459]


def test_follower_adopts_the_election_timeout_of_its_leader() -> None:
    timing = AdaptiveElectionTimeout(400, 4000)
    assert not timing.adopt_extension(0)
    assert timing.adopt_extension(600) and timing.election_timeout_ms == 1000
    assert not timing.adopt_extension(600)
    assert timing.adopt_extension(0) and timing.election_timeout_ms == 400


def test_election_multiplier_allows_for_four_syncs_within_bounds() -> None:
    timing = AdaptiveElectionTimeout(400, 4000)
    for sync_ms, multiplier in [
        (0, 1),
        (100, 1),
        (350, 3),
        (5_000, 10),
        (2_000, 15),
        (60_000, 15),
        (60_000, 30),
        (0, 1),
    ]:
        timing.record_sync(sync_ms)
        assert (timing.election_multiplier(), timing.election_timeout_ms) == (multiplier, 400)


def make_history() -> ConfigHistory:
    history = ConfigHistory(ONE, 10)
    history.append(12, TWO.encode())
    history.append(15, THREE.encode())
    return history


ONE, TWO, THREE = (Configuration.make(version, {1: "", 2: "", version: ""}) for version in (1, 2, 3))


@pytest.mark.parametrize(("index", "latest"), [(16, THREE), (15, TWO), (13, TWO), (12, ONE), (11, ONE)])
def test_truncation_restores_the_previous_configuration(index: int, latest: Configuration) -> None:
    history = make_history()
    assert history.truncate_from(index) is (latest is not THREE)
    assert history.latest == latest


@pytest.mark.parametrize(("index", "at_index", "previous"), [(11, ONE, TWO), (12, TWO, TWO), (15, THREE, THREE)])
def test_compaction_returns_the_configuration_at_the_compacted_index(
    index: int, at_index: Configuration, previous: Configuration
) -> None:
    history = make_history()
    assert history.compact(index) == at_index
    assert history.latest == THREE and history.latest_index == 15
    assert history.previous == previous


def test_invalid_recovered_configurations_are_rejected() -> None:
    with pytest.raises(InvalidStateError, match="configuration"):
        recover_config_history(ONE, RecoveredState(entries=(Entry(1, 1, CONFIG_PREFIX + b"x"),)))
    with pytest.raises(InvalidStateError, match="configuration"):
        recover_config_history(ONE, RecoveredState(compacted=CompactedThrough(1, 1, b"x")))


def test_membership_change_steps_reach_the_target() -> None:
    target = Configuration.make(7, {2: "", 3: "c", 4: "d"}, {1: "x"})
    current = Configuration.make(6, {1: "", 2: "", 3: "c"}, {4: "former"})
    interim = add_learners_first(current, target)
    assert interim == Configuration.make(6, current.voters, {4: "d"})
    assert add_learners_first(interim, target) is None
    joint = enter_joint(interim, target)
    assert joint == Configuration.make(7, target.voters, target.learners, current.voters)
    assert leave_joint(joint) == target
    assert enter_joint(target, Configuration.make(8, target.voters)) == Configuration.make(8, target.voters)


@pytest.mark.parametrize(
    "target",
    [
        Configuration(2, {}),
        Configuration(2, {}, {1: ""}),
        Configuration(2, {1: ""}, {}, {2: ""}),
        Configuration(2, {1: "other"}),
        Configuration(2, {1: ""}, {1: ""}),
    ],
)
def test_invalid_target_configurations_are_detected(target: Configuration) -> None:
    assert not is_valid_target(ONE, target) and is_valid_target(ONE, TWO)
