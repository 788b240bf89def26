"""Who may ask what of the admin listener, and what of it is in the audit log."""

from __future__ import annotations

import asyncio
import inspect
import json
import os
from collections.abc import Callable, Mapping
from http import HTTPStatus
from pathlib import Path
from typing import Any

import pytest

from quorate.net.http1.messages import Answer, Answering, BadRequest, Request, Stream, json_answer
from quorate.node.admin.server import AdminPages, Body, observing_pages
from quorate.node.config.config import NodeConfig, make_config
from quorate.node.security import audit_log
from quorate.node.security.audit_log import AuditLog
from quorate.node.security.authorizer import Gate
from quorate.security.ca import Authority
from quorate.security.certificate_identity import Holder, Kind
from quorate.security.principal import ANYBODY, Principal, Proof
from tests.support.node.status_documents import status

CHANGE = {"change": "add", "node": 3}
HEADERS = {"host": "db1:4181", "content-type": "application/json"}


def config(folder: Path, **settings: Any) -> NodeConfig:
    common = {"cluster": "paris", "node": 0, "data": "data", "members": {"0": "db1:3181"}}
    return make_config({**common, **settings}, folder=folder)


@pytest.fixture
def tokens(tmp_path: Path) -> NodeConfig:
    """Ann is an operator and Bob an observer; the machines' own tokens have no names."""
    for name, content in {
        "operators": "# people\nann token-of-ann-001  # her old one\nann token-of-ann-002\ntoken-of-robot-1",
        "observers": "bob token-of-bob-001",
    }.items():
        (tmp_path / name).write_text(content)
        (tmp_path / name).chmod(0o600)
    return config(
        tmp_path,
        admin={
            "operator_token_file": "operators",
            "observer_token_file": "observers",
            "allowed_hosts": ["quorate.example"],
        },
    )


async def change(body: Body) -> Answer:
    if body != CHANGE:
        raise BadRequest("not this one")
    return json_answer({"done": False, "danger": "the quorum would be lost"})


async def no_chunks() -> Any:
    return
    yield b""


def pages(gate: Gate, log: AuditLog | None = None) -> AdminPages:
    routes: dict[tuple[str, str], Callable[[Body], Answering]] = {
        ("POST", "/members"): change,
        ("POST", "/snapshot"): lambda _: json_answer({"started": [1]}),
        ("GET", "/backup"): lambda _: Stream("application/octet-stream", no_chunks()),
    }
    return AdminPages({**observing_pages(status, lambda: b""), **routes}, gate, log)


def asked(
    gate: Gate, path: str, method: str = "GET", who: Principal = ANYBODY, **headers: str
) -> tuple[int, Mapping[str, Any]]:
    """Status and JSON; no JSON of what takes its time."""
    told = {**HEADERS, **{name.replace("_", "-"): value for name, value in headers.items()}}
    reply = pages(gate).answer(Request(method, path, headers=told, body=b"{}", principal=who))
    if not isinstance(reply, Answer):
        if inspect.iscoroutine(reply):
            reply.close()
        return HTTPStatus.OK, {}
    return reply.status, json.loads(reply.body) if reply.content_type == "application/json" else {}


def may(gate: Gate, who: Principal = ANYBODY, token: str = "") -> str:
    """What: "nothing", "look", "change"."""
    headers = {"authorization": f"Bearer {token}"} if token else {}
    looks, _ = asked(gate, "/status", who=who, **headers)
    changes = {
        asked(gate, path, method, who, **headers)[0] for method, path in (("GET", "/backup"), ("POST", "/snapshot"))
    }
    match looks, *changes:
        case 401, 401:
            return "nothing"
        case 200, 403:
            return "look"
        case 200, 200:
            return "change"
    raise AssertionError((looks, changes))


# --- who ---------------------------------------------------------------------------------------


