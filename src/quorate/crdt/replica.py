"""Replicas for programs that use the data types without a Quorate cluster, and the states that they exchange."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Generic, NoReturn, TypeVar

import msgspec

from quorate.crdt.clocks import VectorClock
from quorate.crdt.context import EMPTY_CONTEXT, CausalContext, Dot, context_of, interval
from quorate.crdt.datatypes import CRDT, Declaration
from quorate.crdt.entries import Assignment, Entries, join
from quorate.crdt.entry_store import EntryStore

C = TypeVar("C", bound=CRDT)

_ROOT: Final = ("",)
_KEY_TYPES: Final = (str, int, bytes)


class State(msgspec.Struct, frozen=True, array_like=True):
    """The full state of a replica, or a delta, which is a state that holds only some changes.

    Merging is commutative, associative and idempotent, so states may arrive in any order and more than once. A state is
    false if it holds no changes.
    """

    _entries: Entries = {}
    _context: CausalContext = EMPTY_CONTEXT

    def merge(self, other: State) -> State:
        """Return the state that has the changes of both, for example to send several deltas as one."""
        return State(
            join(self._entries, self._context, other._entries, other._context), self._context.union(other._context)
        )

    def to_bytes(self) -> bytes:
        """Encode the state as MessagePack. Equal states produce equal bytes."""
        context = CausalContext(dict(sorted(self._context.bounds.items())))
        return msgspec.msgpack.encode(State(dict(sorted(self._entries.items())), context))

    @classmethod
    def from_bytes(cls, data: bytes) -> State:
        """Decode the result of `to_bytes`.

        Raises:
            ValueError: The data is not a valid state.
        """
        state = msgspec.msgpack.decode(data, type=State)
        for replica, bounds in state._context.bounds.items():
            if not bounds or len(bounds) % 2 or bounds[0] < 0 or [*bounds] != sorted({*bounds}):
                raise ValueError(f"the causal context of replica {replica!r} is not a list of intervals: {bounds}")
        for dot, entry in state._entries.items():
            if dot not in state._context:
                raise ValueError(f"the entry {dot} is not in the causal context")
            if entry.path[:1] != _ROOT or not all(isinstance(key, _KEY_TYPES) for key in entry.path):
                raise ValueError(f"the entry {dot} has the invalid path {entry.path}")
        return state

    def __bool__(self) -> bool:
        return bool(self._context.bounds)


class Replica(Generic[C]):
    """One copy of a CRDT, which can be changed at any time and merged with the other copies.

    Send the other replicas each result of `take_delta`, and now and then the full `state` if deltas can get lost.
    Replicas that have received the same changes have equal data. A replica is not thread-safe.

    Attributes:
        data: The CRDT. Read and change it with its own methods.

    Example:
        ```python
        from quorate import crdt

        ann = crdt.Replica(crdt.Set[str], "ann")
        bob = crdt.Replica(crdt.Set[str], "bob")
        ann.data.add("tea")
        bob.data.add("milk")
        message = ann.take_delta().to_bytes()
        bob.merge(crdt.State.from_bytes(message))
        assert bob.data == {"milk", "tea"}
        ```
    """

    def __init__(self, data_type: type[C], replica_id: str, *, now_ms: Callable[[], int] = lambda: 0) -> None:
        """Create an empty replica.

        Args:
            data_type: The type of `data`, such as `crdt.Map[str, crdt.Counter]`. All replicas must use the same type.
            replica_id: A name that no other replica has. A restarted program may use its ID again only if it first
                merges a saved state that has every change it ever sent. Otherwise, replicas diverge.
            now_ms: Returns the Unix time in milliseconds, which decides between concurrent writes to a `Register`.
                By default, only logical time decides.

        Raises:
            TypeError: The type is not supported, or the ID is not a string.
        """
        if not isinstance(replica_id, str):
            raise TypeError(f"the replica ID must be a string, got {replica_id!r}")
        self._store = EntryStore(replica_id, 0, {}, now_ms)
        self.data: Final[C] = Declaration(data_type, "the replica").view(self._store, _ROOT)
        self._context = EMPTY_CONTEXT
        self._delta_context = EMPTY_CONTEXT
        self._delta_dots: set[Dot] = set()
        """The dots of `_delta_context` that may still have entries."""

    def state(self) -> State:
        """Return the full state, which includes the changes that were merged from other replicas."""
        self._read_journal()
        return State(self._store.entries.copy(), self._context)

    def vector_clock(self) -> VectorClock:
        """Return the changes that this replica has seen without gaps.

        `VectorClock.compare` tells whether another replica is behind this one, ahead of it, or has diverged from it.
        """
        self._read_journal()
        return self._context.vector_clock()

    def take_delta(self) -> State:
        """Return the changes that were made through `data` since the previous call."""
        self._read_journal()
        entries = self._store.entries
        delta = State({dot: entries[dot] for dot in sorted(self._delta_dots) if dot in entries}, self._delta_context)
        self._delta_context, self._delta_dots = EMPTY_CONTEXT, set()
        return delta

    def merge(self, state: State) -> None:
        """Apply a delta or a full state. This takes time in proportion to the sizes of both states."""
        store = self._store
        merged = self.state().merge(state)
        store.replace(merged._entries)
        store.last_number = merged._context.highest_of(store.replica)
        self._context = merged._context
        self._delta_dots.intersection_update(merged._entries)
        for entry in state._entries.values():
            if isinstance(entry, Assignment):
                store.clock.observe(entry.timestamp)

    def _read_journal(self) -> None:
        """Add the latest local changes to the causal context and to the next delta."""
        store = self._store
        journal = store.take_journal()
        new_dots = interval(store.replica, self._context.highest_of(store.replica), store.last_number)
        self._context = self._context.union(new_dots)
        self._delta_context = self._delta_context.union(new_dots).union(context_of(journal))
        for dot in journal:
            if dot in store.entries:
                self._delta_dots.add(dot)
            else:
                self._delta_dots.discard(dot)

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "a Replica cannot be copied or pickled, because two replicas must not share an ID: merge its state() into "
            "a new one"
        )

    def __repr__(self) -> str:
        return f"Replica({self._store.replica!r}, {self.data!r})"
