"""Tests the web console's logins with real nodes and a real browser: TLS, a proxy, restarts, logout and expiry."""

from __future__ import annotations

import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import httpx
import pytest
from playwright.sync_api import Browser, Page, expect

from quorate.common.security.ca import CertificateAuthority
from quorate.net.port_reservation import PortReservation
from quorate.node.security.browser_sessions import LINK_TTL_S, SESSION_TTL_S
from tests.support.cli.runner import run_cli
from tests.support.doc_pages import Page as DocPage
from tests.support.e2e.browser import assert_usable_on_phone, chromium
from tests.support.e2e.cluster import READY_TIMEOUT_S, eventually
from tests.support.fixtures.process_cluster import MakeCluster
from tests.support.paths import ROOT
from tests.support.programs import require_program

pytestmark = [pytest.mark.processes, pytest.mark.needs("chromium")]

TOKEN = "0123456789abcdef" * 2
ENDED = "Your login has ended"
REFUSED = "This login link has expired or was already used."
NODE_WITH_CLOCK_FILE = """
import functools, pathlib, runpy, sys
from quorate.common.compilation.finder import use_compiled

use_compiled()
from quorate.node.security import authorizer

clock = pathlib.Path(sys.argv[1])
authorizer.BrowserSessions = functools.partial(authorizer.BrowserSessions, clock=lambda: float(clock.read_text()))
del sys.argv[1:5]  # The file, and `python -m quorate`.
runpy.run_module("quorate", run_name="__main__")
"""
"""Runs a node whose logins read the time from a file."""


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as browser:
        yield browser


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    with closing(browser.new_context(locale="en-GB", ignore_https_errors=True)) as context:
        yield context.new_page()


@pytest.fixture
def tokens(tmp_path: Path) -> Path:
    """Return the operators' token file, next to a CA and a server certificate."""
    CertificateAuthority.create(tmp_path, "tested", 1).issue("node", "0", ["127.0.0.1"], 1)
    (path := tmp_path / "operators").touch(0o600)
    path.write_text(f"ann {TOKEN}")
    return path


def new_link(endpoint: object, tokens: Path, *options: str) -> str:
    result = run_cli("", "console", f"--endpoint={endpoint}", f"--token-file={tokens}", *options)
    assert result.returncode == 0, result.stderr
    return result.stdout.decode().strip()


def expect_logged_in(page: Page) -> None:
    expect(page.locator(".who")).to_contain_text("ann")
    expect(page.locator(".machine").first).to_be_visible()


def expect_login_form(page: Page, text: str) -> None:
    expect(page.locator("form.login")).to_contain_text(text)
    expect(page.locator(".who")).to_have_count(0)


def test_login_over_tls_ends_with_the_process(make_cluster: MakeCluster, page: Page, tokens: Path) -> None:
    tls = {"cert": str(tokens.with_name("node-0.pem")), "key": str(tokens.with_name("node-0.key"))}
    cluster = make_cluster(1, {"admin": {"operator_token_file": str(tokens)}, "tls": {"admin": tls}})
    node, ca = cluster.node(0), f"--ca={tokens.with_name('ca.pem')}"
    admin = node.config.listen.admin

    def start() -> None:
        cluster.start_node(node)
        eventually(lambda: is_listening(admin.port), "the node listens")

    start()
    used, unused = new_link(admin, tokens, ca), new_link(admin, tokens, ca)
    assert used.startswith(f"https://{admin}/#")
    page.goto(used)
    expect_logged_in(page)
    node.kill()
    start()
    expect_login_form(page, ENDED)
    expect_login_form(page, f"quorate console --endpoint {admin} --ca")
    assert_usable_on_phone(page)
    for link in (used, unused):
        page.goto("about:blank")
        page.goto(link)
        expect_login_form(page, REFUSED)
    page.goto(new_link(admin, tokens, ca))  # This changes only the fragment, like a link that the user pastes.
    expect_logged_in(page)


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.needs("nginx")
def test_login_behind_a_proxy_fails_over_without_a_quorum(make_cluster: MakeCluster, page: Page, tokens: Path) -> None:
    cluster = make_cluster(2, {"admin": {"operator_token_file": str(tokens)}}).start()
    first, second = (str(node.config.listen.admin) for node in cluster.nodes)
    blocks = [
        each.code for each in DocPage(ROOT / "docs/operations/reverse-proxy.md").blocks if each.language == "nginx"
    ]
    upstream = next(block for block in blocks if block.startswith("upstream"))
    directory, reservation = tokens.parent, PortReservation()
    port = reservation.take_block(1)
    (directory / "quorate.conf").write_text(
        blocks[0].partition("server {")[0]
        + upstream.replace("10.0.0.1:4181", first).replace("10.0.0.2:4181", second)
        + f"server {{ listen 127.0.0.1:{port} ssl; ssl_certificate node-0.pem; ssl_certificate_key node-0.key; "
        "location / { proxy_pass http://console; } }"
    )
    assert "10.0.0." not in (directory / "quorate.conf").read_text()
    shutil.copy(ROOT / "tests/support/e2e/nginx.conf", directory)
    with ExitStack() as stack:
        stack.callback(reservation.release)
        command = [require_program("nginx"), "-p", str(directory), "-c", "nginx.conf", "-e", "stderr"]
        stack.callback(stack.enter_context(subprocess.Popen(command)).kill)
        eventually(lambda: is_listening(port), "nginx listens")
        link = new_link(f"127.0.0.1:{port}", tokens, f"--ca={directory / 'ca.pem'}")
        page.goto(link)
        expect_logged_in(page)
        cluster.node(0).kill()
        expect_login_form(page, ENDED)
        assert page.request.post(f"http://{second}/-/login", data={"link": link.partition("#")[2]}).status == 401
        page.get_by_label("Or enter an operator").fill(TOKEN)
        page.get_by_role("button", name="Log in").click()
        expect_logged_in(page)


