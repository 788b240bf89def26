"""Maps the URL paths of etcd's JSON gateway to gRPC methods.

Source: the `google.api.http` annotations in etcd 3.5's `rpc.proto`, `v3lock.proto` and `v3election.proto`.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final, NamedTuple

from google.protobuf.message import Message

from quorate.net.wire.etcd import etcd_pb2
from quorate.services.etcd.gateway.json_encode import MessageSchema


class Route(NamedTuple):
    """The gRPC method behind one gateway URL, with its request and response types."""

    method: str
    """The full gRPC path, such as `/etcdserverpb.KV/Put`."""
    request_type: type[Message]
    response_schema: MessageSchema
    client_streaming: bool
    """Whether the request body may hold several requests."""
    server_streaming: bool
    """Whether the response is a stream, in which each message is wrapped as `{"result": ...}`."""


_SERVICES: Final = MappingProxyType(
    {
        "etcdserverpb.KV": """
            kv/range                            Range
            kv/put                              Put
            kv/deleterange                      DeleteRange
            kv/txn                              Txn
            kv/compaction                       Compact              Compaction
        """,
        "etcdserverpb.Watch": """
            watch                               Watch
        """,
        "etcdserverpb.Lease": """
            lease/grant                         LeaseGrant
            lease/revoke                        LeaseRevoke
            lease/keepalive                     LeaseKeepAlive
            lease/timetolive                    LeaseTimeToLive
            lease/leases                        LeaseLeases
            kv/lease/revoke                     LeaseRevoke
            kv/lease/timetolive                 LeaseTimeToLive
            kv/lease/leases                     LeaseLeases
        """,
        "etcdserverpb.Cluster": """
            cluster/member/add                  MemberAdd
            cluster/member/remove               MemberRemove
            cluster/member/update               MemberUpdate
            cluster/member/list                 MemberList
            cluster/member/promote              MemberPromote
        """,
        "etcdserverpb.Maintenance": """
            maintenance/alarm                   Alarm
            maintenance/status                  Status
            maintenance/defragment              Defragment
            maintenance/hash                    Hash
            maintenance/hashkv                  HashKV
            maintenance/snapshot                Snapshot
            maintenance/transfer-leadership     MoveLeader
            maintenance/downgrade               Downgrade
        """,
        "etcdserverpb.Auth": """
            auth/enable                         AuthEnable
            auth/disable                        AuthDisable
            auth/status                         AuthStatus
            auth/authenticate                   Authenticate
            auth/user/add                       UserAdd              AuthUserAdd
            auth/user/get                       UserGet              AuthUserGet
            auth/user/list                      UserList             AuthUserList
            auth/user/delete                    UserDelete           AuthUserDelete
            auth/user/changepw                  UserChangePassword   AuthUserChangePassword
            auth/user/grant                     UserGrantRole        AuthUserGrantRole
            auth/user/revoke                    UserRevokeRole       AuthUserRevokeRole
            auth/role/add                       RoleAdd              AuthRoleAdd
            auth/role/get                       RoleGet              AuthRoleGet
            auth/role/list                      RoleList             AuthRoleList
            auth/role/delete                    RoleDelete           AuthRoleDelete
            auth/role/grant                     RoleGrantPermission  AuthRoleGrantPermission
            auth/role/revoke                    RoleRevokePermission AuthRoleRevokePermission
        """,
        "v3lockpb.Lock": """
            lock/lock                           Lock
            lock/unlock                         Unlock
        """,
        "v3electionpb.Election": """
            election/campaign                   Campaign
            election/proclaim                   Proclaim
            election/leader                     Leader
            election/observe                    Observe              Leader
            election/resign                     Resign
        """,
    }
)
"""The columns are the path after /v3/, the method name, and the prefix of its message names if that differs."""
_CLIENT_STREAMING: Final = ("Watch", "LeaseKeepAlive")
_SERVER_STREAMING: Final = (*_CLIENT_STREAMING, "Snapshot", "Observe")


def make_routes() -> Mapping[str, Route]:
    """Return all routes, keyed by URL path."""
    routes = {}
    for service, table in _SERVICES.items():
        for line in table.split("\n"):
            if columns := line.split():
                path, method, message_prefix = columns if len(columns) == 3 else (*columns, columns[1])
                request_type, response_type = (
                    getattr(etcd_pb2, f"{message_prefix}{suffix}") for suffix in ("Request", "Response")
                )
                schema = MessageSchema(response_type.DESCRIPTOR)
                streaming = (method in _CLIENT_STREAMING, method in _SERVER_STREAMING)
                routes[f"/v3/{path}"] = Route(f"/{service}/{method}", request_type, schema, *streaming)
    return routes
