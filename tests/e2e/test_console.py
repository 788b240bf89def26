"""Tests for the web console in a real browser, against a cluster started by `quorate up`."""

from __future__ import annotations

import itertools
import json
import os
import re
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote

import msgspec
import pytest
from playwright.sync_api import Browser, Locator, Page, Route, expect

import quorate
from quorate.net.wire.admin import ShardNodeStatus
from quorate.node.config.config import render_config
from quorate.node.monitoring.conditions import DISK_FULL
from quorate.node.monitoring.event_log import ClusterEvent
from quorate.services.common.browse import KEY_CHANGED, KEY_EXISTS, MAX_VALUE_BYTES
from quorate.services.common.shard_map import MoveObstacle
from tests.support.accessibility import assert_accessible
from tests.support.consul.client_agents import client_agent
from tests.support.consul_http import call_consul
from tests.support.deadlines import scaled
from tests.support.e2e import bank
from tests.support.e2e.browser import assert_usable_on_phone, chromium
from tests.support.e2e.cart_cluster import call, start_cluster, start_nodes
from tests.support.e2e.cluster import READY_TIMEOUT_S, Cluster, eventually, running, succeed
from tests.support.e2e.up_command import UpCommand
from tests.support.etcd.servers import require_etcd, running_etcdctl
from tests.support.fixtures.process_cluster import MakeCluster
from tests.support.marks import soak
from tests.support.paths import ROOT
from tests.support.programs import require_program
from tests.support.zookeeper.curator import JARS, compile_program

pytestmark = [pytest.mark.processes, pytest.mark.needs("chromium")]
TRANSLATIONS_DIR = ROOT / "src" / "quorate" / "services" / "web" / "console"
XSS_PAYLOAD = "<img src=x onerror=alert(1)>"
OWNERS = ["ann", "bob", "cat", "dan"]


@pytest.fixture(scope="module")
def up(tmp_path_factory: pytest.TempPathFactory) -> Iterator[UpCommand]:
    """Start a cluster that does not restart killed nodes."""
    command = UpCommand(tmp_path_factory.mktemp("console"))
    command.start("--no-restart")
    command.wait_until_ready()
    yield command
    command.stop()


@pytest.fixture(scope="module")
def browser(up: UpCommand) -> Iterator[Browser]:
    with chromium() as browser:
        yield browser


@pytest.fixture(scope="module")
def errors() -> list[object]:
    """Collect the script errors and unexpected dialogs of the operator's page."""
    return []


@pytest.fixture(scope="module")
def operator(up: UpCommand, browser: Browser, errors: list[object]) -> Page:
    """Return a page that is logged in with the link printed by `quorate up`."""
    link = re.search(r"http\S+#\S+", up.log_text())
    assert link is not None
    page = browser.new_context(locale="en-GB").new_page()
    page.on("pageerror", errors.append)
    page.on("dialog", lambda dialog: errors.append(dialog.message))
    page.goto(link[0])
    page.get_by_text("Cluster is healthy").wait_for()
    assert "#" not in page.url.removesuffix("#/cluster"), "the login token must be removed from the URL"
    second_page = browser.new_context(locale="en-GB").new_page()
    second_page.goto(link[0])
    second_page.get_by_text("This login link has expired or was already used.").wait_for()
    assert_usable_on_phone(second_page)
    second_page.context.close()
    return page


@pytest.fixture(scope="module")
def client(up: UpCommand) -> Iterator[quorate.Client]:
    with quorate.Client(f"127.0.0.1:{up.ports['etcd']}", name=XSS_PAYLOAD) as client:
        yield client


def open_view(page: Page, view: str) -> None:
    page.evaluate("view => { location.hash = view }", f"#/{view}")


def test_all_views_render_and_escape_html_in_both_languages(
    operator: Page, client: quorate.Client, errors: list[object]
) -> None:
    client.put(f"people/{XSS_PAYLOAD}", json.dumps({"name": XSS_PAYLOAD}))
    with client.lock("printer"):
        for language in ("zh", "en"):
            translations = json.loads((TRANSLATIONS_DIR / f"words.{language}.json").read_text(encoding="utf-8"))
            operator.locator("header select").select_option(language)
            open_view(operator, "cluster")
            operator.get_by_role("heading", name=translations["well"]).wait_for()
            assert operator.locator(".machine").count() == 3
            open_view(operator, "shards")
            operator.get_by_text(translations["shards.unserved"]).wait_for()
            open_view(operator, "locks")
            operator.locator(".line").get_by_text(XSS_PAYLOAD).wait_for()
            operator.get_by_text(translations["kind.lock"], exact=True).first.wait_for()
            open_view(operator, "sessions")
            operator.get_by_role("link", name="quorate/locks/printer").wait_for()
            open_view(operator, "data/etcd")
            operator.get_by_placeholder(translations["data.search"]).fill("onerr")
            operator.get_by_role("treeitem", name=f"people/{XSS_PAYLOAD}").click()
            operator.locator("pre.value").get_by_text(XSS_PAYLOAD).wait_for()
            operator.get_by_role("button", name=translations["form.hex"]).click()
            operator.get_by_text("3c 69 6d 67").wait_for()
            operator.get_by_role("button", name=translations["form.json"]).click()
            operator.get_by_placeholder(translations["data.search"]).fill("")
    assert operator.locator("img[src=x]").count() == 0
    assert operator.get_by_role("link", name="Eventual").count() == 0
    assert not errors


def test_pending_search_does_not_undo_a_change_of_the_view(operator: Page) -> None:
    open_view(operator, "data/etcd")
    address = operator.get_by_placeholder("Search").evaluate(
        """(field) => {
            const original = window.setTimeout;
            let search;
            window.setTimeout = (callback) => (search = callback);
            field.dispatchEvent(new Event("input"));
            window.setTimeout = original;
            location.hash = "#/cluster";
            search();
            return location.hash;
        }"""
    )
    assert address == "#/cluster"


def test_views_and_editor_are_accessible(operator: Page, client: quorate.Client) -> None:
    for replicas in (1, 2):
        client.put("settings/web", json.dumps({"image": "web:1.4", "replicas": replicas}))
    with client.lock("scanner"), client.semaphore("licenses", limit=2):
        for view, content in (
            ("cluster", ".strip i"),
            ("shards", ".unsharded"),
            ("locks", ".chip.semaphore"),
            ("sessions", ".sessions a"),
            ("data/etcd/settings%2Fweb", ".history"),
        ):
            open_view(operator, view)
            operator.locator(content).first.wait_for()
            assert_usable_on_phone(operator)
    assert_accessible(operator)
    operator.get_by_role("button", name="Edit").click()
    assert_usable_on_phone(operator)
    operator.get_by_role("dialog", name="settings/web").get_by_role("button", name="Cancel").click()


def test_charts_have_a_time_axis(operator: Page) -> None:
    open_view(operator, "cluster")
    expect(operator.locator(".plot .time-axis")).to_have_text([re.compile(r"^(\d\d:\d\d:(00|15|30|45)){2,5}$")] * 2)


