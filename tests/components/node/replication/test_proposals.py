"""Tests for `ProposalQueue`: commands are proposed in order and at most once, and every waiter gets an outcome."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import pytest

from quorate.common.runtime.format_version import NEWEST
from quorate.common.runtime.memory import WRITES, MemoryBudget
from quorate.consensus.api.replica import Effects, Event, Leadership, Message, Propose, Rejection, Role
from quorate.net.peer.connection import Direction
from quorate.node.replication.admission import BACKLOG_BYTES, WINDOW
from quorate.node.replication.messages import Batch, Forward, ForwardRejected, Payload, PayloadCodec
from quorate.node.replication.proposals import (
    LARGE_BATCH_BYTES,
    LINGER_MIN_COMMANDS,
    LINGER_MS,
    MAX_ENTRY_COMMANDS,
    FrontendCallbacks,
    ProposalQueue,
)
from quorate.node.replication.space_limits import NO_LIMITS, SpaceLimits
from quorate.services.api import SINGLE_FLOW, RejectReason, Waiter

NODE, PEER, BOOT = 0, 1, 77
LEADER = Leadership(Role.LEADER, NODE, 5, ready=True)
FOLLOWER = Leadership(Role.FOLLOWER, PEER, 5)
LEADERLESS = Leadership(Role.FOLLOWER, None, 5)


def is_deletion(command: bytes) -> bool:
    return command.startswith(b"delete")


@dataclass
class QueueHarness:
    """Connects a `ProposalQueue` to a fake frontend and a fake node that record its calls."""

    reject_with: Rejection | None = None
    space_limits: SpaceLimits = NO_LIMITS
    connected: bool = True
    uncommitted: int = 0
    now: int = 1000
    scheduled: int = 0
    scheduled_in_ms: list[int] = field(default_factory=list)
    proposed: list[Payload] = field(default_factory=list)
    sent: list[tuple[int, Message]] = field(default_factory=list)
    outcomes: list[tuple[str, Waiter]] = field(default_factory=list)
    payload_codec: PayloadCodec = field(default_factory=PayloadCodec)

    def __post_init__(self) -> None:
        self.proposals = ProposalQueue(
            1,
            NODE,
            BOOT,
            self.host(),
            leader_wait_timeout_ms=500,
            max_uncommitted_bytes=1000,
            may_admit_large=lambda: True,
            is_cleanup=is_deletion,
            is_snapshot_behind=lambda: False,
            budget=MemoryBudget().for_use(WRITES),
        )
        self.proposals.attach(FrontendCallbacks(self._on_rejected, self._on_lost))

    def host(self) -> Any:
        """Return a stand-in for `GroupHost`, in which this object plays every component."""
        components = dict.fromkeys(["runtime", "driver", "outbox", "formats", "space"], self)
        return SimpleNamespace(payload_codec=self.payload_codec, **components)

    def _on_rejected(self, waiters: Sequence[Waiter], reason: RejectReason) -> None:
        self.outcomes += [(reason.name, waiter) for waiter in waiters]

    def _on_lost(self, waiters: Sequence[Waiter]) -> None:
        self.outcomes += [("lost", waiter) for waiter in waiters]

    def now_ms(self) -> int:
        return self.now

    def wall_ms(self) -> int:
        return 1_000_000 + self.now

    def clock(self) -> float:
        return self.now / 1000

    def limit(self, version: int) -> int:
        return version

    def format(self) -> int:
        return NEWEST

    def step(self, group_id: int, event: Event) -> Effects:
        assert isinstance(event, Propose)
        if self.reject_with is None:
            self.proposed.append(PayloadCodec().decode(event.payload))
        return Effects(rejected=self.reject_with)

    def schedule(self) -> None:
        self.scheduled += 1

    def schedule_in(self, delay_ms: int) -> None:
        self.scheduled_in_ms.append(delay_ms)

    def send(self, group_id: int, to: int, message: Message) -> bool:
        if self.connected:
            self.sent.append((to, message))
        return self.connected

    def is_behind(self, group_id: int) -> bool:
        return False

    def storage_shortage(self) -> RejectReason:
        return RejectReason.DISK_FULL

    def limits(self, group_id: int) -> SpaceLimits:
        return self.space_limits

    def submit(self, *commands: bytes, term: int | None = None) -> None:
        self.proposals.admission.submit(commands, [command.decode() for command in commands], term, SINGLE_FLOW, None)

    def is_backlogged(self) -> bool:
        return self.proposals.admission.defer_if_backlogged(None, self._on_resumed)

    def _on_resumed(self) -> None:
        self.outcomes.append(("resumed", None))

    def flush(self, leadership: Leadership) -> None:
        self.proposals.flush(leadership, lambda: self.uncommitted)


def test_leader_batches_pending_commands_into_one_entry_in_order() -> None:
    harness = QueueHarness()
    harness.submit(b"a", b"b")
    harness.submit(b"c")
    harness.proposals.on_forward(PEER, Forward(5, Batch(PEER, 9, 1, [b"x"])), LEADER)
    harness.flush(LEADER)
    (payload,) = harness.proposed
    assert payload.time_ms == 1_001_000
    assert [(batch.origin, batch.sequence, batch.commands) for batch in payload.batches] == [
        (PEER, 1, [b"x"]),
        (NODE, 1, [b"a", b"b", b"c"]),
    ]
    assert harness.proposals.take_waiters(payload.batches[0]) is None
    assert harness.proposals.take_waiters(payload.batches[1]) == ["a", "b", "c"]
    assert harness.proposals.take_waiters(payload.batches[1]) is None, "waiters must be returned only once"


def leader_with_large_entry_in_flight() -> QueueHarness:
    """Return a leader that has just flushed with one large entry in flight and one command pending."""
    harness = QueueHarness()
    for _ in range(LINGER_MIN_COMMANDS):
        harness.submit(b"a")
    harness.flush(LEADER)
    harness.submit(b"b")
    harness.uncommitted = 100
    harness.flush(LEADER)
    return harness


def test_commands_linger_behind_a_large_entry_until_a_timeout() -> None:
    harness = leader_with_large_entry_in_flight()
    assert (len(harness.proposed), harness.scheduled_in_ms) == (1, [LINGER_MS])
    harness.now += LINGER_MS
    harness.flush(LEADER)
    assert len(harness.proposed) == 2, "lingering must end when the previous entry takes too long"
    harness.submit(b"c")
    harness.flush(LEADER)
    assert len(harness.proposed) == 3, "commands must not linger behind an entry with a single command"


def test_lingering_ends_on_commit_or_when_the_next_entry_is_full() -> None:
    harness = leader_with_large_entry_in_flight()
    assert len(harness.proposed) == 1
    harness.uncommitted = 0
    harness.flush(LEADER)
    assert len(harness.proposed) == 2
    harness.uncommitted = 100
    for _ in range(3 * MAX_ENTRY_COMMANDS):
        harness.submit(b"")
    harness.flush(LEADER)
    assert sum(len(batch.commands) for batch in harness.proposed[-1].batches) == MAX_ENTRY_COMMANDS


def test_large_command_gets_its_own_entry_and_waits_for_in_flight_entries() -> None:
    harness = QueueHarness()
    large = bytes(LARGE_BATCH_BYTES)
    harness.submit(b"a", large, b"b")
    harness.flush(LEADER)
    assert [batch.commands for payload in harness.proposed for batch in payload.batches] == [[b"a"], [large], [b"b"]]
    harness.proposals.take_waiters(harness.proposed[1].batches[0])  # Make room for the next large command.
    harness.uncommitted = 100
    harness.submit(large)
    harness.proposals.on_forward(PEER, Forward(5, Batch(PEER, 9, 1, [large])), LEADER)
    harness.proposals.on_forward(PEER, Forward(5, Batch(PEER, 9, 2, [b"behind it"])), LEADER)
    harness.proposals.on_forward(2, Forward(5, Batch(2, 9, 1, [b"c"])), LEADER)
    harness.flush(LEADER)
    assert [batch.commands for payload in harness.proposed[3:] for batch in payload.batches] == [[b"c"]]
    harness.uncommitted = 0
    harness.flush(LEADER)
    commands = [[batch.commands for batch in payload.batches] for payload in harness.proposed[4:]]
    assert commands == [[[large]], [[b"behind it"]], [[large]]]


def test_large_commands_of_different_nodes_are_pipelined_when_commits_are_slow() -> None:
    harness = QueueHarness()
    large = bytes(LARGE_BATCH_BYTES)
    harness.submit(large)
    harness.flush(LEADER)
    harness.proposals.on_forward(PEER, Forward(5, Batch(PEER, 9, 1, [large])), LEADER)
    harness.uncommitted = 100
    harness.flush(LEADER)
    assert len(harness.proposed) == 1
    harness.now += harness.scheduled_in_ms[-1]
    harness.flush(LEADER)
    assert len(harness.proposed) == 2


def test_follower_forwards_commands_once_and_in_order() -> None:
    harness = QueueHarness()
    harness.submit(b"a")
    harness.flush(FOLLOWER)
    harness.submit(b"b")
    harness.flush(FOLLOWER)
    harness.flush(FOLLOWER)
    forwards = [message for _, message in harness.sent if isinstance(message, Forward)]
    assert [(forward.term, forward.batch.sequence, forward.batch.commands) for forward in forwards] == [
        (5, 1, [b"a"]),
        (5, 2, [b"b"]),
    ]


def test_term_bound_command_is_rejected_after_leadership_is_lost() -> None:
    harness = QueueHarness(reject_with=Rejection.TRANSFERRING)
    harness.submit(b"a")
    harness.submit(b"mine", term=5)
    harness.submit(b"b")
    harness.flush(LEADER)
    assert (harness.proposed, harness.outcomes) == ([], [])
    harness.proposals.on_leadership_change(FOLLOWER)
    harness.flush(FOLLOWER)
    assert harness.outcomes == [("NO_LEADER", "mine")]
    assert [message.batch.commands for _, message in harness.sent if isinstance(message, Forward)] == [[b"a", b"b"]]


def test_term_bound_command_is_rejected_in_a_later_term_of_the_same_leader() -> None:
    harness = QueueHarness()
    harness.submit(b"mine", term=5)
    harness.submit(b"late", term=4)
    harness.flush(LEADER)
    assert [batch.commands for payload in harness.proposed for batch in payload.batches] == [[b"mine"]]
    assert harness.outcomes == [("NO_LEADER", "late")]


def test_batch_from_another_boot_or_node_has_no_waiters() -> None:
    harness = QueueHarness()
    harness.submit(b"a")
    harness.flush(LEADER)
    assert harness.proposals.take_waiters(Batch(NODE, BOOT + 1, 1, [b"a"])) is None
    assert harness.proposals.take_waiters(Batch(PEER, BOOT, 1, [b"a"])) is None


def test_commands_are_rejected_after_the_leader_wait_timeout() -> None:
    harness = QueueHarness()
    harness.proposals.on_leadership_change(LEADERLESS)
    harness.submit(b"a")
    harness.flush(LEADERLESS)
    harness.proposals.tick(harness.now + 500)
    assert harness.outcomes == []
    harness.proposals.tick(harness.now + 501)
    assert harness.outcomes == [("NO_LEADER", "a")]


def test_unreachable_leader_is_treated_as_no_leader() -> None:
    harness = QueueHarness(connected=False)
    harness.submit(b"a")
    harness.flush(FOLLOWER)
    harness.now += 400
    harness.submit(b"b")
    harness.flush(FOLLOWER)
    harness.proposals.tick(harness.now + 101)
    assert harness.outcomes == [("NO_LEADER", "a"), ("NO_LEADER", "b")]


def test_rejected_forward_also_rejects_the_commands_queued_after_it() -> None:
    harness = QueueHarness()
    harness.submit(b"a")
    harness.flush(FOLLOWER)
    harness.submit(b"behind it")
    harness.proposals.on_forward_rejected(ForwardRejected(BOOT, 1, False))
    assert harness.outcomes == [("NO_LEADER", "a"), ("NO_LEADER", "behind it")]


def test_overloaded_leader_preserves_the_order_of_queued_batches() -> None:
    harness = QueueHarness(reject_with=Rejection.OVERLOADED, uncommitted=900)
    for sequence in (1, 2):
        harness.proposals.on_forward(PEER, Forward(5, Batch(PEER, 9, sequence, [b"x"])), LEADER)
    harness.submit(b"a")
    harness.flush(LEADER)
    harness.reject_with = None
    harness.proposals.on_forward(PEER, Forward(5, Batch(PEER, 9, 3, [b"y"])), LEADER)
    harness.flush(LEADER)
    assert harness.proposed == [], "nothing has been committed since, so a retry would be rejected again"
    harness.uncommitted = 800
    harness.flush(LEADER)
    batches = [(batch.origin, batch.sequence) for payload in harness.proposed for batch in payload.batches]
    assert [sequence for origin, sequence in batches if origin == PEER] == [1, 2, 3]
    assert harness.sent == [] and harness.outcomes == []


def test_follower_with_a_full_disk_rejects_instead_of_forwarding() -> None:
    harness = QueueHarness(space_limits=SpaceLimits(0, 499))
    harness.submit(b"a")
    harness.flush(FOLLOWER)
    assert harness.sent == [] and harness.outcomes == [("DISK_FULL", "a")]


def test_queued_commands_are_forwarded_once_a_leader_is_reachable() -> None:
    harness = QueueHarness()
    harness.proposals.on_leadership_change(LEADERLESS)
    harness.submit(b"a")
    harness.flush(LEADERLESS)
    harness.proposals.on_leadership_change(FOLLOWER)
    harness.connected = False
    harness.flush(FOLLOWER)
    assert harness.sent == [] and harness.outcomes == []
    harness.connected = True
    harness.flush(FOLLOWER)
    assert len(harness.sent) == 1


def test_leader_loss_marks_in_flight_commands_lost_and_rejects_queued_ones() -> None:
    harness = QueueHarness()
    harness.submit(b"in flight")
    harness.flush(FOLLOWER)
    harness.submit(b"behind it")
    harness.proposals.on_leadership_change(LEADERLESS)
    assert harness.outcomes == [("lost", "in flight"), ("NO_LEADER", "behind it")]
    harness.flush(FOLLOWER)
    assert len(harness.sent) == 1, "commands must not be sent twice"


def test_losing_the_connection_to_the_leader_marks_forwarded_commands_lost() -> None:
    harness = QueueHarness()
    harness.submit(b"a")
    harness.flush(FOLLOWER)
    harness.proposals.on_peer_lost(2, Direction.OUTGOING, FOLLOWER)
    harness.proposals.on_peer_lost(PEER, Direction.INCOMING, FOLLOWER)
    assert harness.outcomes == []
    harness.proposals.on_peer_lost(PEER, Direction.OUTGOING, FOLLOWER)
    assert harness.outcomes == [("lost", "a")]


def test_leader_drops_batches_received_over_a_closed_connection() -> None:
    harness = QueueHarness()
    harness.proposals.on_forward(PEER, Forward(5, Batch(PEER, 9, 1, [b"x"])), LEADER)
    harness.proposals.on_forward(2, Forward(5, Batch(2, 9, 1, [b"y"])), LEADER)
    harness.proposals.on_peer_lost(2, Direction.OUTGOING, LEADER)
    harness.proposals.on_peer_lost(PEER, Direction.INCOMING, LEADER)
    harness.flush(LEADER)
    assert [batch.commands for payload in harness.proposed for batch in payload.batches] == [[b"y"]]


def test_forwarded_batch_is_rejected_unless_the_node_leads_its_term() -> None:
    harness = QueueHarness()
    for count, leadership in enumerate((FOLLOWER, Leadership(Role.LEADER, NODE, 6)), 1):
        harness.proposals.on_forward(PEER, Forward(5, Batch(PEER, 9, 3, [b"x"])), leadership)
        assert harness.scheduled == count, "the rejection must schedule its own flush"
    assert harness.sent == [(PEER, ForwardRejected(9, 3, False))] * 2
    harness.flush(LEADER)
    assert harness.proposed == []


def test_waiters_are_notified_once_of_a_rejected_forward() -> None:
    harness = QueueHarness()
    harness.submit(b"a")
    harness.flush(FOLLOWER)
    harness.submit(b"b")
    harness.flush(FOLLOWER)
    harness.proposals.on_forward_rejected(ForwardRejected(BOOT, 1, True))
    harness.proposals.on_forward_rejected(ForwardRejected(BOOT + 1, 2, True))
    harness.proposals.on_forward_rejected(ForwardRejected(BOOT, 1, False))
    assert harness.outcomes == [("DISK_FULL", "a")]


def test_leader_with_a_full_disk_rejects_local_and_forwarded_commands() -> None:
    harness = QueueHarness(space_limits=SpaceLimits(0, 499))
    harness.submit(b"a")
    harness.proposals.on_forward(PEER, Forward(5, Batch(PEER, 9, 4, [b"x"])), LEADER)
    harness.flush(LEADER)
    assert harness.proposed == []
    assert harness.outcomes == [("DISK_FULL", "a")]
    assert harness.sent == [(PEER, ForwardRejected(9, 4, True))]


def test_leader_with_a_full_disk_accepts_deletions_that_fit() -> None:
    harness = QueueHarness(space_limits=SpaceLimits(0, 499))
    large = b"delete" * 100
    harness.submit(b"a", b"delete 1", large, b"b")
    harness.proposals.on_forward(PEER, Forward(5, Batch(PEER, 9, 4, [b"delete 2", b"x"])), LEADER)
    harness.proposals.on_forward(PEER, Forward(5, Batch(PEER, 9, 5, [b"delete 3"])), LEADER)
    harness.flush(LEADER)
    [payload] = harness.proposed
    assert [batch.commands for batch in payload.batches] == [[b"delete 3"], [b"delete 1"]]
    assert harness.outcomes == [("DISK_FULL", "a"), ("DISK_FULL", large.decode()), ("DISK_FULL", "b")]
    assert harness.sent == [(PEER, ForwardRejected(9, 4, True))]


@pytest.mark.parametrize("leadership", [LEADER, FOLLOWER])
def test_write_that_does_not_fit_is_rejected_alone(leadership: Leadership) -> None:
    harness = QueueHarness(space_limits=SpaceLimits(900, 900))
    harness.submit(b"a", b"x" * 901, b"delete 1")
    harness.flush(leadership)
    assert harness.outcomes == [("DISK_FULL", "x" * 901)]
    assert len(harness.proposed) + len(harness.sent) == 1


def test_proposal_rejected_by_the_replica_is_forwarded_to_the_next_leader() -> None:
    harness = QueueHarness(reject_with=Rejection.NOT_LEADER)
    harness.submit(b"a")
    harness.submit(b"b")
    harness.flush(LEADER)
    assert harness.outcomes == []
    harness.flush(FOLLOWER)
    ((_, forward),) = harness.sent
    assert isinstance(forward, Forward) and forward.batch.commands == [b"a", b"b"]


@pytest.mark.parametrize("failure", ["lost", "NO_LEADER"])
def test_failure_rejects_the_commands_that_wait_for_admission_and_frees_the_window(failure: str) -> None:
    harness = QueueHarness()
    harness.submit(*[b"x" * WINDOW] * (BACKLOG_BYTES // WINDOW + 1), b"small")
    assert harness.is_backlogged()
    harness.flush(FOLLOWER)
    if failure == "lost":
        harness.proposals.abandon_in_flight()
    else:
        harness.proposals.on_forward_rejected(ForwardRejected(BOOT, 1, False))
    expected = [failure, *["NO_LEADER"] * (BACKLOG_BYTES // WINDOW + 1), "resumed"]
    assert [outcome for outcome, _ in harness.outcomes] == expected
    assert harness.proposals.admission.in_flight_cost() == 0 and not harness.proposals.has_queued()


def test_many_small_commands_also_trigger_backpressure() -> None:
    harness = QueueHarness()
    for _ in range(275):
        harness.submit(*[b""] * 1_000)
    assert harness.is_backlogged()


@pytest.mark.integration
def test_continuously_forwarding_follower_never_hits_the_leader_timeout() -> None:
    """The queue never empties, because some commands are always waiting for those in flight."""
    harness = QueueHarness()
    completed = 0
    for _ in range(1_000):
        harness.now += 1
        while not harness.is_backlogged():
            harness.submit(b"%0100000d" % harness.now)
        harness.flush(FOLLOWER)
        if harness.now % 3 == 0 and completed < len(harness.sent):
            forward = harness.sent[completed][1]
            assert isinstance(forward, Forward)
            harness.proposals.take_waiters(forward.batch)
            completed += 1
        if harness.now % 50 == 0:
            harness.proposals.tick(harness.now)
    assert completed > 100
    assert "NO_LEADER" not in {outcome for outcome, _ in harness.outcomes}


@pytest.mark.integration
@pytest.mark.parametrize("origin", [NODE, 2])
def test_large_write_is_not_starved_by_other_writes(origin: int) -> None:
    """An entry of small commands also delays the next large command if it totals half a megabyte."""
    harness = QueueHarness()
    harness.proposals = ProposalQueue(
        1,
        NODE,
        BOOT,
        harness.host(),
        leader_wait_timeout_ms=500,
        max_uncommitted_bytes=64 << 20,
        may_admit_large=lambda: True,
        is_cleanup=is_deletion,
        is_snapshot_behind=lambda: False,
        budget=MemoryBudget().for_use(WRITES),
    )
    harness.proposals.attach(FrontendCallbacks(harness._on_rejected, harness._on_lost))
    for iteration in range(200):
        harness.now += 5
        for number in (2 * iteration, 2 * iteration + 1):
            harness.proposals.on_forward(PEER, Forward(5, Batch(PEER, 9, number, [bytes(1000)] * 300)), LEADER)
        if iteration == 10 and origin == NODE:
            harness.submit(b"%01000000d" % 1)
        elif iteration == 10:
            harness.proposals.on_forward(2, Forward(5, Batch(2, 9, 1, [bytes(1_000_000)])), LEADER)
        harness.uncommitted = 600_000  # An entry is always in flight.
        harness.flush(LEADER)
    assert any(batch.origin == origin for payload in harness.proposed for batch in payload.batches)
