"""Tests for the message fields, tallies, indexes and transcript that the laboratory shows."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from quorate.lab.interactive.systems import PROTOCOLS
from quorate.lab.laboratory import Laboratory
from quorate.player.frames import Frame


def frames_of(protocol: str, actions: str) -> Iterator[Frame]:
    laboratory = Laboratory()
    view = laboratory.view(f"protocol={protocol}&nodes=5&actions=hold-timers,{actions}")
    yield view.frames[0]
    while view.can_step:
        view = laboratory.view(view.link, "step")
        yield view.frames[0]


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_every_message_has_fields_without_memory_addresses(protocol: str) -> None:
    contents = [message.content for frame in frames_of(protocol, "write,timeout:1") for message in frame.messages]
    assert contents and all(content and content.fields and " at 0x" not in str(content) for content in contents)


@pytest.mark.parametrize(
    ("protocol", "actions", "node", "counts"),
    [
        ("raft", "timeout:1", 1, {"pre-votes": {1, 2}, "votes": {1, 2, 3}}),
        ("multi-paxos", "timeout:1", 1, {"pre-votes": {1, 2}, "promises": {1, 2, 3}}),
        ("zab", "timeout:5", 5, {"votes for 5": {1, 2}, "CEPOCH": {1, 2}, "ACK-E": {1, 2, 3}}),
        ("paxos", "write:1", 1, {"promises": {0, 1, 2, 3}, "Accepted 1.1": {1, 2, 3}}),
        ("two-phase-commit", "write", 1, {"votes on A": {0, 1, 2, 3}}),
    ],
)
def test_tallies_grow_until_the_phase_ends(protocol: str, actions: str, node: int, counts: dict[str, set[int]]) -> None:
    seen: dict[str, set[int]] = {}
    for frame in frames_of(protocol, actions):
        for tally in frame.nodes[node - 1].state.tallies:
            assert tally.needed == (4 if protocol == "two-phase-commit" else 3)
            seen.setdefault(str(tally.name), set()).add(len(tally.granted))
    assert seen == counts


@pytest.mark.parametrize("protocol", ["raft", "multi-paxos", "zab"])
def test_match_index_advances_only_for_followers_that_respond(protocol: str) -> None:
    *_, frame = frames_of(protocol, "timeout:5,step:150,crash:1,write")
    indexes = [(each.node, each.next_index, each.match_index) for each in frame.nodes[4].state.followers]
    assert indexes == [(1, 3, 1), (2, 3, 2), (3, 3, 2), (4, 3, 2)]


@pytest.mark.parametrize("link", ["actions=step:9", "scenario=raft"])
def test_transcript_has_the_sentence_of_every_step_so_far(link: str) -> None:
    laboratory = Laboratory()
    views = [laboratory.view(f"{link}&at={at}") for at in range(6)]
    sentences = [(view.at, str(view.frames[0].sentence)) for view in views]
    for view in views:
        assert [(line.at, str(line.sentence)) for line in view.transcript] == sentences[: view.at + 1]