def test_each_service_has_a_colour_in_the_chart(operator: Page) -> None:
    script = """async () => {
        const [{ state, localReport }, view] = await Promise.all([import("/-/state.js"), import("/-/cluster.js")]);
        const { reports } = state, real = localReport();
        const groups = [..."abcd"].map((name) => ({ ...real.groups[0], name, service: name }));
        state.reports = { [state.hello.node]: { ...real, groups } };
        const plots = document.body.appendChild(view.showCluster().find((each) => each?.className === "plots"));
        state.reports = reports;
        const legends = [...plots.querySelectorAll("[data-key=rate] .legend")];
        const colours = legends.map((legend) => getComputedStyle(legend).getPropertyValue("--color"));
        plots.remove();
        return colours;
    }"""
    assert len({*operator.evaluate(script)} - {""}) == 4


def describe_history(page: Page, events: dict[str, list[ClusterEvent]]) -> Any:
    """Return the console's sentences for the events that each node has observed, oldest first."""
    script = """async (events) => {
        const [{ state }, history] = await Promise.all([import("/-/state.js"), import("/-/history.js")]);
        const real = state.events;
        state.events = events;
        const sentences = history.mergedEvents().map(history.describeEvent);
        state.events = real;
        return sentences;
    }"""
    return page.evaluate(script, msgspec.to_builtins(events))


def test_history_names_a_previous_leader_that_a_new_node_never_saw(operator: Page) -> None:
    events = {
        "2": [ClusterEvent(1, "leader_elected", "etcd", node=1, term=2, reason="first_leader")],
        "0": [ClusterEvent(2, "leadership_transferred", "etcd", node=1, term=2, reason="request")],
    }
    assert describe_history(operator, events) == [
        "Node 1 became leader of etcd: node 0 transferred leadership because an operator requested it"
    ]


def test_history_reports_only_what_the_nodes_know(operator: Page) -> None:
    elected = partial(ClusterEvent, kind="leader_elected", service="etcd", node=1, term=2, previous_leader=0)
    waited = elected(50_000, reason="leader_timed_out", duration_ms=44_000)
    assert describe_history(operator, {"1": [waited]}) == [
        "Node 1 became leader of etcd: node 0 timed out or transferred leadership. No leader for 44 sec"
    ]
    stalled = elected(49_999, reason="stepped_down", duration_ms=87)
    cut_off = elected(90_000, reason="leader_disconnected", duration_ms=89_000)
    assert describe_history(operator, {"0": [stalled], "1": [waited], "2": [cut_off]}) == [
        "Node 1 became leader of etcd: node 0 disconnected. No leader for 44 sec"
    ]


def test_history_lists_each_outage_once(operator: Page) -> None:
    lost, back = (partial(ClusterEvent, kind=kind, node=2) for kind in ("peer_disconnected", "peer_connected"))
    assert describe_history(operator, {"0": [lost(1)], "1": [lost(9_000)]}) == ["Node 2 disconnected"]
    twice = [lost(1), back(1_000), lost(2_000)]
    expected = ["Node 2 disconnected", "Node 2 reconnected", "Node 2 disconnected"]
    assert describe_history(operator, {"0": twice, "1": twice}) == expected


@pytest.mark.parametrize(
    ("protocol", "followers", "leader_count"),
    [("raft", [1, 2], 1), ("raft", [1, 5], 0), ("paxos:4+2", [1], 1), ("paxos:2+4", [1, 2], 0)],
)
def test_leader_needs_a_write_quorum_of_voters(
    operator: Page, protocol: str, followers: list[int], leader_count: int
) -> None:
    """Node 0 claims to lead five voters. Node 5 is a learner."""
    script = """async ([protocol, followers]) => {
        const [{ state, localReport }, view] = await Promise.all([import("/-/state.js"), import("/-/cluster.js")]);
        const { reports, hello } = state, real = localReport();
        const group = { ...real.groups[0], protocol, leader: 0, voters: [0, 1, 2, 3, 4] };
        const report = (node) => [node, { ...real, groups: [{ ...group, role: node ? "follower" : "leader" }] }];
        state.hello = { ...hello, node: 0 };
        state.reports = Object.fromEntries([0, ...followers].map(report));
        const sections = view.showCluster().filter(Boolean);
        Object.assign(state, { reports, hello });
        return sections.flatMap((section) => [...section.querySelectorAll(".machine .led")]).length;
    }"""
    assert operator.evaluate(script, [protocol, followers]) == leader_count


def test_cluster_of_100_nodes_is_summarized(operator: Page) -> None:
    """Copies of a real node's report stand in for the data nodes."""
    real = operator.evaluate("async () => (await import('/-/state.js')).state")
    first = real["reports"][str(real["hello"]["node"])]
    members = [first["members"][0] | {"node": node, "voter": node < 3, "data_node": node >= 3} for node in range(100)]
    full = msgspec.to_builtins([DISK_FULL.report("its disk is full")])
    reports = {str(node): first | {"groups": [], "conditions": full if node == 42 else []} for node in range(3, 98)}
    routers = [{"service": "objects", "map_version": 1, "frontend": {}, "shards": dict.fromkeys(range(256), 0)}]
    reports |= {node: report | {"members": members, "routers": routers} for node, report in real["reports"].items()}
    page, errors = operator.context.new_page(), list[object]()
    page.on("pageerror", lambda error: errors.append(error))
    page.add_init_script("localStorage.setItem('quorate-language', 'en')")
    events = {"hello": real["hello"], "now": {"reports": reports}}
    body = "".join(f"event: {name}\ndata: {json.dumps(data)}\n\n" for name, data in events.items())
    bodies = [body]  # Reconnections get no response, because each would make the page render all nodes again.
    page.route("**/-/stream", lambda route: route.fulfill(body=bodies.pop()) if bodies else None)
    page.goto(operator.url.partition("#")[0])
    page.get_by_role("heading", name="Healthy data nodes: 94 of 97").wait_for()
    expect(page.locator(".machine h2")).to_have_text([f"Node {node}" for node in (0, 1, 2, 42, 98, 99)])
    nodes = [ShardNodeStatus(node, "", "abc"[node % 3], 6, False, True, node < 98) for node in range(100)]
    common = {"adding": [], "removing": [], "stats": {}, "slot_count": 64}
    shards = [
        common
        | {"shard": n, "slots": [[64 * n, 64 * n + 63]], "leader": n % 98, "replicas": [n % 98 + i for i in range(3)]}
        for n in range(256)
    ]
    listing = {"map_version": 1, "shards": shards, "nodes": msgspec.to_builtins(nodes), "replica_count": 3}
    page.route("**/shards", lambda route: route.fulfill(json=listing))
    page.get_by_role("link", name="Shards").click()
    expect(page.locator("td.holders")).to_have_count(256)
    page.get_by_role("link", name="Cluster").click()
    page.get_by_role("heading", name="Healthy data nodes").wait_for()
    page.get_by_role("button", name="Show all nodes").dispatch_event("click")
    expect(page.locator(".machine")).to_have_count(100)
    page.close()
    assert not errors


