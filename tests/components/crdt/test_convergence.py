"""Property tests of the merge laws, and of every data type against a model that keeps the whole history."""

from __future__ import annotations

from dataclasses import dataclass
from functools import reduce
from random import Random
from typing import Any, get_args, get_origin

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate import crdt
from quorate.crdt import Replica, State

REPLICAS = range(3)
TYPES = {
    "counter": crdt.Counter,
    "set": crdt.Set[int],
    "register": crdt.Register[int],
    "multi_value": crdt.MultiValue[int],
    "map_of_counters": crdt.Map[int, crdt.Counter],
    "map_of_registers": crdt.Map[int, crdt.Register[int]],
    "map_of_multi_values": crdt.Map[int, crdt.MultiValue[int]],
    "nested_map_of_sets": crdt.Map[int, crdt.Map[int, crdt.Set[int]]],
}
every_type = pytest.mark.parametrize("data_type", TYPES.values(), ids=TYPES)
histories = st.integers(0, 2**32)
"""A seed generates a long history a hundred times faster than Hypothesis draws one."""


@dataclass(frozen=True, eq=False)
class Operation:
    """A write of `value` at `path`, a removal of everything below `path`, or both."""

    path: tuple[int, ...]
    value: int | None
    observed: frozenset[Operation]
    """The earlier operations whose effects below `path` this one removes."""
    rank: tuple[int, str] = (0, "")


def model_value(data_type: Any, history: set[Operation], path: tuple[int, ...] = ()) -> Any:
    """Compute the plain value from a causally closed set of operations, without dots, contexts or tallies."""
    cls = get_origin(data_type) or data_type
    live = [
        write
        for write in history
        if write.value is not None
        and write.path[: len(path)] == path
        and not any(write in other.observed and write.path[: len(other.path)] == other.path for other in history)
    ]
    values = [write.value or 0 for write in live]
    if cls is crdt.Map:
        keys = {write.path[len(path)] for write in live}
        return {key: model_value(get_args(data_type)[1], history, (*path, key)) for key in keys}
    if cls is crdt.Register:
        return max(live, key=lambda write: write.rank).value if live else None
    return sum(values) if cls is crdt.Counter else sorted(set(values))


class Run:
    """Replicas that make random changes, together with the operations that each of them knows."""

    def __init__(self, data_type: Any, seed: int) -> None:
        self.data_type = data_type
        self.random = Random(seed)
        self.now_ms = 0
        self.replicas = [Replica(data_type, f"r{index}", now_ms=lambda: self.now_ms) for index in REPLICAS]
        self.known: list[set[Operation]] = [set() for _ in REPLICAS]
        self.deltas: list[State] = []

    def change(self, index: int) -> None:
        self.now_ms += 1
        random, view, seen = self.random, self.replicas[index].data, frozenset(self.known[index])
        path: tuple[int, ...] = ()
        while isinstance(view, crdt.Map) and random.random() < 0.85:
            path += (random.randrange(2),)
            view = view[path[-1]]
        value = random.choice([-2, 1, 3])
        if isinstance(view, crdt.Map) and random.random() < 0.8:
            key = random.randrange(2)
            view.discard(key)
            operation = Operation((*path, key), None, seen)
        elif isinstance(view, crdt.Map) or random.random() < 0.2:
            view.reset() if isinstance(view, crdt.Counter) else view.clear()
            operation = Operation(path, None, seen)
        elif isinstance(view, crdt.Counter):
            view.increment(value)
            operation = Operation(path, value, frozenset())
        elif isinstance(view, crdt.Set):
            is_add = random.random() < 0.6
            view.add(value) if is_add else view.discard(value)
            operation = Operation((*path, value), value if is_add else None, seen)
        else:
            view.set(value)
            operation = Operation(path, value, seen, (self.now_ms, f"r{index}"))
        self.known[index].add(operation)

    def send_state(self, source: int, target: int) -> None:
        self.replicas[target].merge(State.from_bytes(self.replicas[source].state().to_bytes()))
        self.known[target] |= self.known[source]

    def take_delta(self, index: int) -> None:
        self.deltas.append(State.from_bytes(self.replicas[index].take_delta().to_bytes()))

    def run_with_unreliable_deltas(self) -> list[State]:
        """Make changes while deltas are lost, reordered and duplicated. Return some intermediate states."""
        states = []
        for _ in range(30):
            index, choice = self.random.choice(REPLICAS), self.random.random()
            if choice < 0.5 or not self.deltas:
                self.change(index)
                if self.random.random() < 0.7:
                    self.take_delta(index)
            elif choice < 0.9:
                self.replicas[index].merge(self.random.choice(self.deltas))
            else:
                self.send_state(self.random.choice(REPLICAS), index)
            if self.random.random() < 0.5:  # otherwise, the next change may remove an entry that no state ever had
                states.append(self.replicas[index].state())
        for index in REPLICAS:
            self.take_delta(index)
        return states


@every_type
@given(seed=histories)
def test_replicas_match_the_model_after_every_step(data_type: Any, seed: int) -> None:
    run = Run(data_type, seed)
    for _ in range(30):
        index = run.random.choice(REPLICAS)
        if run.random.random() < 0.6:
            run.change(index)
        else:
            run.send_state(run.random.choice(REPLICAS), index)
        assert run.replicas[index].data.to_plain() == model_value(data_type, run.known[index])


@every_type
@given(seed=histories)
def test_merge_is_commutative_associative_and_idempotent(data_type: Any, seed: int) -> None:
    run = Run(data_type, seed)
    states = run.run_with_unreliable_deltas() + run.deltas
    for _ in range(10):
        a, b, c = run.random.choices(states, k=3)
        assert a.merge(b).to_bytes() == b.merge(a).to_bytes()
        assert a.merge(b).merge(c) == a.merge(b.merge(c))
        assert a.merge(a) == a == a.merge(State())


@every_type
@given(seed=histories)
def test_deltas_in_any_order_equal_the_merged_full_states(data_type: Any, seed: int) -> None:
    run = Run(data_type, seed)
    run.run_with_unreliable_deltas()
    expected = reduce(State.merge, [replica.state() for replica in run.replicas])
    from_states, from_deltas, repaired = (Replica(data_type, name) for name in "abc")
    from_states.merge(expected)
    deltas = run.deltas + run.random.choices(run.deltas, k=5)
    run.random.shuffle(deltas)
    for delta in deltas:
        from_deltas.merge(delta)
        if run.random.random() < 0.5:
            repaired.merge(delta)
    for replica in run.replicas:
        repaired.merge(replica.state())
    run.replicas[0].merge(reduce(State.merge, deltas))
    for replica in (from_deltas, repaired, run.replicas[0]):
        assert replica.state() == expected
        assert replica.data == from_states.data
    assert all(len(bounds) == 2 for bounds in expected._context.bounds.values()), "the context has gaps"