def test_tokens_say_who_may_do_what(tokens: NodeConfig) -> None:
    gate = Gate(tokens)
    rights = {
        token: may(gate, token=token)
        for token in (
            "token-of-ann-001",
            "token-of-ann-002",
            "token-of-robot-1",
            "token-of-bob-001",
            "ann",
            "bob",
            "token-of-ann-00",
            "é",
            "",
        )
    }
    assert rights == {
        **dict.fromkeys(("token-of-ann-001", "token-of-ann-002", "token-of-robot-1"), "change"),
        "token-of-bob-001": "look",
        **dict.fromkeys(("ann", "bob", "token-of-ann-00", "é", ""), "nothing"),
    }


@pytest.mark.parametrize(
    ("cluster", "kind", "right"),
    [
        ("paris", "operator", "change"),
        ("paris", "observer", "look"),
        ("paris", "node", "look"),
        ("paris", "client", "nothing"),
        ("rome", "operator", "nothing"),
    ],
)
def test_certificates_say_who_may_do_what(tmp_path: Path, cluster: str, kind: Kind, right: str) -> None:
    authority = Authority.create(tmp_path, "paris", 1)
    authority.issue("node", "0", ["db1.example"], 1)
    gate = Gate(config(tmp_path, tls={"cert": "node-0.pem", "key": "node-0.key", "ca": "ca.pem"}))
    assert may(gate, Principal("x", Proof.CERTIFICATE, Holder(cluster, kind, "x"))) == right
    assert may(gate) == may(gate, Principal("x", Proof.CERTIFICATE)) == "nothing"


def test_a_stranger_is_told_how_to_say_who_he_is_and_nothing_of_the_cluster(tokens: NodeConfig) -> None:
    gate = Gate(tokens)
    answers = [asked(gate, path) for path in ("/status", "/members", "/health", "/metrics", "/backup", "/nowhere")]
    assert answers == [(401, {"problem": answers[0][1]["problem"]})] * 6
    assert "Authorization: Bearer TOKEN" in answers[0][1]["problem"]


def test_probes_are_answered_whoever_asks(tokens: NodeConfig) -> None:
    gate = Gate(tokens)
    assert asked(gate, "/livez") == asked(gate, "/readyz", "HEAD") == (200, {})
    assert asked(gate, "/readyz", authorization="bearer token-of-bob-001") == (200, {"ready": True, "reasons": []})


def test_where_nobody_can_say_who_he_is_everybody_may_do_everything(tmp_path: Path) -> None:
    assert may(Gate(config(tmp_path))) == "change"


def test_clients_of_services_are_operators_only_by_the_same_authority(tmp_path: Path) -> None:
    """Another one could call anybody an operator."""
    authority = Authority.create(tmp_path, "paris", 1)
    authority.issue("node", "0", ["db1.example"], 1)
    tls = {"cert": "node-0.pem", "key": "node-0.key", "ca": "ca.pem", "client_ca": "ca.pem"}
    gate = Gate(config(tmp_path, services=["zookeeper", "etcd"], tls={**tls, "zookeeper": {"client_ca": "other.pem"}}))
    ann, shop = (Principal("x", Proof.CERTIFICATE, Holder("paris", kind, "x")) for kind in ("operator", "client"))
    asked = [(ann, "etcd"), (ann, "zookeeper"), (shop, "etcd"), (ANYBODY, "etcd")]
    assert [gate.permits(*each) for each in asked] == [True, False, False, False]
    assert Gate(config(tmp_path)).permits(ANYBODY, "etcd"), "nobody can say who he is"
    (tmp_path / "o").touch(0o600)
    assert not Gate(config(tmp_path, admin={"operator_token_file": "o"})).permits(ANYBODY, "etcd"), "it takes a token"


# --- files -------------------------------------------------------------------------------------