def test_operator_deletes_key_after_confirmation(operator: Page, client: quorate.Client) -> None:
    client.put("config/old", "1")
    open_view(operator, "data/etcd/config%2Fold")
    operator.locator(".detail").get_by_role("button", name="Delete").click()
    operator.get_by_role("dialog").get_by_role("button", name="Cancel").click()
    assert client.get("config/old") is not None
    operator.locator(".detail").get_by_role("button", name="Delete").click()
    operator.get_by_role("dialog").get_by_role("button", name="Delete key").click()
    operator.get_by_text("Select a key").wait_for()
    assert client.get("config/old") is None


@pytest.fixture
def kazoo(up: UpCommand) -> Iterator[Any]:
    from kazoo.client import KazooClient

    client = KazooClient(hosts=f"127.0.0.1:{up.ports['zookeeper']}")
    client.start()
    yield client
    client.stop()
    client.close()


def open_key(page: Page, service: str, key: str) -> Locator:
    """Select a key in the Data view, and return its Edit button."""
    open_view(page, f"data/{service}/{quote(key.encode().decode('latin-1'), safe='')}")
    page.locator(".detail").get_by_role("heading", name=key, exact=True).wait_for()
    return page.locator(".detail").get_by_role("button", name="Edit")


def save(page: Page, value: str, problem: str = "") -> None:
    """Submit the open editor, and check that the value is displayed or that the editor keeps it and shows `problem`."""
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Value").fill(value)
    dialog.get_by_role("button", name="Save").click()
    if problem:
        dialog.get_by_role("alert").get_by_text(problem).wait_for()
        assert dialog.get_by_label("Value").input_value() == value
        dialog.get_by_role("button", name="Cancel").click()
    else:
        expect(page.locator("pre.value")).to_have_text(value)
    dialog.wait_for(state="hidden")


def create_key(page: Page, service: str, key: str, value: str, problem: str = "") -> None:
    open_view(page, f"data/{service}")
    page.locator(".tree [aria-current]", has_text=service).wait_for()
    page.get_by_role("button", name="New key").click()
    page.get_by_role("dialog").get_by_label("Key").fill(key)
    save(page, value, problem)


def post(page: Page, path: str, body: object) -> Any:
    """Send a request with the page's credentials, and return the JSON response."""
    script = """async ([path, body]) => (await fetch(path, { method: "POST", body: JSON.stringify(body), headers: {
        "content-type": "application/json", "quorate-key": localStorage.getItem("quorate-change") } })).json()"""
    return page.evaluate(script, [path, body])


@pytest.mark.parametrize("service", ["etcd", "zookeeper", "consul"])
def test_operator_creates_and_edits_a_key(up: UpCommand, operator: Page, errors: list[object], service: str) -> None:
    key = "/größe" if service == "zookeeper" else "new/größe"
    create_key(operator, service, key, "secret-一")
    operator.get_by_role("treeitem", name="größe", selected=True).wait_for()
    create_key(operator, service, key, "secret-2", "already exists")
    with operator.expect_request("**/put") as sent:
        open_key(operator, service, key).click()
        save(operator, "secret-3")
    assert "was changed" in post(operator, "/put", sent.value.post_data_json)["problem"]

    def audited_outcomes() -> list[str]:
        text = "".join(path.read_text() for path in up.data.rglob("audit.log"))
        assert "secret-" not in text
        records = [json.loads(line) for line in text.splitlines() if "POST /put" in line]
        return [record["outcome"] for record in records if record.get("details", {}).get("service") == service]

    eventually(lambda: audited_outcomes()[-4:] == ["ok", KEY_EXISTS, "ok", KEY_CHANGED], "the writes are audited")
    assert not errors


def test_link_reveals_a_key_that_is_newer_than_the_tree(operator: Page, client: quorate.Client) -> None:
    for name in ("first", "second"):
        client.put(f"linked/{name}", "")
        open_key(operator, "etcd", f"linked/{name}")
        operator.get_by_role("treeitem", name=name, selected=True).wait_for()


def test_etcd_edit_keeps_the_lease_and_a_concurrent_change(operator: Page, client: quorate.Client) -> None:
    client.put("edit/leased", "a\r\nb", ttl=600)
    open_key(operator, "etcd", "edit/leased").click()
    lease = operator.locator(".facts div", has_text="Lease").inner_text()
    save(operator, "a\nc")
    assert operator.locator("pre.value").text_content() == "a\r\nc"
    assert operator.locator(".facts div", has_text="Lease").inner_text() == lease
    open_key(operator, "etcd", "edit/leased").click()
    client.put("edit/leased", "theirs")
    save(operator, "mine", "was changed")
    expect(operator.locator("pre.value")).to_have_text("theirs")


def test_znode_edit_keeps_the_acl_and_a_recreated_znode(operator: Page, kazoo: Any) -> None:
    from kazoo.security import make_digest_acl

    acl = [make_digest_acl("ann", "password", all=True)]
    kazoo.add_auth("digest", "ann:password")
    kazoo.create("/private", b"old", acl)
    open_key(operator, "zookeeper", "/private").click()
    kazoo.delete("/private")
    kazoo.create("/private", b"theirs", acl)
    save(operator, "mine", "was changed")
    expect(operator.locator("pre.value")).to_have_text("theirs")
    open_key(operator, "zookeeper", "/private").click()
    save(operator, "mine")
    create_key(operator, "zookeeper", "/private/child", "new")
    assert kazoo.get("/private")[0] == b"mine"
    assert kazoo.get_acls("/private")[0] == kazoo.get_acls("/private/child")[0] == acl
    create_key(operator, "zookeeper", "/missing/child", "new", "parent znode does not exist")


def test_consul_edit_keeps_the_flags_and_the_session(up: UpCommand, operator: Page) -> None:
    address, flags = f"127.0.0.1:{up.ports['consul']}", 2**64 - 1
    session = call_consul(address, "PUT", "session/create", {})["ID"]
    assert call_consul(address, "PUT", f"kv/flagged?flags={flags}&acquire={session}", "old")
    open_key(operator, "consul", "flagged").click()
    save(operator, "new")
    [entry] = call_consul(address, "GET", "kv/flagged")
    assert (entry["Value"], entry["Flags"], entry["Session"]) == ("bmV3", flags, session)
    call_consul(address, "PUT", f"session/destroy/{session}")


def test_binary_and_truncated_values_cannot_be_edited(operator: Page, client: quorate.Client) -> None:
    for number, value in enumerate((b"\xff", b"a\0", b"a\r\nb\n", b"x" * (MAX_VALUE_BYTES + 1))):
        revision = client.put(key := f"opaque/{number}", value)
        expect(open_key(operator, "etcd", key)).to_be_disabled()
        request = {"service": "etcd", "path": key, "value": "text", "revision": str(revision)}
        assert "cannot edit" in post(operator, "/put", request)["problem"]
    assert post(operator, "/put", {"service": "etcd", "path": "largest", "value": '"' * MAX_VALUE_BYTES})["done"]


