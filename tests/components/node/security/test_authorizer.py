"""Tests for authentication, authorization and audit logging on the admin listener."""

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

from quorate.common.security.ca import CertificateAuthority
from quorate.common.security.certificate_identity import CertificateIdentity, IdentityKind
from quorate.common.security.principal import ANONYMOUS, AuthMethod, Principal
from quorate.net.http1.messages import (
    BadRequestError,
    HandlerResult,
    Request,
    Response,
    StreamingResponse,
    json_response,
)
from quorate.node.admin.server import AdminRouter, Body, read_only_routes
from quorate.node.config.config import NodeConfig, make_config
from quorate.node.security import audit_log
from quorate.node.security.audit_log import AuditLog
from quorate.node.security.authorizer import Authorizer
from tests.support.node.status_documents import status

CHANGE = {"change": "add", "node": 3}
HEADERS = {"host": "db1:4181", "content-type": "application/json"}


def config(directory: Path, **settings: Any) -> NodeConfig:
    common = {"cluster": "paris", "node": 0, "data": "data", "members": {"0": "db1:3181"}}
    return make_config({**common, **settings}, directory=directory)


@pytest.fixture
def token_config(tmp_path: Path) -> NodeConfig:
    """Return a config in which Ann is an operator, Bob is an observer, and one operator token has no name."""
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


async def change_members(body: Body) -> Response:
    if body != CHANGE:
        raise BadRequestError("not this one")
    return json_response({"done": False, "danger": "the quorum would be lost"})


async def no_chunks() -> Any:
    return
    yield b""


def make_router(authorizer: Authorizer, log: AuditLog | None = None) -> AdminRouter:
    routes: dict[tuple[str, str], Callable[[Body], HandlerResult]] = {
        ("POST", "/members"): change_members,
        ("POST", "/snapshot"): lambda _: json_response({"started": [1]}),
        ("GET", "/backup"): lambda _: StreamingResponse("application/octet-stream", no_chunks()),
    }
    return AdminRouter({**read_only_routes(status, lambda: b""), **routes}, authorizer, log)


def send_request(
    authorizer: Authorizer, path: str, method: str = "GET", principal: Principal = ANONYMOUS, **headers: str
) -> tuple[int, Mapping[str, Any]]:
    """Return the response's status and JSON body.

    Asynchronous and streaming responses count as 200 with an empty body.
    """
    all_headers = {**HEADERS, **{name.replace("_", "-"): value for name, value in headers.items()}}
    response = make_router(authorizer).handle(
        Request(method, path, headers=all_headers, body=b"{}", principal=principal)
    )
    if not isinstance(response, Response):
        if inspect.iscoroutine(response):
            response.close()
        return HTTPStatus.OK, {}
    return response.status, json.loads(response.body) if response.content_type == "application/json" else {}


def access_level(authorizer: Authorizer, principal: Principal = ANONYMOUS, token: str = "") -> str:
    """Return the access that the credentials grant: "none", "read" or "write"."""
    headers = {"authorization": f"Bearer {token}"} if token else {}
    read_status, _ = send_request(authorizer, "/status", principal=principal, **headers)
    write_statuses = {
        send_request(authorizer, path, method, principal, **headers)[0]
        for method, path in (("GET", "/backup"), ("POST", "/snapshot"))
    }
    match read_status, *write_statuses:
        case 401, 401:
            return "none"
        case 200, 403:
            return "read"
        case 200, 200:
            return "write"
    raise AssertionError((read_status, write_statuses))


# --- authentication --------------------------------------------------------------------------------------


