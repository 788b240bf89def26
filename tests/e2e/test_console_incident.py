"""Tests that the console and the objects page show exact, current data, and apply each change only once."""

from __future__ import annotations

import json
import os
import re
import subprocess
from collections.abc import Iterator
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Browser, Page, Route, expect
from pydantic import SecretStr

import quorate
from tests.support.client.function_jobs import ManualWorker, add_tax, log_in
from tests.support.deadlines import scaled
from tests.support.e2e.browser import assert_usable_on_phone, chromium
from tests.support.e2e.cluster import READY_TIMEOUT_S, Cluster, Node, eventually, succeed
from tests.support.fixtures.process_cluster import MakeCluster
from tests.support.programs import require_program

pytestmark = [pytest.mark.processes, pytest.mark.needs("chromium")]
LARGE = 2**53 + 1
CODE = f"""
import quorate
from quorate import crdt

class Item(quorate.Object):
    count: int = 0

    def add(self, amount: int = {LARGE}) -> None:
        self.count += amount

    def echo(self, text: str | None, note: str = "none", either: int | str = 0) -> str:
        return repr((text, note, either))

class Draft(quorate.EventualObject):
    words: crdt.Set[str]

    def write(self, word: str) -> None:
        self.words.add(word)
"""


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as browser:
        yield browser


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    page, errors = browser.new_page(locale="en-GB"), list[object]()
    page.on("pageerror", lambda error: errors.append(error))
    yield page
    page.close()
    assert not errors


def start(make_cluster: MakeCluster, directory: Path, size: int, *services: str) -> Cluster:
    (code := directory / "items.py").write_text(CODE)
    return make_cluster(size, {"objects": {"code": str(code)}}, services=[*services, "objects"]).start()


def call(page: Page, node: Node, path: str, **arguments: object) -> None:
    url = f"http://{node.config.listen['objects']}/{path}"
    eventually(lambda: page.request.post(url, data=arguments).ok, f"{path} is called")


def confirm(page: Page, action: str, problem: str = "") -> None:
    dialog = page.get_by_role("dialog")
    dialog.get_by_role("button", name=action).click()
    if problem:
        dialog.get_by_text(problem).wait_for()
        dialog.get_by_role("button", name="Close").click()


def test_data_is_current_and_exact_and_keeps_its_address(make_cluster: MakeCluster, page: Page) -> None:
    node = make_cluster(1, services=["etcd"]).start().node(0)
    held: list[Route] = []
    page.route("**/*view=item*", lambda route: held.append(route))
    page.goto(f"http://{node.config.listen.admin}/#/data/etcd/x")
    page.get_by_text("No data yet.").wait_for()
    expect(page.get_by_text("Loading…")).to_be_visible()
    page.unroute("**/*view=item*")
    page.reload()
    page.get_by_text("x does not exist.").wait_for()
    with quorate.Client(str(node.config.listen["etcd"])) as client:
        stored = f'{{"2":{LARGE},"1":[1.0,-0,1e400,{{}}],"1":"\\u0041,]"}}'
        for key in ("other", "x"):
            client.put(key, stored)
        expect(page.get_by_role("treeitem")).to_have_text(["other", "x"])
        assert "".join(page.locator("pre.value").inner_text().split()) == stored

        page.get_by_role("searchbox").fill("x")
        page.get_by_role("button", name="Text").click()
        expect(page.get_by_role("treeitem")).to_have_text(["x"])
        page.get_by_role("link", name="Cluster").click()
        page.get_by_role("link", name="Data").click()
        page.get_by_role("searchbox").wait_for()
        page.reload()
        expect(page.get_by_role("searchbox")).to_have_value("x")
        expect(page.get_by_role("button", name="Text", pressed=True)).to_be_visible()
        page.get_by_role("link", name="etcd").click()
        expect(page.get_by_role("searchbox")).to_have_value("")
        page.get_by_role("treeitem", name="other").click()

        page.get_by_role("button", name="Delete").click()
        client.put("other", "new")
        expect(page.locator("pre.value")).to_have_text("new")
        confirm(page, "Delete key", "was changed")
        assert client.get("other") is not None

        notice, deletions = page.get_by_role("alert").get_by_text("may still be applied"), list[Route]()
        page.route("**/delete", lambda route: deletions.append(route))
        page.get_by_role("button", name="Delete").click()
        confirm(page, "Delete key")
        expect(notice).to_be_visible()
        eventually(lambda: page.title() and deletions, "the request is held")  # A call lets Playwright run the handler.
        deletions[0].continue_()
        expect(notice).to_have_count(0)

    expect(page.get_by_role("timer")).to_contain_text("Read from node 0")
    node.kill()
    expect(page.get_by_role("timer")).to_contain_text("Possibly outdated")
    page.get_by_role("link", name="Sessions").click()
    page.get_by_text("Cannot update this view").wait_for()
    expect(page.get_by_text("No active sessions.")).to_have_count(0)