def test_lost_response_is_reported_as_an_unknown_outcome(operator: Page) -> None:
    def drop_response(route: Route) -> None:
        route.fetch()
        route.abort()

    operator.route("**/put", drop_response, times=1)
    create_key(operator, "etcd", "unanswered", "1", "Outcome unknown")


def test_write_without_a_quorum_is_reported_as_an_unknown_outcome(make_cluster: MakeCluster, browser: Browser) -> None:
    # The write must reach the leader before it notices the suspended followers, even on a busy machine.
    cluster = make_cluster(3, {"timing": {"election_timeout_ms": 1_500}}, services=["etcd"]).start()
    page = browser.new_context(locale="en-GB").new_page()
    leader, followers = cluster.leader(), cluster.followers()
    page.goto(f"http://{leader.config.listen.admin}/#/data")

    def suspend_followers(route: Route) -> None:
        for node in followers:
            node.suspend()
        route.continue_()

    page.route("**/put", suspend_followers)
    create_key(page, "etcd", "key", "1", "Outcome unknown")
    for node in followers:
        node.resume()
    page.context.close()


def expect_contenders(page: Page, name: str, holders: list[str], waiters: list[Any]) -> None:
    open_view(page, "locks")
    card = page.locator(".line", has_text=name)
    expect(card).to_have_count(1)
    expect(card.locator(".waits > span")).to_have_text(waiters)
    expect(card.locator(".holds > span")).to_have_text(holders)


def test_semaphore_and_rwlock_waiters_are_not_holders(up: UpCommand, operator: Page) -> None:
    address = f"127.0.0.1:{up.ports['etcd']}"
    with quorate.Client(address, name="ann") as ann, quorate.Client(address, name="bob") as bob:
        with (
            ThreadPoolExecutor() as pool,
            ann.semaphore("gpu", limit=2),
            ann.semaphore("gpu", limit=2),
            ann.rwlock("table").read(),
        ):
            pool.submit(bob.semaphore("gpu", limit=2).permit().acquire)
            pool.submit(bob.rwlock("table").write()(lambda: None))
            expect_contenders(operator, "gpu", ["ann", "ann"], ["bob"])
            expect_contenders(operator, "table", ["ann"], ["bob"])
            pool.submit(ann.rwlock("table").read().acquire)
            expect_contenders(operator, "table", ["ann"], ["bob", "ann"])
            with ann.semaphore("gpu", limit=4):
                expect_contenders(operator, "gpu", ["ann", "ann", "ann"], ["bob"])
        expect_contenders(operator, "gpu", ["bob"], [])


def check_semaphore(page: Page, name: str, contend: Callable[[str], Callable[[], object]], owners: list[str]) -> None:
    """Let the owners contend for two permits, one after another, and then release them in the same order.

    `contend` starts a client for an owner, and returns the function that releases its permit.
    """
    releases = []
    for count, owner in enumerate(owners, 1):
        releases.append(contend(owner))
        expect_contenders(page, name, owners[:count][:2], owners[2:count])
    for count, release in enumerate(releases[:-1], 1):
        release()
        expect_contenders(page, name, owners[count:][:2], owners[count + 2 :])
    releases[-1]()
    expect(page.locator(".line", has_text=name)).to_have_count(0)


@pytest.fixture
def start_holder() -> Iterator[Callable[[list[str]], Callable[[], object]]]:
    """Provide a function that starts a program, and returns the function that closes its standard input."""
    with ExitStack() as stack:

        def start(command: list[str]) -> Callable[[], object]:
            process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE))
            stack.callback(process.kill)
            return partial(process.communicate, timeout=READY_TIMEOUT_S)

        yield start


def test_kazoo_semaphore_waiters_are_not_holders(operator: Page, kazoo: Any) -> None:
    def contend(owner: str) -> Any:
        semaphore = kazoo.Semaphore("/pool", owner, max_leases=2)
        acquiring = threading.Thread(target=semaphore.acquire, daemon=True)
        acquiring.start()

        def release() -> None:
            acquiring.join()
            semaphore.release()

        return release

    check_semaphore(operator, "/pool", contend, OWNERS)


@pytest.mark.needs("javac", *JARS)
def test_curator_semaphore_waiters_are_not_holders(
    up: UpCommand, operator: Page, start_holder: Any, tmp_path: Path
) -> None:
    program = ROOT / "tests" / "compat" / "zookeeper" / "CuratorSemaphore.java"
    command = [*compile_program(program, tmp_path), f"127.0.0.1:{up.ports['zookeeper']}", "/curator", "2"]

    def contend(owner: str) -> Any:
        # Java is slow to start, which must not count against the time that the page has to update.
        release = start_holder([*command, owner, str(tmp_path / owner)])
        eventually((tmp_path / owner).exists, f"the client of {owner} has connected", scaled(120))
        return release

    check_semaphore(operator, "/curator", contend, OWNERS)


def test_consul_semaphore_waiters_are_not_holders(up: UpCommand, operator: Page, start_holder: Any) -> None:
    command = [require_program("consul"), "lock", f"-http-addr=127.0.0.1:{up.ports['consul']}", "-n=2", "-pass-stdin"]
    # Consul's waiters race for a free permit, so there is only one.
    owners = OWNERS[:3]
    check_semaphore(operator, "slots", lambda owner: start_holder([*command, f"-name={owner}", "slots", "cat"]), owners)


TASKS_CODE = """
import quorate

class Invoice(quorate.Object):
    is_valid: bool = False
    is_sent: bool = False
    is_paid: bool = False

    def send(self, note: str) -> None:
        self.is_sent = True
        self.later().call(Invoice._charge, self.key, note)
        self.later(3600).call(Invoice._remind, self.key)

    def fix(self) -> None:
        self.is_valid = True

    def paid(self) -> bool:
        return self.is_paid

    def _charge(self, note: str) -> None:
        if not self.is_valid:
            raise quorate.ObjectError(f"card expired {note}")
        self.is_paid = True

    def _remind(self) -> None: ...
"""


def test_objects_are_queried_in_both_pages(make_cluster: MakeCluster, browser: Browser, tmp_path: Path) -> None:
    (code := tmp_path / "invoices.py").write_text(
        TASKS_CODE.replace("quorate.Object)", "quorate.Object, indexes=['is_valid'])")
    )
    cluster = make_cluster(1, {"objects": {"code": str(code)}}, services=["objects"]).start()
    listen = cluster.node(0).config.listen
    page, url = browser.new_context(locale="en-GB").new_page(), f"http://{listen['objects']}"
    eventually(lambda: page.request.post(f"{url}/invoice/bad/send", data={"note": ""}).ok, "the invoice is sent")
    assert page.request.post(f"{url}/invoice/good/fix", data={}).ok
    page.goto(url)
    expect(page.locator("td button")).to_have_text(["bad", "good"])
    page.get_by_label("where is_valid").fill("true")
    page.get_by_role("button", name="query").click()
    expect(page.locator("td button")).to_have_text(["good"])
    assert_usable_on_phone(page)

    page.goto(f"http://{listen.admin}/#/data/objects")
    page.get_by_role("tree", name="objects").wait_for()
    page.get_by_role("searchbox").fill("invoice?is_valid=false")
    expect(page.get_by_role("treeitem")).to_have_text([re.compile("invoice/bad")])
    page.get_by_role("searchbox").fill("invoice?is_paid=true")
    page.get_by_text("Invoice.is_paid has no index").wait_for()
    assert_usable_on_phone(page)
    page.context.close()


