"""Tests the statistics, the limits and the last step of the laboratory's runs."""

from __future__ import annotations

from concurrent.futures import CancelledError

import pytest

from quorate.lab.demos.api import load_demo
from quorate.lab.interactive.actions import InvalidLink
from quorate.lab.laboratory import Laboratory
from quorate.player.text import Text


@pytest.mark.parametrize("protocol", ["raft", "multi-paxos", "zab", "crdt", "paxos", "floodset"])
def test_statistics_do_not_depend_on_repeated_values(protocol: str) -> None:
    link = "protocol={}&nodes=3&actions=step:80,write:1:A,write:1:{},step:3,write:1:{},step:80"
    repeated, distinct = (Laboratory().view(link.format(protocol, *values)).frames[0] for values in ("AA", "BC"))
    assert distinct.statistics is not None and distinct.statistics.commits
    assert repeated.statistics == distinct.statistics


def test_compared_runs_get_the_same_writes_and_restarts_if_one_is_congested() -> None:
    actions = f"write,crash:7,{'duplicate:1,' * 200}restart:7,write"
    frames = Laboratory().view(f"protocol=floodset&compare=raft&nodes=7&actions={actions}").frames
    assert [(each.nodes[6].is_up, each.statistics and each.statistics.writes) for each in frames] == [(False, 1)] * 2


@pytest.mark.integration
def test_longest_link_can_be_rewound() -> None:
    laboratory = Laboratory()
    view = laboratory.view("actions=" + ",".join(["release-timers"] * 2_095))
    with pytest.raises(InvalidLink, match="characters"):
        while True:
            view = laboratory.view(view.link, "heal")
    assert laboratory.view(f"{view.link}&at=2000").at == 2_000


def test_closed_laboratory_abandons_a_replay() -> None:
    laboratory = Laboratory()
    laboratory.close()
    with pytest.raises(CancelledError):
        laboratory.view("actions=step:10000")


@pytest.mark.parametrize(
    ("scenario", "event"),
    [("figure-8", "discards its entries"), ("paxos", "Accepted"), ("floodset", "last round"), ("crdts", "merges")],
)
def test_violating_step_says_what_happened(scenario: str, event: str) -> None:
    sentence = load_demo(scenario).run(True).frames[-1].sentence
    assert isinstance(sentence, Text)
    assert event in str(sentence) and "A checker stops" in str(sentence)
    assert sentence.in_chinese().count("。") == 2
