"""Tests that the documentation site builds without warnings, is accessible, and has working players and search."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect

from quorate.services.web import LOGO
from tests.support.accessibility import assert_accessible
from tests.support.deadlines import scaled
from tests.support.e2e.browser import chromium
from tests.support.paths import ROOT
from tests.support.programs import require_program
from tests.support.static_server import serve_below_subpath

SEARCH_RESULTS = ".md-search-result__item > a:first-child"

# The build is slow. `test_links.py` checks links and navigation without it.
pytestmark = [pytest.mark.integration, pytest.mark.timeout(scaled(900))]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The site, built in strict mode. A broken link or anchor, or a page without a navigation entry, is an error."""
    require_program("npm")
    directory = tmp_path_factory.mktemp("www") / "project"
    # As in a release, set `site_url`: 404.html can appear at any depth, so its links are absolute.
    config = "site_url: http://localhost/project/\n" + (ROOT / "mkdocs.yml").read_text(encoding="utf-8")
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--config-file", "-", "--site-dir", str(directory)]
    result = subprocess.run(command, cwd=ROOT, input=config, capture_output=True, encoding="utf-8", check=False)
    assert result.returncode == 0, result.stderr
    return directory


@pytest.fixture(scope="module")
def site_url(site: Path) -> Iterator[str]:
    with serve_below_subpath(site) as url:
        yield url


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as browser:
        yield browser


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    """A page without the workers of the search and the laboratory, which would each take seconds to start."""
    with browser.new_page(color_scheme="light") as page:
        for worker in ("**/workers/search.*.js", "**/lab/-/worker.js"):
            page.route(worker, lambda route: route.fulfill(content_type="text/javascript", body=""))
        yield page


def assert_usable_on_phone_and_desktop(page: Page) -> None:
    for width in (390, 1280):
        page.set_viewport_size({"width": width, "height": 720})
        assert_accessible(page)
        expect(page.locator("html")).to_have_js_property("scrollWidth", width)


@pytest.mark.parametrize(
    "path",
    [
        # A short page of each kind, because axe-core's time grows with the number of elements.
        "index.html",
        "getting-started/replace-etcd-or-zookeeper/",
        "guides/service-discovery/",
        "examples/",
        "concepts/cap/",
        "zh/concepts/replication/",
        "reference/python/crdt/",
        "reference/conditions/",
        "reference/benchmarks/",
        "source/src/quorate/net/port_reservation.py/",
        "source/src/quorate/net/",
        "404.html",
    ],
)
def test_page_is_accessible_and_fits_the_screen(page: Page, site_url: str, path: str) -> None:
    response = page.goto(site_url + path)
    assert response is not None
    assert response.ok
    assert_usable_on_phone_and_desktop(page)


def test_accessibility_check_reaches_the_dark_theme(page: Page, site_url: str) -> None:
    page.goto(f"{site_url}404.html")
    page.add_style_tag(content="h1 { color: black !important }")
    with pytest.raises(AssertionError, match="dark theme, color-contrast"):
        assert_accessible(page)


def test_every_page_declares_its_language_and_uses_the_logo(site: Path) -> None:
    assert (site / "assets" / "logo.svg").read_bytes() == LOGO.read_bytes()
    for path in {site / "404.html", *site.rglob("index.html")} - {site / "lab" / "index.html"}:
        head, _, body = path.read_text(encoding="utf-8").partition("</head>")
        assert f'<html lang="{"zh" if path.is_relative_to(site / "zh") else "en"}"' in head, path
        assert "assets/logo.svg" in head, path
        assert "assets/logo.svg" in body, path


def test_reader_can_browse_below_a_linked_directory(page: Page, site_url: str) -> None:
    page.goto(f"{site_url}source/src/quorate/net/")
    expect(page.get_by_role("row", name="http1/")).to_contain_text("HTTP/1.1")
    for link, heading in [("http1/", "http1/"), ("messages.py", "messages.py"), ("net", "net/")]:
        page.get_by_role("link", name=link, exact=True).click()
        expect(page.locator("h1 code")).to_have_text(heading)


def test_linked_readme_is_rendered_and_leads_to_its_code(page: Page, site_url: str) -> None:
    page.goto(f"{site_url}source/examples/tcp_lock/README.md/")
    page.get_by_role("link", name="server.py").first.click()
    expect(page.locator("h1 code")).to_have_text("server.py")
    source = (ROOT / "examples" / "tcp_lock" / "server.py").read_text(encoding="utf-8")
    expect(page.locator("article pre > code")).to_have_js_property("textContent", source)


def test_links_to_code_lead_to_published_copies(site: Path) -> None:
    assert "source/src/quorate/" in (site / "concepts" / "raft" / "index.html").read_text(encoding="utf-8")
    assert (site / "source" / "src" / "quorate" / "consensus" / "raft").is_dir()