def test_tokens_are_read_again(tokens: NodeConfig, caplog: pytest.LogCaptureFixture) -> None:
    gate, file = Gate(tokens), tokens.admin.operator_token_file
    assert file is not None
    file.write_text("new-token-of-ann")
    gate.refresh()
    assert (may(gate, token="new-token-of-ann"), may(gate, token="token-of-ann-001")) == ("change", "nothing")
    file.chmod(0o604)
    gate.refresh()
    gate.refresh()
    assert may(gate, token="new-token-of-ann") == "nothing" and may(gate, token="token-of-bob-001") == "look"
    assert [record.message for record in caplog.records] == [
        "nobody is let in by a token: admin.operator_token_file: "
        f"every user of this machine can read {file}: chmod 600 {file}"
    ]


@pytest.mark.parametrize(
    ("content", "mode", "problem"),
    [
        ("a", 0o644, "admin.operator_token_file: every user of this machine can read"),
        ("token-of-ann-001\nb c token-of-ann-002", 0o600, "line 2: expected TOKEN or NAME TOKEN"),
        ("ann \n", 0o600, "line 1: .* at least 16 characters"),
        (None, 0, "cannot be read: No such file"),
    ],
)
def test_a_file_that_cannot_be_used_is_refused(tmp_path: Path, content: str | None, mode: int, problem: str) -> None:
    if content is not None:
        (tmp_path / "o").write_text(content)
        (tmp_path / "o").chmod(mode)
    with pytest.raises(OSError, match=problem):
        Gate(config(tmp_path, admin={"operator_token_file": "o"}))


# --- from where --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("headers", "code"),
    [
        ({}, 200),
        *(({"host": host}, 200) for host in ("10.1.2.3:4181", "[::1]:4181", "localhost", "DB1", "quorate.example:80")),
        *(({"host": host}, 421) for host in ("evil.example", "evil.example:4181", "", "[", "db1.evil.example")),
        ({"origin": "http://db1:4181"}, 200),
        *(({"origin": origin}, 403) for origin in ("http://evil.example", "null", "http://db1:80")),
        *(({"sec_fetch_site": site}, 403) for site in ("cross-site", "same-site")),
        *(({"sec_fetch_site": site}, 200) for site in ("none", "same-origin")),
        *(({"content_type": kind}, 415) for kind in ("text/plain", "", "application/x-www-form-urlencoded")),
        ({"content_type": "application/json; charset=utf-8"}, 200),
    ],
)
def test_no_page_in_a_browser_can_change_anything(tmp_path: Path, headers: dict[str, Any], code: int) -> None:
    gate = Gate(config(tmp_path, admin={"allowed_hosts": ["Quorate.example"]}))
    assert asked(gate, "/snapshot", "POST", **headers)[0] == code
    assert asked(gate, "/status", **headers)[0] == 200, "who only looks may call the node as he likes"
    assert asked(gate, "/backup", **headers)[0] == (200 if code == 415 else code)


def test_the_names_in_the_nodes_certificate_are_its_own(tmp_path: Path) -> None:
    Authority.create(tmp_path, "paris", 1).issue("node", "0", ["a.example"], 1)
    gate = Gate(config(tmp_path, tls={"cert": "node-0.pem", "key": "node-0.key"}))
    assert asked(gate, "/snapshot", "POST", host="a.example:4181")[0] == 200
    Authority.open(tmp_path).issue("node", "0", ["B.example"], 1)
    gate.refresh()
    assert asked(gate, "/snapshot", "POST", host="b.example:4181")[0] == 200
    assert asked(gate, "/snapshot", "POST", host="a.example:4181")[0] == 421


# --- the audit log -----------------------------------------------------------------------------


def lines(file: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in file.read_text().splitlines()]


def logged(settings: NodeConfig, work: Callable[[AuditLog], Any]) -> None:
    async def run() -> None:
        log = AuditLog(settings, lambda: 1_800_000_000_000)
        if inspect.isawaitable(done := work(log)):
            await done
        await log.close()

    asyncio.run(run())


