"""Tests for etcd authentication and authorization, over real connections to several nodes."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import bcrypt
import grpc
import jwt
import pytest
from google.protobuf.message import Message

from quorate.common.security.ca import CertificateAuthority
from quorate.common.security.principal import ANONYMOUS, AuthMethod, Principal
from quorate.net.tls.contexts import server_context
from quorate.net.tls.credentials import TlsCredentials
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.services.etcd.common.config import EtcdConfig
from tests.support.etcd.auth_client import ALL_KEYS, READ, READWRITE, WRITE, AuthClient, response_or_error
from tests.support.etcd.frontend_cluster import ClusterHarness, running_frontends
from tests.support.etcd.lease_helpers import KeepAliveStream, leader_isolated, wait_some_ticks
from tests.support.etcd.watch_call import WatchCall

OPTIONS = EtcdConfig(bcrypt_cost=4)
PREFIX_A = (b"a/", b"a0")
"""The range of all keys with the prefix `a/`."""


@pytest.fixture
def frontends() -> Iterator[ClusterHarness]:
    with running_frontends(2, OPTIONS) as frontends:
        yield frontends


@pytest.fixture
def anonymous(frontends: ClusterHarness) -> AuthClient:
    """A client without a token, which has full access while auth is disabled."""
    return AuthClient(frontends)


def test_user_is_limited_to_role_permissions(anonymous: AuthClient) -> None:
    anonymous.call_all(pb.PutRequest(key=b"a/1"), pb.PutRequest(key=b"b/1"))
    anonymous.add_user("ann", (READWRITE, *PREFIX_A))
    root = anonymous.enable_auth()
    ann = anonymous.log_in("ann", "secret")
    for node in (0, 1):
        assert ann.at_node(node).call(pb.PutRequest(key=b"a/2")).header.revision > 3
        assert ann.at_node(node).call(pb.RangeRequest(key=b"a/1")).count == 1
        assert ann.at_node(node).call(pb.RangeRequest(key=b"a/1", serializable=True)).count == 1
        assert ann.at_node(node).call(pb.PutRequest(key=b"b/2")) is EtcdError.PERMISSION_DENIED
        assert ann.at_node(node).call(pb.RangeRequest(key=b"b/1")) is EtcdError.PERMISSION_DENIED
        assert anonymous.at_node(node).call(pb.PutRequest(key=b"a/2")) is EtcdError.NO_USER
        assert anonymous.at_node(node).call(pb.RangeRequest(key=b"a/1")) is EtcdError.NO_USER
        assert root.at_node(node).call(pb.RangeRequest(key=b"b/1")).count == 1


def test_every_txn_operation_requires_permission(anonymous: AuthClient) -> None:
    anonymous.add_user("ann", (READ, b"r", b""), (WRITE, b"w", b""))
    anonymous.enable_auth()
    ann = anonymous.log_in("ann", "secret")
    read, write = pb.RequestOp(request_range=pb.RangeRequest(key=b"r")), pb.PutRequest(key=b"w")
    put = pb.RequestOp(request_put=write)
    nested = pb.RequestOp(request_txn=pb.TxnRequest(success=[put]))
    assert ann.call(pb.TxnRequest(compare=[pb.Compare(key=b"r")], success=[read, nested])).header.revision
    write.prev_kv = True
    nested_prev_kv_put = pb.RequestOp(request_txn=pb.TxnRequest(success=[pb.RequestOp(request_put=write)]))
    for rejected in (
        pb.TxnRequest(compare=[pb.Compare(key=b"w")]),
        pb.TxnRequest(failure=[pb.RequestOp(request_range=pb.RangeRequest(key=b"w"))]),
        pb.TxnRequest(failure=[pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=b"r"))]),
        pb.TxnRequest(failure=[nested_prev_kv_put]),
        write,
        pb.DeleteRangeRequest(key=b"w", prev_kv=True),
        pb.DeleteRangeRequest(**ALL_KEYS),
        pb.CompactionRequest(revision=1),
    ):
        assert ann.call(rejected) is EtcdError.PERMISSION_DENIED, rejected


def hold_in_log(client: AuthClient, change: Message) -> grpc.Future[Any]:
    """Start a change of users or roles, which no node applies until the cluster is released."""
    frontends = client.frontends
    frontends.run_on_loop(frontends.cluster.hold)
    call = client.start_call(change)
    frontends.wait_for(lambda cluster: bool(cluster.pending_read_indexes), "the change waits for a read index")
    frontends.run_on_loop(lambda: frontends.cluster.pending_read_indexes.pop()(True))
    frontends.wait_for(lambda cluster: len(cluster.log) == 1, "the change is in flight")
    return call


def test_node_that_lags_accepts_no_change_with_an_old_token(frontends: ClusterHarness, anonymous: AuthClient) -> None:
    root = anonymous.enable_auth()
    changed = hold_in_log(root, pb.AuthUserChangePasswordRequest(name="root", password="other"))
    late = root.at_node(1).start_call(pb.AuthDisableRequest())
    frontends.wait_for(lambda cluster: len(cluster.log) + len(cluster.pending_read_indexes) == 2, "it has arrived")
    frontends.run_on_loop(frontends.cluster.release)
    assert changed.result().header.revision == 1
    assert response_or_error(late) is EtcdError.INVALID_TOKEN


def test_revoked_permission_fails_in_flight_write(frontends: ClusterHarness, anonymous: AuthClient) -> None:
    anonymous.add_user("ann", (READWRITE, *PREFIX_A))
    root = anonymous.enable_auth()
    ann = anonymous.log_in("ann", "secret")
    revoked = hold_in_log(root, pb.AuthRoleRevokePermissionRequest(role="ann", key=PREFIX_A[0], range_end=PREFIX_A[1]))
    put = ann.at_node(1).start_call(pb.PutRequest(key=b"a/1"))
    frontends.wait_for(
        lambda cluster: len(cluster.log) == 2, "the put has passed the local permission check and is in flight"
    )
    frontends.run_on_loop(frontends.cluster.release)
    assert revoked.result().header.revision == 1
    assert response_or_error(put) is EtcdError.AUTH_REVISION_OLD
    assert ann.call(pb.PutRequest(key=b"a/1")) is EtcdError.PERMISSION_DENIED
    assert root.call(pb.RangeRequest(key=b"a/1")).count == 0


def test_revoking_permission_cancels_only_affected_watch(frontends: ClusterHarness, anonymous: AuthClient) -> None:
    anonymous.add_user("ann", (READ, *PREFIX_A), (READ, b"b", b""))
    root = anonymous.enable_auth()
    ann = anonymous.log_in("ann", "secret")
    watches = WatchCall(frontends, 1, token=ann.token)
    watches.create(b"b")
    watches.create(PREFIX_A[0], range_end=PREFIX_A[1])
    root.call_all(
        pb.PutRequest(key=b"a/1"),
        pb.AuthRoleRevokePermissionRequest(role="ann", key=PREFIX_A[0], range_end=PREFIX_A[1]),
        pb.PutRequest(key=b"a/2"),
        pb.PutRequest(key=b"b"),
    )
    assert watches.response().events[0].kv.key == b"a/1"
    ended = watches.response()
    assert (ended.watch_id, ended.canceled, ended.created) == (1, True, False)
    assert ended.cancel_reason == "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
    assert watches.response().events[0].kv.key == b"b"
    watches.send(pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"a/1")))
    rejected = watches.response()
    assert (rejected.watch_id, rejected.canceled, rejected.cancel_reason) == (-1, True, ended.cancel_reason)


@pytest.mark.parametrize("cause", ["expiry", "auth restart"])
def test_watch_outlives_its_token_but_not_the_password(
    frontends: ClusterHarness, anonymous: AuthClient, cause: str
) -> None:
    anonymous.add_user("ann", (READ, *PREFIX_A))
    root = anonymous.enable_auth()
    ann = anonymous.log_in("ann", "secret")
    watches = WatchCall(frontends, token=ann.token)
    watches.create(b"a/1")
    if cause == "expiry":
        frontends.advance_clock(2_000 * OPTIONS.auth_token_ttl_s)
    else:
        root.call_all(pb.AuthDisableRequest(), pb.AuthEnableRequest())
    assert ann.call(pb.RangeRequest(key=b"a/1")) is EtcdError.INVALID_TOKEN
    root = anonymous.log_in("root", "secret")
    root.call_all(pb.AuthRoleAddRequest(name="unrelated"), pb.PutRequest(key=b"a/1"))
    assert watches.response().events[0].kv.key == b"a/1"

    new_password = pb.AuthUserChangePasswordRequest(name="ann", password="other")
    root.call_all(pb.AuthDisableRequest(), new_password, pb.AuthEnableRequest())
    with pytest.raises(grpc.RpcError, match="invalid auth token"):
        watches.response()


def test_enabling_auth_ends_anonymous_watches(frontends: ClusterHarness, anonymous: AuthClient) -> None:
    watches = WatchCall(frontends)
    watches.create(b"a")
    anonymous.enable_auth()
    with pytest.raises(grpc.RpcError) as ended:
        watches.response()
    assert ended.value.code() is grpc.StatusCode.UNAVAILABLE, (
        "UNAVAILABLE makes clients authenticate and reopen the stream"
    )
    reopened = WatchCall(frontends)
    reopened.send(pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"a")))
    assert reopened.response().cancel_reason.endswith("etcdserver: user name is empty")


def test_lease_operations_require_permission_on_attached_keys(anonymous: AuthClient) -> None:
    anonymous.add_user("ann", (READWRITE, *PREFIX_A))
    anonymous.add_user("ben", (READWRITE, b"b", b""), (READ, *PREFIX_A))
    root = anonymous.enable_auth()
    ann, ben = anonymous.log_in("ann", "secret"), anonymous.log_in("ben", "secret")
    assert anonymous.call(pb.LeaseGrantRequest(ID=7, TTL=60)) is EtcdError.NO_USER
    ann.call_all(pb.LeaseGrantRequest(ID=7, TTL=60))
    ben.call_all(pb.PutRequest(key=b"b", lease=7))
    ben.call_all(pb.DeleteRangeRequest(key=b"b"))
    ann.call_all(pb.PutRequest(key=b"a/1", lease=7), pb.PutRequest(key=b"a/2", lease=7))
    assert ben.call(pb.PutRequest(key=b"b", lease=7)) is EtcdError.PERMISSION_DENIED
    assert ben.call(pb.LeaseRevokeRequest(ID=7)) is EtcdError.PERMISSION_DENIED
    assert ben.call(pb.LeaseTimeToLiveRequest(ID=7, keys=True)).keys == [b"a/1", b"a/2"]
    root.call_all(pb.PutRequest(key=b"c", lease=7))
    assert ann.call(pb.PutRequest(key=b"a/3", lease=7)) is EtcdError.PERMISSION_DENIED
    assert ben.call(pb.LeaseTimeToLiveRequest(ID=7, keys=True)) is EtcdError.PERMISSION_DENIED
    assert ben.call(pb.LeaseTimeToLiveRequest(ID=7)).grantedTTL == 60
    assert ben.call(pb.LeaseLeasesRequest()) is EtcdError.PERMISSION_DENIED
    assert len(root.call(pb.LeaseLeasesRequest()).leases) == 1
    root.call_all(pb.DeleteRangeRequest(key=b"c"))
    ann.call_all(pb.PutRequest(key=b"a/3", lease=7), pb.LeaseRevokeRequest(ID=7))
    assert root.call(pb.RangeRequest(**ALL_KEYS)).count == 0


def test_denied_keep_alive_ends_stream_after_earlier_responses(
    frontends: ClusterHarness, anonymous: AuthClient
) -> None:
    anonymous.add_user("ann", (READWRITE, *PREFIX_A))
    root = anonymous.enable_auth()
    root.call_all(
        pb.LeaseGrantRequest(ID=7, TTL=60), pb.PutRequest(key=b"b", lease=7), pb.LeaseGrantRequest(ID=8, TTL=60)
    )
    stream = KeepAliveStream(frontends, 1, token=anonymous.log_in("ann", "secret").token)
    with leader_isolated(frontends):
        stream.send(8, 7, 8)
        wait_some_ticks(frontends)
    assert stream.next_response() == (8, 60)
    with pytest.raises(grpc.RpcError, match="permission denied"):
        stream.next_response()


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
    with running_frontends(
        2, EtcdConfig(bcrypt_cost=4, auth_token=f"jwt,sign-method=HS256,priv-key={key},ttl=10m")
    ) as frontends:
        anonymous = AuthClient(frontends)
        anonymous.add_user("ann", (READWRITE, *PREFIX_A))
        anonymous.enable_auth()
        ann = anonymous.log_in("ann", "secret")
        ann.call_all(pb.LeaseGrantRequest(ID=7, TTL=6_000), pb.PutRequest(key=b"a/1", lease=7))
        stream = KeepAliveStream(frontends, token=ann.token)
        stream.send(7)
        assert stream.next_response() == (7, 6_000)

        frontends.advance_clock(700_000)
        assert ann.call(pb.RangeRequest(key=b"a/1")) is EtcdError.INVALID_TOKEN
        anonymous.log_in("root", "secret").call_all(pb.AuthRoleAddRequest(name="unrelated"))
        stream.send(7)
        assert stream.next_response() == (7, 6_000)
        late_stream = KeepAliveStream(frontends, token=ann.token)
        late_stream.send(7)
        with pytest.raises(grpc.RpcError, match="invalid auth token"):
            late_stream.next_response()

        anonymous.log_in("root", "secret").call_all(change)
        stream.send(7)
        with pytest.raises(grpc.RpcError, match=error):
            stream.next_response()


def test_keep_alives_extend_a_simple_token(frontends: ClusterHarness, anonymous: AuthClient) -> None:
    root = anonymous.enable_auth()
    root.call_all(pb.LeaseGrantRequest(ID=7, TTL=6_000))
    stream = KeepAliveStream(frontends, token=root.token)
    for _ in range(2):
        stream.send(7)
        assert stream.next_response() == (7, 6_000)
        frontends.advance_clock(OPTIONS.auth_token_ttl_s * 1_000 * 2 // 3)
    root.call_all(pb.RangeRequest(key=b"a"))


def test_token_is_invalidated_by_password_change_deletion_or_auth_restart(anonymous: AuthClient) -> None:
    anonymous.add_user("ann", (READWRITE, *PREFIX_A))
    anonymous.add_user("ben", (READWRITE, *PREFIX_A))
    root = anonymous.enable_auth()
    get = pb.RangeRequest(key=b"a/1")
    ann, ben = anonymous.log_in("ann", "secret"), anonymous.log_in("ben", "secret")
    root.call_all(pb.AuthUserChangePasswordRequest(name="ann", password="other"))
    assert ann.call(get) is EtcdError.INVALID_TOKEN
    assert anonymous.call(pb.AuthenticateRequest(name="ann", password="secret")) is EtcdError.AUTH_FAILED
    assert anonymous.log_in("ann", "other").call(get).count == 0
    assert ben.call(get).count == 0, "another user's token stays valid"
    root.call_all(pb.AuthUserDeleteRequest(name="ben"), pb.AuthUserAddRequest(name="ben", password="secret"))
    assert ben.call(get) is EtcdError.INVALID_TOKEN
    root.call_all(pb.AuthDisableRequest())
    assert root.call(get).count == 0, "tokens are ignored while auth is disabled"
    anonymous.call_all(pb.AuthEnableRequest())
    assert root.call(get) is EtcdError.INVALID_TOKEN
    assert AuthClient(anonymous.frontends, root.token[:-2] + "xx").call(get) is EtcdError.INVALID_TOKEN


@pytest.mark.parametrize("is_external", [False, True])
@pytest.mark.parametrize(
    "changes",
    [
        [pb.AuthUserChangePasswordRequest(name="ann", password="other")],
        [pb.AuthUserDeleteRequest(name="ann")],
        [
            pb.AuthUserDeleteRequest(name="ann"),
            pb.AuthUserAddRequest(name="ann", password="secret"),
            pb.AuthUserGrantRoleRequest(user="ann", role="root"),
        ],
    ],
)
def test_jwt_of_a_replaced_password_has_no_rights(tmp_path: Path, changes: list[Message], is_external: bool) -> None:
    key = tmp_path / "jwt.key"
    key.write_bytes(b"k" * 32)
    with running_frontends(2, EtcdConfig(bcrypt_cost=4, auth_token=f"jwt,sign-method=HS256,priv-key={key}")) as nodes:
        anonymous = AuthClient(nodes)
        anonymous.add_user("ann")
        root = anonymous.enable_auth()
        root.call_all(pb.AuthUserGrantRoleRequest(user="ann", role="root"))
        ann = anonymous.log_in("ann", "secret")
        if is_external:
            claims = {"username": "ann", "revision": root.call(pb.AuthStatusRequest()).authRevision}
            ann = AuthClient(nodes, jwt.encode(claims, jwt.Key.load(key.read_bytes(), "HS256")))
        ann.call_all(pb.LeaseGrantRequest(ID=7, TTL=600), pb.AuthUserListRequest())
        root.call_all(*changes)  # The token of root outlives its revision, as in etcd.
        for request in (
            pb.AuthUserChangePasswordRequest(name="ann", password="mine"),
            pb.AuthDisableRequest(),
            pb.AuthUserListRequest(),
            pb.LeaseRevokeRequest(ID=7),
            pb.RangeRequest(key=b"a"),
        ):
            assert [ann.at_node(node).call(request) for node in (0, 1)] == [EtcdError.AUTH_REVISION_OLD] * 2, request
        with pytest.raises(grpc.RpcError, match="revision in header is old"):
            nodes.call("/etcdserverpb.Maintenance/Hash", b"", pb.HashResponse, token=ann.token)


def test_unauthenticated_requests_are_not_appended_to_log(frontends: ClusterHarness, anonymous: AuthClient) -> None:
    anonymous.enable_auth()
    before = frontends.run_on_loop(lambda: frontends.cluster.applied_index)
    assert anonymous.call(pb.PutRequest(key=b"a", value=bytes(1_000_000))) is EtcdError.NO_USER
    assert anonymous.at_node(1).call(pb.AuthDisableRequest()) is EtcdError.NO_USER
    assert frontends.run_on_loop(lambda: frontends.cluster.applied_index) == before


def test_forged_token_with_future_auth_revision_is_rejected(anonymous: AuthClient) -> None:
    anonymous.enable_auth()
    forged = b64encode(bytes(16) + (0).to_bytes(8) + (1 << 60).to_bytes(8) + b"root").decode()
    forger = AuthClient(anonymous.frontends, forged)
    for request in (pb.PutRequest(key=b"a"), pb.RangeRequest(key=b"a", serializable=True), pb.StatusRequest()):
        assert forger.call(request) is EtcdError.INVALID_TOKEN


def test_lagging_node_catches_up_before_checking_newer_token(frontends: ClusterHarness, anonymous: AuthClient) -> None:
    """This happens right after a user has been added through another node."""
    anonymous.add_user("ann", (READWRITE, *PREFIX_A))
    root = anonymous.enable_auth()
    current_store = frontends.cluster.nodes[0].store.auth_store
    lagging_store = frontends.cluster.nodes[1].store.auth_store
    token = anonymous.log_in("ann", "secret").token
    before = lagging_store.state, [*lagging_store.users.values()], [*lagging_store.roles.values()]
    root.call_all(pb.AuthRoleAddRequest(name="more"))
    newer = anonymous.log_in("ann", "secret")
    assert newer.token != token

    def fall_behind() -> None:
        lagging_store.load(*before)
        frontends.cluster.hold()

    frontends.run_on_loop(fall_behind)
    put = newer.at_node(1).start_call(pb.PutRequest(key=b"a/1"))
    get = newer.at_node(1).start_call(pb.RangeRequest(key=b"a/1", serializable=True))
    watches = WatchCall(frontends, 1, token=newer.token)
    watches.send(pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"a/1", start_revision=1)))
    frontends.wait_for(
        lambda cluster: len(cluster.pending_read_indexes) == 3, "all requests are waiting for a read index"
    )
    frontends.run_on_loop(
        lagging_store.load, current_store.state, [*current_store.users.values()], [*current_store.roles.values()]
    )
    frontends.run_on_loop(frontends.cluster.release)
    assert put.result().header.revision == 2
    assert get.result().header.revision
    assert watches.response().created
    assert watches.response().events[0].kv.key == b"a/1"


def test_cluster_and_maintenance_requests_require_user_or_root(anonymous: AuthClient) -> None:
    anonymous.add_user("ann")
    root = anonymous.enable_auth()
    ann = anonymous.log_in("ann", "secret")
    for request in (pb.StatusRequest(), pb.MemberListRequest(), pb.AlarmRequest()):
        assert anonymous.call(request) is EtcdError.NO_USER
        assert not isinstance(ann.call(request), EtcdError)
    disarm = pb.AlarmRequest(action=pb.AlarmRequest.DEACTIVATE)
    assert ann.call(disarm) is EtcdError.PERMISSION_DENIED
    assert not isinstance(root.call(disarm), EtcdError)


class RecordingAuditSink:
    """A `quorate.services.api.AuditSink` that records the principal of each Put."""

    logs_reads = logs_writes = True

    def __init__(self) -> None:
        self.principals: list[Principal] = []

    def record(
        self, listener: str, principal: Principal, remote_address: str, operation: str, details: object, outcome: str
    ) -> None:
        if operation == "KV/Put":
            self.principals.append(principal)

    def record_denial(
        self,
        listener: str,
        principal: Principal,
        remote_address: str,
        operation: str,
        reason: str,
        details: object = None,
    ) -> None:
        self.record(listener, principal, remote_address, operation, details, reason)


def test_the_audit_log_names_the_user() -> None:
    audit_sink = RecordingAuditSink()
    with running_frontends(1, OPTIONS, audit=audit_sink) as frontends:
        anonymous = AuthClient(frontends)
        anonymous.enable_auth().call_all(pb.PutRequest(key=b"a"))
        anonymous.call(pb.PutRequest(key=b"a"))
    assert audit_sink.principals == [Principal("root", AuthMethod.TOKEN), ANONYMOUS]


def test_password_can_be_given_as_hash(anonymous: AuthClient) -> None:
    """The hash is encoded in Base64, as etcd requires."""
    hashed = b64encode(bcrypt.hashpw(b"moved", bcrypt.gensalt(4))).decode()
    anonymous.call_all(pb.AuthUserAddRequest(name="ann", hashedPassword=hashed), pb.AuthUserAddRequest(name="ben"))
    assert anonymous.call(pb.AuthUserAddRequest(name="c", password="x" * 73)) is EtcdError.PASSWORD_TOO_LONG
    assert anonymous.call(pb.AuthUserAddRequest(name="c", hashedPassword="#")) is EtcdError.USER_WITHOUT_PASSWORD
    anonymous.call_all(pb.AuthUserChangePasswordRequest(name="ben", hashedPassword=hashed))
    anonymous.enable_auth()
    for name in ("ann", "ben"):
        assert anonymous.log_in(name, "moved").call(pb.AuthUserGetRequest(name=name)).roles == []


def test_certificate_common_name_authenticates_user(tmp_path: Path) -> None:
    authority = CertificateAuthority.create(tmp_path, "test", 2)
    server = authority.issue("node", "1", ["127.0.0.1"], 2)
    ann = authority.issue("client", "ann", [], 2)
    trusted = (tmp_path / "ca.pem").read_bytes()
    context = server_context(server, server.with_suffix(".key"), tmp_path / "ca.pem", protocols=["h2"])
    with running_frontends(1, OPTIONS, credentials=TlsCredentials(context, allows_plaintext=True)) as frontends:
        anonymous = AuthClient(frontends)
        anonymous.call_all(
            pb.AuthUserAddRequest(name="ann", options=pb.UserAddOptions(no_password=True)),
            pb.AuthRoleAddRequest(name="r"),
            pb.AuthRoleGrantPermissionRequest(name="r", perm=pb.Permission(key=b"k", permType=READ)),
            pb.AuthUserGrantRoleRequest(user="ann", role="r"),
        )
        anonymous.enable_auth()
        assert anonymous.call(pb.AuthenticateRequest(name="ann", password="any")) is EtcdError.USER_WITHOUT_PASSWORD
        client_credentials = grpc.ssl_channel_credentials(
            trusted, ann.with_suffix(".key").read_bytes(), ann.read_bytes()
        )
        with grpc.secure_channel(
            f"127.0.0.1:{frontends.cluster.nodes[0].frontend.port}", client_credentials
        ) as channel:
            get: grpc.UnaryUnaryMultiCallable[bytes, pb.RangeResponse] = channel.unary_unary(
                "/etcdserverpb.KV/Range", response_deserializer=pb.RangeResponse.FromString
            )
            assert get(pb.RangeRequest(key=b"k").SerializeToString()).count == 0
            with pytest.raises(grpc.RpcError, match="permission denied"):
                get(pb.RangeRequest(key=b"other").SerializeToString())
