"""Tests the site's laboratory, which runs Python in the browser. test_site.py tests its links to and from the site."""

from __future__ import annotations

import gzip
import threading
from collections.abc import Iterator
from dataclasses import replace
from functools import cache
from http.server import SimpleHTTPRequestHandler
from pathlib import Path
from typing import Any

import pytest
from mkdocs.exceptions import PluginError
from playwright.sync_api import Browser, Page, expect

from quorate.lab.demos.api import DEMO_NAMES
from quorate.lab.interactive.systems import PROTOCOLS
from quorate.lab.reading import reading_links
from quorate.lab.stories import STORIES
from scripts.docs.laboratory import LABORATORY, PYODIDE, download, export, source_archive
from tests.support.accessibility import assert_accessible
from tests.support.deadlines import scaled
from tests.support.e2e.browser import assert_usable_on_phone, chromium
from tests.support.e2e.firefox import firefox
from tests.support.programs import require_program
from tests.support.static_server import serve_below_subpath

pytestmark = [pytest.mark.integration, pytest.mark.timeout(scaled(600))]

MAX_DOWNLOAD_BYTES = 8_000_000
TIMEOUT_S = scaled(120)
WASM = "pyodide.asm.wasm"
FAULTS = "step:60,write,step:30,crash:1,partition:2,write:3,step:60,restart:1,heal,step:40"
READS = "write,step:90,read:1:strong,partition:2,write,step:40,read:2:eventual,read:2:session,heal,step:60"
RUNS = [
    *(f"protocol={name}&nodes=5&seed=7&actions={FAULTS}" for name in PROTOCOLS),
    *(f"protocol={name}&nodes=3&actions={READS}" for name in ("raft", "multi-paxos", "zab")),
    f"protocol=raft&compare=zab&actions={FAULTS}",
]
# Returns the error that the page shows for a link, or else its digest.
OPEN_LINK = """async (link) => {
  const $ = (id) => document.getElementById(id);
  const until = async (isMet) => { while (!isMet()) await new Promise((done) => setTimeout(done, 10)); };
  await until(() => ["ready", "failed"].includes($("runtime").dataset.phase));
  await new Promise((done) => { addEventListener("hashchange", done); location.hash = link; });
  await until(() => $("main").ariaBusy === "false");
  return $("runtime-alert")?.textContent || $("error").textContent || $("digest").textContent;
}"""


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    require_program("npm")
    directory = tmp_path_factory.mktemp("www") / "lab"
    for path, content in export(reading_links).items():
        (directory / path).parent.mkdir(parents=True, exist_ok=True)
        (directory / path).write_bytes(content)
    return directory


@cache
def compressed(path: Path) -> bytes:
    return gzip.compress(path.read_bytes(), 6)


@pytest.fixture(scope="module")
def served() -> list[Path]:
    """The files that the server has sent."""
    return []


@pytest.fixture(scope="module")
def url(directory: Path, served: list[Path]) -> Iterator[str]:
    class CompressingHandler(SimpleHTTPRequestHandler):
        """Responds with the headers of GitHub Pages."""

        def do_GET(self) -> None:
            if not (path := Path(self.translate_path(self.path))).is_file():
                return super().do_GET()
            served.append(path)
            self.send_response(200)
            self.send_header("Content-Type", self.guess_type(path))
            self.send_header("Content-Encoding", "gzip")
            self.send_header("Content-Length", str(len(compressed(path))))
            self.send_header("Cache-Control", "max-age=600")
            self.end_headers()
            self.wfile.write(compressed(path))
            return None

    with serve_below_subpath(directory, CompressingHandler) as url:
        yield url


@pytest.fixture(scope="module")
def browser(directory: Path) -> Iterator[Browser]:
    """Start after the export has cached the scenarios: the simulator cannot run beside Playwright's event loop."""
    with chromium() as browser:
        yield browser


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    with browser.new_page(locale="en-GB", reduced_motion="reduce") as page:
        yield page


