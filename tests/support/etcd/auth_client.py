"""A client that calls etcd's Auth service on in-process frontends as a given user."""

from __future__ import annotations

from typing import Any

import grpc
from google.protobuf.message import Message

from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from tests.support.etcd.frontend_cluster import ClusterHarness

READ, WRITE, READWRITE = pb.Permission.READ, pb.Permission.WRITE, pb.Permission.READWRITE
ALL_KEYS: dict[str, Any] = {"key": b"\0", "range_end": b"\0"}

_NON_AUTH_METHODS: dict[type[Message], tuple[str, type[Message]]] = {
    pb.RangeRequest: ("KV/Range", pb.RangeResponse),
    pb.PutRequest: ("KV/Put", pb.PutResponse),
    pb.DeleteRangeRequest: ("KV/DeleteRange", pb.DeleteRangeResponse),
    pb.TxnRequest: ("KV/Txn", pb.TxnResponse),
    pb.CompactionRequest: ("KV/Compact", pb.CompactionResponse),
    pb.LeaseGrantRequest: ("Lease/LeaseGrant", pb.LeaseGrantResponse),
    pb.LeaseRevokeRequest: ("Lease/LeaseRevoke", pb.LeaseRevokeResponse),
    pb.LeaseTimeToLiveRequest: ("Lease/LeaseTimeToLive", pb.LeaseTimeToLiveResponse),
    pb.LeaseLeasesRequest: ("Lease/LeaseLeases", pb.LeaseLeasesResponse),
    pb.MemberListRequest: ("Cluster/MemberList", pb.MemberListResponse),
    pb.StatusRequest: ("Maintenance/Status", pb.StatusResponse),
    pb.AlarmRequest: ("Maintenance/Alarm", pb.AlarmResponse),
}


def method_for(request: Message) -> tuple[str, type[Message]]:
    """Return the gRPC method path and the response type for `request`."""
    request_type = type(request)
    if request_type in _NON_AUTH_METHODS:
        name, response = _NON_AUTH_METHODS[request_type]
        return f"/etcdserverpb.{name}", response
    name = request_type.__name__.removesuffix("Request")
    response = getattr(pb, f"{name}Response")
    method_name = (
        name if name in ("AuthEnable", "AuthDisable", "AuthStatus", "Authenticate") else name.removeprefix("Auth")
    )
    return f"/etcdserverpb.Auth/{method_name}", response


class AuthClient:
    """A client of one node that sends one user's auth token, or is anonymous if it has no token."""

    def __init__(self, frontends: ClusterHarness, token: str = "", node: int = 0) -> None:
        self.frontends = frontends
        self.token = token
        self._node = node

    def at_node(self, node: int) -> AuthClient:
        return AuthClient(self.frontends, self.token, node)

    def start_call(self, request: Message) -> grpc.Future[Any]:
        path, response = method_for(request)
        return self.frontends.start_call(
            path, request, response, self._node, **({"token": self.token} if self.token else {})
        )

    def call(self, request: Message) -> Any:
        """Send `request` and return the response or the `EtcdError`."""
        return response_or_error(self.start_call(request))

    def log_in(self, name: str, password: str) -> AuthClient:
        response = self.call(pb.AuthenticateRequest(name=name, password=password))
        assert not isinstance(response, EtcdError), response
        return AuthClient(self.frontends, response.token, self._node)

    def add_user(self, name: str, *permissions: tuple[int, bytes, bytes], password: str = "secret") -> None:
        """Add a user, and grant it a new role of the same name that has `permissions`."""
        grants = [
            pb.AuthRoleGrantPermissionRequest(
                name=name,
                perm=pb.Permission(permType=permission_type, key=key, range_end=end),  # type: ignore[arg-type]
            )
            for permission_type, key, end in permissions
        ]
        self.call_all(
            pb.AuthUserAddRequest(name=name, password=password),
            pb.AuthRoleAddRequest(name=name),
            *grants,
            pb.AuthUserGrantRoleRequest(user=name, role=name),
        )

    def enable_auth(self) -> AuthClient:
        """Enable authentication and return a client that is logged in as root."""
        self.call_all(
            pb.AuthUserAddRequest(name="root", password="secret"),
            pb.AuthUserGrantRoleRequest(user="root", role="root"),
            pb.AuthEnableRequest(),
        )
        return self.log_in("root", "secret")

    def call_all(self, *requests: Message) -> None:
        for request in requests:
            response = self.call(request)
            assert not isinstance(response, EtcdError), (request, response)


def response_or_error(call: grpc.Future[Any]) -> Any:
    """Wait for `call` and return its response or the `EtcdError` that it failed with."""
    try:
        return call.result()
    except grpc.RpcError as error:
        code, message = error.code(), error.details()
        return next(known for known in EtcdError if (known.code, known.message) == (code.value[0], message))
