"""Who is served when: told as an order of shares, on a clock that the test moves."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from quorate.net.server.errors import ContainedError
from quorate.net.server.input_scheduler import CLOSED_AT_ONCE, FIRST_SHARE_BYTES, LITTLE_BYTES, TURN_S, Turns

WORK_S = TURN_S / 4
"""What acting on any input takes here."""


class Loop:
    """Turns of a loop, one at a time."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.ready: list[Callable[[], None]] = []
        self.turns = Turns(lambda: self.now_s, self.ready.append)
        self.served: list[tuple[str, int]] = []
        """(name, bytes) in order, since the turn began."""
        self.all_served: list[tuple[str, int]] = []

    def turn(self) -> list[tuple[str, int]]:
        """What is served in the next turn."""
        ready, self.ready[:] = self.ready[:], []
        self.served = []
        for callback in ready:
            callback()
        return self.served


class Client:
    def __init__(self, loop: Loop, name: str) -> None:
        self.loop = loop
        self.name = name
        self.waits = False
        self.is_read = True
        self.is_new = False
        self.heard = b""
        self.work_s = WORK_S

    def bring(self, data: bytes) -> None:
        assert self.is_read
        if self.loop.turns.admit(self, data, self.is_new):
            self.serve(data)

    def serve(self, data: bytes) -> None:
        self.heard += data
        self.loop.served.append((self.name, len(data)))
        self.loop.all_served.append((self.name, len(data)))
        self.loop.now_s += self.work_s
        if data == b"fail":
            raise ValueError(data)

    def adjust_reading(self) -> None:
        self.is_read = not self.waits

    def abort(self) -> None:
        self.loop.served.append((self.name, -1))
        self.loop.all_served.append((self.name, -1))


def test_little_is_served_as_it_comes() -> None:
    loop = Loop()
    for name in "abcd":
        Client(loop, name).bring(b"x")
    assert loop.served == [("a", 1), ("b", 1), ("c", 1), ("d", 1)]
    assert loop.turn() == [] and not loop.ready


def test_a_lone_request_costs_the_loop_one_turn() -> None:
    loop = Loop()
    client = Client(loop, "client")
    client.work_s = 0.0
    client.bring(b"x")
    loop.turn()
    client.bring(b"x")
    assert not loop.ready
    client.bring(bytes(LITTLE_BYTES + 1))
    assert loop.turn()[0] == ("client", FIRST_SHARE_BYTES)


def test_who_brings_much_has_a_share_at_a_time_and_delays_nobody() -> None:
    loop = Loop()
    heavy, light, other = Client(loop, "heavy"), Client(loop, "light"), Client(loop, "other")
    data = b"".join(number.to_bytes(4, "big") for number in range(LITTLE_BYTES))
    heavy.bring(data)
    other.bring(bytes(LITTLE_BYTES + 1))
    light.bring(b"x")
    assert loop.served == [("light", 1)]
    assert not heavy.is_read and light.is_read
    share = FIRST_SHARE_BYTES
    assert loop.turn() == [("heavy", share)], "little time, as others are there"
    assert loop.turn() == [("other", share), ("heavy", share), ("other", share), ("heavy", share)]
    assert not other.is_read and not heavy.is_read
    light.bring(b"x")
    assert loop.served[-1] == ("light", 1), "however long another waits"
    while loop.ready:
        loop.turn()
    assert heavy.heard == data and heavy.is_read


def test_when_the_time_of_a_turn_is_up_who_comes_waits_for_the_next() -> None:
    loop = Loop()
    clients = [Client(loop, name) for name in "abcdefghijk"]
    for client in clients:
        client.bring(b"x")
    assert [name for name, _ in loop.served] == [*"abcd"]
    assert [name for name, _ in loop.turn()] == [*"efgh"]
    assert [name for name, _ in loop.turn()] == [*"ijk"]
    assert not any(client.waits for client in clients)


def test_a_crowd_that_is_new_delays_nobody_else() -> None:
    loop = Loop()
    crowd = [Client(loop, "new") for _ in range(20)]
    for client in crowd:
        client.is_new = True
        client.bring(b"x")
    other = Client(loop, "other")
    other.bring(b"x")
    assert loop.served == [("new", 1)] * 4
    assert loop.turn()[0] == ("other", 1)
    while loop.ready:
        loop.turn()
    assert loop.all_served.count(("new", 1)) == 20 and all(client.is_read for client in crowd)


