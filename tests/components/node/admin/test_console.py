"""Tests for the web console: browser sessions, the event stream, static files and translations."""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import AsyncGenerator, Mapping
from http import HTTPStatus
from pathlib import Path
from typing import Any, cast
from urllib.parse import urljoin

import pytest

from quorate.lab.page import LAB_DIR
from quorate.net.http1.messages import BadRequestError, Request, Response, StreamingResponse
from quorate.node.config.config import make_config
from quorate.node.monitoring import event_log
from quorate.node.monitoring.conditions import CONDITION_TYPES
from quorate.node.monitoring.event_log import EVENT_LEADERSHIP_TRANSFERRED
from quorate.node.monitoring.metrics import TRANSFER_REASONS
from quorate.node.monitoring.stall_detector import StallCause
from quorate.node.replication.messages import StatusRequest, StatusResponse, TransferRequest
from quorate.node.security.authorizer import Authorizer, Permission
from quorate.node.security.bearer_tokens import TokenFile
from quorate.node.security.browser_sessions import LINK_TTL_S, MAX_PER_TOKEN, SESSION_TTL_S, BrowserSessions
from quorate.player.page import PLAYER_DIR
from quorate.services.common.shard_map import MoveObstacle
from quorate.services.membership.commands import DropGroup
from quorate.services.web import CONTENT_SECURITY_POLICY, WEB_DIR, load_page
from quorate.simulation.harness.cluster import SERVICE_GROUP
from tests.support.node.multi_group_cluster import MultiGroupCluster
from tests.support.node.simulated_cluster import ZooKeeperCluster

PAGE_DIRS = {"console": [WEB_DIR / "console"], "objects": [WEB_DIR / "objects"], "lab": [LAB_DIR, PLAYER_DIR]}
HEADERS = {"host": "127.0.0.1:4181", "content-type": "application/json"}


class Clock:
    """A wall clock that the test advances manually."""

    now_s = 1_800_000_000.0

    def __call__(self) -> float:
        return self.now_s


@pytest.fixture
def token_dir(tmp_path: Path) -> Path:
    for name, token in {"operators": "ann secret-of-ann-001", "observers": "secret-of-observers"}.items():
        (tmp_path / name).write_text(token)
        (tmp_path / name).chmod(0o600)
    return tmp_path


# --- browser sessions ------------------------------------------------------------------------------------


def make_sessions(token_dir: Path, clock: Clock) -> BrowserSessions:
    return BrowserSessions(
        {
            "operator": TokenFile("admin.operator_token_file", "operator", token_dir / "operators"),
            "observer": TokenFile("admin.observer_token_file", "observer", token_dir / "observers"),
        },
        clock,
    )


def test_login_link_is_single_use_and_expires(token_dir: Path) -> None:
    clock = Clock()
    sessions = make_sessions(token_dir, clock)
    link, expired_link = (sessions.create_link("secret-of-ann-001") for _ in range(2))
    assert link is not None and expired_link is not None and sessions.create_link("secret") is None
    other_process = make_sessions(token_dir, clock)
    assert other_process.log_in(link, "") is None
    clock.now_s += LINK_TTL_S - 1
    login = sessions.log_in(link, "")
    assert login is not None
    assert [sessions.log_in(reused, "") for reused in (link, f"{link}!")] == [None, None]
    assert other_process.authenticate(login.cookie, login.write_key) is None
    clock.now_s += 1
    assert sessions.log_in(expired_link, "") is None
    clock.now_s += SESSION_TTL_S - 2
    assert sessions.authenticate(login.cookie, login.write_key) == ("operator", "ann", False)
    clock.now_s += 1
    assert sessions.authenticate(login.cookie, login.write_key) is None


def test_token_evicts_only_its_own_oldest_links_and_sessions(token_dir: Path) -> None:
    sessions = make_sessions(token_dir, Clock())
    tokens = ["secret-of-ann-001", *["secret-of-observers"] * (MAX_PER_TOKEN + 1)]
    links = [sessions.create_link(token) or "" for token in tokens]
    logins = [login for token in tokens if (login := sessions.log_in("", token))]
    expected = [True, False, *[True] * MAX_PER_TOKEN]
    assert [sessions.authenticate(login.cookie, login.read_key) is not None for login in logins] == expected
    assert [sessions.log_in(link, "") is not None for link in links] == expected


