"""Tests that the diagrams on the Paxos and ZAB pages match real runs."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from quorate.consensus.api.replica import PeerDisconnected, Propose
from quorate.consensus.paxos.messages import Accept
from quorate.consensus.registry import PROTOCOLS
from quorate.consensus.zab import messages as zab
from tests.support.consensus.sim_cluster import Envelope
from tests.support.consensus.traced_cluster import TracedCluster
from tests.support.paths import DOCS

PAGES = DOCS / "protocols"
WIDTH = 112


def draw_paxos_leader_change() -> str:
    """Node 1 proposes `a`, which is lost, and `b`, which reaches only node 3.

    It then crashes, and node 2 takes over.
    """
    cluster = TracedCluster(PROTOCOLS["paxos"], 3)
    cluster.tick(1)
    cluster.run(until_ms=600)
    cluster.should_drop = lambda flight: is_accept(flight, 2) or (is_accept(flight, 3) and flight.to == 2)
    cluster.step(1, Propose(b"a"))
    cluster.step(1, Propose(b"b"))
    cluster.run(until_ms=615)
    cluster.crash(1)
    cluster.should_drop = lambda flight: False
    cluster.tick(2)
    cluster.run(until_ms=2000)
    assert [entry.payload for entry in cluster.servers[3].applied] == [b"", b"", b"", b""]
    return cluster.render_diagram(WIDTH, first_s=0.5)


def is_accept(flight: Envelope, index: int) -> bool:
    message = flight.message
    return isinstance(message, Accept) and any(entry.index == index for entry in message.entries)


def draw_zab_log_truncation() -> str:
    """The leader, node 3, crashes with an entry that no other node has. The entry is truncated after it restarts."""
    cluster = TracedCluster(PROTOCOLS["zab"], 3)
    for node in (1, 2, 3):
        cluster.tick(node)
    cluster.run(until_ms=400)
    assert cluster.leaders() == [3]
    cluster.should_drop = lambda flight: isinstance(flight.message, zab.Propose)
    cluster.step(3, Propose(b"a"))
    cluster.run(until_ms=405)
    cluster.crash(3)
    cluster.should_drop = lambda flight: False
    for node in (1, 2):
        cluster.step(node, PeerDisconnected(3))
    cluster.run(until_ms=600)
    assert cluster.leaders() == [2]
    cluster.restart_and_trace(3)
    cluster.tick(3)
    cluster.run(until_ms=800)
    assert cluster.servers[3].applied == cluster.servers[2].applied
    return cluster.render_diagram(WIDTH, first_s=0.4)


@pytest.mark.parametrize(
    ("page", "draw"), [("paxos.md", draw_paxos_leader_change), ("zab.md", draw_zab_log_truncation)]
)
def test_documented_diagram_matches_the_run(page: str, draw: Callable[[], str]) -> None:
    diagram = draw()
    assert diagram in (PAGES / page).read_text(encoding="utf-8"), f"the page should contain this diagram:\n{diagram}"