def credentials_of(page: Page) -> list[dict[str, str]]:
    """Return the headers of the page's session, with its read key and with its write key."""
    [cookie] = page.context.cookies()
    keys = [page.evaluate("name => localStorage[name]", f"quorate-{name}") for name in ("look", "change")]
    return [{"cookie": f"{cookie['name']}={cookie['value']}", "quorate-key": key} for key in keys]


def test_login_ends_on_logout_and_on_expiry(make_cluster: MakeCluster, page: Page, tokens: Path) -> None:
    clock = tokens.with_name("clock")

    def set_clock(now_s: int) -> None:
        (new := tokens.with_name("new-clock")).write_text(str(now_s))
        new.replace(clock)

    set_clock(0)
    wrapper = (sys.executable, "-c", NODE_WITH_CLOCK_FILE, str(clock))
    cluster = make_cluster(1, {"admin": {"operator_token_file": str(tokens)}}, wrapper=lambda node: wrapper).start()
    admin = cluster.node(0).config.listen.admin
    with httpx.Client(base_url=f"http://{admin}", timeout=READY_TIMEOUT_S, trust_env=False) as http:

        def statuses(credentials: list[dict[str, str]]) -> list[int]:
            return [http.get("/status", headers=headers).status_code for headers in credentials]

        def log_in() -> list[dict[str, str]]:
            page.goto("about:blank")
            page.goto(create_link())
            expect_logged_in(page)
            return credentials_of(page)

        def create_link() -> str:
            response = http.post("/-/link", json={}, headers={"authorization": f"Bearer {TOKEN}"})
            return f"http://{admin}/#{response.json()['link']}"

        assert http.post("/-/link", json={}).status_code == 401
        replaced, current = log_in(), log_in()
        assert statuses(replaced + current) == [401, 401, 200, 200]
        assert http.post("/-/link", json={}, headers=current[1]).json() == {"link": None}
        with http.stream("GET", "/-/stream", headers=current[0]) as stream:
            assert stream.status_code == 200
            page.get_by_role("button", name="Log out").click()
            expect_login_form(page, "Each node has its own login.")
            with pytest.raises(httpx.TransportError):
                for count, _ in enumerate(stream.iter_raw()):
                    assert count < READY_TIMEOUT_S, "the stream has outlived its session"
        assert statuses(current) == [401, 401]

        current, late_link = log_in(), create_link()
        set_clock(LINK_TTL_S)
        page.goto("about:blank")
        page.goto(late_link)
        expect_logged_in(page)
        assert credentials_of(page) == current, "the expired link must not have started a session"
        set_clock(SESSION_TTL_S)
        expect_login_form(page, ENDED)
        assert statuses(current) == [401, 401]