def test_refusals_and_changes_are_in_the_audit_log(tokens: NodeConfig) -> None:
    def request(method: str, path: str, token: str, body: bytes = b"{}") -> Request:
        headers = {**HEADERS, "authorization": f"Bearer {token}"}
        return Request(method, path, headers=headers, body=body, host="10.0.0.9")

    async def work(log: AuditLog) -> None:
        served = pages(Gate(tokens), log)
        for path in ("/status", "/livez"):
            served.answer(request("GET", path, "guess"))
        served.answer(request("POST", "/members", "token-of-bob-001"))
        for said in (json.dumps(CHANGE).encode(), b"{}"):
            reply = served.answer(request("POST", "/members", "token-of-ann-001", said))
            assert inspect.isawaitable(reply)
            await asyncio.gather(reply, return_exceptions=True)
        waiting = asyncio.ensure_future(served.answer(request("GET", "/backup", "token-of-robot-1")))  # type: ignore[arg-type]
        await waiting
        served.answer(request("GET", "/status", "token-of-ann-001"))

    tokens.data.mkdir()
    logged(tokens, work)
    file = tokens.data / "audit.log"
    assert file.stat().st_mode & 0o777 == 0o600
    assert "guess" not in file.read_text() and "token-of-ann-001" not in file.read_text()
    assert lines(file)[0] == {
        "time": "2027-01-15T08:00:00.000Z",
        "listener": "admin",
        "user": "",
        "auth_method": "none",
        "remote_address": "10.0.0.9",
        "operation": "GET /status",
        "outcome": "unauthorized",
    }
    assert [(line["user"], line["operation"], line.get("details"), line["outcome"]) for line in lines(file)[1:]] == [
        ("bob", "POST /members", None, "forbidden"),
        ("ann", "POST /members", CHANGE, "the quorum would be lost"),
        ("ann", "POST /members", {}, "not this one"),
        ("operator", "GET /backup", None, "ok"),
    ]


def test_a_flood_of_refusals_leaves_room_for_others(tmp_path: Path) -> None:
    settings = config(tmp_path, audit={"file": "a.log"})

    def flood(log: AuditLog) -> None:
        for _ in range(audit_log.REFUSED_AT_ONCE + 500):
            log.refuse("admin", ANYBODY, "10.0.0.9", "GET /", "unauthorized")
        log.note("admin", ANYBODY, "10.0.0.1", "POST /members", CHANGE, "ok")

    logged(settings, flood)
    written = lines(tmp_path / "a.log")
    assert len(written) == audit_log.REFUSED_AT_ONCE + 1
    assert (written[-1]["details"], written[-1]["dropped"]) == (CHANGE, 500)


def test_a_long_audit_log_is_put_aside_and_old_ones_go(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit_log, "LIMIT_BYTES", 1_000)
    settings = config(tmp_path, audit={"file": "a.log"})
    for number in range(audit_log.KEPT_FILES + 3):
        logged(settings, lambda log, n=number: log.note("admin", ANYBODY, "", f"call {n}", "x" * 1_000, "ok"))  # type: ignore[misc]
    kept = {file.name: [line["operation"] for line in lines(file)] for file in tmp_path.iterdir()}
    newest = audit_log.KEPT_FILES + 2
    older = {f"a.log.{number}": [f"call {newest - number}"] for number in range(1, audit_log.KEPT_FILES + 1)}
    assert kept == {"a.log": [f"call {newest}"], **older}


def test_an_audit_log_that_cannot_be_written_is_refused_and_links_are_not_followed(tmp_path: Path) -> None:
    os.symlink(tmp_path / "elsewhere", tmp_path / "a.log")
    for name in ("a.log", "nowhere/a.log"):
        with pytest.raises(OSError, match=r"audit\.file: .* cannot be written"):
            logged(config(tmp_path, audit={"file": name}), lambda log: None)
    assert not (tmp_path / "elsewhere").exists()