def test_cookie_is_valid_only_with_its_own_key(token_dir: Path) -> None:
    sessions = make_sessions(token_dir, Clock())
    ann, observer = sessions.log_in("", "secret-of-ann-001"), sessions.log_in("", "secret-of-observers")
    assert ann is not None and observer is not None
    assert sessions.authenticate(ann.cookie, ann.read_key) == ("operator", "ann", True)
    assert sessions.authenticate(observer.cookie, observer.write_key) == ("observer", "observer", False)
    for cookie, key in [
        (ann.cookie, ""),
        (ann.cookie, observer.write_key),
        ("", ann.write_key),
        ("ä", "ä"),
        (ann.read_key, ann.read_key),
    ]:
        assert sessions.authenticate(cookie, key) is None
    assert [
        sessions.log_in(*credentials) for credentials in (("", ""), ("", "secret"), (ann.cookie, ""), ("ä", "ä"))
    ] == [None] * 4


def test_revoking_a_token_ends_its_links_and_sessions_even_if_it_returns(token_dir: Path) -> None:
    authorizer = Authorizer(
        make_config(
            {
                "cluster": "lab",
                "node": 0,
                "data": "data",
                "members": {"0": "127.0.0.1:3181"},
                "admin": {"operator_token_file": "operators"},
            },
            directory=token_dir,
        )
    )
    login = authorizer.browser_sessions.log_in("", "secret-of-ann-001")
    link = authorizer.browser_sessions.create_link("secret-of-ann-001")
    assert login is not None and link is not None
    authorizer.refresh()

    def permission(key: str, port: int = 4181) -> Permission:
        headers = {"host": f"127.0.0.1:{port}", "cookie": f"x=1; quorate-4181={login.cookie}", "quorate-key": key}
        return authorizer.authenticate(Request("GET", "/status", headers=headers)).permission

    assert (permission(login.read_key), permission(login.write_key), permission(login.write_key, 4182)) == (
        Permission.READ,
        Permission.WRITE,
        Permission.NONE,
    )
    for content in ("another-secret-of-ann", "ann secret-of-ann-001"):
        (token_dir / "operators").write_text(content)
        authorizer.refresh()
    assert permission(login.write_key) is Permission.NONE
    assert authorizer.browser_sessions.log_in(link, "") is None
    assert authorizer.browser_sessions.log_in("", "secret-of-ann-001") is not None


# --- event stream ----------------------------------------------------------------------------------------


class ConsolePage:
    """Reads a node's event stream, as an open console page does."""

    def __init__(self, cluster: ZooKeeperCluster, node: int) -> None:
        response = cluster.nodes[node].admin_router.handle(Request("GET", "/-/stream", headers=HEADERS))
        assert isinstance(response, StreamingResponse)
        self._cluster = cluster
        self._chunks = cast(AsyncGenerator[bytes], response.chunks)

    def next_event(self, name: str) -> Any:
        """Return the data of the next event with the given name."""

        async def receive() -> Any:
            async for chunk in self._chunks:
                event, data = chunk.decode().splitlines()[:2]
                if event == f"event: {name}":
                    return json.loads(data.removeprefix("data: "))
            raise AssertionError("the stream has ended")

        return self._cluster.run(receive())

    def close(self) -> None:
        self._cluster.run(self._chunks.aclose())


def test_stream_promptly_reports_leader_loss_and_the_new_leader() -> None:
    cluster = ZooKeeperCluster(3)
    leader = cluster.start_all()
    viewer_node, third = [node for node in range(3) if node != leader]
    page = ConsolePage(cluster, viewer_node)
    assert page.next_event("hello")["may_change"]
    assert {*page.next_event("history")} == {"0", "1", "2"}
    assert {*page.next_event("now")["reports"]} == {"0", "1", "2"}
    before_s = cluster.simulation.now_s
    cluster.kill(leader)
    while str(leader) in page.next_event("now")["reports"]:
        pass
    assert cluster.simulation.now_s - before_s < 1.0
    successor = cluster.wait_for_leader()
    events = page.next_event("events")
    while not (
        elections := [
            event
            for event in events[str(third)]
            if event["kind"] == "leader_elected" and event.get("previous_leader") == leader
        ]
    ):
        events = page.next_event("events")
    assert {(event["node"], event["reason"]) for event in elections if event["service"] == "zookeeper"} == {
        (successor, "leader_disconnected")
    }
    page.close()