@pytest.fixture(scope="module")
def loaded_page(browser: Browser, directory: Path, url: str, served: list[Path]) -> Iterator[Page]:
    """A page whose Python is ready. Tests share it, because starting Python takes seconds."""
    errors: list[object] = []
    requests: list[str] = []
    served.clear()
    with browser.new_page(locale="en-GB", reduced_motion="reduce") as page:
        page.context.on("request", lambda request: requests.append(request.url))
        page.on("pageerror", lambda error: errors.append(error))
        page.goto(url)
        expect(page.locator("#runtime")).to_have_attribute("data-phase", "ready", timeout=1000 * TIMEOUT_S)
        runtime = [path for path in served if path.parent.name == "runtime"]
        assert sorted(runtime) == sorted(directory.glob("-/runtime/*")), "each is downloaded once"
        yield page
    assert not errors
    assert [each for each in requests if not each.startswith((url, "blob:", "data:"))] == []


def scenario_ends(name: str) -> list[str]:
    links = [f"scenario={name}&broken={broken}" for broken in (0, 1)]
    return [f"{link}&at={LABORATORY.view(link).length}" for link in links]


def expect_view(page: Page, link: str, action: str = "") -> None:
    expect(page.locator("#digest")).to_have_text(LABORATORY.view(link, action).digest, timeout=1000 * TIMEOUT_S)
    expect(page.locator("#digest")).to_be_visible()


def assert_stories_and_scenarios_play(page: Page) -> None:
    for name in ("logical-clocks", "raft"):
        page.evaluate("(link) => { location.hash = link; }", link := f"scenario={name}&at=3")
        expect_view(page, link)
        page.keyboard.press("ArrowRight")
        expect_view(page, link, "step")
    page.get_by_role("link", name="Stories").click()
    page.locator("#next").click()
    expect(page.locator(".milestones .reached")).to_have_count(2)


@pytest.mark.parametrize("link", RUNS, ids=lambda link: link.partition("&actions")[0])
def test_run_has_the_digest_of_cpython(loaded_page: Page, link: str) -> None:
    assert loaded_page.evaluate(OPEN_LINK, link) == LABORATORY.view(link).digest


@pytest.mark.parametrize("name", DEMO_NAMES)
def test_scenario_has_the_digests_of_cpython(loaded_page: Page, name: str) -> None:
    for link in scenario_ends(name):
        assert loaded_page.evaluate(OPEN_LINK, link) == LABORATORY.view(link).digest


@pytest.mark.parametrize("name", STORIES)
def test_full_controls_continue_the_story(loaded_page: Page, url: str, name: str) -> None:
    loaded_page.goto(f"{url}#story={name}&at=7")
    expect(loaded_page.locator(".milestones .reached")).to_have_count(7)
    loaded_page.get_by_role("link", name="Full controls").click()
    expect_view(loaded_page, f"story={name}&at=7")
    loaded_page.keyboard.press("ArrowRight")
    expect_view(loaded_page, f"story={name}&at=7", "step")


@pytest.mark.parametrize(
    "link",
    [
        "protocol=x",
        "scenario=x",
        "scenario=raft&at=999",
        "scenario=leases&at=999",
        "scenario=leases&broken=01",
        "x#scenario=leases&at=999",
    ],
)
def test_invalid_link_is_refused(loaded_page: Page, link: str) -> None:
    assert "This link is not valid" in loaded_page.evaluate(OPEN_LINK, link)


def test_python_explains_an_invalid_link_in_the_chosen_language(loaded_page: Page) -> None:
    loaded_page.evaluate(OPEN_LINK, "nodes=99")
    for label, language, text in (("Language", "zh", "必须是 3 到 7"), ("语言", "en", "from 3 to 7")):
        loaded_page.get_by_role("combobox", name=label).select_option(language)
        expect(loaded_page.get_by_role("alert")).to_contain_text(text)


def test_story_and_full_controls_are_accessible(loaded_page: Page, url: str) -> None:
    for link, part in [("story=raft", "#story"), ("protocol=raft&nodes=3", "#main")]:
        loaded_page.goto(f"{url}#{link}")
        expect(loaded_page.locator(part)).to_be_visible()
        assert_accessible(loaded_page)


def test_download_is_small(directory: Path) -> None:
    sizes = [len(compressed(path)) for path in directory.rglob("*") if path.is_file()]
    assert sum(sizes) <= MAX_DOWNLOAD_BYTES