def test_operator_retries_and_cancels_tasks(make_cluster: MakeCluster, browser: Browser, tmp_path: Path) -> None:
    (code := tmp_path / "invoices.py").write_text(TASKS_CODE)
    cluster = make_cluster(1, {"objects": {"code": str(code)}}, services=["etcd", "zookeeper", "objects"]).start()
    listen = cluster.node(0).config.listen
    page, errors = browser.new_context(locale="en-GB").new_page(), list[object]()
    page.on("pageerror", lambda error: errors.append(error))

    def invoke(path: str, **arguments: str) -> Any:
        return page.request.post(f"http://{listen['objects']}/invoice/{path}", data=arguments)

    def task_count(state: str) -> int:
        return len(cluster.node(0).get_json(f"/tasks?state={state}")["tasks"])

    eventually(lambda: cluster.node(0).require_status().raw["format"] >= 9, "the format keeps dead letters")
    for key in "12":
        eventually(lambda: invoke(f"{key}/send", note=XSS_PAYLOAD).ok, "the invoice is sent")  # noqa: B023
    eventually(lambda: task_count("failed") == 2, "both charges have failed")
    page.goto(f"http://{listen.admin}/#/data")
    page.get_by_role("tree", name="objects").wait_for()  # The other services have no data.
    assert page.get_by_role("button", name="New key").count() == 0

    page.get_by_role("link", name="Tasks").click()
    failed, pending = (page.get_by_role("region", name=name).locator("tbody tr") for name in ("Dead", "Pending"))
    expect(failed).to_contain_text([f"card expired {XSS_PAYLOAD}"] * 2)
    expect(pending).to_have_count(2)
    failed.first.locator("summary").click()
    failed.first.get_by_text("Scheduled by").wait_for()
    assert_usable_on_phone(page)
    stale = {"id": failed.first.get_attribute("data-key"), "state": "pending"}
    assert "no longer pending" in page.request.post(f"http://{listen.admin}/tasks/cancel", data=stale).text()
    assert invoke("1/fix").ok
    failed.filter(has_text="/invoice/1/").get_by_role("button", name="Retry").click()
    page.get_by_role("button", name="Retry task").click()
    eventually(lambda: "true" in invoke("1/paid").text(), "the retry has charged the card")
    for rows, remaining in ((failed, 0), (pending, 1)):
        rows.filter(has_text="/invoice/2/").get_by_role("button", name="Cancel").click()
        page.get_by_role("button", name="Cancel task").click()
        expect(rows).to_have_count(remaining)
    assert (task_count("failed"), task_count("pending")) == (0, 1)

    def render_before_loading(route: Route) -> None:
        page.evaluate("async () => (await import('/-/state.js')).scheduleRender()")
        page.wait_for_timeout(200)
        route.continue_()

    page.route("**/words.zh.json", render_before_loading)
    page.locator("header select").select_option("zh")
    page.get_by_text("没有死信").wait_for()
    expect(page.locator("tbody button")).to_have_text("取消")
    assert page.locator("img[src=x]").count() == 0 and not errors
    page.context.close()


COUNT_RENDERED_CELLS = """async () => {
    const create = document.createElement.bind(document), tags = [];
    document.createElement = (tag) => (tags.push(tag), create(tag));
    while (!tags.includes("table")) await new Promise(requestAnimationFrame);
    delete document.createElement;
    return tags.filter((tag) => tag === "td").length;
}"""


def test_tasks_are_found_by_their_object(make_cluster: MakeCluster, browser: Browser, tmp_path: Path) -> None:
    (code := tmp_path / "invoices.py").write_text(TASKS_CODE)
    node = make_cluster(1, {"objects": {"code": str(code)}}, services=["objects"]).start().node(0)
    page = browser.new_context(locale="en-GB").new_page()
    for key in (1, 2):
        url = f"http://{node.config.listen['objects']}/invoice/{key}/send"
        eventually(lambda: page.request.post(url, data={"note": "late"}).ok, "the invoice is sent")  # noqa: B023
    eventually(lambda: len(node.get_json("/tasks?state=failed")["tasks"]) == 2, "both charges have failed")
    page.goto(f"http://{node.config.listen.admin}/#/tasks")
    expect(page.locator("tbody tr")).to_have_count(4)
    page.get_by_role("searchbox").fill("Invoice/2")
    page.keyboard.press("Enter")
    expect(page.locator("td.mono")).to_have_text(["/invoice/2"] * 2)
    page.goto(f"http://{node.config.listen.admin}/#/data/objects/invoice%2F1")
    expect(page.locator("article.task")).to_have_count(2)
    expect(page.locator("article.task .bad")).to_contain_text("ObjectError")
    page.context.close()


def test_tasks_are_listed_page_by_page(make_cluster: MakeCluster, browser: Browser, tmp_path: Path) -> None:
    (code := tmp_path / "invoices.py").write_text(TASKS_CODE)
    cluster = make_cluster(1, {"objects": {"code": str(code)}}, services=["objects"]).start()
    node, count = cluster.node(0), 205
    page = browser.new_context(locale="en-GB").new_page()

    def task_ids(state: str) -> list[str]:
        return [task["id"] for task in node.get_json(f"/tasks?state={state}&limit=1000")["tasks"]]

    eventually(lambda: node.require_status().raw["format"] >= 9, "the format keeps dead letters")
    for key in range(count):
        url = f"http://{node.config.listen['objects']}/invoice/{key}/send"
        eventually(lambda: page.request.post(url, data={"note": ""}).ok, "the invoice is sent")  # noqa: B023
    eventually(lambda: len(task_ids("failed")) == count, "all charges have failed")
    page.goto(f"http://{node.config.listen.admin}/#/tasks")
    # The route stays in place, because Playwright would remove one with `times=1` while the next click is under way.
    failures: list[str] = []

    def fail_next_page(route: Route) -> None:
        if failures and f"state={failures[0]}&after=" in route.request.url:
            failures.clear()
            route.abort("connectionreset")
        else:
            route.continue_()

    page.route("**/tasks?*", fail_next_page)
    # Locating by role is slow in such long tables.
    for state in ("failed", "pending"):
        card = page.locator(f".card[data-key={state}]")
        rows, more = card.locator("tbody tr"), card.locator("> button")
        expect(rows).to_have_count(100)
        failures.append(state)
        more.click()
        card.locator("[role=alert]").wait_for()
        for shown in (200, count):
            more.click()
            expect(rows).to_have_count(shown)
        assert rows.evaluate_all("rows => rows.map(row => row.dataset.key)") == task_ids(state)
        assert more.count() == card.locator("[role=alert]").count() == 0

    assert page.evaluate(COUNT_RENDERED_CELLS) == 0, "rebuilding unchanged rows freezes the page on a slow machine"

    # An operator who works through the last page must not be sent back to the first.
    rows.last.get_by_text("Cancel").click()
    page.locator("dialog").get_by_role("button", name="Cancel task").click()
    expect(rows).to_have_count(count - 1)
    assert rows.evaluate_all("rows => rows.map(row => row.dataset.key)") == task_ids("pending")
    page.context.close()


