"""Conflict-free replicated data types (CRDTs): values that replicas change independently, and that always converge.

`Counter`, `Set`, `Register`, `MultiValue` and `Map` are the field types of a `quorate.EventualObject`. They also work
without a cluster: a `Replica` holds one of them, and exchanges `State` objects with other replicas over any transport.
The package does no I/O, and reads no clock unless the caller passes one.

Read `context` and `entries` first, which define the one representation and the one merge function of all types.
`datatypes` implements the types as views of an `entry_store`, and `values` encodes their elements. `clocks` has
Lamport, vector and hybrid logical clocks.
"""

from quorate.crdt.clocks import CausalOrder, VectorClock
from quorate.crdt.datatypes import CRDT, Counter, CounterOverflowError, Map, MultiValue, Register, Set
from quorate.crdt.replica import Replica, State
from quorate.crdt.values import TypeMismatchError

__all__ = [
    "CRDT",
    "CausalOrder",
    "Counter",
    "CounterOverflowError",
    "Map",
    "MultiValue",
    "Register",
    "Replica",
    "Set",
    "State",
    "TypeMismatchError",
    "VectorClock",
]
