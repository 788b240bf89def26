"""Tests that a node delays its next large command until slower nodes have applied the previous one."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, cast

from quorate.node.replication.admission import LARGE_COMMAND_BYTES, MAX_APPLY_WAIT_MS, ApplyLagGate
from quorate.node.replication.messages import Batch

NODE, PEER, SLOW = 1, 2, 3
LARGE = bytes(LARGE_COMMAND_BYTES)


@dataclass
class FakeHost:
    """A minimal stand-in for `GroupDriver`, `PeerProgress` and a replica with three voters."""

    voters: dict[int, str] = field(default_factory=lambda: dict.fromkeys((NODE, PEER, SLOW), ""))
    now: int = 1_000
    applied: dict[int, int] = field(default_factory=dict)
    notified: list[int] = field(default_factory=list)

    def configuration(self) -> FakeHost:
        return self

    def now_ms(self) -> int:
        return self.now

    def send_applied_indexes(self, to: int) -> None:
        self.notified.append(to)

    def have_applied(self, group_id: int, index: int, nodes: tuple[int, ...]) -> bool:
        return group_id == 7 and all(self.applied[node] >= index for node in nodes if node in self.applied)


def make_gate(host: FakeHost) -> ApplyLagGate:
    return ApplyLagGate(7, NODE, cast(Any, host), cast(Any, host), cast(Any, host))


def test_gate_opens_when_all_peers_have_applied_or_after_a_timeout() -> None:
    host = FakeHost(applied={PEER: 4, SLOW: 4})
    gate = make_gate(host)
    assert gate.is_open(4)
    assert gate.before_apply(5, [Batch(NODE, 1, 1, [b"small", LARGE])]) == []
    host.applied[PEER] = 5
    assert not gate.is_open(5)
    host.applied[SLOW] = 6
    assert not gate.is_open(4), "this node is still applying the command"
    assert gate.is_open(5)
    gate.before_apply(7, [Batch(NODE, 1, 2, [LARGE])])
    host.now += MAX_APPLY_WAIT_MS - 1
    assert not gate.is_open(7)
    host.now += 1
    assert gate.is_open(7)


def test_origin_of_a_large_command_is_notified_when_it_is_applied() -> None:
    host = FakeHost()
    batches = [Batch(PEER, 1, 1, [LARGE]), Batch(SLOW, 1, 1, [b"small"] * 10_000), Batch(SLOW, 1, 2, [])]
    gate = make_gate(host)
    gate.notify_applied(gate.before_apply(5, batches))
    assert host.notified == [PEER] and gate.is_open(7)