def test_source_page_keeps_its_line_breaks(page: Page, site_url: str) -> None:
    page.goto(f"{site_url}source/src/quorate/consensus/raft/replica.py/")
    expect(page.locator("article pre > code").first).to_have_css("white-space", "pre")


def test_every_concepts_page_has_a_player_for_each_diagram(site: Path) -> None:
    pages = [*site.glob("concepts/*/index.html"), *site.glob("zh/concepts/*/index.html")]
    pages = [page for page in pages if page.parent.name != "exercises"]  # That page has no demo.
    assert pages
    for page in pages:
        text = page.read_text(encoding="utf-8")
        assert text.count('class="quorate-recording"') == text.count("/images/concepts/") >= 2, page


@pytest.mark.parametrize(("directory", "explanation"), [("concepts", "overwritten"), ("zh/concepts", "覆盖")])
def test_player_follows_language_and_theme(page: Page, site_url: str, directory: str, explanation: str) -> None:
    page.goto(f"{site_url}{directory}/leases/")
    normal, broken = page.locator(".quorate-player").all()
    expect(page.locator("img[src$='leases.svg']")).to_be_hidden()
    for player in (normal, broken):
        player.press("End")
    expect(broken.get_by_role("alert")).to_contain_text(explanation)
    expect(normal.get_by_role("alert")).to_have_count(0)
    expect(normal).to_have_css("background-color", "rgb(255, 255, 255)")
    page.get_by_title("Switch to dark mode").click()
    expect(normal).not_to_have_css("background-color", "rgb(255, 255, 255)")


@pytest.mark.parametrize(("width", "height"), [(1280, 800), (1366, 650), (390, 844), (375, 667)])
def test_home_page_shows_the_story_on_its_first_screen(page: Page, site_url: str, width: int, height: int) -> None:
    page.set_viewport_size({"width": width, "height": height})
    page.goto(site_url)
    expect(page.frame_locator(".laboratory").locator("#next")).to_be_in_viewport(ratio=0.99)


def test_laboratory_keeps_its_position_when_it_leaves_the_home_page(page: Page, site_url: str) -> None:
    page.goto(site_url)
    page.frame_locator(".laboratory").locator("#next").click()
    page.get_by_role("link", name="on its own page").click()
    expect(page.locator("#story-text")).to_contain_text("A client writes x=1")


def test_home_page_keeps_the_run_in_its_address_and_shows_a_violation(page: Page, site_url: str) -> None:
    page.set_viewport_size({"width": 1366, "height": 768})
    page.add_init_script("Object.defineProperty(window, 'sessionStorage', { get() { throw new Error('denied'); } })")
    page.goto(site_url)
    frame = page.frame_locator(".laboratory")
    frame.get_by_role("link", name="Paxos").click()
    frame.get_by_role("button", name="Next").click()
    expect(page).to_have_url(f"{site_url}#story=paxos&at=2")
    page.reload()
    expect(frame.get_by_text("2 / 10")).to_be_visible()
    page.goto(f"{site_url}#scenario=figure-8")
    frame.get_by_role("switch", name="Break it").click()
    frame.get_by_role("switch", name="Break it", checked=True).press("End")
    violation = frame.get_by_role("alert").filter(has_text="Violation")
    expect(violation).to_be_in_viewport(ratio=0.99)
    page.reload()
    expect(violation).to_be_visible()


def test_back_and_forward_on_the_home_page_show_the_earlier_runs_after_a_reload(page: Page, site_url: str) -> None:
    page.goto(site_url)
    frame = page.frame_locator(".laboratory")
    for story in ("ZAB", "Paxos"):
        frame.get_by_role("link", name=story).click()
        frame.get_by_role("button", name="Next").click()
    page.reload()
    expect(frame.get_by_text("2 / 10")).to_be_visible()
    for by, story, link in ((-1, "ZAB", "zab"), (-1, "Raft", ""), (1, "ZAB", "zab"), (1, "Paxos", "paxos")):
        page.evaluate("by => history.go(by)", by)
        expect(frame.get_by_role("link", name=story)).to_have_attribute("aria-current", "page")
        expect(page).to_have_url(f"{site_url}#story={link}&at=2" if link else f"{site_url}#")


def test_laboratory_follows_the_theme_and_links_home_and_to_the_lesson(page: Page, site_url: str) -> None:
    page.goto(site_url)
    root = page.frame_locator(".laboratory").locator("html")
    expect(root).to_have_css("color-scheme", "light")
    page.get_by_title("Switch to dark mode").click()
    expect(root).to_have_css("color-scheme", "dark")
    page.reload()
    expect(root).to_have_css("color-scheme", "dark")
    page.goto(f"{site_url}lab/#story=zab")
    expect(page.locator("html")).to_have_css("color-scheme", "dark")
    expect(page.get_by_role("link", name="Lesson")).to_have_js_property("href", f"{site_url}concepts/zab/")
    page.get_by_role("link", name="Quorate").click()
    expect(page).to_have_url(site_url)