def test_objects_are_searched_page_by_page_and_deleted_as_shown(
    make_cluster: MakeCluster, page: Page, tmp_path: Path
) -> None:
    node = start(make_cluster, tmp_path, 1).node(0)
    for number in range(101):
        call(page, node, f"item/k{number:03}/add")
    call(page, node, "draft/k/write", word="a")
    page.goto(f"http://{node.config.listen.admin}/#/data/objects?search=/k")
    page.get_by_role("button", name="Show more").click()
    expect(page.get_by_role("treeitem")).to_have_text([*(f"item/k{number:03}" for number in range(101)), "draft/k"])
    for path, method, arguments, changed in (
        ("item/k100", "add", {}, str(2 * LARGE)),
        ("draft/k", "write", {"word": "later"}, "later"),
    ):
        page.get_by_role("treeitem", name=path).click()
        page.get_by_role("heading", name=path).wait_for()
        page.get_by_role("button", name="Delete").click()
        call(page, node, f"{path}/{method}", **arguments)
        confirm(page, "Delete key", "was changed")
        expect(page.locator("pre.value")).to_contain_text(changed)
        page.get_by_role("button", name="Delete").click()
        confirm(page, "Delete key")
        expect(page.get_by_role("treeitem", name=path)).to_have_count(0)


@pytest.mark.needs("curl")
def test_objects_page_makes_exact_calls_once(make_cluster: MakeCluster, page: Page, tmp_path: Path) -> None:
    require_program("curl")
    node = start(make_cluster, tmp_path, 1).node(0)
    call(page, node, "item/first/add", amount=0)
    page.goto(f"http://{node.config.listen['objects']}/")
    add, echo = (page.get_by_role("form", name=name) for name in ("add", "echo"))
    key = "O'Brien (1) $HOME"
    row = page.get_by_role("row", name=key)
    expect(add.get_by_role("textbox", name="amount")).to_have_value(str(LARGE))
    add.get_by_role("textbox", name="key").fill(key)
    add.get_by_role("button").dblclick(delay=100)
    expect(row).to_contain_text(str(LARGE))
    add.get_by_role("button").hover()
    page.mouse.down(click_count=2)  # The second click of a double click can also follow the response.
    page.mouse.up(click_count=2)
    command, environment = page.locator("#request").inner_text(), {**os.environ, "no_proxy": "*"}
    subprocess.run(["sh", "-c", command], check=True, capture_output=True, env=environment, timeout=READY_TIMEOUT_S)
    expect(row).to_contain_text(str(2 * LARGE))

    outcomes = ["dropped"]

    def drop_first_response(route: Route) -> None:
        response = route.fetch()
        if outcomes:
            outcomes.clear()
            route.abort()
        else:
            route.fulfill(response=response)

    page.route("**/add", drop_first_response)
    for answer in ("may still have taken effect", "null"):
        add.get_by_role("button").click()
        expect(page.locator("#answer")).to_contain_text(answer)
    assert page.request.get(f"{page.url}item?prefix=O").json()["objects"][0]["state"] == {"count": 3 * LARGE}

    def expect_arguments(*arguments: object) -> None:
        echo.get_by_role("button").click()
        expect(page.locator("#answer")).to_contain_text(json.dumps(repr(arguments)))

    echo.get_by_role("textbox", name="key").fill("first")
    for text in ("12345", "true", "null", ""):
        echo.get_by_role("textbox", name="text").fill(text)
        expect_arguments(text, "none", 0)
    echo.get_by_role("combobox", name="format of text").select_option("null")
    echo.get_by_role("textbox", name="note").clear()
    echo.get_by_role("textbox", name="either").fill(str(LARGE))
    expect_arguments(None, "", LARGE)
    echo.get_by_role("combobox", name="format of either").select_option("text")
    expect_arguments(None, "", str(LARGE))
    assert_usable_on_phone(page)


