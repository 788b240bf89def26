"""Tests for the laboratory's page and the player in a real browser, against a server started by `quorate lab`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from click.testing import CliRunner
from playwright.sync_api import Page, Route, ViewportSize, expect

from quorate.cli.lab.lab import lab
from quorate.lab.demos.api import DEMO_NAMES, DEMO_TITLES, load_demo
from quorate.lab.interactive.systems import PROTOCOLS
from quorate.lab.stories import STORIES, load_story
from quorate.player.frames import Frame, MessageView, NodeView, Recording, StateView, ViolationView
from quorate.player.page import render_page
from quorate.player.text import to_json
from tests.support.accessibility import assert_accessible
from tests.support.deadlines import scaled
from tests.support.e2e.browser import chromium
from tests.support.e2e.lab_command import lab_command

pytestmark = pytest.mark.needs("chromium")
LAPTOP: ViewportSize = {"width": 1366, "height": 768}
PHONE: ViewportSize = {"width": 375, "height": 740}
XSS_PAYLOAD = "<img src=x onerror=alert(1)>"
FIND_LAYOUT_PROBLEMS = """() => {
  const parts = [...document.querySelectorAll(".qp-disc, .qp-label, .qp-tag:not(.qp-covered)")];
  const overlap = (a, b) =>
    a.left + 1 < b.right && b.left + 1 < a.right && a.top + 1 < b.bottom && b.top + 1 < a.bottom;
  const problems = parts.flatMap((a, index) => parts.slice(index + 1)
    .filter((b) => overlap(a.getBoundingClientRect(), b.getBoundingClientRect()))
    .map((b) => `${a.textContent} overlaps ${b.textContent}`));
  return document.documentElement.scrollWidth > innerWidth ? ["the page is too wide", ...problems] : problems;
}"""


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with lab_command() as url:
        yield url


@pytest.fixture(scope="module")
def errors() -> list[object]:
    """Collect the script errors, and the attempts to reach another server."""
    return []


@pytest.fixture(scope="module")
def window(url: str, errors: list[object]) -> Iterator[Page]:
    """Open one window for all tests, because opening it costs more than most of them."""
    with chromium() as browser:
        page = browser.new_page(locale="en-GB", permissions=["clipboard-read", "clipboard-write"])
        page.set_default_timeout(scaled(90_000))
        page.on("pageerror", errors.append)
        page.on("request", lambda request: None if request.url.startswith(url) else errors.append(request.url))
        page.on("console", lambda message: errors.append(message.text) if "Security Policy" in message.text else None)
        yield page


@pytest.fixture
def start_link() -> str:
    return "protocol=raft"


@pytest.fixture
def page(window: Page, url: str, start_link: str, errors: list[object]) -> Iterator[Page]:
    """Load the laboratory afresh, and rewind, after which no action starts playback."""
    errors.clear()
    window.set_viewport_size(LAPTOP)
    window.emulate_media(reduced_motion="reduce")
    window.goto(f"{url}-/icon.svg")
    window.evaluate("sessionStorage.clear()")
    window.goto(f"{url}#{start_link}")
    settle(window)
    press(window, "Home")
    yield window
    window.unroute_all()
    window.evaluate("localStorage.clear()")
    assert not errors


def settle(page: Page) -> None:
    """Wait until the page has drawn the responses to all commands."""
    page.wait_for_function("() => document.querySelector('main').ariaBusy === 'false'")


def paste(page: Page, link: str) -> None:
    page.evaluate("link => new Promise(done => { onhashchange = () => done(); location.hash = link })", link)
    settle(page)


def click(page: Page, name: str, within: str = "body") -> None:
    page.locator(within).get_by_role("button", name=name, exact=True).click()
    settle(page)


def press(page: Page, *keys: str) -> None:
    for key in keys:
        page.keyboard.press(key)
        settle(page)


def wait_for_link(page: Page, pattern: str) -> None:
    page.wait_for_url(re.compile(pattern))


def replayed_digest(link: str) -> str:
    return CliRunner().invoke(lab, ["--replay", link]).output.rpartition("Digest: ")[2].strip()


@pytest.mark.timeout(scaled(900))
def test_every_scenario_plays_to_its_end_and_its_broken_run_shows_a_violation(page: Page) -> None:
    assert page.locator("#scenario option").count() == len(DEMO_NAMES) + 1
    # Skip the pauses between steps, and the painting of the stage, which is below such a low window.
    page.set_viewport_size({**LAPTOP, "height": 100})
    page.evaluate("() => { QuoratePlayer.Controls.prototype.durationMs = () => 0 }")
    for name in DEMO_NAMES:
        page.select_option("#scenario", label=str(DEMO_TITLES[name]))
        expect(page.locator(".run h2")).to_have_text(str(DEMO_TITLES[name]))
        settle(page)
        page.dispatch_event(".qp-do-play", "click")
        page.wait_for_function("() => !!document.querySelector('.qp-conclusion, #error p')")
        assert page.locator(".qp-violation, #error p").count() == 0, name
        page.dispatch_event("#broken", "click")
        press(page, "End")
        assert page.locator(".qp-violation").count() == 1, name


def test_controls_build_a_link_that_replays_with_the_same_digest_also_after_a_rewind(page: Page) -> None:
    page.select_option("#nodes", "4")
    settle(page)
    page.fill("#seed", "7")
    press(page, "Enter")
    page.get_by_role("switch", name="Hold timers").click()
    click(page, "Fire the timeout of node 1")
    page.locator(".qp-message").first.click()
    click(page, "Drop")
    for action in ("Delay", "Duplicate", "Deliver now"):
        page.locator("#messages button").first.click()
        click(page, action)
    page.locator(".qp-disc").nth(1).click()
    click(page, "Crash node 2", within="#menu")
    assert page.inner_text(".qp-disc.qp-crashed") == "2"
    for action in ("Restart node 2", "Partition node 1 off", "Partition node 3 off"):
        click(page, action)
    assert page.locator(".qp-cut").count() == 4
    for action in ("Heal the network", "Submit a write", "Write to node 3", "Step", "Copy link"):
        click(page, action)
    actions = (
        "hold-timers,timeout:1,drop:1,delay:2,duplicate:2,deliver:2,crash:2,restart:2,partition:1,partition:1:3,heal,"
        "write,write:3,step"
    )
    wait_for_link(page, f"#protocol=raft&nodes=4&seed=7&actions={actions}$")
    assert page.evaluate("navigator.clipboard.readText()") == page.url
    final = page.inner_text("#digest")
    assert final == replayed_digest(page.url)

    page.get_by_role("slider").fill("6")
    click(page, "Step back")
    wait_for_link(page, "&at=5$")
    rewound = page.inner_text("#digest")
    assert rewound == replayed_digest(page.url) != final
    page.reload()
    assert page.inner_text("#digest") == rewound
    click(page, "Rewind")
    assert page.inner_text(".qp-position") == "0 / 14"
    press(page, "End")
    assert page.inner_text("#digest") == final
    click(page, "New run")
    wait_for_link(page, "seed=7$")
    page.go_back()
    page.get_by_text(final).wait_for()


def test_keyboard_controls_the_run(page: Page) -> None:
    press(page, "t", "1", "ArrowDown", "ArrowDown", "Enter", "m", "Tab", "Enter", "ArrowDown", "Enter", "w", "h")
    press(page, "ArrowRight", "ArrowRight", "ArrowLeft", "t", "Home", "+", "+", "-", "?")
    wait_for_link(page, "actions=hold-timers,timeout:1,drop:2,write,heal,step,release-timers&at=0$")
    assert page.get_by_label("Speed").input_value() == "2"
    assert page.get_by_text("Play or pause").is_visible()
    press(page, "Escape", "Space")
    click(page, "Pause")


def test_reads_from_the_panel_and_a_node_menu_take_over_a_scenario(page: Page) -> None:
    paste(page, "scenario=cap&at=8")
    page.set_viewport_size({"width": 390, "height": 667})
    page.get_by_role("button", name="Read from node 2").press("Enter")
    press(page, "ArrowDown", "Enter")
    expect(page.locator(".qp-read")).to_be_in_viewport(ratio=0.9)
    expect(page.get_by_role("button", name="Read from node 2")).to_be_focused()
    press(page, "3", "ArrowUp", "Enter", "3")
    page.get_by_role("button", name="Strong read").click()
    expect(page.locator(".qp-read")).to_have_text(
        [
            "strong read #3 at node 3 waits for a quorum to confirm a read index",
            "eventual read #2 at node 3 was stale: it returned free (index 2), not Ann (index 3)",
            "session read #1 at node 2 returned Ann (index 3)",
        ]
    )
    click(page, "Crash node 3")
    assert "the node crashed" in page.inner_text(".qp-read-failed")
    paste(page, "protocol=paxos")
    assert page.get_by_role("button", name="Read from").count() == 0


def test_typed_values_cause_a_removal_and_a_no_vote(page: Page) -> None:
    value = page.get_by_role("textbox", name="Value")
    paste(page, "protocol=crdt&actions=write:2:tea")
    value.press_sequentially("tea")
    click(page, "Step")
    click(page, "Write to node 2")
    assert "removes it" in page.inner_text(".qp-sentence")

    paste(page, "protocol=two-phase-commit&nodes=3")
    assert "apple=30" in page.inner_text("#actions")
    for text in ("3", "a,heal", "apple=30"):  # The first two are invalid, and must not become other actions.
        value.fill(text)
        press(page, "Enter")
    press(page, "w")
    wait_for_link(page, "actions=write:apple%3D30,write$")
    assert "votes no" in CliRunner().invoke(lab, ["--replay", f"{page.url},step:9"]).output


def test_playing_moves_messages_but_not_the_layout(page: Page) -> None:
    paste(page, "nodes=3&actions=timeout:1")
    page.evaluate("() => { ontransitionrun = ({ target }) => (window.hasMoved ||= target.matches('.qp-message')) }")
    layout = [page.locator(part).bounding_box() for part in (".qp-network", ".qp-story", "#rules")]
    click(page, "Step")
    assert not page.evaluate("window.hasMoved"), "the reader prefers reduced motion"
    page.emulate_media(reduced_motion="no-preference")
    page.get_by_label("Speed").select_option("8")
    click(page, "Play")
    page.wait_for_selector(".qp-logs .qp-committed")
    click(page, "Pause")
    assert page.evaluate("window.hasMoved")
    assert [page.locator(part).bounding_box() for part in (".qp-network", ".qp-story", "#rules")] == layout


def test_clicks_during_a_slow_response_are_applied_in_order(page: Page) -> None:
    held: list[Route] = []
    page.route("**/-/view", lambda route: route.continue_() if held else held.append(route))
    for name in ("Crash node 1", "Restart node 1", "Step", "Partition node 2 off", "Partition node 3 off", "Step"):
        page.get_by_role("button", name=name, exact=True).click()
    held[0].continue_()
    settle(page)
    assert page.url.endswith("actions=crash:1,restart:1,step,partition:2,partition:2:3,step")


def test_rule_switch_keeps_the_actions_and_a_reader_can_take_over_its_scenario(page: Page) -> None:
    rule = PROTOCOLS["raft"].rules[0]
    press(page, "w")
    page.get_by_role("switch", name=str(rule.description), checked=True).click()
    wait_for_link(page, f"off={rule.name}&actions=write$")
    page.get_by_role("link", name="See what it prevents").first.click()
    page.get_by_role("switch", name="Break it", checked=True).wait_for()
    assert page.inner_text(".qp-caption")
    press(page, "End")
    assert page.get_by_role("button", name="Submit a write").is_disabled()
    assert page.inner_text("#digest") == replayed_digest(page.url)
    press(page, "ArrowLeft", "h")
    wait_for_link(page, f"off={rule.name}&actions=hold-timers.*,heal$")


def test_comparison_shares_faults_and_shows_statistics(page: Page) -> None:
    page.select_option("#protocol", "multi-paxos")
    page.select_option("#compare", "raft")
    click(page, "Fire the timeout of node 1")
    page.locator(".run").last.locator(".qp-message").first.click()
    click(page, "Drop")
    click(page, "Crash node 5")
    wait_for_link(page, "#protocol=multi-paxos&compare=raft&.*,drop:1:2,crash:5$")
    assert page.locator(".qp-disc.qp-crashed").all_inner_texts() == ["5", "5"]
    paste(page, page.url.partition("#")[2] + ",step:200,write,step:100")
    for statistics in page.locator(".run dl").all_text_contents():
        assert re.fullmatch(r"Messages\d+Heartbeats\d+Committed1 / 1Time to commit\d+ ms", statistics)
    assert page.inner_text("#digest") == replayed_digest(page.url)


def test_errors_are_explained_and_the_reader_can_continue(page: Page) -> None:
    for link, explanation in (
        (f"protocol={XSS_PAYLOAD}", f"unknown protocol '{XSS_PAYLOAD}'"),
        ("actions=" + "heal," * 8000, "at most 32,000 characters"),
        ("actions=" + "heal," * 40_000, "This link is too long."),
    ):
        paste(page, link)
        assert explanation in page.inner_text("#error")
        assert page.is_hidden("main")
        click(page, "Start over")
        assert page.is_visible("#story")
    paste(page, "protocol=raft")
    press(page, "Home")
    page.route("**/-/view", lambda route: route.abort("connectionrefused"), times=1)
    click(page, "Crash node 1")
    assert "server does not respond" in page.inner_text("#error")
    click(page, "Try again")
    assert page.url.endswith("actions=crash:1") and not page.inner_text("#error")


def test_actions_wait_for_a_stopped_server_in_order(page: Page) -> None:
    page.route("**/-/view", lambda route: route.abort("connectionrefused"))
    for name in ("Crash node 1", "Step", "Crash node 2"):
        click(page, name)
    page.unroute_all()
    click(page, "Try again")
    assert page.url.endswith("actions=crash:1,step,crash:2")


@pytest.mark.parametrize("is_address_late", [False, True])
def test_immediate_reload_loses_no_action(page: Page, is_address_late: bool) -> None:
    press(page, *["ArrowRight"] * 35)
    click(page, "Crash node 1")
    assert page.url.endswith("actions=step:35,crash:1")
    press(page, "ArrowRight")  # The address gets this step late.
    page.route("**/-/view", lambda route: None, times=1)
    with page.expect_request("**/-/view"):
        page.get_by_role("button", name="Crash node 2").click()
    if is_address_late:  # The delayed step reaches the address after the browser has chosen the one to reload.
        page.evaluate("addEventListener('beforeunload', () => history.replaceState(null, '', `${location},step`))")
    page.reload()
    wait_for_link(page, "actions=step:35,crash:1,step,crash:2$")


def test_result_of_an_action_is_scrolled_into_view(page: Page) -> None:
    page.set_viewport_size({"width": 390, "height": 664})
    click(page, "Crash node 1")
    expect(page.get_by_text("Node 1 crashes").first).to_be_in_viewport(ratio=0.99)
    page.set_viewport_size({"width": 1280, "height": 620})
    paste(page, "scenario=figure-8&broken=1")
    press(page, "End")
    expect(page.get_by_role("alert").filter(has_text="Violation")).to_be_in_viewport(ratio=0.99)


def test_double_click_in_a_menu_does_not_press_the_button_below_it(page: Page) -> None:
    click(page, "Read from node 2")
    page.get_by_role("button", name="Session").dblclick()
    press(page, "ArrowRight")
    assert page.url.endswith("actions=read:2:session,step")


def test_focus_moves_on_when_its_control_disappears(page: Page) -> None:
    paste(page, "nodes=3&actions=hold-timers,timeout:1")
    page.get_by_role("button", name="1 → 2").press("Enter")
    page.get_by_role("button", name="Drop").press("Enter")
    expect(page.get_by_role("button", name="1 → 3")).to_be_focused()
    page.get_by_role("textbox", name="Value").press("Enter")
    expect(page.get_by_role("button", name="Submit a write")).to_be_focused()
    page.get_by_role("link", name="Stories").press("Enter")
    expect(page.get_by_role("button", name="Next")).to_be_focused()
    page.get_by_role("link", name="Full controls").press("Enter")
    expect(page.get_by_role("button", name="Play")).to_be_focused()


def test_page_works_in_chinese_without_storage(window: Page, url: str) -> None:
    assert window.context.browser is not None
    with window.context.browser.new_page(locale="en-GB") as page:
        page.add_init_script("""for (const name of ["localStorage", "sessionStorage"])
          Object.defineProperty(window, name, { get() { throw new DOMException("denied", "SecurityError"); } })""")
        page.goto(f"{url}#scenario=paxos&broken=1")
        settle(page)
        for theme in ("system", "light"):
            click(page, f"Theme: {theme}")
        expect(page.locator("html")).to_have_css("color-scheme", "dark")
        page.get_by_role("combobox", name="Language").select_option("zh")
        page.get_by_role("button", name="播放").press("End")
        expect(page.get_by_role("alert").filter(has_text="报告")).to_contain_text("有两个值被选定")
        paste(page, "nodes=99")
        expect(page.get_by_role("alert")).to_contain_text("nodes 必须是 3 到 7 之间的整数")


def test_language_and_theme_are_applied_and_remembered(page: Page) -> None:
    click(page, "Theme: system")
    click(page, "Theme: light")
    page.get_by_label("Language").select_option("zh")
    page.get_by_role("button", name="播放").wait_for()
    assert page.get_attribute("html", "lang") == "zh"
    page.reload()
    assert "节点" in page.inner_text(".qp-sentence")
    assert page.evaluate("getComputedStyle(document.querySelector('.qp-story')).backgroundColor") == "rgb(15, 19, 24)"


def test_every_protocol_fits_a_laptop_and_a_phone(page: Page) -> None:
    for size in (LAPTOP, PHONE):
        page.set_viewport_size(size)
        for settings in (*(f"protocol={name}" for name in PROTOCOLS), "compare=zab"):
            paste(page, f"{settings}&nodes=7&actions=step:150,write,step:5")
            assert page.evaluate(FIND_LAYOUT_PROBLEMS) == [], settings
            if size != LAPTOP:
                continue
            for part in (".qp-network", ".qp-story", "#controls", "#actions"):
                assert page.eval_on_selector(part, "part => part.getBoundingClientRect().bottom <= innerHeight"), part


def test_players_of_a_large_trace_are_independent_and_escape_html(page: Page) -> None:
    label = XSS_PAYLOAD * 9
    nodes = [NodeView(number, f"client-{number}", True, 0, StateView(label, detail=label)) for number in range(20)]
    messages = [MessageView(number, number, 3, label, "request", 0.5) for number in range(20)]
    frames = [Frame(0, "first", nodes, messages), Frame(1, label, nodes, [], violation=ViolationView(label, label))]
    page.set_viewport_size(PHONE)
    page.evaluate(
        """json => {
          document.querySelector("main").hidden = true;
          document.querySelector("#runs").replaceChildren();
          document.body.onkeydown = (event) => event.stopPropagation();
          for (const language of ["en", "zh"]) {
            const element = document.body.appendChild(document.createElement("div"));
            QuoratePlayer.mount(element, JSON.parse(json), { language });
          }
        }""",
        to_json(Recording(label, frames, label)).decode(),
    )
    click(page, "播放")
    assert page.locator(".qp-sentence").all_inner_texts() == ["first", label]
    assert page.evaluate(FIND_LAYOUT_PROBLEMS) == []
    assert page.locator("img[src=x]").count() == 0
    press(page, "ArrowLeft")
    assert page.locator(".qp-sentence").all_inner_texts() == ["first", "first"]


def open_player(page: Page, url: str, demo: str, broken: bool = False) -> None:
    with ThreadPoolExecutor(1) as thread:  # The simulator cannot share a thread with Playwright's event loop.
        outcome = thread.submit(load_demo(demo).run, broken).result()
    html = render_page(Recording(demo, outcome.frames, outcome.conclusion))
    page.route(f"{url}player", lambda route: route.fulfill(body=html, content_type="text/html"))
    page.goto(f"{url}player")
    at = max(range(len(outcome.frames)), key=lambda index: len(outcome.frames[index].messages))
    page.get_by_role("slider").fill(str(at))


def test_fields_votes_indexes_and_term_colors_are_shown(page: Page) -> None:
    paste(page, "nodes=3&actions=hold-timers,timeout:1")
    assert "pre-votes: 1 (needs 2)" in page.inner_text(".qp-counts")
    press(page, "m", "Enter")
    assert page.inner_text(".qp-content").split()[:5] == ["RequestVote", "term", "1", "last_index", "0"]
    paste(page, "nodes=3&actions=hold-timers,timeout:1,step:40,crash:3,write,step:20")
    assert page.locator(".qp-next").all_inner_texts() == ["–", "3", "3"]
    assert page.locator(".qp-match").all_inner_texts() == ["–", "2", "1"]
    paste(page, "scenario=raft")
    press(page, "End")
    read_colors = "all => all.map(each => `${each.lastChild.textContent}:${getComputedStyle(each).backgroundColor}`)"
    terms, colors = zip(
        *(each.split(":") for each in {*page.eval_on_selector_all(".qp-logs .qp-committed", read_colors)}), strict=True
    )
    assert sorted(terms) == ["1", "2"] and len({*colors}) == 2


def test_transcript_follows_a_rewind_and_survives_a_reload(page: Page) -> None:
    lines, sentences = page.locator(".qp-lines span"), [page.inner_text(".qp-sentence")]
    for key in ("w", "ArrowRight", "ArrowRight"):
        press(page, key)
        sentences.append(page.inner_text(".qp-sentence"))
    assert lines.all_inner_texts() == sentences
    page.locator(".qp-lines button").nth(1).click()
    press(page, "h")
    sentences[2:] = [page.inner_text(".qp-sentence")]
    assert lines.all_inner_texts() == sentences
    page.reload()
    settle(page)
    assert lines.all_inner_texts() == sentences


class TestStories:
    @pytest.fixture
    def start_link(self) -> str:
        return ""

    @pytest.mark.needs("node")
    def test_first_screen_has_few_controls_and_commits_a_write_without_python(self, page: Page) -> None:
        page.route("**/-/view", lambda route: route.abort())
        page.reload()
        settle(page)
        assert page.locator(":is(a, button, input, select, summary, [tabindex]):visible").count() <= 12
        assert page.locator("#story-tabs a").count() == len(STORIES)
        assert page.locator(".qp-log .qp-committed").count() == 0
        page.dblclick("#next")
        assert page.locator(".qp-log .qp-committed").all_inner_texts() == ["x=1"] * 3
        assert_accessible(page)

    def test_story_opens_in_motion_and_loses_no_click(self, page: Page) -> None:
        assert page.get_attribute("#story-picture", "aria-busy") == "false", "the reader prefers reduced motion"
        page.emulate_media(reduced_motion="no-preference")
        is_moving = page.evaluate("""() => new Promise((done) => {
          onhashchange = () => {
            done(document.querySelector(".qp-message")?.getAnimations().length > 0);
            for (const _ of [1, 2, 3]) document.querySelector("#next").click();
          };
          location.hash = "story=raft";
        })""")
        assert is_moving
        wait_for_link(page, "#story=raft&at=4$")
        assert page.inner_text(".qp-disc.qp-crashed") == "1"

    def test_keyboard_history_and_reload_keep_the_position(self, page: Page) -> None:
        position = page.locator(".milestones")
        press(page, "ArrowLeft", "ArrowRight", "Space", "ArrowRight", "ArrowLeft")
        click(page, "Back")
        page.reload()
        expect(position).to_have_text("2 / 11")
        page.go_back()
        expect(position).to_have_text("3 / 11")
        press(page, "End")
        click(page, "Next story")
        assert page.inner_text("[aria-current]") == "Paxos"
        paste(page, "story=paxos&at=99")
        assert "from 1 to 10" in page.inner_text("#error")

    def test_full_controls_continue_the_run_and_a_crash_causes_an_election(self, page: Page) -> None:
        paste(page, "story=raft&at=3")
        page.get_by_role("link", name="Full controls").click()
        assert page.inner_text("#digest") == replayed_digest("story=raft&at=3")
        assert page.is_hidden("#story")
        page.evaluate("() => { QuoratePlayer.Controls.prototype.durationMs = () => 10 }")
        page.get_by_role("button", name="Crash node 1").click()
        page.wait_for_selector("#runs .qp-disc.qp-leader:not(.qp-term-1)")
        page.get_by_role("link", name="Stories").click()
        expect(page.locator("#story")).to_be_visible()
        settle(page)
        assert page.url.endswith("#story=raft&at=3") and page.is_hidden("#main")

    def test_each_story_keeps_its_place_over_a_visit_and_a_reload(self, page: Page) -> None:
        paste(page, "story=paxos&at=3")
        for name, lesson in (("ZAB", "zab"), ("Paxos", "paxos")):
            page.get_by_role("link", name=name).click()
            expect(page.get_by_role("link", name="Lesson")).to_have_attribute("href", f"/docs/concepts/{lesson}.md")
        page.get_by_role("link", name="Full controls").click()
        expect(page.get_by_role("link", name="Stories")).to_be_visible()
        page.reload()
        page.get_by_role("link", name="Stories").click()
        wait_for_link(page, "#story=paxos&at=3$")

    def test_story_keeps_its_address_if_a_step_replaces_it_before_the_hashchange_event(self, page: Page) -> None:
        page.evaluate("""() => new Promise(done => {
            onhashchange = () => done();
            location.hash = "story=raft&at=3";
            history.replaceState(null, "", "#protocol=raft");
        })""")
        expect(page.locator("#story")).to_be_visible()
        assert page.evaluate("location.hash") == "#story=raft&at=3"

    def test_story_stays_usable_while_the_full_controls_load(self, page: Page) -> None:
        held: list[Route] = []
        page.route("**/-/view", lambda route: held.append(route))
        with page.expect_request("**/-/view"):
            page.get_by_role("link", name="Full controls").click()
        page.click("#next")
        held[0].continue_()
        settle(page)
        assert page.url.endswith("#story=raft&at=2") and page.is_hidden("#main")

    def test_every_milestone_fits_the_window_and_next_stays_in_place(self, page: Page) -> None:
        count = sum(len(load_story(name)) for name in STORIES)
        walk = f"""() => Array.from({{ length: {count} }}, () => {{
          const next = document.querySelector("#next"), place = JSON.stringify(next.getBoundingClientRect());
          next.click();
          return [
            ...({FIND_LAYOUT_PROBLEMS})(),
            document.documentElement.scrollHeight > innerHeight && "the page is too high",
            JSON.stringify(next.getBoundingClientRect()) !== place && "Next has moved",
          ].filter(Boolean).map((problem) => `${{document.querySelector("#story h2").textContent}}: ${{problem}}`);
        }}).flat()"""
        for language, label, sizes in (
            ("en", "Next", [(1280, 800), (390, 844), (360, 560)]),
            ("zh", "下一步", [(360, 560)]),  # The Chinese texts are shorter.
        ):
            page.select_option("#top select", language)
            expect(page.locator("#next")).to_have_text(label)
            for width, height in sizes:
                page.set_viewport_size({"width": width, "height": height})
                assert page.evaluate(walk) == [], (language, width)


def test_first_write_starts_playback_if_there_is_no_leader(page: Page) -> None:
    paste(page, "nodes=3&actions=step:10")
    page.reload()
    settle(page)
    page.evaluate("() => { QuoratePlayer.Controls.prototype.durationMs = () => 0 }")
    page.get_by_role("button", name="Submit a write").click()
    page.wait_for_selector(".qp-logs .qp-committed[title^='A,']")


def test_wide_message_menu_leaves_room_for_the_scrollbar(page: Page) -> None:
    page.set_viewport_size(PHONE)
    paste(page, "actions=timeout:1,step:13")
    page.locator("#messages button", has_text="Append").first.click()
    assert page.eval_on_selector("#menu", "menu => menu.getBoundingClientRect().right <= document.body.clientWidth")


def test_shortcuts_work_after_each_kind_of_control(page: Page) -> None:
    def check_shortcuts() -> None:
        settle(page)
        press(page, "Home", "w", "ArrowRight")
        assert page.inner_text(".qp-position") == "2 / 2"
        press(page, "Space")
        assert page.inner_text(".qp-do-play") == "Pause"
        press(page, "Space")

    for control in ("#protocol", "#nodes", ".qp-speed", ".qp-slider", "#seed"):
        before = page.input_value(control)
        page.press(control, "ArrowDown" if control == ".qp-slider" else "ArrowUp")
        settle(page)
        assert page.input_value(control) != before, control
        check_shortcuts()
    for control in ("#copy", "#actions [role=switch]", ".qp-toggle", ".qp-disc"):
        page.click(control)
        check_shortcuts()
    page.press("#value", "Escape")
    check_shortcuts()
    page.focus("#value")
    press(page, "Tab", "Home", "Space", "Space")  # Space still presses a button that the keyboard has reached.
    assert page.inner_text(".qp-position") == "2 / 2" and page.inner_text(".qp-do-play") == "Play"


def test_lesson_and_source_open_in_a_new_tab(page: Page) -> None:
    for name, text in (("Lesson", "Leader election"), ("Source", "class RaftReplica")):
        with page.expect_popup() as popup:
            page.get_by_role("link", name=name).click()
        popup.value.wait_for_load_state()
        assert text in popup.value.inner_text("main")
        popup.value.close()


def test_player_shows_fields_and_keeps_its_keys_when_the_message_is_gone(page: Page, url: str) -> None:
    open_player(page, url, "paxos")
    page.locator(".qp-message").first.press("Enter")
    assert "Ballot(round=" in page.inner_text(".qp-inspector")
    for key in ("Home", "ArrowRight", "ArrowRight"):
        page.keyboard.press(key)
    assert page.is_hidden(".qp-inspector")
    page.get_by_role("button", name="Transcript").click()
    assert page.locator(".qp-lines span").all_inner_texts()[2:] == [page.inner_text(".qp-sentence")]


@pytest.mark.needs("node")
class TestAccessibility:
    @pytest.mark.parametrize("protocol", PROTOCOLS)
    def test_protocol(self, page: Page, protocol: str) -> None:
        paste(page, f"protocol={protocol}&nodes=3&actions=write,step:45,crash:2,partition:3,write,timeout:3,step")
        assert_accessible(page)

    @pytest.mark.parametrize(
        ("link", "keys"),
        [
            ("compare=zab&actions=timeout:1", "m Enter"),
            ("scenario=figure-8&broken=1", "End"),
            ("scenario=cap&at=10", "?"),
        ],
    )
    def test_menus_and_scenarios_on_a_phone(self, page: Page, link: str, keys: str) -> None:
        page.set_viewport_size(PHONE)
        paste(page, link)
        press(page, *keys.split())
        assert_accessible(page)

    @pytest.mark.parametrize(
        "demo", ["paxos", "quorums", "raft", "zab", "floodset", "two-phase-commit", "crdts", "cap"]
    )
    def test_player(self, page: Page, url: str, demo: str) -> None:
        open_player(page, url, demo, broken=True)
        page.get_by_role("button", name="Transcript").click()
        page.locator(".qp-message").first.dispatch_event("click")
        assert_accessible(page)

    @pytest.mark.parametrize("path", ["docs/zh/concepts/paxos.md", "src/quorate/lab/textbook/floodset/floodset.py"])
    def test_lesson_and_source(self, page: Page, url: str, path: str) -> None:
        page.set_viewport_size(PHONE)
        page.goto(url + path)
        assert page.evaluate(FIND_LAYOUT_PROBLEMS) == []
        assert_accessible(page)
