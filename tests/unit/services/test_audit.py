"""What clients of both services read and write is taken down, if somebody wants to know."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import pytest

from quorate.client.zookeeper.client import ZooKeeperClient, ZooKeeperTransaction
from quorate.client.zookeeper.errors import NoNode, ZooKeeperError
from quorate.net.http1.client import HttpClient
from quorate.net.http1.messages import Request, text_answer
from quorate.security.principal import Principal, Proof
from quorate.services.api import DoorConfig
from quorate.services.etcd.common.config import EtcdOptions
from quorate.services.etcd.rpc.auth_interceptor import ONLY_OPERATORS
from quorate.services.objects.audit import audited
from quorate.services.objects.http import HttpFront
from quorate.services.zookeeper.audit import Tap
from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd.errors import EtcdError
from tests.support.etcd.frontend_cluster import serving
from tests.support.gc_checks import alive, without_collector
from tests.support.net.raw_grpc_clients import until
from tests.support.zookeeper.frontend_cluster import Cluster, on_simulated_loop

Note = tuple[str, object, str]
"""(call, what it is about, outcome)"""


class Notes:
    """`quorate.services.api.Audit`."""

    def __init__(self, reads: bool, writes: bool) -> None:
        self.reads = reads
        self.writes = writes
        self.taken: list[Note] = []
        self.who: set[Principal] = set()

    def note(self, listener: str, who: Principal, origin: str, call: str, about: object, outcome: str) -> None:
        assert origin.startswith("127.0.0.1:")
        self.who.add(who)
        self.taken.append((call, about, outcome))

    def refuse(self, listener: str, who: Principal, origin: str, call: str, why: str, about: object = None) -> None:
        self.taken.append((call, about or who.name, why))


EVERYTHING = [(True, True), (True, False), (False, True)]


def wanted(notes: Notes, reads: Sequence[Note], all_: Sequence[Note]) -> None:
    assert notes.taken == [each for each in all_ if (notes.reads if each in reads else notes.writes)]


@pytest.mark.parametrize(("reads", "writes"), EVERYTHING)
def test_keys(reads: bool, writes: bool) -> None:
    notes = Notes(reads, writes)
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
    with serving(audit=notes) as doors:

        def ask(method: str, request: pb.PutRequest | pb.RangeRequest | pb.TxnRequest | pb.DeleteRangeRequest) -> None:
            doors.begin(f"/etcdserverpb.KV/{method}", request, pb.PutResponse).exception()

        ask("Put", pb.PutRequest(key=b"a", value=b"secret"))
        ask("Range", pb.RangeRequest(key=b"a", range_end=b"b"))
        ask("Put", pb.PutRequest(key=b"\xff", value=b"secret", lease=7))
        put = pb.RequestOp(request_put=pb.PutRequest(key=b"a", value=b"secret"))
        delete = pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=b"b"))
        ask("Txn", pb.TxnRequest(compare=[pb.Compare(key=b"a")], success=[put], failure=[delete]))
        request = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"w")).SerializeToString()
        watching: Any = doors.channel().stream_stream("/etcdserverpb.Watch/Watch")
        stream = watching(iter([request]))
        next(iter(stream))
        ask("DeleteRange", pb.DeleteRangeRequest(key=b"a"))
    wanted(notes, [get, watch], expected)


def test_whoever_is_not_let_in_is_always_noted() -> None:
    notes = Notes(reads=False, writes=False)
    with serving(1, EtcdOptions(bcrypt_cost=4), audit=notes) as doors:

        def ask(method: str, request: Any) -> None:
            doors.begin(f"/etcdserverpb.Auth/{method}", request, pb.AuthenticateResponse).exception()

        ask("UserAdd", pb.AuthUserAddRequest(name="root", password="right"))
        ask("UserGrantRole", pb.AuthUserGrantRoleRequest(user="root", role="root"))
        ask("AuthEnable", pb.AuthEnableRequest())
        ask("Authenticate", pb.AuthenticateRequest(name="root", password="wrong"))
        ask("Authenticate", pb.AuthenticateRequest(name="root", password="right"))
        ask("UserDelete", pb.AuthUserDeleteRequest(name="root"))
    assert notes.taken[3:] == [
        ("Auth/Authenticate", "root", EtcdError.AUTH_FAILED.message),
        ("Auth/UserDelete", {"user": "root"}, EtcdError.NO_USER.message),
    ]


def test_snapshots_alarms_users_and_roles_are_always_logged() -> None:
    notes = Notes(reads=False, writes=False)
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
    with serving(1, EtcdOptions(bcrypt_cost=4), audit=notes) as doors:
        for name, request, _ in requests:
            doors.ask(f"/etcdserverpb.{name}", request, pb.AuthEnableResponse)
        doors.ask("/etcdserverpb.Maintenance/Alarm", pb.AlarmRequest(), pb.AlarmResponse)
        snapshot: Any = doors.channel().unary_stream("/etcdserverpb.Maintenance/Snapshot")
        assert list(snapshot(b""))
    assert notes.taken == [*((name, about, "ok") for name, _, about in requests), ("Maintenance/Snapshot", None, "ok")]


def test_a_caller_of_objects_who_is_not_let_in_is_noted() -> None:
    notes = Notes(reads=False, writes=False)
    nothing: Any = None  # which a stranger does not come to

    async def visit() -> None:
        front = HttpFront(nothing, DoorConfig("127.0.0.1", 0, audit=notes), lambda token: None)
        await front.start()
        await front.open()
        client = HttpClient("127.0.0.1", front.port)
        assert (await client.request("GET", "/jar/a", {"authorization": "Bearer guess"})).status == 401
        await client.close()
        await front.stop()

    asyncio.run(visit())
    assert notes.taken == [("GET /jar/a", "", "unauthorized")]


@pytest.mark.parametrize(("reads", "writes"), EVERYTHING)
def test_objects(reads: bool, writes: bool) -> None:
    notes = Notes(reads, writes)
    get = ("GET /jar/a", None, "unavailable")
    expected = [("POST /jar/a/put", None, "unavailable"), get, ("POST /pour", None, "unavailable")]

    async def visit() -> None:
        loading: Any = SimpleNamespace(catalogue=None)
        front = HttpFront(loading, DoorConfig("127.0.0.1", 0, audit=notes), {"sesame": "ann"}.get)
        await front.start()
        await front.open()
        client = HttpClient("127.0.0.1", front.port)
        headers = {"authorization": "Bearer sesame", "content-type": "application/json"}
        for call in ("GET /openapi.json", *(call for call, _, _ in expected)):
            method, path = call.split()
            await client.request(method, path, headers, b'{"secret": 1}' if method == "POST" else b"")
        await client.close()
        await front.stop()

    asyncio.run(visit())
    wanted(notes, [get], expected)
    assert notes.who == {Principal("ann", Proof.TOKEN)}


def test_an_answer_to_which_nobody_waits_is_noted_as_unknown() -> None:
    notes = Notes(reads=False, writes=True)

    async def ask() -> None:
        answers = iter([asyncio.sleep(0, text_answer("1")), asyncio.sleep(60, text_answer("2"))])
        answer = audited(lambda request: next(answers), notes, lambda request: request.principal)
        put = Request("POST", "/jar/a/put", host="127.0.0.1", port=1)
        for limit_s in (None, 0.01):
            with suppress(TimeoutError):
                async with asyncio.timeout(limit_s):
                    await cast(Awaitable[Any], answer(put))

    asyncio.run(ask())
    assert [outcome for _, _, outcome in notes.taken] == ["ok", "unknown: whoever asked did not wait for it"]


def test_changes_of_members_and_leaders_are_always_noted() -> None:
    notes = Notes(reads=False, writes=False)
    with serving(3, audit=notes) as doors:

        def ask(path: str, request: Any) -> None:
            doors.begin(f"/etcdserverpb.{path}", request, pb.MemberListResponse).exception()

        ask("Cluster/MemberAdd", pb.MemberAddRequest(peerURLs=["http://10.0.0.4:3181"]))
        ask("Cluster/MemberRemove", pb.MemberRemoveRequest(ID=255))
        doors.cluster.only_operators = True
        ask("Maintenance/MoveLeader", pb.MoveLeaderRequest(targetID=255))
        ask("KV/Put", pb.PutRequest(key=b"a"))
    assert notes.taken == [
        ("Cluster/MemberAdd", {"urls": ["http://10.0.0.4:3181"]}, "ok"),
        ("Cluster/MemberRemove", {"id": "ff"}, "etcdserver: member not found"),
        ("Maintenance/MoveLeader", "", ONLY_OPERATORS),
    ]


@pytest.mark.parametrize(("reads", "writes"), EVERYTHING)
def test_znodes(reads: bool, writes: bool) -> None:
    notes = Notes(reads, writes)
    get, children = ("getData", "/a", "ok"), ("getChildren2", "/none", "no node")
    expected = [
        ("create", "/a", "ok"),
        get,
        children,
        ("multi", ["setData /a", "delete /b", "check /a"], "no node"),
        ("multi", ["create /b", "setData /a"], "ok"),
        ("setData", "/a", "unknown: the connection ended"),
    ]

    async def work() -> None:
        async with Cluster(audit=notes) as cluster, ZooKeeperClient(cluster.endpoints, Random(1)) as client:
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
                cluster.loop.call_later(1, cluster.cut_connections)
                await write
            cluster.release()

    on_simulated_loop(work)
    wanted(notes, [get, children], expected)


def test_an_audited_connection_is_freed_at_once() -> None:
    async def work() -> None:
        async with Cluster(audit=Notes(True, True)) as cluster:
            with without_collector():
                async with ZooKeeperClient(cluster.endpoints, Random(1)) as client:
                    await client.create("/a", b"")
                    assert alive(Tap)
                await until(lambda: not alive(Tap), 20)

    asyncio.run(work())


def test_a_connection_has_no_tap_without_an_audit() -> None:
    async def work() -> None:
        async with Cluster() as cluster:
            with without_collector():
                async with ZooKeeperClient(cluster.endpoints, Random(1)) as client:
                    await client.create("/a", b"")
                    assert not alive(Tap)

    asyncio.run(work())