def test_stalled_download_shows_progress_and_then_fails_and_a_retry_continues(page: Page, directory: Path) -> None:
    has_recovered = threading.Event()

    class StallingHandler(SimpleHTTPRequestHandler):
        def copyfile(self, source: Any, outputfile: Any) -> None:
            if self.path.endswith(WASM) and not has_recovered.is_set():
                has_recovered.wait(TIMEOUT_S)
            else:
                super().copyfile(source, outputfile)

    with serve_below_subpath(directory, StallingHandler) as url:
        page.clock.install()
        page.goto(url)
        page.wait_for_function("() => document.querySelector('#runtime progress')?.value > 20")
        page.get_by_role("link", name="Full controls").click()
        assert_stories_and_scenarios_play(page)
        page.get_by_role("link", name="Full controls").click()
        expect(page.locator("#runtime.awaited")).to_be_visible()
        page.clock.fast_forward("00:31")
        expect(page.locator("#runtime")).to_contain_text("stalled")
        has_recovered.set()
        page.get_by_role("button", name="Try again").click()
        expect_view(page, "story=raft&at=2")


def test_actions_wait_for_python_in_order_also_over_a_reload(page: Page, url: str) -> None:
    page.context.route("**/worker.js", lambda route: route.fulfill(content_type="text/javascript", body=""))
    page.goto(f"{url}#scenario=raft")
    for name in ("Crash node 1", "Partition node 2 off", "Step", "Partition node 3 off"):
        page.get_by_role("button", name=name, exact=True).click()
    expect(page.get_by_role("status")).to_contain_text("Your 4 actions will run")
    page.context.unroute("**/worker.js")
    page.reload()
    page.get_by_role("button", name="Crash node 3").click()
    page.wait_for_url("**/*crash:1,partition:2,step,partition:2:3,crash:3", timeout=1000 * TIMEOUT_S)


@pytest.mark.parametrize(("name", "status"), [(WASM, 404), ("quorate.zip", 200), ("worker.js", 404)])
def test_missing_or_truncated_file_is_named(page: Page, url: str, name: str, status: int) -> None:
    page.context.route(f"**/{name}", lambda route: route.fulfill(status=status, body=""))
    page.goto(url)
    expect(page.locator("#runtime").get_by_role("alert")).to_contain_text(name)
    expect(page.get_by_role("button", name="Try again")).to_be_in_viewport()


def test_wrong_content_type_is_named(page: Page, url: str) -> None:
    page.context.route(f"**/{WASM}", lambda route: route.fulfill(content_type="text/plain", body=""))
    page.goto(url)
    expect(page.locator("#runtime").get_by_role("alert")).to_contain_text("application/wasm")


def test_stories_and_scenarios_play_without_webassembly(page: Page, url: str) -> None:
    page.add_init_script("delete globalThis.WebAssembly")
    page.goto(url)
    expect(page.locator("#runtime").get_by_role("alert")).to_contain_text("WebAssembly")
    page.goto(f"{url}#scenario=raft")
    page.get_by_role("button", name="Crash node 1").click()
    expect(page.get_by_role("alert").last).to_contain_text("Your actions wait")
    page.get_by_role("button", name="Step", exact=True).click()
    expect_view(page, "scenario=raft&at=1")
    assert_stories_and_scenarios_play(page)
    assert_usable_on_phone(page)


def test_file_url_asks_for_a_web_server(page: Page, directory: Path) -> None:
    page.goto((directory / "index.html").as_uri())
    expect(page.get_by_role("alert")).to_contain_text("python3 -m http.server", use_inner_text=True)
    expect(page.get_by_role("button", name="Try again")).to_be_visible()


def test_build_fails_without_the_pinned_runtime(tmp_path: Path) -> None:
    for command, message in [
        (["no-such-npm"], "Install no-such-npm"),
        (["false"], "Could not download"),
        (["touch", PYODIDE.file_name], "SHA-256"),
    ]:
        with pytest.raises(PluginError, match=message):
            download(replace(PYODIDE, command=command), tmp_path)


def test_build_fails_if_a_scenario_needs_another_library() -> None:
    with pytest.raises(PluginError, match="anycrc"):
        source_archive(["leases"])


@pytest.mark.soak
def test_firefox_has_the_digests_of_cpython(url: str) -> None:
    links = [*RUNS, *(link for name in DEMO_NAMES for link in scenario_ends(name))]
    links += [LABORATORY.view(f"story={name}&at=7").link for name in STORIES]

    with firefox() as window:
        window.goto(url)
        for link in links:
            assert window.evaluate(OPEN_LINK, link) == LABORATORY.view(link).digest, link