def test_new_clients_get_as_much_time_as_connected_ones_that_fill_every_turn() -> None:
    loop = Loop()
    for _ in range(20):
        Client(loop, "connected").bring(b"x")
    for _ in range(20):
        client = Client(loop, "new")
        client.is_new = True
        client.bring(b"x")
    assert loop.turn().count(("new", 1)) >= 4


def test_who_is_new_does_not_wait_for_all_who_bring_much() -> None:
    loop = Loop()
    for _ in range(20):
        Client(loop, "heavy").bring(bytes(10 * LITTLE_BYTES))
    for name in "abcd":
        Client(loop, name).bring(b"x")
    new = Client(loop, "new")
    new.is_new = True
    new.bring(b"x")
    assert ("new", 1) in loop.turn()


def test_what_is_brought_while_more_waits_comes_behind_it() -> None:
    loop = Loop()
    client = Client(loop, "a")
    client.bring(bytes(LITTLE_BYTES) + b"1")
    client.is_read = True  # a loop may have read more before it heard that it should not
    client.bring(b"2")
    while loop.ready:
        loop.turn()
    assert client.heard == bytes(LITTLE_BYTES) + b"12"


def test_who_is_gone_or_fails_does_not_hold_up_the_others() -> None:
    loop = Loop()
    busy = [Client(loop, "busy") for _ in range(4)]
    for client in busy:
        client.bring(b"x")
    gone, failing, last = Client(loop, "gone"), Client(loop, "failing"), Client(loop, "last")
    gone.bring(b"x")
    failing.bring(b"fail")
    last.bring(b"x")
    loop.turns.forget(gone)
    with pytest.raises(ContainedError, match="ValueError"):
        loop.turn()
    assert loop.served == [("failing", 4), ("failing", -1)]
    assert loop.turn() == [("last", 1)]


def test_shares_fit_what_they_cost() -> None:
    loop = Loop()
    quick, costly = Client(loop, "quick"), Client(loop, "costly")
    quick.work_s, costly.work_s = 0.0, TURN_S
    for client in (quick, costly):
        client.bring(bytes(20 * FIRST_SHARE_BYTES))
    while loop.ready:
        loop.turn()
    sizes = {client: [size for name, size in loop.all_served if name == client.name] for client in (quick, costly)}
    assert sizes[quick][:4] == [FIRST_SHARE_BYTES << doublings for doublings in range(4)]
    assert sizes[costly][:4] == [FIRST_SHARE_BYTES, FIRST_SHARE_BYTES // 2, 512, 512]


class Leaving:
    """The transport of a connection whose client has gone."""

    is_closed = False

    def close(self) -> None:
        self.is_closed = True


def test_connections_whose_clients_go_together_are_closed_a_few_at_a_time() -> None:
    loop = Loop()
    crowd = [Leaving() for _ in range(2 * CLOSED_AT_ONCE + 1)]
    for transport in crowd:
        assert loop.turns.close_soon(transport)
    closed = []
    while loop.ready:
        loop.turn()
        closed.append(sum(transport.is_closed for transport in crowd))
    assert closed == [CLOSED_AT_ONCE, 2 * CLOSED_AT_ONCE, len(crowd)]


def test_who_has_held_much_for_longest_is_closed_when_too_much_waits() -> None:
    loop = Loop()
    loop.turns.held.most_bytes = 5 * LITTLE_BYTES
    for _ in range(3):
        served, gone = Client(loop, "served"), Client(loop, "gone")
        for client in (served, gone):
            client.bring(bytes(2 * LITTLE_BYTES))
        loop.turns.forget(gone)
        while loop.ready:
            loop.turn()
    assert all(size > 0 for _, size in loop.all_served), "what was served or forgotten counts no more"
    loop.turn()
    for name in "abc":
        Client(loop, name).bring(bytes(2 * LITTLE_BYTES))
    assert loop.served == [("a", -1)]