def test_view_reflects_a_write_that_follows_a_cached_response(operator: Page, client: quorate.Client) -> None:
    fetch_locks = """async () => {
        const { request } = await import(new URL("node.js", document.querySelector("script[src]").src));
        return JSON.stringify(await request("/-/data?service=etcd&view=locks"));
    }"""
    assert "uncached" not in operator.evaluate(fetch_locks)
    with client.lock("uncached"):
        assert "uncached" in operator.evaluate(fetch_locks)


def click_unlock(page: Page, name: str) -> Locator:
    """Click Unlock for the named lock, and return the confirmation button."""
    open_view(page, "locks")
    page.locator(".line").filter(has_text=name).get_by_role("button", name="Unlock").click()
    return page.get_by_role("dialog").get_by_role("button", name="Release lock")


def test_unlock_releases_only_the_displayed_holder(operator: Page, client: quorate.Client) -> None:
    with client.lock("stuck"):
        confirm = click_unlock(operator, "stuck")
    lock, lost = client.lock("stuck"), threading.Event()
    lock.on_lost(lost.set)
    token = lock.acquire()
    confirm.click()
    operator.get_by_role("dialog").get_by_text("nothing was released").wait_for()
    assert_usable_on_phone(operator)
    operator.get_by_role("dialog").get_by_role("button", name="Close").click()
    assert lock.held
    operator.locator(".line").get_by_text(f"token {token}").wait_for()
    with client.lock("unrelated"):
        click_unlock(operator, "stuck").click()
        assert lost.wait(scaled(20)) and client.lock("stuck").acquire(timeout=scaled(20)) > token
    operator.locator(".line").get_by_text(f"token {token}").wait_for(state="detached")
    assert operator.get_by_role("dialog").count() == 0


def test_unlock_ends_the_session_of_a_kazoo_holder(up: UpCommand, operator: Page) -> None:
    from kazoo.client import KazooClient

    kazoo, lost = KazooClient(hosts=f"127.0.0.1:{up.ports['zookeeper'] + 1}"), threading.Event()
    kazoo.start()
    try:
        kazoo.add_listener(lambda state: lost.set() if state == "LOST" else None)
        kazoo.Lock("/kazoo", "me").acquire()
        click_unlock(operator, "/kazoo").click()
        assert lost.wait(scaled(20))
        operator.locator(".line").filter(has_text="/kazoo").wait_for(state="detached")
        assert operator.get_by_role("dialog").count() == 0
    finally:
        kazoo.stop()
        kazoo.close()


def test_unlock_revokes_the_lease_of_an_etcd_holder(up: UpCommand, operator: Page) -> None:
    require_etcd("etcdctl")
    with running_etcdctl([f"127.0.0.1:{up.ports['etcd']}"], "lock", "from-go") as holder:
        click_unlock(operator, "from-go").click()
        assert holder.wait(scaled(20)) != 0


def test_operator_transfers_leadership(operator: Page) -> None:
    open_view(operator, "cluster")
    follower = operator.locator(".machine").filter(has_not_text="etcd").first
    node = follower.get_attribute("data-key")
    follower.get_by_role("button", name="Actions for node").click()
    assert_usable_on_phone(operator)
    operator.get_by_role("dialog").get_by_role("button", name="Transfer leadership of etcd").click()
    operator.locator(f".machine[data-key='{node}']").get_by_text("etcd").wait_for()
    operator.locator(".events").get_by_text("because an operator requested it").first.wait_for()


def test_observer_cannot_view_values_or_make_changes(up: UpCommand, browser: Browser, client: quorate.Client) -> None:
    client.put("config/secret", "hidden")
    page = browser.new_context(locale="en-GB").new_page()
    page.goto(f"http://127.0.0.1:{up.ports['admin'] + 1}/")
    page.get_by_label("Or enter an operator").fill((up.data / "observers").read_text().strip())
    page.get_by_role("button", name="Log in").click()
    page.locator(".who", has_text="Observer").wait_for()
    open_view(page, "data/etcd/config%2Fsecret")
    page.get_by_text("Only operators can view values.").wait_for()
    assert page.get_by_role("button", name=re.compile("Delete|Edit|New key")).count() == 0
    # The node rejects these requests regardless of what the page displays.
    status = """async ([path, body]) => (await fetch(path, { method: "POST", body: JSON.stringify(body), headers: {
        "content-type": "application/json", "quorate-key": localStorage.getItem("quorate-change") } })).status"""
    assert page.evaluate(status, ["/delete", {"service": "etcd", "path": "config/secret"}]) == 403
    assert page.evaluate(status, ["/put", {"service": "etcd", "path": "config/new", "value": ""}]) == 403
    assert page.evaluate(status, ["/unlock", {"service": "etcd", "path": "config/secret", "token": 1}]) == 403
    for route in ("/dead-letters/retry", "/dead-letters/discard"):
        assert page.evaluate(status, [route, {"service": "etcd", "path": "config/secret", "revision": "1"}]) == 403
    assert page.evaluate(status, ["/members", {"change": "remove", "node": 2}]) == 403
    assert client.get("config/secret") is not None
    with client.election("primary", value="hidden"):
        open_view(page, "locks")
        expect(page.locator(".line", has_text="primary").locator(".holds span")).to_have_text(re.compile("^session "))
    page.context.close()


def test_data_view_forgets_a_disabled_service(up: UpCommand, operator: Page, client: quorate.Client) -> None:
    from kazoo.client import KazooClient

    def change(action: str) -> None:
        token = (up.data / "operators").read_text().split()[-1]
        url, headers = f"http://127.0.0.1:{up.ports['admin']}/services/{action}", {"authorization": f"Bearer {token}"}
        assert operator.request.post(url, headers=headers, data={"service": "zookeeper"}).json()["changed"]

    client.put("/twin", "in etcd")
    kazoo = KazooClient(hosts=f"127.0.0.1:{up.ports['zookeeper']}")
    kazoo.start()
    kazoo.create("/twin", b"in zookeeper")
    kazoo.stop()
    kazoo.close()
    open_view(operator, "data/zookeeper/%2Ftwin")
    operator.locator("pre.value").get_by_text("in zookeeper").wait_for()
    change("disable")
    operator.get_by_text("Select a key").wait_for(timeout=scaled(10_000))
    change("enable")
    operator.get_by_role("link", name="zookeeper").click()
    tree = operator.get_by_role("tree", name="zookeeper")
    tree.get_by_role("treeitem").first.wait_for()
    assert "twin" not in tree.inner_text()


