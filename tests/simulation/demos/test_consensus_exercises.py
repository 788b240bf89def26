"""Tests the "Try changing this" suggestions on the pages about quorums and state machines."""

from __future__ import annotations

import pytest

from quorate.lab.demos import quorums, state_machines


def test_larger_election_quorum_makes_the_small_write_quorum_safe(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quorums, "ELECTION_QUORUM", 4)
    outcome = quorums.run(broken=True)
    assert not outcome.anomaly
    assert "Node 1 committed seat=Alice, and node 4 committed nothing." in outcome.conclusion


def test_later_deadline_hides_the_nondeterminism(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_machines, "CLOSES_AT_MS", 100)
    assert not state_machines.run(broken=True).anomaly