def test_laboratory_has_its_runtime_and_its_links_lead_to_pages(site: Path) -> None:
    assert (site / "lab/-/runtime/pyodide.asm.wasm").exists()
    assert b"Mozilla Public License" in (site / "lab/licenses.txt").read_bytes()
    for links in json.loads((site / "lab/-/catalog.json").read_bytes())["reading"].values():
        for url in (links["source"], *links["lesson"].values()):
            path, _, anchor = url.partition("#")
            text = (site / "lab" / path / "index.html").read_text(encoding="utf-8")
            assert not anchor or f'id="{anchor}"' in text, url


@pytest.mark.parametrize(("directory", "language", "other"), [("concepts", "en", "zh"), ("zh/concepts", "zh", "en")])
def test_lesson_opens_its_scenario_in_its_language(
    page: Page, site: Path, site_url: str, directory: str, language: str, other: str
) -> None:
    for lesson in site.glob(f"{directory}/*/index.html"):
        if (name := lesson.parent.name) != "exercises":
            assert f'lab/?lang={language}#scenario={name}"' in lesson.read_text(encoding="utf-8")
    page.goto(f"{site_url}{directory}/leases/")
    page.evaluate("(language) => localStorage.setItem('quorate-language', language)", other)
    page.locator(".laboratory-link").click()
    expect(page.locator(".reading a").first).to_have_js_property("href", f"{site_url}{directory}/leases/")
    page.locator("#top select").select_option(other)
    page.reload()
    expect(page.locator("#top select")).to_have_value(other)


def test_diagram_is_shown_without_javascript(browser: Browser, site_url: str) -> None:
    with browser.new_page(java_script_enabled=False) as page:
        page.goto(f"{site_url}concepts/leases/")
        expect(page.locator("img[src$='leases.svg']")).to_be_visible()


@pytest.fixture(scope="module")
def search_page(browser: Browser, site_url: str) -> Iterator[Page]:
    """A page whose search is ready. All queries use it, because each page spends seconds on building the index."""
    with browser.new_page() as page:
        page.goto(f"{site_url}?q=lock")
        expect(page.locator(SEARCH_RESULTS).first).to_be_visible()
        yield page


def search(page: Page, query: str) -> list[str]:
    """Return the URLs of the pages that a query finds, best first."""
    field, links = page.locator(".md-search__input"), page.locator(SEARCH_RESULTS)
    for text in ("", query):
        field.fill(text)
        field.press("End")  # The search starts when a key is released.
        expect(links.first).to_be_attached(attached=bool(text))
    return [url.partition("?")[0] for url in links.evaluate_all("links => links.map(a => a.href)")]


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("retry", "guides/retries/"),
        ("idempotency", "guides/retries/"),
        ("timeout", "guides/retries/"),
        ("backup", "operations/backup/"),
        ("TLS", "operations/tls/"),
        ("rolling upgrade", "operations/upgrade/"),
        ("fencing token", "concepts/leases/"),
        ("split brain", "concepts/quorums/"),
        ("脑裂", "zh/concepts/quorums/"),
    ],
)
def test_search_ranks_the_page_in_the_top_three(search_page: Page, site_url: str, query: str, expected: str) -> None:
    assert site_url + expected in search(search_page, query)[:3]


@pytest.mark.parametrize(
    ("query", "lesson"),
    [
        ("Paxos算法", "zh/concepts/paxos/"),
        ("paxos算法", "zh/concepts/paxos/"),
        ("Paxos 算法", "zh/concepts/paxos/"),
        ("Multi-Paxos算法", "zh/concepts/paxos/"),
        ("Raft算法", "zh/concepts/raft/"),
        ("raft协议", "zh/concepts/raft/"),
        ("Raft选举", "zh/concepts/raft/"),
        ("CAP定理", "zh/concepts/cap/"),
        ("cap 理论", "zh/concepts/cap/"),
        ("ZAB协议", "zh/concepts/zab/"),
        ("两阶段提交", "zh/concepts/two-phase-commit/"),
        ("二阶段提交", "zh/concepts/two-phase-commit/"),
        ("一致性模型", "zh/concepts/consistency-models/"),
        ("逻辑时钟", "zh/concepts/logical-clocks/"),
        ("同步共识", "zh/concepts/failure-detection/"),
        ("故障转移", "zh/concepts/failure-detection/"),
        ("Raft", "concepts/raft/"),
        ("Multi-Paxos", "concepts/paxos/"),
    ],
)
def test_search_for_a_subject_ranks_its_lesson_first(search_page: Page, site_url: str, query: str, lesson: str) -> None:
    assert search(search_page, query)[0] == site_url + lesson


def test_open_search_is_accessible(search_page: Page) -> None:
    search(search_page, "blpop")  # It has few results, and they contain code.
    expect(search_page.locator(".md-search-result pre").first).to_be_visible()
    assert_usable_on_phone_and_desktop(search_page)
