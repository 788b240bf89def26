"""The console's side of the admin listener: who gets in, what the nodes tell it, and the words of its page."""

from __future__ import annotations

import json
import re
from collections.abc import AsyncGenerator, Mapping
from http import HTTPStatus
from pathlib import Path
from typing import Any, cast

import pytest

from quorate.net.http1.messages import Answer, Request, Stream
from quorate.node.config.config import make_config
from quorate.node.replication.messages import Look, Report
from quorate.node.security.authorizer import Gate, Right
from quorate.node.security.bearer_tokens import Tokens
from quorate.node.security.browser_sessions import LINK_S, STAY_S, Badges, make_link
from quorate.simulation.harness.cluster import SERVICE_GROUP
from quorate.web import POLICY, read_page
from tests.support.node.simulated_cluster import WholeNodes
from tests.support.paths import ROOT

PAGES = ROOT / "src" / "quorate" / "web"
HEADERS = {"host": "127.0.0.1:4181", "content-type": "application/json"}


class Clock:
    now_s = 1_800_000_000.0

    def __call__(self) -> float:
        return self.now_s


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    for name, token in {"operators": "ann secret-of-ann-001", "observers": "secret-of-observers"}.items():
        (tmp_path / name).write_text(token)
        (tmp_path / name).chmod(0o600)
    return tmp_path


# --- links, cookies, keys ------------------------------------------------------------------------


def badges(folder: Path, clock: Clock) -> Badges:
    return Badges(
        {
            "operator": Tokens("admin.operator_token_file", "operator", folder / "operators"),
            "observer": Tokens("admin.observer_token_file", "observer", folder / "observers"),
        },
        clock,
    )


def test_a_link_logs_in_once_and_in_time(folder: Path) -> None:
    clock = Clock()
    known = badges(folder, clock)
    link = make_link("secret-of-ann-001", clock())
    login = known.log_in(link, "")
    assert login is not None
    assert [known.log_in(again, "") for again in (link, f"{link}!")] == [None, None]
    assert badges(folder, clock).holder_of(login.cookie, login.change) == ("operator", "ann", False), "another node"
    late = make_link("secret-of-ann-001", clock())
    clock.now_s += LINK_S + 1
    assert known.log_in(late, "") is None
    clock.now_s += STAY_S
    assert known.holder_of(login.cookie, login.change) is None


def test_a_cookie_needs_its_key(folder: Path) -> None:
    known = badges(folder, Clock())
    ann, observer = known.log_in("", "secret-of-ann-001"), known.log_in("", "secret-of-observers")
    assert ann is not None and observer is not None
    assert known.holder_of(ann.cookie, ann.look) == ("operator", "ann", True)
    assert known.holder_of(observer.cookie, observer.change) == ("observer", "observer", False)
    for cookie, key in [
        (ann.cookie, ""),
        (ann.cookie, observer.change),
        ("", ann.change),
        ("ä", "ä"),
        (ann.look, ann.look),
    ]:
        assert known.holder_of(cookie, key) is None
    assert [known.log_in(*given) for given in (("", ""), ("", "secret"), (ann.cookie, ""), ("ä", "ä"))] == [None] * 4


def test_who_loses_his_token_is_out(folder: Path) -> None:
    gate = Gate(
        make_config(
            {
                "cluster": "lab",
                "node": 0,
                "data": "data",
                "members": {"0": "127.0.0.1:3181"},
                "admin": {"operator_token_file": "operators"},
            },
            folder=folder,
        )
    )
    login = gate.badges.log_in("", "secret-of-ann-001")
    assert login is not None

    def right(key: str, port: int = 4181) -> Right:
        shown = {"host": f"127.0.0.1:{port}", "cookie": f"x=1; quorate-4181={login.cookie}", "quorate-key": key}
        return gate.enter(Request("GET", "/status", headers=shown)).right

    assert (right(login.look), right(login.change), right(login.change, 4182)) == (Right.LOOK, Right.CHANGE, Right.NONE)
    (folder / "operators").write_text("another-secret-of-ann")
    gate.refresh()
    assert right(login.change) is Right.NONE


# --- what it is told -----------------------------------------------------------------------------


class Page:
    """One that is open, in a simulated browser."""

    def __init__(self, cluster: WholeNodes, node: int) -> None:
        reply = cluster.nodes[node].admin_pages.answer(Request("GET", "/-/stream", headers=HEADERS))
        assert isinstance(reply, Stream)
        self._cluster = cluster
        self._chunks = cast(AsyncGenerator[bytes, None], reply.chunks)

    def next(self, name: str) -> Any:
        """The data of the next event of this name."""

        async def hear() -> Any:
            async for chunk in self._chunks:
                event, data = chunk.decode().splitlines()[:2]
                if event == f"event: {name}":
                    return json.loads(data.removeprefix("data: "))
            raise AssertionError("the stream has ended")

        return self._cluster.run(hear())

    def close(self) -> None:
        self._cluster.run(self._chunks.aclose())


