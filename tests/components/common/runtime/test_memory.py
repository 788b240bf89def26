"""Tests for the tree of memory budgets."""

from __future__ import annotations

from quorate.common.runtime import memory
from quorate.common.runtime.memory import BUFFERS, WATCHES, MemoryBudget, Use


class Connection:
    """A connection that records whether a budget has closed it."""

    is_closed = False

    def on_budget_exceeded(self) -> None:
        self.is_closed = True


def test_default_limits_in_mib() -> None:
    listener = MemoryBudget().child("etcd")
    limits = {
        use.name: listener.for_use(use).limit_bytes >> 20 for use in vars(memory).values() if isinstance(use, Use)
    }
    assert limits == {
        "buffers": 256,
        "input": 256,
        "watches": 256,
        "writes": 256,
        "responses": 128,
        "requests": 32,
        "cache": 32,
        "reads": 16,
    }


def test_reservation_needs_room_in_the_connection_the_listener_and_the_node() -> None:
    node = MemoryBudget(3_200)
    watches = node.child("etcd").for_use(WATCHES)
    assert watches.reserve("a", 100) and not watches.reserve("a", 1)
    assert [watches.reserve(name, 100) for name in "bcde"] == [True, True, True, False]
    watches.release("a", 100)
    node.child("other").charge(2_850)
    assert not watches.reserve("e", 51) and watches.reserve("e", 50)
    assert (node.used_bytes, node.child("etcd").used_bytes) == (3_200, 350)


def test_slowest_large_connection_is_closed() -> None:
    buffers = MemoryBudget(8_000).for_use(BUFFERS)
    small, reading, stalled, new = connections = [Connection() for _ in range(4)]
    for connection, size_bytes in ((small, 1), (reading, 400), (stalled, 400), (reading, 399), (new, 400)):
        buffers.update(connection, size_bytes)
    assert [connection.is_closed for connection in connections] == [False, False, True, False]
    assert buffers.used_bytes == 800


def test_full_node_closes_a_connection_of_the_listener_that_buffers_most() -> None:
    node, large, small = MemoryBudget(8_000), Connection(), Connection()
    node.child("a").for_use(BUFFERS).update(large, 900)
    node.charge(7_050)
    node.child("b").for_use(BUFFERS).update(small, 100)
    assert (large.is_closed, small.is_closed, node.used_bytes) == (True, False, 7_150)
