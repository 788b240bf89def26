"""Tests for space-time diagrams: golden files in `golden/` for a few runs, and properties of all runs."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from xml.etree import ElementTree

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.crdt.clocks import CausalOrder
from quorate.simulation.tracing.diagram import display_width, lay_out, printable, truncate
from quorate.simulation.tracing.diagram_html import RunSummary, render_html
from quorate.simulation.tracing.diagram_svg import MARK_RADIUS_PX, render_svg
from quorate.simulation.tracing.diagram_text import ASCII, render_demo_text, render_text
from quorate.simulation.tracing.trace import Trace, TraceEvent, relevant
from tests.support.simulation.random_traces import runs

GOLDEN_DIR = Path(__file__).parent / "golden"
HTML = "{http://www.w3.org/1999/xhtml}"
SVG = "{http://www.w3.org/2000/svg}"
REPORT = RunSummary(7, "election safety", "two leaders in term 2", "quorate simulate --seed 7 --faults all")


# --- handwritten runs ----------------------------------------------------------------------------------


def crossing_late_and_doubled() -> list[TraceEvent]:
    """Return a run with crossing, reordered and duplicated messages, and an uninvolved client."""
    trace = Trace()
    outbound = trace.send("node-0", 0.1, "node-1", "there")
    inbound = trace.send("node-1", 0.1004, "node-0", "back")
    trace.receive("node-0", 0.1012, inbound)
    trace.receive("node-1", 0.1013, outbound)
    slow = trace.send("node-0", 0.2, "node-2", "slow")
    fast = trace.send("node-0", 0.2001, "node-2", "fast")
    trace.receive("node-2", 0.21, fast)
    trace.note("client-0", 0.25, "invoke", "get /a")
    trace.receive("node-2", 0.9, slow)
    trace.receive("node-2", 0.95, fast)
    trace.receive("node-2", 0.96, trace.send("node-2", 0.955, "node-2", "to myself"))
    return trace.events


def lost_and_crashed() -> list[TraceEvent]:
    """Return a run with messages to a crashed machine, to one without a column, and from before the window."""
    trace = Trace()
    early = trace.send("node-2", 0.05, "node-0", "sent early")
    unseen = trace.send("client-7", 0.05, "node-0", "sent early by another")
    first = trace.note("node-2", 0.1, "start", "").number
    trace.note("node-1", 0.2, "crash", "power loss")
    trace.send("node-0", 0.3, "node-1", "append 1..3")
    trace.send("node-0", 0.3, "client-3", "a watch fired")
    trace.send("node-2", 0.31, "node-0", "a vote")
    trace.receive("node-0", 0.4, early)
    trace.receive("node-0", 0.41, unseen)
    trace.note("node-1", 5.0, "start", "recovered 3 entries")
    trace.note("node-2", 5.5, "crash", "")
    return trace.events[first - 1 :]


def two_votes_under_a_partition() -> list[TraceEvent]:
    """Return a run that ends in a violation and includes a fault, a concurrent event and a long label."""
    trace = Trace()
    trace.note("faults", 0.2, "fault", "partition: node-0 and node-2 cannot hear each other")
    first_request = trace.send(
        "node-0", 0.25, "node-1", "request vote, term 2, last entry 7 of term 1, and more that will be cut off"
    )
    other = trace.send("node-2", 0.2501, "node-1", "request vote, term 2")
    trace.note("node-0", 0.2502, "sync", "state")
    trace.receive("node-1", 0.26, first_request)
    trace.receive("node-0", 0.27, trace.send("node-1", 0.2601, "node-0", "granted"))
    trace.note("node-0", 0.27, "role", "leader of term 2")
    trace.receive("node-1", 0.28, other)
    trace.note("node-1", 0.28, "violation", "two votes in term 2")
    return trace.events


def many_places() -> list[TraceEvent]:
    trace = Trace()
    for number in range(12):
        trace.receive(f"client-{number}", number, trace.send(f"node-{number % 3}", number, f"client-{number}", "done"))
    trace.receive("node-0", 20, trace.send("client-11", 20, "node-0", "one more"))
    return trace.events


RUNS = (crossing_late_and_doubled, lost_and_crashed, two_votes_under_a_partition, many_places)


def assert_matches_golden(path: Path, actual: str, request: pytest.FixtureRequest) -> None:
    if request.config.getoption("--update-diagrams", default=False):
        path.parent.mkdir(exist_ok=True)
        path.write_text(actual, encoding="utf-8")
    else:
        golden = path.read_text(encoding="utf-8")
        assert actual == golden, f"{path.name} differs: run `pytest tests/simulation --update-diagrams`, then git diff"


@pytest.mark.parametrize("run", RUNS, ids=lambda run: run.__name__)
def test_text_matches_golden_file(run: Callable[[], list[TraceEvent]], request: pytest.FixtureRequest) -> None:
    events = run()
    drawings = (render_text(events, 100), render_text(events, 72, ascii_only=True))
    assert_matches_golden(GOLDEN_DIR / f"{run.__name__}.txt", "\n\n".join(drawings) + "\n", request)


@pytest.mark.parametrize("run", RUNS, ids=lambda run: run.__name__)
def test_html_matches_golden_file(run: Callable[[], list[TraceEvent]], request: pytest.FixtureRequest) -> None:
    events = run()
    violation = events[-1] if events[-1].kind == "violation" else None
    page = render_html(events, REPORT, violation)
    without_player = re.sub(r"<style>/\*.*</script>\n", "", page, flags=re.DOTALL)
    assert_matches_golden(GOLDEN_DIR / f"{run.__name__}.html", without_player, request)


# --- text rendering ------------------------------------------------------------------------------------


@pytest.mark.integration
@given(runs(), st.integers(60, 160), st.booleans())
def test_every_event_is_one_row_with_its_mark_in_its_column(trace: Trace, width: int, ascii_only: bool) -> None:
    events = trace.events
    lines = render_text(events, width, ascii_only=ascii_only).splitlines()
    rows = lines[len(lines) - len(events) :]
    headers = lines[: len(lines) - len(events)]
    assert all(display_width(line) <= width for line in lines)
    assert all(re.match(r"\s*[0-9]+\.[0-9]{6} ", row) for row in rows)
    assert not any(re.match(r"\s*[0-9]", header) for header in headers)
    for event, row in zip(events, rows, strict=True):
        assert row.split()[:2] == [f"{event.time_s:.6f}", str(event.lamport)]
        if event.place != "faults":
            start = next(header.index(event.place) for header in headers if event.place in header)
            assert row[start] in "X!●○*o"
    if ascii_only:
        assert "\n".join(lines).isascii()


@given(runs())
def test_arrows_in_text_lead_from_sender_to_receiver(trace: Trace) -> None:
    """In ASCII mode, only the arrow lies between the sender's column and the receiver's column."""
    lines = render_text(trace.events, 120, ascii_only=True).splitlines()
    rows = lines[len(lines) - len(trace.events) :]
    column = {
        place: header.index(place)
        for header in lines[:1]
        for place in ("node-0", "node-1", "client-0")
        if place in header
    }
    arrived = {event.message for event in trace.events if event.kind == "receive"}
    for event, row in zip(trace.events, rows, strict=True):
        own_column, other = column.get(event.place, -1), column.get(event.peer, -1)
        between = row[min(own_column, other) + 1 : max(own_column, other)]
        if event.kind == "receive" and other not in (own_column, -1):
            assert re.fullmatch(r"[-+]+>" if other < own_column else r"<[-+]+", between)
        elif event.kind == "send" and other not in (own_column, -1) and event.message not in arrived:
            assert re.fullmatch(r"[-+]+x" if own_column < other else r"x[-+]+", between)
            assert "never received" in row
        elif event.kind == "send":
            assert "*->" in row or "<-*" in row or "*-x" in row


def test_narrow_terminal_still_shows_all_events() -> None:
    lines = render_text(many_places(), 20).splitlines()
    assert sum("#" in line for line in lines) == 26
    assert all("#" in line.split("  ")[-1] for line in lines if re.match(r"\s*[0-9]", line))


def test_empty_trace_renders_only_header() -> None:
    assert render_text([], 80) == "time s  lamport"
    ElementTree.fromstring(render_html([], REPORT, None))


def test_column_is_dotted_while_machine_is_down() -> None:
    layout = lay_out(lost_and_crashed())
    assert layout.downtimes == (("node-1", 1, 7), ("node-2", -1, 0), ("node-2", 8, 9))
    rows = render_text(lost_and_crashed(), 100, ascii_only=True).splitlines()
    column = rows[0].index("node-1")
    assert [row[column] for row in rows[1:]] == ["|", "X", ":", ":", "+", "+", ":", "o", "|"]


@pytest.mark.parametrize(
    "text", ["\x1b[2J\x1b[31m", "two\nlines", "\u202eright to left", "\x00\x7f\u2028", "\r", "\u0085"]
)
def test_control_characters_are_escaped(text: str) -> None:
    trace = Trace()
    trace.note(f"node{text}", 0.0, "note", text)
    drawing = render_text(trace.events, 200)
    assert len(drawing.splitlines()) == 2
    assert drawing.replace("\n", "").isprintable()
    assert printable(text) in drawing


def test_wide_characters_take_two_cells() -> None:
    assert (
        display_width("日本"),
        truncate("日本語", 5),
        truncate("日本語", 6),
        truncate("abc", 2, "..."),
        truncate("abcd", 3),
    ) == (
        4,
        "日本…",
        "日本語",
        "..",
        "ab…",
    )
    trace = Trace()
    trace.note("node-0", 0.0, "note", "日本語" * 40)
    assert all(display_width(line) <= 60 for line in render_text(trace.events, 60).splitlines())


def test_columns_are_nodes_then_clients_by_number() -> None:
    trace = Trace()
    for place in ("client-10", "checks", "node-10", "client-2", "faults", "node-2"):
        trace.note(place, 0.0, "note", "")
    assert lay_out(trace.events).places == ("node-2", "node-10", "client-2", "client-10", "checks")


# --- HTML rendering ------------------------------------------------------------------------------------


@pytest.mark.integration
@given(runs(), st.data())
def test_every_event_appears_once_in_svg_and_once_in_table(trace: Trace, data: st.DataObject) -> None:
    violation = data.draw(st.sampled_from(trace.events)) if trace.events else None
    page = ElementTree.fromstring(render_html(trace.events, REPORT, violation))
    groups = [group for group in page.iter(f"{SVG}g") if "event" in group.get("class", "").split()]
    rows = [row for row in page.iter(f"{HTML}tr") if row.get("id")]
    assert [group.get("id") for group in groups] == [f"event-{event.number}" for event in trace.events]
    assert [row.get("id") for row in rows] == [f"row-{event.number}" for event in trace.events]
    past = trace.before(violation) if violation is not None and violation.place != "faults" else []
    for event, group, row in zip(trace.events, groups, rows, strict=True):
        title = group.findtext(f"{SVG}title") or ""
        assert f"lamport {event.lamport}, vector {event.vector}" in title
        assert event.text in title
        cells = [cell.text or "" for cell in row if cell.tag == f"{HTML}td"][1:]
        assert cells[:4] == [f"{event.time_s:.6f}", event.place, event.kind, event.text]
        assert cells[5:7] == [str(event.lamport), str(event.vector)]
        relation = "here" if event is violation else "past" if event in past or not past else "apart"
        assert relation in group.get("class", "").split()
        assert row.get("class") == relation
        if past and violation is not None and event is not violation:
            assert cells[7] == trace.order(event, violation).value


@pytest.mark.integration
@given(runs())
def test_arrows_run_from_mark_to_mark(trace: Trace) -> None:
    page = ElementTree.fromstring(render_html(trace.events, REPORT, None))
    marks: dict[str, tuple[float, float]] = {}
    for group in page.iter(f"{SVG}g"):
        circle = group.find(f"{SVG}circle")
        if circle is not None:
            marks[group.get("id", "")] = float(circle.get("cx", "")), float(circle.get("cy", ""))
    arrows = [group for group in page.iter(f"{SVG}g") if "message" in group.get("class", "").split()]
    layout = lay_out(trace.events)
    assert len(arrows) == len(layout.arrows)
    for arrow, group in zip(layout.arrows, arrows, strict=True):
        assert arrow.sent_row is not None
        sender = marks[f"event-{trace.events[arrow.sent_row].number}"]
        line = group.find(f"{SVG}line")
        if arrow.arrival_row is None:
            assert group.find(f"{SVG}path[@class='cross']") is not None
        if line is None:
            assert arrow.source == arrow.target
            continue
        assert (float(line.get("x1", "")), float(line.get("y1", ""))) == sender
        assert (line.get("marker-end") is None) == (arrow.arrival_row is None)
        if arrow.arrival_row is not None:
            x, y = marks[f"event-{trace.events[arrow.arrival_row].number}"]
            distance = ((float(line.get("x2", "")) - x) ** 2 + (float(line.get("y2", "")) - y) ** 2) ** 0.5
            assert distance == pytest.approx(MARK_RADIUS_PX, abs=0.2)


HOSTILE = '</title><script>alert(1)</script>\'" onload="x" & ]]> <!-- \x00\x0b\ud800 \u202e {} TITLE'


def test_html_escapes_hostile_text() -> None:
    trace = Trace()
    number = trace.send(HOSTILE, 0.0, f"{HOSTILE}2", HOSTILE)
    trace.receive(f"{HOSTILE}2", 0.1, number)
    trace.send(HOSTILE, 0.0, HOSTILE, HOSTILE)
    trace.note("faults", 0.2, HOSTILE, HOSTILE)
    violation = trace.note(HOSTILE, 0.3, 'violation" onclick="x', HOSTILE)
    text = render_html(trace.events, RunSummary(7, HOSTILE, HOSTILE, HOSTILE), violation)
    text.encode("utf-8")
    assert text.replace("\n", "").isprintable()
    page = ElementTree.fromstring(text)
    expected = "html head meta title style body h1 h2 dl dt dd code p div table thead tbody tr th td a"
    expected += " svg defs marker path text line g circle rect script"
    assert len([*page.iter(f"{HTML}script")]) == text.count("<script") == 2, "only the recording and the player"
    assert {element.tag.split("}")[1] for element in page.iter()} <= set(expected.split())
    attributes = {name for element in page.iter() for name in element.attrib}
    assert not {name for name in attributes if name.startswith("on") or name in ("src", "style")}
    assert all((element.get("href") or "#").startswith("#") for element in page.iter())
    assert f": {printable(HOSTILE)}" in (page.findtext(f"{HTML}head/{HTML}title") or "")
    assert page.findtext(f"{HTML}body/{HTML}dl/{HTML}dd/{HTML}code") == printable(HOSTILE)


def test_html_is_self_contained() -> None:
    text = render_html(two_votes_under_a_partition(), REPORT, None)
    links = re.findall(r"https?://[^\"]*", text)
    assert set(links) <= {"http://www.w3.org/1999/xhtml", "http://www.w3.org/2000/svg"}
    assert not re.search(r"@import| src=|<link|<img|url\((?!#)", text)


@pytest.mark.parametrize("place", ["history", "faults"])
def test_violation_without_causal_past_dims_no_events(place: str) -> None:
    trace = Trace()
    trace.note("node-0", 0.0, "commit", "1")
    trace.note("faults", 0.5, "fault", "delay")
    verdict = trace.note(place, 1.0, "violation", "not linearizable")
    assert trace.order(trace.event(1), verdict) is CausalOrder.CONCURRENT
    page = ElementTree.fromstring(render_html(trace.events, REPORT, verdict))
    assert [row.get("class") for row in page.iter(f"{HTML}tr")] == [None, "past", "past", "here"]


@pytest.mark.integration
def test_window_of_large_run_is_rendered() -> None:
    trace = Trace()
    for step in range(2000):
        sender, receiver = f"node-{step % 5}", f"node-{(step * 3 + 1) % 5}"
        number = trace.send(sender, step / 100, receiver, f"append {step}")
        if step % 7:
            trace.receive(receiver, step / 100 + 0.001, number)
    violation = trace.note("node-0", 20.0, "violation", "x")
    window = relevant(trace, violation, 300)
    assert len(window) in (299, 300)
    page = ElementTree.fromstring(render_html(window, REPORT, violation))
    assert sum(row.get("id") is not None for row in page.iter(f"{HTML}tr")) == len(window)
    assert len(render_text(window, 80).splitlines()) == len(window) + 2


def test_ascii_only_output_escapes_other_characters() -> None:
    assert all(getattr(ASCII, name).isascii() for name in ASCII.__slots__ if isinstance(getattr(ASCII, name), str))
    trace = Trace()
    trace.send("küche", 0.0, "日本", "é…")
    assert "*-x" in (drawing := render_text(trace.events, 120, ascii_only=True))
    assert "#1 to \\u65e5\\u672c, never received: \\xe9\\u2026" in drawing
    assert drawing.isascii()


def test_multiline_violation_is_joined_into_one_line() -> None:
    trace = Trace()
    trace.note("node-0", 1.0, "violation", "invalid as a lock:\nclient-3 acquire")
    trace.note("node-0", 1.0, "note", "two\nlines")
    violation, note = render_text(trace.events, 120, ascii_only=True).splitlines()[-2:]
    assert violation.endswith("VIOLATION: invalid as a lock: client-3 acquire")
    assert note.endswith(r"two\nlines")


# --- diagrams for demos --------------------------------------------------------------------------------


def svg_labels(svg: str) -> list[str]:
    texts = ElementTree.fromstring(svg).iter(f"{SVG}text")
    return [text.text or "" for text in texts if "label" in text.get("class", "")]


@pytest.mark.integration
@given(runs(), st.booleans())
def test_svg_labels_stay_inside_the_image_and_do_not_overlap(trace: Trace, show_clocks: bool) -> None:
    image = ElementTree.fromstring(render_svg(trace.events, show_clocks=show_clocks))
    bottom = 0.0
    for box in image.iterfind(f".//{SVG}rect[@class='backing']"):
        x, y, width, height = (float(box.get(name, "")) for name in ("x", "y", "width", "height"))
        assert 0 <= x <= float(image.get("width", "")) - width
        assert y >= bottom
        bottom = y + height


def test_long_labels_are_wrapped_instead_of_truncated() -> None:
    trace = Trace()
    words = [f"word{number}" for number in range(30)]
    trace.note("node-0", 0.0, "note", " ".join(words))
    assert " ".join(svg_labels(render_svg(trace.events))).split() == words
    text = render_demo_text(trace.events, 60, show_clocks=False, ascii_only=True)
    assert re.findall(r"word\d+", text) == words
    assert max(map(len, text.splitlines())) <= 60


def test_broadcast_has_one_label_unless_clocks_are_shown() -> None:
    trace = Trace()
    messages = {peer: trace.send("a", 0.001, peer, "hello") for peer in "bc"}
    for peer, message in messages.items():
        trace.receive(peer, 0.002, message)
    assert svg_labels(render_svg(trace.events)) == ["hello"]
    assert svg_labels(render_svg(trace.events, show_clocks=True)) == [
        "hello",
        "L=1 [1,0,0]",
        "hello",
        "L=2 [2,0,0]",
        "L=2 [1,1,0]",
        "L=3 [2,0,1]",
    ]
    last_row = render_demo_text(trace.events, 80, show_clocks=True, ascii_only=True).splitlines()[-1]
    assert last_row.split()[:3] == ["2", "3", "[2,0,1]"]