def test_the_page_hears_at_once_that_a_leader_was_lost_and_who_leads_now() -> None:
    cluster = WholeNodes(3)
    leader = cluster.start_all()
    looking, third = [node for node in range(3) if node != leader]
    page = Page(cluster, looking)
    assert page.next("hello")["may_change"]
    assert {*page.next("history")} == {"0", "1", "2"}
    assert {*page.next("now")["reports"]} == {"0", "1", "2"}
    before_s = cluster.simulation.now_s
    cluster.kill(leader)
    while str(leader) in page.next("now")["reports"]:
        pass
    assert cluster.simulation.now_s - before_s < 1.0
    successor = cluster.wait_for_leader()
    events = page.next("events")
    while not (
        led := [event for event in events[str(third)] if event["what"] == "led" and event.get("former") == leader]
    ):
        events = page.next("events")
    assert {(event["node"], event["why"]) for event in led if event["service"] == "zookeeper"} == {(successor, "lost")}
    page.close()


def test_nobody_is_asked_while_nobody_looks(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = WholeNodes(3)
    cluster.start_all()
    asked: list[object] = []
    heard = cluster.nodes[1].lookout.hear

    def hear(peer: int, message: Look | Report) -> None:
        asked.append(message)
        heard(peer, message)

    monkeypatch.setattr(cluster.nodes[1].lookout, "hear", hear)
    cluster.pass_time(5.0)
    assert not asked
    page = Page(cluster, 0)
    page.next("now")
    assert asked
    page.close()
    cluster.pass_time(2.0)
    asked.clear()
    cluster.pass_time(5.0)
    assert not asked


def test_another_node_leads_if_an_operator_wants_it() -> None:
    cluster = WholeNodes(3)
    leader = cluster.start_all()
    asked, other = [node for node in range(3) if node != leader]
    group = cluster.group(asked)
    assert group is not None
    assert cluster.nodes[asked].ask_leader(group, leader, other)
    cluster.wait_for(lambda: cluster.leader(SERVICE_GROUP) == other or None)
    handed = [event for event in cluster.nodes[leader].chronicle.happenings if event.what == "handed"]
    assert [(event.service, event.node, event.why) for event in handed] == [("zookeeper", other, "request")]


# --- files ---------------------------------------------------------------------------------------


def test_strangers_get_the_page_and_nothing_else(folder: Path) -> None:
    cluster = WholeNodes(1)
    cluster.start_all()
    pages = cluster.nodes[0].admin_pages
    for path in ("/", "/-/console.js"):
        reply = pages.answer(Request("GET", path))
        assert isinstance(reply, Answer)
        assert dict(reply.headers)["content-security-policy"] == POLICY
    # A name that is not this node's: a page from elsewhere has had its name changed to this address.
    reply = pages.answer(Request("GET", "/-/data", headers={"host": "evil.example"}))
    assert isinstance(reply, Answer) and reply.status is HTTPStatus.MISDIRECTED_REQUEST


@pytest.mark.parametrize("name", ["console", "objects"])
def test_pages_hold_no_scripts_and_load_nothing_from_elsewhere(name: str) -> None:
    files = read_page(name)
    page = files["/"].body.decode()
    assert not re.search(r"<script(?![^>]* src=)|<style| style=| on\w+=", page)
    for source in re.findall(r'(?:src|href)="([^"]+)"', page):
        assert source in files or source == "/openapi.json"
    for path, answer in files.items():
        if path.endswith(".js"):
            assert not re.search(
                r"innerHTML|outerHTML|insertAdjacentHTML|document\.write|eval\(", answer.body.decode()
            ), path


# --- words ---------------------------------------------------------------------------------------


def words(language: str) -> Mapping[str, str]:
    table = json.loads((PAGES / "console" / f"words.{language}.json").read_text(encoding="utf-8"))
    assert isinstance(table, dict)
    return table


def test_both_languages_have_all_words() -> None:
    english, chinese = words("en"), words("zh")
    assert english.keys() == chinese.keys()

    def names(text: str) -> list[str]:
        return sorted(re.findall(r"\{(\w+)\}", text))

    assert {key: names(text) for key, text in english.items()} == {key: names(text) for key, text in chinese.items()}


def test_every_word_is_there_and_used() -> None:
    known, used, beginnings = words("en").keys(), set[str](), set[str]()
    for file in (PAGES / "console").glob("*.js"):
        text = file.read_text(encoding="utf-8")
        used |= {*re.findall(r'"([a-z][\w.-]*)"', text)}
        beginnings |= {*re.findall(r"t\(`([\w.]*)\$", text)}
        assert {*re.findall(r'\bt\("([^"]+)"', text)} <= known, file.name
    unused = {
        key for key in known if key.removesuffix(".one") not in used and not key.startswith(tuple(beginnings - {""}))
    }
    assert unused <= {"remove", "remove.do", "remove.text"}, "these are made of a change's name"
