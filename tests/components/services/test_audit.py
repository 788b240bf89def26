"""Tests for audit logging of client requests to the etcd, ZooKeeper and objects services."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import pytest

from quorate.client.zookeeper.client import ZooKeeperClient, ZooKeeperTransaction
from quorate.client.zookeeper.errors import NoNode, ZooKeeperError
from quorate.common.security.principal import ANONYMOUS, AuthMethod, Principal
from quorate.net.http1.client import HttpClient
from quorate.net.http1.messages import Request, text_response
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.zookeeper.jute import pack_buffer
from quorate.net.wire.zookeeper.protocol import (
    MULTI_END,
    MULTI_HEADER,
    AclEntry,
    AuthPacket,
    Create,
    Delete,
    Op,
    PathAndWatch,
    pack_multi,
)
from quorate.objects.protocol.messages import Problem
from quorate.services.api import FrontendConfig
from quorate.services.etcd.common.config import EtcdConfig
from quorate.services.etcd.rpc.auth_interceptor import OPERATOR_REQUIRED_MESSAGE
from quorate.services.objects.config import ObjectsConfig
from quorate.services.objects.http.audit import with_audit_log
from quorate.services.objects.http.listener import HttpListener
from tests.support.etcd.frontend_cluster import running_frontends
from tests.support.zookeeper.frontend_cluster import FakeEnsemble, on_simulated_loop
from tests.support.zookeeper.raw_client import RawClient

AuditRecord = tuple[str, object, str]
"""An audit record as (operation, details, outcome)."""


class RecordingAuditSink:
    """An `AuditSink` that keeps its records in a list."""

    def __init__(self, reads: bool, writes: bool) -> None:
        self.logs_reads = reads
        self.logs_writes = writes
        self.records: list[AuditRecord] = []
        self.principals: set[Principal] = set()

    def record(
        self, listener: str, principal: Principal, remote_address: str, operation: str, details: object, outcome: str
    ) -> None:
        assert remote_address.startswith("127.0.0.1:")
        self.principals.add(principal)
        self.records.append((operation, details, outcome))

    def record_denial(
        self,
        listener: str,
        principal: Principal,
        remote_address: str,
        operation: str,
        reason: str,
        details: object = None,
    ) -> None:
        self.principals.add(principal)
        self.records.append((operation, details or principal.name, reason))


AUDIT_MODES = [(True, True), (True, False), (False, True)]


def assert_recorded(sink: RecordingAuditSink, reads: Sequence[AuditRecord], all_records: Sequence[AuditRecord]) -> None:
    assert sink.records == [
        record for record in all_records if (sink.logs_reads if record in reads else sink.logs_writes)
    ]


@pytest.mark.parametrize(("reads", "writes"), AUDIT_MODES)
def test_etcd_reads_and_writes_are_logged_as_configured(reads: bool, writes: bool) -> None:
    sink = RecordingAuditSink(reads, writes)
    get = ("KV/Range", {"key": "a", "range_end": "b"}, "ok")
    watch = ("Watch/Watch", {"key": "w"}, "ok")
    transaction = [{"call": "compare", "key": "a"}, {"call": "put", "key": "a"}, {"call": "delete_range", "key": "b"}]
    expected = [
        ("KV/Put", {"key": "a"}, "ok"),
        get,
        ("KV/Put", {"key": "\\xff"}, "etcdserver: requested lease not found"),
        ("KV/Txn", transaction, "ok"),
        watch,
        ("KV/DeleteRange", {"key": "a"}, "ok"),
    ]
    with running_frontends(audit=sink) as frontends:

        def send(method: str, request: pb.PutRequest | pb.RangeRequest | pb.TxnRequest | pb.DeleteRangeRequest) -> None:
            frontends.start_call(f"/etcdserverpb.KV/{method}", request, pb.PutResponse).exception()

        send("Put", pb.PutRequest(key=b"a", value=b"secret"))
        send("Range", pb.RangeRequest(key=b"a", range_end=b"b"))
        send("Put", pb.PutRequest(key=b"\xff", value=b"secret", lease=7))
        put = pb.RequestOp(request_put=pb.PutRequest(key=b"a", value=b"secret"))
        delete = pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=b"b"))
        send("Txn", pb.TxnRequest(compare=[pb.Compare(key=b"a")], success=[put], failure=[delete]))
        request = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"w")).SerializeToString()
        watch_rpc: Any = frontends.channel().stream_stream("/etcdserverpb.Watch/Watch")
        stream = watch_rpc(iter([request]))
        next(iter(stream))
        send("DeleteRange", pb.DeleteRangeRequest(key=b"a"))
    assert_recorded(sink, [get, watch], expected)


def test_etcd_authentication_failures_are_always_logged() -> None:
    sink = RecordingAuditSink(reads=False, writes=False)
    with running_frontends(1, EtcdConfig(bcrypt_cost=4), audit=sink) as frontends:

        def send(method: str, request: Any) -> None:
            frontends.start_call(f"/etcdserverpb.Auth/{method}", request, pb.AuthenticateResponse).exception()

        send("UserAdd", pb.AuthUserAddRequest(name="root", password="right"))
        send("UserGrantRole", pb.AuthUserGrantRoleRequest(user="root", role="root"))
        send("AuthEnable", pb.AuthEnableRequest())
        send("Authenticate", pb.AuthenticateRequest(name="root", password="wrong"))
        send("Authenticate", pb.AuthenticateRequest(name="root", password="right"))
        send("UserDelete", pb.AuthUserDeleteRequest(name="root"))
    assert sink.records[3:] == [
        ("Auth/Authenticate", "root", EtcdError.AUTH_FAILED.message),
        ("Auth/UserDelete", {"user": "root"}, EtcdError.NO_USER.message),
    ]


def test_snapshots_alarms_users_and_roles_are_always_logged() -> None:
    sink = RecordingAuditSink(reads=False, writes=False)
    grant = pb.AuthRoleGrantPermissionRequest(name="r")
    grant.perm.key, grant.perm.permType = b"k", grant.perm.WRITE
    raise_alarm = pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, memberID=255, alarm=pb.NOSPACE)
    requests: list[tuple[str, Any, object]] = [
        ("Auth/UserAdd", pb.AuthUserAddRequest(name="u", password="secret"), {"user": "u"}),
        ("Auth/UserChangePassword", pb.AuthUserChangePasswordRequest(name="u", password="secret"), {"user": "u"}),
        ("Auth/RoleAdd", pb.AuthRoleAddRequest(name="r"), {"role": "r"}),
        ("Auth/RoleGrantPermission", grant, {"role": "r", "permission": "WRITE", "key": "k"}),
        ("Auth/UserGrantRole", pb.AuthUserGrantRoleRequest(user="u", role="r"), {"user": "u", "role": "r"}),
        ("Auth/UserRevokeRole", pb.AuthUserRevokeRoleRequest(name="u", role="r"), {"user": "u", "role": "r"}),
        (
            "Auth/RoleRevokePermission",
            pb.AuthRoleRevokePermissionRequest(role="r", key=b"k"),
            {"role": "r", "key": "k"},
        ),
        ("Auth/RoleDelete", pb.AuthRoleDeleteRequest(role="r"), {"role": "r"}),
        ("Auth/UserDelete", pb.AuthUserDeleteRequest(name="u"), {"user": "u"}),
        ("Auth/AuthDisable", pb.AuthDisableRequest(), None),
        ("Maintenance/Defragment", pb.DefragmentRequest(), None),
        ("Maintenance/Alarm", raise_alarm, {"action": "ACTIVATE", "alarm": "NOSPACE", "id": "ff"}),
    ]
    with running_frontends(1, EtcdConfig(bcrypt_cost=4), audit=sink) as frontends:
        for name, request, _ in requests:
            frontends.call(f"/etcdserverpb.{name}", request, pb.AuthEnableResponse)
        frontends.call("/etcdserverpb.Maintenance/Alarm", pb.AlarmRequest(), pb.AlarmResponse)
        snapshot: Any = frontends.channel().unary_stream("/etcdserverpb.Maintenance/Snapshot")
        assert list(snapshot(b""))
    assert sink.records == [
        *((name, details, "ok") for name, _, details in requests),
        ("Maintenance/Snapshot", None, "ok"),
    ]


def test_unauthorized_objects_request_is_always_logged() -> None:
    sink = RecordingAuditSink(reads=False, writes=False)
    no_frontend: Any = SimpleNamespace(locator=None, task_manager=None, watches=None, settings=ObjectsConfig())

    async def scenario() -> None:
        listener = HttpListener(no_frontend, FrontendConfig("127.0.0.1", 0, audit=sink), lambda token: None)
        await listener.start()
        await listener.open()
        client = HttpClient("127.0.0.1", listener.port)
        assert (await client.request("GET", "/jar/a", {"authorization": "Bearer guess"})).status == 401
        await client.close()
        await listener.stop()

    asyncio.run(scenario())
    assert sink.records == [("GET /jar/a", "", "unauthorized")]


@pytest.mark.parametrize(("reads", "writes"), AUDIT_MODES)
def test_objects_reads_and_writes_are_logged_as_configured(reads: bool, writes: bool) -> None:
    sink = RecordingAuditSink(reads, writes)
    get = ("GET /jar/a", None, "unavailable")
    expected = [("POST /jar/a/put", None, "unavailable"), get, ("POST /pour", None, "unavailable")]

    async def find_catalogue(name: str) -> Problem:
        return Problem("unavailable", "Unavailable", "the code is not loaded")

    async def scenario() -> None:
        loading: Any = SimpleNamespace(
            catalogue=None, locator=None, task_manager=None, watches=None, settings=ObjectsConfig()
        )
        loading.find_catalogue = find_catalogue
        listener = HttpListener(loading, FrontendConfig("127.0.0.1", 0, audit=sink), {"sesame": "ann"}.get)
        await listener.start()
        await listener.open()
        client = HttpClient("127.0.0.1", listener.port)
        headers = {"authorization": "Bearer sesame", "content-type": "application/json"}
        for call in ("GET /openapi.json", *(call for call, _, _ in expected)):
            method, path = call.split()
            await client.request(method, path, headers, b'{"secret": 1}' if method == "POST" else b"")
        for call, _, _ in expected:
            await client.request("POST", "/-/batch", headers, json.dumps([[*call.split(), "", "{}"]]).encode())
        await client.close()
        await listener.stop()

    asyncio.run(scenario())
    assert_recorded(sink, [get] * 2, expected * 2)
    assert sink.principals == {Principal("ann", AuthMethod.TOKEN)}


def test_abandoned_request_is_logged_with_unknown_outcome() -> None:
    sink = RecordingAuditSink(reads=False, writes=True)

    async def send() -> None:
        responses = iter([asyncio.sleep(0, text_response("1")), asyncio.sleep(60, text_response("2"))])
        handler = with_audit_log(lambda request: next(responses), sink, lambda request: request.principal)
        put = Request("POST", "/jar/a/put", client_host="127.0.0.1", client_port=1)
        for timeout_s in (None, 0.01):
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await cast(Awaitable[Any], handler(put))

    asyncio.run(send())
    assert [outcome for _, _, outcome in sink.records] == ["ok", "unknown: the client did not wait for the response"]


def test_membership_and_leadership_changes_are_always_logged() -> None:
    sink = RecordingAuditSink(reads=False, writes=False)
    with running_frontends(3, audit=sink) as frontends:

        def send(path: str, request: Any) -> None:
            frontends.start_call(f"/etcdserverpb.{path}", request, pb.MemberListResponse).exception()

        send("Cluster/MemberAdd", pb.MemberAddRequest(peerURLs=["http://10.0.0.4:3181"]))
        send("Cluster/MemberRemove", pb.MemberRemoveRequest(ID=255))
        frontends.cluster.only_operators = True
        send("Maintenance/MoveLeader", pb.MoveLeaderRequest(targetID=255))
        send("KV/Put", pb.PutRequest(key=b"a"))
    assert sink.records == [
        ("Cluster/MemberAdd", {"urls": ["http://10.0.0.4:3181"]}, "ok"),
        ("Cluster/MemberRemove", {"id": "ff"}, "etcdserver: member not found"),
        ("Maintenance/MoveLeader", "", OPERATOR_REQUIRED_MESSAGE),
    ]


@pytest.mark.parametrize(("reads", "writes"), AUDIT_MODES)
def test_zookeeper_reads_and_writes_are_logged_as_configured(reads: bool, writes: bool) -> None:
    sink = RecordingAuditSink(reads, writes)
    get, children = ("getData", "/a", "ok"), ("getChildren2", "/none", "no node")
    expected = [
        ("create", "/a", "ok"),
        get,
        children,
        ("multi", ["setData /a", "delete /b", "check /a"], "no node"),
        ("multi", ["create /b", "setData /a"], "ok"),
        ("setData", "/a", "unknown: the connection ended"),
    ]

    async def scenario() -> None:
        async with FakeEnsemble(audit=sink) as cluster, ZooKeeperClient(cluster.endpoints, Random(1)) as client:
            await client.create("/a", b"secret")
            assert (await client.get("/a"))[0] == b"secret"
            with pytest.raises(NoNode):
                await client.get_children2("/none")
            with pytest.raises(ZooKeeperError):
                await client.multi(ZooKeeperTransaction().set("/a", b"secret").delete("/b").check("/a", 0))
            await client.multi(ZooKeeperTransaction().create("/b", b"secret" * 100_000).set("/a", b""))
            cluster.hold()
            with pytest.raises(ZooKeeperError):
                write = client.set("/a", b"secret")
                cluster.loop.call_later(1, cluster.abort_connections)
                await write
            cluster.release()

    on_simulated_loop(scenario)
    assert_recorded(sink, [get, children], expected)


def test_zookeeper_writes_are_logged_once_when_rejected_or_followed_by_an_invalid_frame() -> None:
    sink = RecordingAuditSink(reads=False, writes=True)

    async def scenario() -> None:
        async with FakeEnsemble(audit=sink, quota_bytes=10_000) as cluster:
            moved = await RawClient.open(cluster.endpoints[0])
            raw = await RawClient.open(cluster.endpoints[0], session=moved.session, password=moved.password)
            moved.send_create(1, b"/moved")
            await moved.reply()
            raw.send_create(1, b"/large", bytes(10_000))
            await raw.reply()
            cluster.hold()
            raw.send(2, Op.DELETE, Delete(b"/large").encode())
            raw.send_create(3, b"/held")  # Its reply waits for that of the delete.
            await asyncio.sleep(0.1)
            raw.cork()
            raw.send(4, Op.DELETE, Delete(b"/hidden").encode())
            raw.send_frame(b"")
            raw.uncork()
            assert await raw.is_closed()
            cluster.release()
            await asyncio.sleep(0.1)

    on_simulated_loop(scenario)
    assert sink.records == [
        ("create", "/moved", "session moved"),
        ("create", "/large", "ok"),
        ("create", "/held", "quota exceeded"),
        ("delete", "/large", "unknown: the connection ended"),
        ("delete", "/hidden", "unknown: the connection ended"),
    ]


@pytest.mark.parametrize(
    ("credentials", "user"), [(b"ann:secret", Principal("ann", AuthMethod.DIGEST)), (b"secret", ANONYMOUS)]
)
def test_zookeeper_log_names_the_claimed_user_and_always_has_denials(credentials: bytes, user: Principal) -> None:
    sink = RecordingAuditSink(reads=True, writes=False)

    async def scenario() -> None:
        async with FakeEnsemble(audit=sink) as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            await raw.call(-4, Op.AUTH, AuthPacket(b"digest", credentials).encode())
            await raw.call(1, Op.CREATE, Create(b"/a", b"", (AclEntry(31, b"ip", b"10.0.0.1"),)).encode())
            await raw.call(2, Op.GET_ACL, pack_buffer(b"/a"))
            await raw.call(3, Op.MULTI, pack_multi((Create(b"/b", b""), Create(b"/a/c", b""))))
            await raw.call(4, Op.MULTI, pack_multi((Create(b"/a", b""),)))

    on_simulated_loop(scenario)
    assert sink.records == [("getACL", "/a", "no auth"), ("multi", ["create /b", "create /a/c"], "no auth")]
    assert sink.principals == {user}


def test_zookeeper_log_has_the_denied_operations_of_a_multi_read() -> None:
    sink = RecordingAuditSink(reads=False, writes=False)

    async def scenario() -> None:
        async with FakeEnsemble(audit=sink) as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            await raw.call(1, Op.CREATE, Create(b"/a", b"", (AclEntry(31, b"ip", b"10.0.0.1"),)).encode())
            header = MULTI_HEADER.pack(Op.GET_DATA, False, -1)
            for paths in ([b"/", b"/missing"], [b"/"] * 30 + [b"/a"], [b"/a"] * 30):
                reads = [header + PathAndWatch(path, False).encode() for path in paths]
                await raw.call(2, Op.MULTI_READ, b"".join([*reads, MULTI_END]))

    on_simulated_loop(scenario)
    assert sink.records == [
        ("multiRead", ["getData /a"], "no auth"),
        ("multiRead", [*["getData /a"] * 20, "..."], "no auth"),
    ]
