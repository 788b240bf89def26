"""Users at the door, over real connections: who may do what, on which node, and until when."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Iterator
from pathlib import Path

import bcrypt
import grpc
import pytest
from google.protobuf.message import Message

from quorate.net.tls.contexts import server_context
from quorate.net.tls.credentials import Credentials
from quorate.security.ca import Authority
from quorate.security.principal import ANYBODY, Principal, Proof
from quorate.services.etcd.common.config import EtcdOptions
from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd.errors import EtcdError
from tests.support.etcd.auth_client import ALL, READ, READWRITE, WRITE, Somebody, answer
from tests.support.etcd.frontend_cluster import Doors, serving
from tests.unit.services.etcd.lease.test_leases import KeepAlive, leader_unheard, wait_some_ticks
from tests.unit.services.etcd.watch.test_grpc_watch import WatchCall

OPTIONS = EtcdOptions(bcrypt_cost=4)
A = (b"a/", b"a0")
"""All keys that begin with a/."""


@pytest.fixture
def doors() -> Iterator[Doors]:
    with serving(2, OPTIONS) as doors:
        yield doors


@pytest.fixture
def nobody(doors: Doors) -> Somebody:
    """While users are off: as good as root."""
    return Somebody(doors)


def test_a_user_may_do_what_a_role_permits_and_no_more(nobody: Somebody) -> None:
    nobody.do(pb.PutRequest(key=b"a/1"), pb.PutRequest(key=b"b/1"))
    nobody.add_user("ann", (READWRITE, *A))
    root = nobody.enable()
    ann = nobody.log_in("ann", "secret")
    for node in (0, 1):
        assert ann.at(node).ask(pb.PutRequest(key=b"a/2")).header.revision > 3
        assert ann.at(node).ask(pb.RangeRequest(key=b"a/1")).count == 1
        assert ann.at(node).ask(pb.RangeRequest(key=b"a/1", serializable=True)).count == 1
        assert ann.at(node).ask(pb.PutRequest(key=b"b/2")) is EtcdError.PERMISSION_DENIED
        assert ann.at(node).ask(pb.RangeRequest(key=b"b/1")) is EtcdError.PERMISSION_DENIED
        assert nobody.at(node).ask(pb.PutRequest(key=b"a/2")) is EtcdError.NO_USER
        assert nobody.at(node).ask(pb.RangeRequest(key=b"a/1")) is EtcdError.NO_USER
        assert root.at(node).ask(pb.RangeRequest(key=b"b/1")).count == 1


def test_every_part_of_a_transaction_needs_its_right(nobody: Somebody) -> None:
    nobody.add_user("ann", (READ, b"r", b""), (WRITE, b"w", b""))
    nobody.enable()
    ann = nobody.log_in("ann", "secret")
    read, write = pb.RequestOp(request_range=pb.RangeRequest(key=b"r")), pb.PutRequest(key=b"w")
    put = pb.RequestOp(request_put=write)
    nested = pb.RequestOp(request_txn=pb.TxnRequest(success=[put]))
    assert ann.ask(pb.TxnRequest(compare=[pb.Compare(key=b"r")], success=[read, nested])).header.revision
    write.prev_kv = True
    hidden = pb.RequestOp(request_txn=pb.TxnRequest(success=[pb.RequestOp(request_put=write)]))
    for refused in (
        pb.TxnRequest(compare=[pb.Compare(key=b"w")]),
        pb.TxnRequest(failure=[pb.RequestOp(request_range=pb.RangeRequest(key=b"w"))]),
        pb.TxnRequest(failure=[pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=b"r"))]),
        pb.TxnRequest(failure=[hidden]),
        write,
        pb.DeleteRangeRequest(key=b"w", prev_kv=True),
        pb.DeleteRangeRequest(**ALL),
        pb.CompactionRequest(revision=1),
    ):
        assert ann.ask(refused) is EtcdError.PERMISSION_DENIED, refused


def test_a_right_that_is_revoked_does_not_serve_what_is_under_way(doors: Doors, nobody: Somebody) -> None:
    nobody.add_user("ann", (READWRITE, *A))
    root = nobody.enable()
    ann = nobody.log_in("ann", "secret")
    doors.pull(doors.cluster.hold)
    revoked = root.begin(pb.AuthRoleRevokePermissionRequest(role="ann", key=A[0], range_end=A[1]))
    doors.wait_for(lambda cluster: len(cluster.log) == 1, "it is under way")
    put = ann.at(1).begin(pb.PutRequest(key=b"a/1"))
    doors.wait_for(lambda cluster: len(cluster.log) == 2, "and so is the put, which this node took for permitted")
    doors.pull(doors.cluster.release)
    assert revoked.result().header.revision == 1
    assert answer(put) is EtcdError.AUTH_REVISION_OLD
    assert ann.ask(pb.PutRequest(key=b"a/1")) is EtcdError.PERMISSION_DENIED
    assert root.ask(pb.RangeRequest(key=b"a/1")).count == 0


def test_a_watch_ends_with_its_right_and_others_go_on(doors: Doors, nobody: Somebody) -> None:
    nobody.add_user("ann", (READ, *A), (READ, b"b", b""))
    root = nobody.enable()
    ann = nobody.log_in("ann", "secret")
    watches = WatchCall(doors, 1, token=ann.token)
    watches.create(b"b")
    watches.create(A[0], range_end=A[1])
    root.do(
        pb.PutRequest(key=b"a/1"),
        pb.AuthRoleRevokePermissionRequest(role="ann", key=A[0], range_end=A[1]),
        pb.PutRequest(key=b"a/2"),
        pb.PutRequest(key=b"b"),
    )
    assert watches.response().events[0].kv.key == b"a/1"
    ended = watches.response()
    assert (ended.watch_id, ended.canceled, ended.created) == (1, True, False)
    assert ended.cancel_reason == "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
    assert watches.response().events[0].kv.key == b"b"
    watches.ask(pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"a/1")))
    refused = watches.response()
    assert (refused.watch_id, refused.canceled, refused.cancel_reason) == (-1, True, ended.cancel_reason)


def test_nobodys_watches_end_as_users_are_switched_on(doors: Doors, nobody: Somebody) -> None:
    watches = WatchCall(doors)
    watches.create(b"a")
    nobody.enable()
    with pytest.raises(grpc.RpcError) as ended:
        watches.response()
    assert ended.value.code() is grpc.StatusCode.UNAVAILABLE, "upon which clients open it again, and log in"
    again = WatchCall(doors)
    again.ask(pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"a")))
    assert again.response().cancel_reason.endswith("etcdserver: user name is empty")


def test_who_ends_or_uses_a_lease_decides_about_its_keys(nobody: Somebody) -> None:
    nobody.add_user("ann", (READWRITE, *A))
    nobody.add_user("ben", (READWRITE, b"b", b""), (READ, *A))
    root = nobody.enable()
    ann, ben = nobody.log_in("ann", "secret"), nobody.log_in("ben", "secret")
    assert nobody.ask(pb.LeaseGrantRequest(ID=7, TTL=60)) is EtcdError.NO_USER
    ann.do(pb.LeaseGrantRequest(ID=7, TTL=60))
    ben.do(pb.PutRequest(key=b"b", lease=7))
    ben.do(pb.DeleteRangeRequest(key=b"b"))
    ann.do(pb.PutRequest(key=b"a/1", lease=7), pb.PutRequest(key=b"a/2", lease=7))
    assert ben.ask(pb.PutRequest(key=b"b", lease=7)) is EtcdError.PERMISSION_DENIED
    assert ben.ask(pb.LeaseRevokeRequest(ID=7)) is EtcdError.PERMISSION_DENIED
    assert ben.ask(pb.LeaseTimeToLiveRequest(ID=7, keys=True)).keys == [b"a/1", b"a/2"]
    root.do(pb.PutRequest(key=b"c", lease=7))
    assert ann.ask(pb.PutRequest(key=b"a/3", lease=7)) is EtcdError.PERMISSION_DENIED
    assert ben.ask(pb.LeaseTimeToLiveRequest(ID=7, keys=True)) is EtcdError.PERMISSION_DENIED
    assert ben.ask(pb.LeaseTimeToLiveRequest(ID=7)).grantedTTL == 60
    assert ben.ask(pb.LeaseLeasesRequest()) is EtcdError.PERMISSION_DENIED
    assert len(root.ask(pb.LeaseLeasesRequest()).leases) == 1
    root.do(pb.DeleteRangeRequest(key=b"c"))
    ann.do(pb.PutRequest(key=b"a/3", lease=7), pb.LeaseRevokeRequest(ID=7))
    assert root.ask(pb.RangeRequest(**ALL)).count == 0


def test_a_forbidden_keep_alive_ends_the_call_after_the_answers_before_it(doors: Doors, nobody: Somebody) -> None:
    nobody.add_user("ann", (READWRITE, *A))
    root = nobody.enable()
    root.do(pb.LeaseGrantRequest(ID=7, TTL=60), pb.PutRequest(key=b"b", lease=7), pb.LeaseGrantRequest(ID=8, TTL=60))
    stream = KeepAlive(doors, 1, token=nobody.log_in("ann", "secret").token)
    with leader_unheard(doors):
        stream.send(8, 7, 8)
        wait_some_ticks(doors)
    assert stream.answer() == (8, 60)
    with pytest.raises(grpc.RpcError, match="permission denied"):
        stream.answer()


@pytest.mark.parametrize(
    ("change", "error"),
    [
        (pb.AuthUserRevokeRoleRequest(name="ann", role="ann"), "permission denied"),
        (pb.AuthUserChangePasswordRequest(name="ann", password="other"), "invalid auth token"),
        (pb.AuthUserDeleteRequest(name="ann"), "invalid auth token"),
    ],
)
def test_a_keep_alive_stream_outlives_its_jwt_but_not_its_user(tmp_path: Path, change: Message, error: str) -> None:
    key = tmp_path / "jwt.key"
    key.write_bytes(b"k" * 32)
    with serving(2, EtcdOptions(bcrypt_cost=4, auth_token=f"jwt,sign-method=HS256,priv-key={key},ttl=10m")) as doors:
        nobody = Somebody(doors)
        nobody.add_user("ann", (READWRITE, *A))
        nobody.enable()
        ann = nobody.log_in("ann", "secret")
        ann.do(pb.LeaseGrantRequest(ID=7, TTL=6_000), pb.PutRequest(key=b"a/1", lease=7))
        stream = KeepAlive(doors, token=ann.token)
        stream.send(7)
        assert stream.answer() == (7, 6_000)

        group = doors.cluster.nodes[0].group
        now_ms = group.now_ms
        group.now_ms = lambda: now_ms() + 700_000  # type: ignore[method-assign]
        wait_some_ticks(doors)
        assert ann.ask(pb.RangeRequest(key=b"a/1")) is EtcdError.INVALID_TOKEN
        nobody.log_in("root", "secret").do(pb.AuthRoleAddRequest(name="unrelated"))
        stream.send(7)
        assert stream.answer() == (7, 6_000)
        late = KeepAlive(doors, token=ann.token)
        late.send(7)
        with pytest.raises(grpc.RpcError, match="invalid auth token"):
            late.answer()

        nobody.log_in("root", "secret").do(change)
        stream.send(7)
        with pytest.raises(grpc.RpcError, match=error):
            stream.answer()


def test_keep_alives_extend_a_simple_token(doors: Doors, nobody: Somebody) -> None:
    root = nobody.enable()
    root.do(pb.LeaseGrantRequest(ID=7, TTL=6_000))
    stream = KeepAlive(doors, token=root.token)
    wait_some_ticks(doors)
    group = doors.cluster.nodes[0].group
    now_ms, skipped_ms = group.now_ms, [0]
    group.now_ms = lambda: now_ms() + skipped_ms[0]  # type: ignore[method-assign]
    for _ in range(2):
        stream.send(7)
        assert stream.answer() == (7, 6_000)
        skipped_ms[0] += OPTIONS.token_ttl_ms * 2 // 3
        wait_some_ticks(doors)
    root.do(pb.RangeRequest(key=b"a"))


def test_tokens_are_void_once_anything_about_their_user_is_other(nobody: Somebody) -> None:
    nobody.add_user("ann", (READWRITE, *A))
    nobody.add_user("ben", (READWRITE, *A))
    root = nobody.enable()
    get = pb.RangeRequest(key=b"a/1")
    ann, ben = nobody.log_in("ann", "secret"), nobody.log_in("ben", "secret")
    root.do(pb.AuthUserChangePasswordRequest(name="ann", password="other"))
    assert ann.ask(get) is EtcdError.INVALID_TOKEN
    assert nobody.ask(pb.AuthenticateRequest(name="ann", password="secret")) is EtcdError.AUTH_FAILED
    assert nobody.log_in("ann", "other").ask(get).count == 0
    assert ben.ask(get).count == 0, "his is as good as before"
    root.do(pb.AuthUserDeleteRequest(name="ben"), pb.AuthUserAddRequest(name="ben", password="secret"))
    assert ben.ask(get) is EtcdError.INVALID_TOKEN
    root.do(pb.AuthDisableRequest())
    assert root.ask(get).count == 0, "nobody asks for tokens"
    nobody.do(pb.AuthEnableRequest())
    assert root.ask(get) is EtcdError.INVALID_TOKEN
    assert Somebody(nobody.doors, root.token[:-2] + "xx").ask(get) is EtcdError.INVALID_TOKEN


def test_nothing_of_strangers_comes_into_the_log(doors: Doors, nobody: Somebody) -> None:
    nobody.enable()
    before = doors.pull(lambda: doors.cluster.position)
    assert nobody.ask(pb.PutRequest(key=b"a", value=bytes(1_000_000))) is EtcdError.NO_USER
    assert nobody.at(1).ask(pb.AuthDisableRequest()) is EtcdError.NO_USER
    assert doors.pull(lambda: doors.cluster.position) == before


def test_a_token_of_the_future_is_no_riddle_for_ever(nobody: Somebody) -> None:
    nobody.enable()
    forged = b64encode(bytes(16) + (0).to_bytes(8) + (1 << 60).to_bytes(8) + b"root").decode()
    stranger = Somebody(nobody.doors, forged)
    for request in (pb.PutRequest(key=b"a"), pb.RangeRequest(key=b"a", serializable=True), pb.StatusRequest()):
        assert stranger.ask(request) is EtcdError.INVALID_TOKEN


def test_a_token_of_what_a_node_has_not_heard_yet_waits_for_it(doors: Doors, nobody: Somebody) -> None:
    """As right after a user was added over another node."""
    nobody.add_user("ann", (READWRITE, *A))
    root = nobody.enable()
    ahead = doors.cluster.nodes[0].store.accounts
    late = doors.cluster.nodes[1].store.accounts
    token = nobody.log_in("ann", "secret").token
    before = late.switch, [*late.users.values()], [*late.roles.values()]
    root.do(pb.AuthRoleAddRequest(name="more"))
    newer = nobody.log_in("ann", "secret")
    assert newer.token != token

    def fall_behind() -> None:
        late.load(*before)
        doors.cluster.hold()

    doors.pull(fall_behind)
    put = newer.at(1).begin(pb.PutRequest(key=b"a/1"))
    get = newer.at(1).begin(pb.RangeRequest(key=b"a/1", serializable=True))
    watches = WatchCall(doors, 1, token=newer.token)
    watches.ask(pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"a/1", start_revision=1)))
    doors.wait_for(lambda cluster: len(cluster.asked) == 3, "all wait for a barrier")
    doors.pull(late.load, ahead.switch, [*ahead.users.values()], [*ahead.roles.values()])
    doors.pull(doors.cluster.release)
    assert put.result().header.revision == 2
    assert get.result().header.revision
    assert watches.response().created
    assert watches.response().events[0].kv.key == b"a/1"


def test_what_is_no_matter_of_keys_needs_a_user_or_root(nobody: Somebody) -> None:
    nobody.add_user("ann")
    root = nobody.enable()
    ann = nobody.log_in("ann", "secret")
    for request in (pb.StatusRequest(), pb.MemberListRequest(), pb.AlarmRequest()):
        assert nobody.ask(request) is EtcdError.NO_USER
        assert not isinstance(ann.ask(request), EtcdError)
    disarm = pb.AlarmRequest(action=pb.AlarmRequest.DEACTIVATE)
    assert ann.ask(disarm) is EtcdError.PERMISSION_DENIED
    assert not isinstance(root.ask(disarm), EtcdError)


class Notes:
    """`quorate.services.api.Audit`."""

    reads = writes = True

    def __init__(self) -> None:
        self.who: list[Principal] = []

    def note(self, listener: str, who: Principal, origin: str, call: str, about: object, outcome: str) -> None:
        if call == "KV/Put":
            self.who.append(who)

    def refuse(self, listener: str, who: Principal, origin: str, call: str, why: str, about: object = None) -> None:
        raise AssertionError("everybody has the right password")


def test_the_audit_log_names_the_user() -> None:
    notes = Notes()
    with serving(1, OPTIONS, audit=notes) as doors:
        nobody = Somebody(doors)
        nobody.enable().do(pb.PutRequest(key=b"a"))
        nobody.ask(pb.PutRequest(key=b"a"))
    assert notes.who == [Principal("root", Proof.TOKEN), ANYBODY]


def test_a_password_may_come_as_its_hash(nobody: Somebody) -> None:
    """In base 64, as etcd wants it."""
    hashed = b64encode(bcrypt.hashpw(b"moved", bcrypt.gensalt(4))).decode()
    nobody.do(pb.AuthUserAddRequest(name="ann", hashedPassword=hashed), pb.AuthUserAddRequest(name="ben"))
    assert nobody.ask(pb.AuthUserAddRequest(name="c", password="x" * 73)) is EtcdError.PASSWORD_TOO_LONG
    assert nobody.ask(pb.AuthUserAddRequest(name="c", hashedPassword="#")) is EtcdError.USER_WITHOUT_PASSWORD
    nobody.do(pb.AuthUserChangePasswordRequest(name="ben", hashedPassword=hashed))
    nobody.enable()
    for name in ("ann", "ben"):
        assert nobody.log_in(name, "moved").ask(pb.AuthUserGetRequest(name=name)).roles == []


def test_the_common_name_of_a_certificate_is_a_user(tmp_path: Path) -> None:
    authority = Authority.create(tmp_path, "test", 2)
    server = authority.issue("node", "1", ["127.0.0.1"], 2)
    ann = authority.issue("client", "ann", [], 2)
    trusted = (tmp_path / "ca.pem").read_bytes()
    context = server_context(server, server.with_suffix(".key"), tmp_path / "ca.pem", protocols=["h2"])
    with serving(1, OPTIONS, credentials=Credentials(context, takes_clear=True)) as doors:
        nobody = Somebody(doors)
        nobody.do(
            pb.AuthUserAddRequest(name="ann", options=pb.UserAddOptions(no_password=True)),
            pb.AuthRoleAddRequest(name="r"),
            pb.AuthRoleGrantPermissionRequest(name="r", perm=pb.Permission(key=b"k", permType=READ)),
            pb.AuthUserGrantRoleRequest(user="ann", role="r"),
        )
        nobody.enable()
        assert nobody.ask(pb.AuthenticateRequest(name="ann", password="any")) is EtcdError.USER_WITHOUT_PASSWORD
        shown = grpc.ssl_channel_credentials(trusted, ann.with_suffix(".key").read_bytes(), ann.read_bytes())
        with grpc.secure_channel(f"127.0.0.1:{doors.cluster.nodes[0].door.port}", shown) as channel:
            get: grpc.UnaryUnaryMultiCallable[bytes, pb.RangeResponse] = channel.unary_unary(
                "/etcdserverpb.KV/Range", response_deserializer=pb.RangeResponse.FromString
            )
            assert get(pb.RangeRequest(key=b"k").SerializeToString()).count == 0
            with pytest.raises(grpc.RpcError, match="permission denied"):
                get(pb.RangeRequest(key=b"other").SerializeToString())