def test_peers_are_polled_only_while_a_page_is_open(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = ZooKeeperCluster(3)
    cluster.start_all()
    messages: list[object] = []
    original = cluster.nodes[1].status_stream.on_message

    def record_message(peer: int, message: StatusRequest | StatusResponse) -> None:
        messages.append(message)
        original(peer, message)

    monkeypatch.setattr(cluster.nodes[1].status_stream, "on_message", record_message)
    cluster.pass_time(5.0)
    assert not messages
    page = ConsolePage(cluster, 0)
    page.next_event("now")
    assert messages
    page.close()
    cluster.pass_time(2.0)
    messages.clear()
    cluster.pass_time(5.0)
    assert not messages


def test_operator_can_transfer_leadership_through_a_follower() -> None:
    cluster = ZooKeeperCluster(3)
    leader = cluster.start_all()
    contacted, other = [node for node in range(3) if node != leader]
    group = cluster.group(contacted)
    assert group is not None
    assert cluster.nodes[contacted].leader_transfer.request(group.group_id, leader, TransferRequest(other))
    cluster.wait_for(lambda: cluster.leader(SERVICE_GROUP) == other or None)
    transfers = [
        event for event in cluster.nodes[leader].event_log.events if event.kind == EVENT_LEADERSHIP_TRANSFERRED
    ]
    assert [(event.service, event.node, event.reason) for event in transfers] == [("zookeeper", other, "request")]


def test_cached_view_does_not_outlive_its_service(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.node.admin.console.CACHE_TTL_MS", 60_000)
    cluster = MultiGroupCluster()
    cluster.create()  # The last service cannot be disabled.

    async def list_root() -> HTTPStatus:
        request = Request("GET", "/-/data", "service=zookeeper&view=entries", HEADERS)
        pending = cluster.nodes[0].admin_router.handle(request)
        assert inspect.isawaitable(pending)
        response = await pending
        assert isinstance(response, Response)
        return response.status

    assert cluster.simulation.run(cluster.machine(0), list_root()) is HTTPStatus.OK
    cluster.execute(DropGroup(SERVICE_GROUP))
    cluster.wait_for(lambda: not cluster.holders(SERVICE_GROUP) or None)
    with pytest.raises(BadRequestError, match="'zookeeper' does not exist"):
        cluster.simulation.run(cluster.machine(0), list_root())
    cluster.close()


# --- static files ----------------------------------------------------------------------------------------


def test_static_files_are_public_but_data_requires_a_known_host(token_dir: Path) -> None:
    cluster = ZooKeeperCluster(1)
    cluster.start_all()
    router = cluster.nodes[0].admin_router
    for path in ("/", "/-/console.js"):
        response = router.handle(Request("GET", path))
        assert isinstance(response, Response)
        assert dict(response.headers)["content-security-policy"] == CONTENT_SECURITY_POLICY
    # An unknown host name indicates DNS rebinding: another site has pointed its name at this node's address.
    response = router.handle(Request("GET", "/-/data", headers={"host": "evil.example"}))
    assert isinstance(response, Response) and response.status is HTTPStatus.MISDIRECTED_REQUEST


@pytest.mark.parametrize("name", PAGE_DIRS)
def test_pages_have_no_inline_scripts_or_external_resources(name: str) -> None:
    files = load_page(*PAGE_DIRS[name])
    page = files["/"].body.decode()
    assert not re.search(r"<script(?![^>]* src=)|<style| style=| on\w+=", page)
    for source in re.findall(r'(?:src|href)="([^"]+)"', page):
        assert urljoin("/", source) in files or source == "/openapi.json"
    for path, response in files.items():
        if path.endswith(".js"):
            assert not re.search(
                r"innerHTML|outerHTML|insertAdjacentHTML|document\.write|eval\(", response.body.decode()
            ), path


# --- translations ----------------------------------------------------------------------------------------


def load_translations(language: str, page: str = "console") -> Mapping[str, str]:
    table = json.loads((PAGE_DIRS[page][0] / f"words.{language}.json").read_text(encoding="utf-8"))
    assert isinstance(table, dict)
    return table


@pytest.mark.parametrize("page", ["console", "lab"])
def test_translations_have_the_same_keys_and_placeholders(page: str) -> None:
    english, chinese = load_translations("en", page), load_translations("zh", page)
    assert english.keys() == chinese.keys()

    def placeholders(text: str) -> list[str]:
        return sorted(re.findall(r"\{(\w+)\}", text))

    assert {key: placeholders(text) for key, text in english.items()} == {
        key: placeholders(text) for key, text in chinese.items()
    }


def test_every_displayed_condition_has_a_translation() -> None:
    codes = {each.code for each in CONDITION_TYPES} - {"no_leader", "no_service", "peer_unreachable"}
    assert {key for key in load_translations("en") if key.startswith("condition.")} == {
        f"condition.{code}" for code in codes
    }


def test_every_move_obstacle_has_a_translation() -> None:
    assert {key for key in load_translations("en") if key.startswith("obstacle.")} == {
        f"obstacle.{obstacle.name.lower()}" for obstacle in MoveObstacle if obstacle
    }


def test_every_event_and_reason_has_a_translation() -> None:
    constants = vars(event_log).items()
    kinds = {value for name, value in constants if name.startswith("EVENT_")}
    assert load_translations("en").keys() >= {
        *(f"event.{kind}" for kind in kinds - {event_log.EVENT_STALL, EVENT_LEADERSHIP_TRANSFERRED}),
        *(f"event.{event_log.EVENT_STALL}.{cause.value}" for cause in StallCause),
        *(f"election.{value}" for name, value in constants if name.startswith("REASON_")),
        *(f"reason.{reason}" for reason in TRANSFER_REASONS),
    }


@pytest.mark.parametrize("page", ["console", "lab"])
def test_every_translation_key_is_defined_and_used(page: str) -> None:
    defined, used, prefixes = load_translations("en", page).keys(), set[str](), set[str]()
    files = [*PAGE_DIRS[page][0].iterdir(), *(WEB_DIR / "base").iterdir()]
    for file in (file for file in files if file.name.endswith(".js")):
        text = file.read_text(encoding="utf-8")
        used |= {*re.findall(r'"([a-z][\w.-]*)"', text)}
        prefixes |= {*re.findall(r"t\(`([\w.]*)\$", text)}
        assert {*re.findall(r'\bt\("([^"]+)"', text)} <= defined, file.name
    unused = {
        key for key in defined if key.removesuffix(".one") not in used and not key.startswith(tuple(prefixes - {""}))
    }
    assert not unused


def test_event_in_two_responses_of_a_slow_peer_is_published_once() -> None:
    cluster = ZooKeeperCluster(3)
    cluster.start_all()
    page = ConsolePage(cluster, 0)
    page.next_event("now")
    stall = event_log.ClusterEvent(2**50, event_log.EVENT_STALL)
    for _ in range(2):
        cluster.nodes[0].status_stream.on_message(1, StatusResponse(b"{}", [stall], b""))
    assert [event["at_ms"] for event in page.next_event("events")["1"]].count(stall.at_ms) == 1
    page.close()


@pytest.mark.parametrize("status", [b"{", b"[" * 100_000], ids=["truncated", "too deep"])
def test_malformed_status_from_a_peer_is_ignored(status: bytes) -> None:
    cluster = ZooKeeperCluster(3)
    cluster.start_all()
    page = ConsolePage(cluster, 0)
    page.next_event("now")
    cluster.nodes[0].status_stream.on_message(1, StatusResponse(status, [], b""))
    page.next_event("now")
    page.close()
