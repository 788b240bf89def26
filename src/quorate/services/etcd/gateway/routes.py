"""The paths of etcd's JSON gateway.

Source: the annotations `google.api.http` of etcd 3.5's `rpc.proto`, `v3lock.proto` and `v3election.proto`.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final, NamedTuple

from google.protobuf.message import Message

from quorate.services.etcd.gateway.json_encode import Shape
from quorate.wire.etcd import etcd_pb2


class Route(NamedTuple):
    method: str
    """As gRPC calls it."""
    request: type[Message]
    answer: Shape
    takes_many: bool
    """Any number of requests in one call."""
    gives_many: bool
    """Answers, each as the `result` of an object."""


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
"""Path behind /v3/, the method's name, and that of its messages where it is another one."""
_TAKE_MANY: Final = ("Watch", "LeaseKeepAlive")
_GIVE_MANY: Final = (*_TAKE_MANY, "Snapshot", "Observe")


def make_routes() -> Mapping[str, Route]:
    """By path."""
    routes = {}
    for service, lines in _SERVICES.items():
        for line in lines.split("\n"):
            if words := line.split():
                path, method, messages = words if len(words) == 3 else (*words, words[1])
                request, answer = (getattr(etcd_pb2, f"{messages}{kind}") for kind in ("Request", "Response"))
                shape = Shape(answer.DESCRIPTOR)
                many = (method in _TAKE_MANY, method in _GIVE_MANY)
                routes[f"/v3/{path}"] = Route(f"/{service}/{method}", request, shape, *many)
    return routes
