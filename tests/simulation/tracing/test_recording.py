"""Tests the frames that are made from a trace, and the HTML files that play them."""

from __future__ import annotations

import json
from typing import Any
from xml.etree import ElementTree

from quorate.player.frames import Recording
from quorate.player.page import render_page
from quorate.simulation.tracing.diagram_html import MAX_PLAYER_PLACES, RunSummary, render_html
from quorate.simulation.tracing.recording import frames_of
from quorate.simulation.tracing.trace import Trace

FAILED = RunSummary(7, "linearizability", "stale read", "quorate simulate")


def embedded_frames(page: str) -> Any:
    return json.loads(ElementTree.fromstring(page).findtext(".//*[@type='application/json']", ""))["frames"]


def test_message_is_in_flight_until_it_arrives_or_is_lost() -> None:
    trace = Trace()
    slow = trace.send("node-0", 0, "node-1", "slow")
    trace.send("node-0", 0, "node-2", "lost")
    trace.note("node-0", 1, "crash", "killed")
    trace.receive("node-1", 2, slow)
    frames = frames_of(trace.events)
    labels = [sorted(str(message.label) for message in frame.messages) for frame in frames]
    assert labels == [[], ["slow"], ["lost", "slow"], ["slow"], []]
    assert [frame.delivered for frame in frames] == [None, None, None, None, frames[1].messages[0].id]
    assert "does not reach node-2" in str(frames[2].sentence)
    assert [(node.is_up, node.clock) for node in frames[-1].nodes] == [(False, 3), (True, 2), (True, 0)]


def test_selection_takes_roles_and_crashes_from_the_whole_trace() -> None:
    trace = Trace()
    trace.note("node-0", 0, "role", "group 1: leader in term 4, led by node 0")
    trace.note("node-0", 0, "role", "group 0: follower in term 2, led by node 1")
    trace.note("node-0", 0, "commit", "group 1: 2 to 3 in term 4")
    trace.note("node-1", 0, "crash", "killed")
    trace.send("node-0", 1, "node-1", "Append 5")
    leader, crashed = frames_of(trace.events[-1:], history=trace.events)[0].nodes
    assert (str(leader.state.role), leader.state.term, crashed.is_up) == ("leader", "term 4", False)
    assert str(leader.state.detail) == "group 1, commit index 3"


def test_page_escapes_hostile_text() -> None:
    hostile = "</script></title></noscript><img src=x onerror=alert(1)><!-- & {player}"
    trace = Trace()
    trace.note(hostile, 0, "note", hostile)
    page = render_page(Recording(hostile, frames_of(trace.events), hostile))
    assert "<img" not in page
    assert embedded_frames(page)[-1]["nodes"][0]["name"] == hostile


def test_player_of_a_large_run_ends_at_a_violation_without_an_event() -> None:
    trace = Trace()
    messages = [trace.send("node-0", 0, f"node-{node}", "Append") for node in range(1, 30)]
    read = trace.note("client-0", 1, "return", "get x: 1")
    for node, message in enumerate(messages, 1):
        trace.receive(f"node-{node}", 2, message)
    *earlier, last = embedded_frames(render_html(trace.events, FAILED, read))
    assert not any(frame["violation"] for frame in earlier)
    assert last["violation"]["report"] == "linearizability: stale read"
    assert "get x: 1" in last["sentence"]["en"]
    assert len(last["nodes"]) == MAX_PLAYER_PLACES


def test_passing_run_mentions_no_violation() -> None:
    trace = Trace()
    trace.note("node-0", 0, "commit", "1")
    page = ElementTree.fromstring(render_html(trace.events, RunSummary(7, "", "", "quorate simulate"), None))
    texts = [element.text or "" for element in page.iter() if not element.tag.endswith(("script", "style"))]
    assert "violation" not in " ".join(texts).lower()
    assert page.find(".//{*}h1[@class='passed']") is not None
