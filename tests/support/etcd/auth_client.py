"""Calls of etcd's Auth service, as one user or another, to doors in this process."""

from __future__ import annotations

from typing import Any

import grpc
from google.protobuf.message import Message

from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd.errors import EtcdError
from tests.support.etcd.frontend_cluster import Doors

READ, WRITE, READWRITE = pb.Permission.READ, pb.Permission.WRITE, pb.Permission.READWRITE
ALL: dict[str, Any] = {"key": b"\0", "range_end": b"\0"}

_KEY_CALLS: dict[type[Message], tuple[str, type[Message]]] = {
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


def path_of(request: Message) -> tuple[str, type[Message]]:
    """The call that takes it, and what that answers."""
    kind = type(request)
    if kind in _KEY_CALLS:
        name, response = _KEY_CALLS[kind]
        return f"/etcdserverpb.{name}", response
    name = kind.__name__.removesuffix("Request")
    response = getattr(pb, f"{name}Response")
    short = name if name in ("AuthEnable", "AuthDisable", "AuthStatus", "Authenticate") else name.removeprefix("Auth")
    return f"/etcdserverpb.Auth/{short}", response


class Somebody:
    """One user at one node; nobody without a token."""

    def __init__(self, doors: Doors, token: str = "", node: int = 0) -> None:
        self.doors = doors
        self.token = token
        self._node = node

    def at(self, node: int) -> Somebody:
        return Somebody(self.doors, self.token, node)

    def begin(self, request: Message) -> grpc.Future[Any]:
        path, response = path_of(request)
        return self.doors.begin(path, request, response, self._node, **({"token": self.token} if self.token else {}))

    def ask(self, request: Message) -> Any:
        """The response, or the error."""
        return answer(self.begin(request))

    def log_in(self, name: str, password: str) -> Somebody:
        response = self.ask(pb.AuthenticateRequest(name=name, password=password))
        assert not isinstance(response, EtcdError), response
        return Somebody(self.doors, response.token, self._node)

    def add_user(self, name: str, *permissions: tuple[int, bytes, bytes], password: str = "secret") -> None:
        """With a role of the same name that has these permissions."""
        grants = [
            pb.AuthRoleGrantPermissionRequest(
                name=name,
                perm=pb.Permission(permType=kind, key=key, range_end=end),  # type: ignore[arg-type]
            )
            for kind, key, end in permissions
        ]
        self.do(
            pb.AuthUserAddRequest(name=name, password=password),
            pb.AuthRoleAddRequest(name=name),
            *grants,
            pb.AuthUserGrantRoleRequest(user=name, role=name),
        )

    def enable(self) -> Somebody:
        """Switch users on; root."""
        self.do(
            pb.AuthUserAddRequest(name="root", password="secret"),
            pb.AuthUserGrantRoleRequest(user="root", role="root"),
            pb.AuthEnableRequest(),
        )
        return self.log_in("root", "secret")

    def do(self, *requests: Message) -> None:
        for request in requests:
            response = self.ask(request)
            assert not isinstance(response, EtcdError), (request, response)


def answer(call: grpc.Future[Any]) -> Any:
    """The response, or the error."""
    try:
        return call.result()
    except grpc.RpcError as error:
        code, message = error.code(), error.details()
        return next(known for known in EtcdError if (known.code, known.message) == (code.value[0], message))
