"""Tests for Lamport and vector clocks, compared with the happens-before relation computed from its definition."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from quorate import crdt
from quorate.crdt.clocks import CausalOrder, LamportClock, LamportStamp, VectorClock

PROCESSES = ("p", "q", "r", "s")


@dataclass(frozen=True, slots=True)
class Step:
    """One event at a process. If it receives a message, `receives` is the number of the event that sent it."""

    process: str
    receives: int | None


@st.composite
def runs(draw: st.DrawFn) -> list[Step]:
    """Generate events in a causally valid order.

    Any event may send a message, which may be lost, delayed or duplicated.
    """
    steps: list[Step] = []
    for number in range(draw(st.integers(1, 25))):
        sender = draw(st.none() | st.integers(0, number - 1)) if number else None
        steps.append(Step(draw(st.sampled_from(PROCESSES)), sender))
    return steps


def happens_before(steps: list[Step]) -> list[list[bool]]:
    """Compute happens-before as the transitive closure of process order and message delivery (Warshall's algorithm)."""
    size = len(steps)
    before = [[False] * size for _ in steps]
    for later, step in enumerate(steps):
        for earlier in range(later):
            before[earlier][later] = steps[earlier].process == step.process or step.receives == earlier
    for middle in range(size):
        for first in range(size):
            for last in range(size):
                if before[first][middle] and before[middle][last]:
                    before[first][last] = True
    return before


def lamport_stamps(steps: list[Step]) -> list[LamportStamp]:
    clocks = {process: LamportClock(process) for process in PROCESSES}
    stamps: list[LamportStamp] = []
    for step in steps:
        clock = clocks[step.process]
        stamps.append(clock.tick() if step.receives is None else clock.receive(stamps[step.receives]))
    return stamps


def vector_clocks(steps: list[Step]) -> list[VectorClock]:
    last = dict.fromkeys(PROCESSES, VectorClock())
    vectors: list[VectorClock] = []
    for step in steps:
        clock = last[step.process]
        if step.receives is not None:
            clock = clock.merge(vectors[step.receives])
        last[step.process] = clock.increment(step.process)
        vectors.append(last[step.process])
    return vectors


CROSSING = [Step("p", None), Step("q", None), Step("p", 1), Step("q", 0), Step("r", 2)]


@pytest.mark.integration
@given(runs())
@example(CROSSING)
def test_a_lamport_clock_never_contradicts_happens_before(steps: list[Step]) -> None:
    before, stamps = happens_before(steps), lamport_stamps(steps)
    for a in range(len(steps)):
        for b in range(len(steps)):
            if before[a][b]:
                assert stamps[a].time < stamps[b].time
                assert stamps[a] < stamps[b]


@pytest.mark.integration
@given(runs())
@example(CROSSING)
def test_lamport_stamps_order_all_events(steps: list[Step]) -> None:
    stamps = lamport_stamps(steps)
    assert len(set(stamps)) == len(steps)
    # The total order extends happens-before: each event comes after all of its causal predecessors.
    before, order = happens_before(steps), sorted(range(len(steps)), key=lambda number: stamps[number])
    for rank, event in enumerate(order):
        assert not any(before[event][earlier] for earlier in order[:rank])


@pytest.mark.integration
@given(runs())
@example(CROSSING)
def test_vector_order_is_exactly_happens_before(steps: list[Step]) -> None:
    before, vectors = happens_before(steps), vector_clocks(steps)
    for a in range(len(steps)):
        for b in range(len(steps)):
            if a == b:
                expected = CausalOrder.EQUAL
            elif before[a][b]:
                expected = CausalOrder.BEFORE
            else:
                expected = CausalOrder.AFTER if before[b][a] else CausalOrder.CONCURRENT
            assert vectors[a].compare(vectors[b]) is expected


@given(runs())
@example(CROSSING)
def test_vector_counts_causal_predecessors_and_one_component_decides_order(steps: list[Step]) -> None:
    before, vectors = happens_before(steps), vector_clocks(steps)
    for b, vector in enumerate(vectors):
        for process in PROCESSES:
            past = [a for a in range(len(steps)) if (a == b or before[a][b]) and steps[a].process == process]
            assert vector[process] == len(past)
        for a in range(len(steps)):
            process_of_a = steps[a].process
            assert (a != b and vectors[a][process_of_a] <= vector[process_of_a]) == before[a][b]


def test_lamport_times_cannot_detect_concurrency() -> None:
    """One event has time 1 and the other has time 2, yet they are concurrent."""
    steps = [Step("p", None), Step("q", None), Step("q", None)]
    assert lamport_stamps(steps)[0].time < lamport_stamps(steps)[2].time
    assert vector_clocks(steps)[0].compare(vector_clocks(steps)[2]) is CausalOrder.CONCURRENT


def test_receive_advances_past_both_the_local_and_the_sender_time() -> None:
    clock = LamportClock("q", 10)
    assert clock.receive(LamportStamp(3, "p")) == LamportStamp(11, "q")
    assert clock.receive(LamportStamp(40, "p")) == LamportStamp(41, "q")
    assert clock.tick() == LamportStamp(42, "q")


counts = st.dictionaries(st.sampled_from(PROCESSES), st.integers(0, 3))
REVERSED_ORDER = {CausalOrder.BEFORE: CausalOrder.AFTER, CausalOrder.AFTER: CausalOrder.BEFORE}


@given(counts, counts, counts)
def test_vector_clocks_are_a_lattice(first: dict[str, int], second: dict[str, int], third: dict[str, int]) -> None:
    a, b, c = VectorClock(first), VectorClock(second), VectorClock(third)
    assert a.merge(b) == b.merge(a)
    assert a.merge(b).merge(c) == a.merge(b.merge(c))
    assert a.merge(a) == a
    assert a.compare(a.merge(b)) in (CausalOrder.BEFORE, CausalOrder.EQUAL)
    if b.compare(c) in (CausalOrder.BEFORE, CausalOrder.EQUAL) and a.compare(c) in (
        CausalOrder.BEFORE,
        CausalOrder.EQUAL,
    ):
        assert a.merge(b).compare(c) in (CausalOrder.BEFORE, CausalOrder.EQUAL)
    assert b.compare(a) is REVERSED_ORDER.get(a.compare(b), a.compare(b))
    assert (a.compare(b) is CausalOrder.EQUAL) == (a == b)


@given(counts)
def test_vector_clock_is_immutable_and_hashable(numbers: dict[str, int]) -> None:
    clock = VectorClock(numbers)
    original = clock.counts()
    clock.increment("p")
    clock.merge(VectorClock({"p": 9}))
    numbers["p"] = 9
    clock.counts()["p"] = 9
    assert clock.counts() == original
    assert VectorClock({**original, "other": 0}) == clock
    assert len({clock, VectorClock(original)}) == 1


def test_vector_clock_is_formatted_in_process_name_order() -> None:
    clock = VectorClock({"q": 2, "p": 1, "r": 0})
    assert (str(clock), repr(clock)) == ("p:1 q:2", "VectorClock({'p': 1, 'q': 2})")
    assert clock != "p:1 q:2"


def test_negative_count_is_rejected() -> None:
    with pytest.raises(ValueError, match="of p must not be negative, got -1"):
        VectorClock({"p": -1})


def test_vector_clocks_of_replicas_show_concurrent_changes() -> None:
    ann, bob = crdt.Replica(crdt.Set[str], "ann"), crdt.Replica(crdt.Set[str], "bob")
    ann.data.add("tea")
    assert bob.vector_clock().compare(ann.vector_clock()) is CausalOrder.BEFORE
    bob.data.add("milk")
    assert bob.vector_clock().compare(ann.vector_clock()) is CausalOrder.CONCURRENT
    bob.merge(ann.take_delta())
    assert bob.vector_clock().compare(ann.vector_clock()) is CausalOrder.AFTER