def test_consul_services_keys_and_locks(up: UpCommand, operator: Page, errors: list[object]) -> None:
    def put(path: str, body: object = None) -> Any:
        return call_consul(f"127.0.0.1:{up.ports['consul']}", "PUT", path, body)

    for number, status in enumerate(("passing", "critical", "warning")):
        service = {"ID": f"web-{number}", "Service": "web", "Port": 8080, "Tags": ["v2", XSS_PAYLOAD]}
        check = {"Name": "HTTP", "ServiceID": f"web-{number}", "Status": status, "Output": f"{status} {XSS_PAYLOAD}"}
        put(
            "catalog/register",
            {"Node": f"vm-{number}", "Address": f"10.0.0.{number}", "Service": service, "Check": check},
        )
    session = put("session/create", {"Name": "deployer"})["ID"]
    assert put(f"kv/app/leader?acquire={session}", "blue")
    for language in ("zh", "en"):
        translations = json.loads((TRANSLATIONS_DIR / f"words.{language}.json").read_text(encoding="utf-8"))
        operator.locator("header select").select_option(language)
        operator.get_by_role("link", name=translations["view.services"], exact=True).click()
        web = operator.get_by_role("region", name="web")
        web.locator("header").get_by_text(f"1 {translations['health.critical']}").wait_for()
        expect(web.locator("tbody th")).to_have_text(["web-1", "web-2", "web-0"])
        web.get_by_text(f"critical {XSS_PAYLOAD}", exact=True).wait_for()
    operator.get_by_role("button", name="Unhealthy").click()
    expect(operator.locator(".catalog h2")).to_have_text(["web"])
    assert_usable_on_phone(operator)

    open_view(operator, "sessions")
    operator.get_by_role("link", name="app/leader").click()
    operator.locator("pre.value").get_by_text("blue").wait_for()
    operator.locator(".facts").get_by_text(session).wait_for()
    operator.get_by_role("treeitem", name="leader").wait_for()
    open_view(operator, "locks")
    operator.locator(".line", has_text="deployer").get_by_role("button", name="Unlock").click()
    operator.get_by_role("dialog").get_by_text("lock delay").wait_for()
    assert_usable_on_phone(operator)
    operator.get_by_role("dialog").get_by_role("button", name="Release lock").click()
    expect(operator.locator(".line", has_text="deployer")).to_have_count(0)
    assert operator.locator("img[src=x]").count() == 0 and not errors


def test_consul_agents(up: UpCommand, operator: Page, errors: list[object], tmp_path: Path) -> None:
    with client_agent(tmp_path / "shop-1", [f"127.0.0.1:{up.ports['consul']}"], advertise_addr="10.0.1.1") as agent:
        agent.wait_until_joined()
        service = {"Name": "cart", "Check": {"Name": XSS_PAYLOAD, "TTL": "1h"}}
        call_consul(agent.api.address, "PUT", "agent/service/register", service)
        call_consul(agent.api.address, "PUT", "agent/check/warn/service:cart?note=secret")
        rows = operator.locator(".agents tbody tr")
        for language, texts in (
            ("zh", ("代理", "服务器", "客户端", "在线")),
            ("en", ("Agents", "Server", "Client", "alive")),
        ):
            title, server, *cells = texts
            operator.locator("header select").select_option(language)
            operator.get_by_role("link", name=title, exact=True).click()
            rows.first.get_by_text("secret").wait_for()
            expect(rows.first.locator("> *")).to_contain_text(["shop-1", "10.0.1.1", *cells, "cart", XSS_PAYLOAD])
            expect(rows.filter(has_text=server)).to_have_count(3)
    operator.get_by_role("searchbox").fill("商店")
    operator.get_by_text("No matching agents.").wait_for()
    operator.get_by_role("searchbox").fill("SHOP")
    operator.get_by_role("heading", name="1 agent").wait_for()
    rows.get_by_text("failed", exact=True).wait_for(timeout=scaled(90_000))
    assert_usable_on_phone(operator)
    assert operator.locator("img[src=x]").count() == 0 and not errors

    def observe(path: str) -> str:
        headers = {"authorization": f"Bearer {(up.data / 'observers').read_text().split()[-1]}"}
        return operator.request.get(f"http://127.0.0.1:{up.ports['admin']}{path}", headers=headers).text()

    view = observe("/-/data?service=consul&view=agents")
    assert "warning" in view and "secret" not in view
    samples = {f'quorate_{name}{{service="consul"}} 1.0' for name in ("client_agents", "failed_client_agents")}
    eventually(lambda: samples <= set(observe("/metrics").splitlines()), "the metrics count the failed agent")


def start_cluster_in_zones(make_cluster: MakeCluster, directory: Path) -> Cluster:
    """Start six nodes in three zones. Each token file in `directory` holds its own name, repeated."""
    for name in ("operators", "observers"):
        (directory / name).touch(0o600)
        (directory / name).write_text(name * 4)
    admin = {"operator_token_file": str(directory / "operators"), "observer_token_file": str(directory / "observers")}
    cluster = make_cluster(6, {"objects": {"code": bank.__file__}, "admin": admin}, services=["objects"])
    for node in cluster.nodes:
        placement = replace(node.config.placement, zone="abc"[node.node % 3])
        node.config_path.write_text(render_config(replace(node.config, placement=placement)))
        cluster.start_node(node)
    return cluster