def test_token_determines_the_access_level(token_config: NodeConfig) -> None:
    authorizer = Authorizer(token_config)
    levels = {
        token: access_level(authorizer, token=token)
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
    assert levels == {
        **dict.fromkeys(("token-of-ann-001", "token-of-ann-002", "token-of-robot-1"), "write"),
        "token-of-bob-001": "read",
        **dict.fromkeys(("ann", "bob", "token-of-ann-00", "é", ""), "none"),
    }


@pytest.mark.parametrize(
    ("cluster", "kind", "expected"),
    [
        ("paris", "operator", "write"),
        ("paris", "observer", "read"),
        ("paris", "node", "read"),
        ("paris", "client", "none"),
        ("rome", "operator", "none"),
    ],
)
def test_certificate_determines_the_access_level(
    tmp_path: Path, cluster: str, kind: IdentityKind, expected: str
) -> None:
    authority = CertificateAuthority.create(tmp_path, "paris", 1)
    authority.issue("node", "0", ["db1.example"], 1)
    authorizer = Authorizer(config(tmp_path, tls={"cert": "node-0.pem", "key": "node-0.key", "ca": "ca.pem"}))
    assert (
        access_level(authorizer, Principal("x", AuthMethod.CERTIFICATE, CertificateIdentity(cluster, kind, "x")))
        == expected
    )
    assert access_level(authorizer) == access_level(authorizer, Principal("x", AuthMethod.CERTIFICATE)) == "none"


def test_unauthenticated_client_gets_only_authentication_instructions(token_config: NodeConfig) -> None:
    authorizer = Authorizer(token_config)
    responses = [
        send_request(authorizer, path) for path in ("/status", "/members", "/health", "/metrics", "/backup", "/nowhere")
    ]
    assert responses == [(401, {"problem": responses[0][1]["problem"]})] * 6
    assert "Authorization: Bearer TOKEN" in responses[0][1]["problem"]


def test_probes_need_no_authentication(token_config: NodeConfig) -> None:
    authorizer = Authorizer(token_config)
    assert send_request(authorizer, "/livez") == send_request(authorizer, "/readyz", "HEAD") == (200, {})
    assert send_request(authorizer, "/readyz", authorization="bearer token-of-bob-001") == (
        200,
        {"ready": True, "reasons": []},
    )


def test_everything_is_allowed_if_authentication_is_not_configured(tmp_path: Path) -> None:
    assert access_level(Authorizer(config(tmp_path))) == "write"


def test_service_client_is_an_operator_only_if_signed_by_the_cluster_ca(tmp_path: Path) -> None:
    """A different CA could issue an operator certificate to any client."""
    authority = CertificateAuthority.create(tmp_path, "paris", 1)
    authority.issue("node", "0", ["db1.example"], 1)
    tls = {"cert": "node-0.pem", "key": "node-0.key", "ca": "ca.pem", "client_ca": "ca.pem"}
    authorizer = Authorizer(
        config(tmp_path, services=["zookeeper", "etcd"], tls={**tls, "zookeeper": {"client_ca": "other.pem"}})
    )
    ann, shop = (
        Principal("x", AuthMethod.CERTIFICATE, CertificateIdentity("paris", kind, "x"))
        for kind in ("operator", "client")
    )
    cases = [(ann, "etcd"), (ann, "zookeeper"), (shop, "etcd"), (ANONYMOUS, "etcd")]
    assert [authorizer.is_operator(*case) for case in cases] == [True, False, False, False]
    assert Authorizer(config(tmp_path)).is_operator(ANONYMOUS, "etcd"), "authentication is not configured"
    (tmp_path / "o").touch(0o600)
    assert not Authorizer(config(tmp_path, admin={"operator_token_file": "o"})).is_operator(ANONYMOUS, "etcd"), (
        "a token is required"
    )


# --- token files -----------------------------------------------------------------------------------------


def test_no_part_of_a_token_file_is_ignored(token_config: NodeConfig) -> None:
    file = token_config.admin.operator_token_file
    assert file is not None
    file.write_text("ann token-of-ann-001#rest #comment")
    authorizer = Authorizer(token_config)
    assert access_level(authorizer, token="token-of-ann-001#rest") == "write"
    assert access_level(authorizer, token="token-of-ann-001") == "none"
    file.write_text("ann token-of-ann-001\nbob token-of-ann-001")
    with pytest.raises(OSError, match="line 2: an earlier line has this token with another name"):
        Authorizer(token_config)


def test_token_files_are_reloaded(token_config: NodeConfig, caplog: pytest.LogCaptureFixture) -> None:
    authorizer, file = Authorizer(token_config), token_config.admin.operator_token_file
    assert file is not None
    file.write_text("new-token-of-ann")
    authorizer.refresh()
    assert (access_level(authorizer, token="new-token-of-ann"), access_level(authorizer, token="token-of-ann-001")) == (
        "write",
        "none",
    )
    file.chmod(0o604)
    authorizer.refresh()
    authorizer.refresh()
    assert (
        access_level(authorizer, token="new-token-of-ann") == "none"
        and access_level(authorizer, token="token-of-bob-001") == "read"
    )
    assert [record.message for record in caplog.records] == [
        f"rejecting all entries of this file: admin.operator_token_file: {file} is accessible to every user of this "
        f"machine: run chmod 600 {file}"
    ]


@pytest.mark.parametrize(
    ("content", "mode", "problem"),
    [
        ("a", 0o644, "admin.operator_token_file: .* is accessible to every user of this machine"),
        ("token-of-ann-001\nb c token-of-ann-002", 0o600, "line 2: expected TOKEN or NAME TOKEN"),
        ("ann \n", 0o600, "line 1: .* at least 16 random characters"),
        (None, 0, "cannot be read: No such file"),
    ],
)
def test_unusable_token_file_is_rejected(tmp_path: Path, content: str | None, mode: int, problem: str) -> None:
    if content is not None:
        (tmp_path / "o").write_text(content)
        (tmp_path / "o").chmod(mode)
    with pytest.raises(OSError, match=problem):
        Authorizer(config(tmp_path, admin={"operator_token_file": "o"}))


# --- host and origin checks ------------------------------------------------------------------------------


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
def test_cross_site_and_dns_rebinding_requests_are_rejected(tmp_path: Path, headers: dict[str, Any], code: int) -> None:
    authorizer = Authorizer(config(tmp_path, admin={"allowed_hosts": ["Quorate.example"]}))
    assert send_request(authorizer, "/snapshot", "POST", **headers)[0] == code
    assert send_request(authorizer, "/status", **headers)[0] == 200, (
        "read-only requests are not subject to these checks"
    )
    assert send_request(authorizer, "/backup", **headers)[0] == (200 if code == 415 else code)


def test_host_names_in_the_node_certificate_are_allowed(tmp_path: Path) -> None:
    CertificateAuthority.create(tmp_path, "paris", 1).issue("node", "0", ["a.example"], 1)
    authorizer = Authorizer(config(tmp_path, tls={"cert": "node-0.pem", "key": "node-0.key"}))
    assert send_request(authorizer, "/snapshot", "POST", host="a.example:4181")[0] == 200
    CertificateAuthority.open(tmp_path).issue("node", "0", ["B.example"], 1)
    authorizer.refresh()
    assert send_request(authorizer, "/snapshot", "POST", host="b.example:4181")[0] == 200
    assert send_request(authorizer, "/snapshot", "POST", host="a.example:4181")[0] == 421


# --- the audit log -----------------------------------------------------------------------------


def read_records(file: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in file.read_text().splitlines()]


def run_with_audit_log(settings: NodeConfig, work: Callable[[AuditLog], Any]) -> None:
    async def run() -> None:
        log = AuditLog(settings, lambda: 1_800_000_000_000)
        if inspect.isawaitable(result := work(log)):
            await result
        await log.close()

    asyncio.run(run())


def test_audit_log_records_denials_and_changes(token_config: NodeConfig) -> None:
    def request(method: str, path: str, token: str, body: bytes = b"{}") -> Request:
        headers = {**HEADERS, "authorization": f"Bearer {token}"}
        return Request(method, path, headers=headers, body=body, client_host="10.0.0.9")

    async def work(log: AuditLog) -> None:
        router = make_router(Authorizer(token_config), log)
        for path in ("/status", "/livez"):
            router.handle(request("GET", path, "guess"))
        router.handle(request("POST", "/members", "token-of-bob-001"))
        for body in (json.dumps(CHANGE).encode(), b"{}"):
            response = router.handle(request("POST", "/members", "token-of-ann-001", body))
            assert inspect.isawaitable(response)
            await asyncio.gather(response, return_exceptions=True)
        waiting = asyncio.ensure_future(router.handle(request("GET", "/backup", "token-of-robot-1")))  # type: ignore[arg-type]
        await waiting
        router.handle(request("GET", "/status", "token-of-ann-001"))

    token_config.data.mkdir()
    run_with_audit_log(token_config, work)
    file = token_config.data / "audit.log"
    assert file.stat().st_mode & 0o777 == 0o600
    assert "guess" not in file.read_text() and "token-of-ann-001" not in file.read_text()
    assert read_records(file)[0] == {
        "time": "2027-01-15T08:00:00.000Z",
        "listener": "admin",
        "user": "",
        "auth_method": "none",
        "remote_address": "10.0.0.9",
        "operation": "GET /status",
        "outcome": "unauthorized",
    }
    assert [
        (line["user"], line["operation"], line.get("details"), line["outcome"]) for line in read_records(file)[1:]
    ] == [
        ("bob", "POST /members", None, "forbidden"),
        ("ann", "POST /members", CHANGE, "the quorum would be lost"),
        ("ann", "POST /members", {}, "not this one"),
        ("operator", "GET /backup", None, "ok"),
    ]


@pytest.mark.parametrize("host_count", [1, 1_000, 20_000])
def test_flood_of_denials_is_bounded_and_counted_and_hides_no_other_record(tmp_path: Path, host_count: int) -> None:
    def flood(log: AuditLog) -> None:
        for number in range(20_000):
            log.record_denial("etcd", ANONYMOUS, f"host-{number % host_count}:1", "x" * 999, "no", ["k" * 999] * 99)
        log.record_denial("etcd", Principal("bob", AuthMethod.TOKEN), "host-0:1", "user", "no")
        log.record_denial("etcd", ANONYMOUS, "other:1", "anonymous", "no")
        log.record("admin", ANONYMOUS, "host-0", "change", CHANGE, "ok")

    run_with_audit_log(config(tmp_path, audit={"file": "a.log"}), flood)
    written = read_records(tmp_path / "a.log")
    assert (tmp_path / "a.log").stat().st_size < 1.1 * audit_log.MAX_DENIAL_BYTES
    assert {"user", "anonymous", "change"} <= {record["operation"] for record in written}
    assert sum(1 + record.get("dropped", 0) for record in written) == 20_003


def test_failed_requests_never_rotate_other_records_away(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit_log, "MAX_FILE_BYTES", 2_000)
    rounds = 2 * audit_log.MAX_ROTATED_FILES

    def flood(log: AuditLog) -> None:
        log.record("admin", ANONYMOUS, "10.0.0.1", "GET /backup", None, "ok")
        for _ in range(20):
            log.record("etcd", ANONYMOUS, "10.0.0.9:1", "KV/Put", '"outcome":"ok"', "failed")

    for _ in range(rounds):
        run_with_audit_log(config(tmp_path, audit={"file": "a.log"}), flood)
    assert sorted(file.name for file in tmp_path.glob("a.log*")) == ["a.log", "a.log.1", "a.log.failures"]
    assert [record["outcome"] for record in read_records(tmp_path / "a.log.1")] == ["ok"] * (rounds - 1)


def test_audit_log_is_rotated_and_old_files_are_deleted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit_log, "MAX_FILE_BYTES", 1_000)
    settings = config(tmp_path, audit={"file": "a.log"})
    for number in range(audit_log.MAX_ROTATED_FILES + 3):
        run_with_audit_log(
            settings,
            lambda log, n=number: log.record("admin", ANONYMOUS, "", f"call {n}", "x" * 1_000, "ok"),  # type: ignore[misc]
        )
    operations_by_file = {file.name: [line["operation"] for line in read_records(file)] for file in tmp_path.iterdir()}
    newest = audit_log.MAX_ROTATED_FILES + 2
    older = {f"a.log.{number}": [f"call {newest - number}"] for number in range(1, audit_log.MAX_ROTATED_FILES + 1)}
    assert operations_by_file == {"a.log": [f"call {newest}"], **older}


def test_unwritable_or_symlinked_audit_log_is_rejected(tmp_path: Path) -> None:
    os.symlink(tmp_path / "elsewhere", tmp_path / "a.log")
    for name in ("a.log", "nowhere/a.log"):
        with pytest.raises(OSError, match=r"audit\.file: .* cannot be written"):
            run_with_audit_log(config(tmp_path, audit={"file": name}), lambda log: None)
    assert not (tmp_path / "elsewhere").exists()