def test_operator_follows_a_queue_and_changes_its_dead_letters(make_cluster: MakeCluster, page: Page) -> None:
    node = make_cluster(1, services=["etcd"]).start().node(0)
    with quorate.Client(str(node.config.listen["etcd"])) as client:
        client.queue("later").put("x", delay=scaled(4))
        page.goto(f"http://{node.config.listen.admin}/#/locks")
        expect(page.get_by_role("article").get_by_role("definition")).to_have_text(["1", "0", "0", "0"])

        queue = client.queue("mail/out", attempts=1)
        queue.put({"id": LARGE})
        with pytest.raises(OSError, match="bounced"), queue.get():
            raise OSError("bounced")
        worker = ManualWorker(queue)
        handles = queue.submit(add_tax, Decimal("7.25")), queue.submit(log_in, SecretStr("hunter2"))
        for _ in handles:
            worker.fail(worker.take())
        for number in range(20):
            client.put(f"quorate/queues/mail%2Fout/dead/199/{number:02}", b"\xff")
        page.get_by_role("link", name="Dead letters of mail/out").click()
        page.get_by_role("button", name="Show more").click()
        letters = page.get_by_role("article")
        expect(letters).to_have_count(23)
        plain, tax, secret = (letters.filter(has_text=text) for text in (str(LARGE), "add_tax", "contain secrets"))
        expect(plain).to_contain_text("OSError: bounced")
        assert "hunter2" not in page.content()

        secret.get_by_role("button", name="Discard").click()
        queue.retry(next(letter for letter in queue.dead_letters() if letter.id == handles[1].id))
        confirm(page, "Discard job", "already retried or discarded")
        for letter, action in ((plain, "Retry"), (tax, "Discard")):
            letter.get_by_role("button", name=action).click()
            confirm(page, f"{action} job")
            expect(letter).to_have_count(0)
        assert queue.counts() == (2, 0, 0, 20)
        with queue.get() as job:
            assert job.value == {"id": LARGE}
        with pytest.raises(quorate.JobCancelled):
            handles[0].result(timeout=READY_TIMEOUT_S)
    assert_usable_on_phone(page)


def test_operator_moves_shard_leaders_and_sees_a_lost_quorum(
    make_cluster: MakeCluster, page: Page, tmp_path: Path
) -> None:
    cluster = start(make_cluster, tmp_path, 4, "consul")
    reshard = ("shard", "reshard", "--shards", "2", "--replicas", "3")
    eventually(lambda: cluster.command(*reshard, "--no-wait").returncode == 0, "the reshard has started")
    succeed(cluster.command(*reshard, within_s=scaled(180)))

    def shard() -> Any:
        return cluster.node(0).get_json("/shards")["shards"][1]

    eventually(
        lambda: len(shard()["replicas"]) == 3 and not shard()["removing"] + shard()["adding"], "the shard is placed"
    )
    [outsider] = (node for node in cluster.nodes if node.node not in shard()["replicas"])

    def transfer(url: str) -> bool:
        """Try once. The node refuses if the balancer has moved the leadership since the menu was opened."""
        page.goto("about:blank")
        page.goto(f"{url}/#/shards/1")
        page.get_by_role("button", name="Transfer leadership of objects/1").click()
        with page.expect_response("**/transfer", timeout=1000 * scaled(90)) as response:
            page.get_by_role("dialog").get_by_role("button").first.click()
        return bool(response.value.json()["done"])

    for node in cluster.node(shard()["replicas"][0]), outsider:
        url = f"http://{node.config.listen.admin}"
        eventually(partial(transfer, url), "the leadership is transferred", scaled(120))
        stale = {"service": "objects/1", "node": shard()["replicas"][0], "leader": outsider.node, "forward": True}
        send = partial(page.request.post, f"{url}/transfer", data=stale)
        eventually(lambda: "no longer the leader" in send().text(), "an outdated request is refused")  # noqa: B023

    for node in cluster.nodes:
        if node is not outsider:
            node.kill()
    for view in ("Cluster", "Shards", "Data", "Locks and queues", "Sessions", "Tasks", "Services", "Agents"):
        page.get_by_role("link", name=view, exact=True).click()
        expect(page).to_have_title(re.compile(view))
        expect(page.get_by_role("heading", level=1).first).to_have_text("No quorum for consul and objects")
    expect(page.get_by_role("cell", name="Last known: alive").first).to_be_visible()
    expect(page.get_by_role("cell", name="alive", exact=True)).to_have_count(0)
    page.get_by_role("link", name="Cluster", exact=True).click()
    expect(page.locator(".strip i:last-child")).to_have_count(3)
    for latest in page.locator(".strip i:last-child").all():
        expect(latest).to_have_attribute("title", re.compile(r"No leader for [\d.]+ (sec|min)"))
    expect(page.get_by_role("definition").filter(has_text="in sync")).to_have_count(0)
    page.get_by_role("link", name="Agents", exact=True).click()
    assert_usable_on_phone(page)
    page.goto(f"http://{outsider.config.listen['objects']}/")
    page.get_by_role("alert").filter(has_text="No quorum:").first.wait_for()