@pytest.mark.parametrize(("shards", "more_shards"), [(4, 5), *soak((16, 20))])
def test_observer_follows_a_reshard_and_a_failure(
    make_cluster: MakeCluster, browser: Browser, tmp_path: Path, shards: int, more_shards: int
) -> None:
    slots = 16_384 // shards
    cluster = start_cluster_in_zones(make_cluster, tmp_path)
    shard_command = ("--token-file", str(tmp_path / "operators"))
    eventually(lambda: cluster.command("shard", "list", *shard_command).returncode == 0, "the cluster has formed")
    page, errors = browser.new_context(locale="en-GB").new_page(), list[object]()
    page.on("pageerror", lambda error: errors.append(error))
    page.goto(f"http://{cluster.node(0).config.listen.admin}/")
    page.get_by_label("Or enter an operator").fill("observers" * 4)
    page.get_by_role("button", name="Log in").click()
    page.get_by_role("link", name="Shards").click()
    page.get_by_text("This cluster is not sharded").wait_for()
    query_url = f"http://{cluster.node(0).config.listen.admin}/-/data?service=objects&view=query&search=account"
    assert (
        "needs an operator"
        in page.request.get(query_url, headers={"authorization": "Bearer " + "observers" * 4}).text()
    )

    def reshard(*arguments: str) -> subprocess.CompletedProcess[str]:
        return cluster.command("shard", "reshard", "--shards", *arguments, *shard_command, within_s=scaled(180))

    eventually(lambda: reshard(str(shards), "--no-wait").returncode == 0, "the reshard has started")
    succeed(reshard(str(shards)))
    grid = page.get_by_role("region", name="Replicas and load")
    expect(grid.locator("tbody").get_by_role("cell", name=f"{slots:,}")).to_have_count(shards)
    expect(grid.get_by_role("cell", name="Leader", exact=True)).to_have_count(shards)
    expect(grid.get_by_role("cell", name="Replica", exact=True)).to_have_count(2 * shards)
    expect(grid.locator(".zones th")).to_have_text(["Zone a", "Zone b", "Zone c"])

    def transfer(stopping: threading.Event) -> None:
        with quorate.Objects(f"http://{cluster.node(0).config.listen['objects']}", timeout=READY_TIMEOUT_S) as objects:
            for number in itertools.takewhile(lambda _: not stopping.wait(0.02), itertools.count()):
                objects.run(bank.transfer, f"a{number % 20}", f"b{number % 20}", 1)

    with running(transfer):
        totals = grid.locator("tfoot .figure")
        expect(totals).to_have_text(["16,384", "40", re.compile("B$"), re.compile("^[1-9]"), re.compile(r"^\d")])
    grid.get_by_role("link", name="Shard 0").press("Enter")
    expect(page.get_by_role("status")).to_have_text(f"Slots of shard 0: 0\N{EN DASH}{slots - 1}")

    cluster.node(5).kill()
    page.get_by_role("heading", name="Node 5 is unreachable").wait_for()
    expect(grid.get_by_role("cell", name="Replica, Unreachable").first).to_be_visible()
    listing = json.loads(succeed(cluster.command("shard", "list", "--json", *shard_command)))
    cluster.start_node(cluster.node(5))
    page.get_by_role("heading", name="Every shard has a leader").wait_for()
    # The reshard cannot finish while shard 1 has no quorum.
    stopped = [cluster.node(node) for node in listing["shards"][1]["replicas"] if node != 0][:2]
    for node in stopped:
        node.kill()
    eventually(lambda: reshard(str(more_shards), "--no-wait").returncode == 0, "the second reshard has started")
    page.get_by_role("progressbar", name=f"Resharding to {more_shards} shards").wait_for()
    expect(grid.get_by_role("rowheader", name="Shard 1 no leader")).to_be_visible()

    # These states are too brief to be observed reliably.
    listing = json.loads(succeed(cluster.command("shard", "list", "--json", *shard_command)))
    listing["shards"][0] |= {"leader": 1, "replicas": [0, 2, 3], "adding": [3], "removing": [1]}
    listing["shards"][0]["move_obstacle"] = MoveObstacle.DISK_FULL.name.lower()
    listing["shards"][0]["stats"]["move_obstacle_shard"] = shards
    page.route("**/shards", lambda route: route.fulfill(json=listing))
    for name in ("Incoming replica", "Leader, Outgoing replica"):
        expect(grid.locator("tr[data-key='0']").get_by_role("cell", name=name)).to_be_visible()
    page.get_by_text(f"Slots cannot leave shard 0 yet: shard {shards} lacks disk space or file descriptors.").wait_for()
    assert_usable_on_phone(page)
    page.unroute("**/shards")

    page.locator("header select").select_option("zh")
    translations = json.loads((TRANSLATIONS_DIR / "words.zh.json").read_text(encoding="utf-8"))
    page.get_by_role("progressbar", name=translations["reshard"].format(count=more_shards)).wait_for()
    for node in stopped:
        cluster.start_node(node)
    page.get_by_role("progressbar").wait_for(state="detached", timeout=scaled(180_000))
    assert not errors
    page.context.close()


def test_eventual_view_works_without_a_quorum(make_cluster: MakeCluster, browser: Browser) -> None:
    cluster = start_cluster(make_cluster)
    first, *others = cluster.nodes
    call(first, "ann/add", "all", item="tea")
    page, errors = browser.new_context(locale="en-GB").new_page(), list[object]()
    page.on("pageerror", lambda error: errors.append(error))
    page.goto(f"http://{first.config.listen.admin}/")
    page.get_by_role("link", name="Eventual").click()
    page.get_by_role("heading", name="All replicas have converged").wait_for()
    rows = page.get_by_role("region", name="Eventually consistent objects").locator("tbody tr")
    expect(rows.locator("td:nth-of-type(1)")).to_have_text(["1", "1", "1"])

    for node in cluster.nodes:
        node.kill()
    page.locator("#alert p").wait_for()
    assert_usable_on_phone(page)
    start_nodes(cluster, first)
    call(first, "bob/add", item="milk")
    page.get_by_role("heading", name="Nodes 1 and 2 are unreachable").wait_for()
    expect(rows.first.locator("td").first).to_have_text("2")
    expect(rows.first.locator("td").nth(2)).to_have_class("figure warn")
    assert_usable_on_phone(page)

    start_nodes(cluster, *others)
    page.get_by_role("heading", name="All replicas have converged").wait_for()
    expect(rows.locator("td:nth-of-type(1)")).to_have_text(["2", "2", "2"])
    assert not errors
    page.context.close()


def test_summary_shows_a_rollout_and_refused_code(make_cluster: MakeCluster, browser: Browser, tmp_path: Path) -> None:
    code, source = tmp_path / "shop.py", "import quorate\nclass Stock(quorate.Object):\n    items: int = 0\n"
    code.write_text(source)
    cluster = start_cluster(make_cluster, code=code)
    eventually(lambda: all(node.get_json("/readyz") for node in cluster.nodes), "all nodes are ready")
    page = browser.new_context(locale="en-GB").new_page()
    page.goto(f"http://{cluster.node(0).config.listen.admin}/")
    for edited, heading in (
        (source.replace("items", "count"), "The object code of node 2 is refused"),
        (source + "    note: str = ''\n", "Rollout in progress: 1 of 3 nodes run schema 2"),
    ):
        cluster.node(2).stop()
        code.write_text(edited)
        cluster.start_node(cluster.node(2))
        page.get_by_role("heading", name=heading).wait_for(timeout=READY_TIMEOUT_S * 1000)
    page.context.close()


def test_page_reports_unreachable_node(up: UpCommand, operator: Page, errors: list[object]) -> None:
    open_view(operator, "cluster")
    process = re.search(r"^2 +.*? (\d+) +\d", up.log_text(), re.MULTILINE)
    assert process is not None
    os.kill(int(process[1]), signal.SIGKILL)
    operator.get_by_role("heading", name="Node 2 is unreachable").wait_for()
    # A stall of the shared cluster may have caused an earlier outage, so only the newest event counts.
    events = operator.locator(".events").get_by_text(re.compile("^Node 2 (dis|re)connected"))
    expect(events.first).to_have_text("Node 2 disconnected")
    assert operator.locator(".machine.down").count() == 1
    assert_usable_on_phone(operator)
    assert not errors
