"""What clients of etcd ask, for the audit log: keys and leases, never values.

Administrative requests (members, leadership, snapshots, alarms, users and roles) and failed logins are always logged.
Reads and writes are logged only if `audit.requests` asks for them; otherwise they have no overhead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice
from types import MappingProxyType
from typing import Any, Final, TypeAlias

from google.protobuf.message import DecodeError

from quorate.net.grpc.api import Call, Method, StreamHandler, Streaming, Unary
from quorate.net.grpc.chunked_message import ChunkedMessage
from quorate.net.grpc.status import Code
from quorate.security.principal import Principal, Proof
from quorate.services.api import Audit
from quorate.services.etcd.pipeline.decode import UnaryHandler
from quorate.services.etcd.store.txn import is_read_only
from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd.etcd_pb2 import (
    AuthenticateRequest,
    CompactionRequest,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    PutRequest,
    RangeRequest,
    TxnRequest,
    WatchRequest,
)

LISTED_MOST: Final = 20
"""Operations of one transaction."""
KEY_BYTES_MOST: Final = 500
_WATCH: Final = "/etcdserverpb.Watch/Watch"
_LOG_IN: Final = "/etcdserverpb.Auth/Authenticate"
_ALARM: Final = "/etcdserverpb.Maintenance/Alarm"
_REJECTIONS: Final = frozenset({Code.PERMISSION_DENIED, Code.UNAUTHENTICATED, Code.INVALID_ARGUMENT, Code.UNKNOWN})
"""Status codes with which etcd rejects a caller that lacks credentials or rights."""

Who: TypeAlias = Callable[[Call], Principal]
"""Whom to name for a call."""


def audited(methods: Mapping[str, Method], audit: Audit | None, who: Who, administrator: Who) -> Mapping[str, Method]:
    """Wrap the methods that are audited.

    Args:
        methods: The handlers by gRPC path.
        audit: The audit log, or None to return `methods` unchanged.
        who: Returns the principal of a read or write.
        administrator: Returns the principal of an administrative request, which may carry an operator's token.
    """
    if audit is None:
        return methods
    wrapped = dict(methods)
    for path in _ADMINISTRATIVE:
        method = methods[path]
        wrapped[path] = (
            Streaming(partial(_AdministrativeStream, method, audit, path, administrator))
            if isinstance(method, Streaming)
            else Unary(partial(_handle_administrative, method, audit, path, administrator))
        )
    log_in = methods[_LOG_IN]
    assert isinstance(log_in, Unary)
    wrapped[_LOG_IN] = Unary(lambda call, message: log_in.handle(_LogIn(call, audit, message), message))
    for path, (kind, tell) in _UNARY.items() if audit.reads or audit.writes else ():
        method = methods[path]
        assert isinstance(method, Unary)
        wrapped[path] = Unary(_audited(path, kind, tell, method.handle, audit, who))
    watch = methods[_WATCH]
    if audit.reads:
        assert isinstance(watch, Streaming)
        wrapped[_WATCH] = Streaming(lambda call: _Watch(call, watch.open(call), audit, who(call)))
    return wrapped


def _audited(
    path: str, kind: Any, tell: Callable[[Any], Told], handle: UnaryHandler, audit: Audit, who: Who
) -> UnaryHandler:
    def noted(call: Call, message: bytes) -> None:
        try:
            writes, about = tell(kind.FromString(message))
        except DecodeError:
            writes, about = False, None  # the client hears of it
        if audit.writes if writes else audit.reads:
            call = _Noted(call, audit, _name(path), about, who(call))
        handle(call, message)

    return noted


class _Noted:
    """A call with one answer (`quorate.net.grpc.api.Call`).  Its outcome is noted, also if its client has gone."""

    __slots__ = ("_audit", "_call", "_name", "_who", "about", "is_noted", "peer", "principal")

    def __init__(self, call: Call, audit: Audit, name: str, about: object, who: Principal) -> None:
        self._call = call
        self._audit = audit
        self._name = name
        self.about = about
        self.is_noted = False
        self._who = who
        self.peer: str = call.peer
        self.principal: Principal = call.principal

    def note(self, outcome: str) -> None:
        self.is_noted = True
        self._audit.note("etcd", self._who, self.peer, self._name, self.about, outcome)

    @property
    def metadata(self) -> Mapping[str, str]:
        return self._call.metadata

    @property
    def is_over(self) -> bool:
        return self._call.is_over

    def reply(self, message: bytes) -> None:
        self.note("ok")
        self._call.reply(message)

    def reply_in_parts(self, message: ChunkedMessage) -> None:
        self.note("ok")
        self._call.reply_in_parts(message)

    def fail(self, code: Code, message: str) -> None:
        self.note(message)
        self._call.fail(code, message)

    def send(self, message: bytes) -> None:
        self._call.send(message)

    def send_in_parts(self, message: ChunkedMessage) -> None:
        self._call.send_in_parts(message)

    def finish(self) -> None:
        self._call.finish()

    def unsent_bytes(self) -> int:
        return self._call.unsent_bytes()

    def must_wait(self, resume: Callable[[Call], None]) -> bool:
        return self._call.must_wait(lambda _: resume(self))


class _LogIn(_Noted):
    """Only its failure is noted."""

    __slots__ = ()

    def __init__(self, call: Call, audit: Audit, message: bytes) -> None:
        name = ""
        with suppress(DecodeError):  # the client hears of it
            name = _text(AuthenticateRequest.FromString(message).name.encode())
        super().__init__(call, audit, _name(_LOG_IN), None, Principal(name, Proof.NONE))

    def note(self, outcome: str) -> None:
        if outcome != "ok":
            self._audit.refuse("etcd", self._who, self.peer, self._name, outcome)


class _AdministrativeCall(_Noted):
    """An administrative request, logged once with its outcome."""

    __slots__ = ("_path",)

    def __init__(self, call: Call, audit: Audit, path: str, who: Principal) -> None:
        super().__init__(call, audit, _name(path), None, who)
        self._path = path

    def describe(self, message: bytes) -> None:
        """Record the subject of the request."""
        kind, describe = _ADMINISTRATIVE[self._path]
        with suppress(DecodeError):  # The handler reports it to the client.
            self.about = describe(kind.FromString(message))

    def note(self, outcome: str) -> None:
        if not self.is_noted:
            super().note(outcome)

    def finish(self) -> None:
        self.note("ok")
        super().finish()

    def fail(self, code: Code, message: str) -> None:
        if code in _REJECTIONS and not self.is_noted:
            # Rate-limited, so that a client without rights cannot flood the log until older entries are rotated out.
            self.is_noted = True
            self._audit.refuse("etcd", self._who, self.peer, self._name, message, self.about)
        super().fail(code, message)


def _handle_administrative(method: Unary, audit: Audit, path: str, who: Who, call: Call, message: bytes) -> None:
    if path == _ALARM and _lists_alarms(message):
        method.handle(call, message)
        return
    audited_call = _AdministrativeCall(call, audit, path, who(call))
    audited_call.describe(message)
    method.handle(audited_call, message)


def _lists_alarms(message: bytes) -> bool:
    """Return whether an Alarm request only reads.  Health checks send these all the time."""
    try:
        return pb.AlarmRequest.FromString(message).action == pb.AlarmRequest.GET
    except DecodeError:
        return False


class _AdministrativeStream:
    """The `StreamHandler` of an administrative request that is served as a stream."""

    def __init__(self, method: Streaming, audit: Audit, path: str, who: Who, call: Call) -> None:
        self._call = _AdministrativeCall(call, audit, path, who(call))
        self._handler = method.open(self._call)

    def message(self, message: bytes) -> None:
        self._call.describe(message)
        self._handler.message(message)

    def half_closed(self) -> None:
        self._handler.half_closed()

    def writable(self) -> None:
        self._handler.writable()

    def closed(self) -> None:
        self._call.note("unknown: whoever asked did not wait for it")
        self._handler.closed()


class _Watch:
    """A stream of watches (`StreamHandler`)."""

    def __init__(self, call: Call, handler: StreamHandler, audit: Audit, who: Principal) -> None:
        self._call = call
        self._handler = handler
        self._audit = audit
        self._who = who

    def message(self, message: bytes) -> None:
        try:
            request = WatchRequest.FromString(message)
        except DecodeError:
            request = WatchRequest()  # the client hears of it
        if request.HasField("create_request"):
            about = _span(request.create_request)
            self._audit.note("etcd", self._who, self._call.peer, _name(_WATCH), about, "ok")
        self._handler.message(message)

    def half_closed(self) -> None:
        self._handler.half_closed()

    def writable(self) -> None:
        self._handler.writable()

    def closed(self) -> None:
        self._handler.closed()


# --- what a request is about -------------------------------------------------------------------

Told = tuple[bool, object]
"""(it writes, the keys)"""


def _name(path: str) -> str:
    return path.rpartition(".")[2]


def _text(key: bytes) -> str:
    cut = "..." if len(key) > KEY_BYTES_MOST else ""
    return key[:KEY_BYTES_MOST].decode("utf-8", "backslashreplace") + cut


def _span(request: Any) -> dict[str, object]:
    """Of any message with a key and maybe the end of a range."""
    if isinstance(request, PutRequest) or not request.range_end:
        return {"key": _text(request.key)}
    return {"key": _text(request.key), "range_end": _text(request.range_end)}


def _parts(request: TxnRequest) -> Iterator[dict[str, object]]:
    for compare in request.compare:
        yield {"call": "compare", **_span(compare)}
    for operation in (*request.success, *request.failure):
        name = operation.WhichOneof("request")
        if name == "request_txn":
            yield from _parts(operation.request_txn)
        elif name is not None:
            yield {"call": name.removeprefix("request_"), **_span(getattr(operation, name))}


def _transaction(request: TxnRequest) -> Told:
    parts: Iterable[dict[str, object]] = islice(_parts(request), LISTED_MOST + 1)
    listed = list(parts)
    return not is_read_only(request), [*listed[:LISTED_MOST], *(["..."] if len(listed) > LISTED_MOST else [])]


_UNARY: Final[Mapping[str, tuple[Any, Callable[[Any], Told]]]] = MappingProxyType(
    {
        "/etcdserverpb.KV/Range": (RangeRequest, lambda request: (False, _span(request))),
        "/etcdserverpb.KV/Put": (PutRequest, lambda request: (True, _span(request))),
        "/etcdserverpb.KV/DeleteRange": (DeleteRangeRequest, lambda request: (True, _span(request))),
        "/etcdserverpb.KV/Txn": (TxnRequest, _transaction),
        "/etcdserverpb.KV/Compact": (CompactionRequest, lambda request: (True, {"revision": request.revision})),
        "/etcdserverpb.Lease/LeaseGrant": (LeaseGrantRequest, lambda request: (True, {"lease": request.ID})),
        "/etcdserverpb.Lease/LeaseRevoke": (LeaseRevokeRequest, lambda request: (True, {"lease": request.ID})),
        "/etcdserverpb.Lease/LeaseTimeToLive": (LeaseTimeToLiveRequest, lambda request: (False, {"lease": request.ID})),
    }
)


def _member(request: Any) -> dict[str, object]:
    """Return the member id in hexadecimal, as etcdctl shows it."""
    return {"id": f"{request.ID:x}"}


def _names(**fields: str) -> Callable[[Any], object]:
    """Return a function that copies the named text fields of a request: log key -> field name."""
    return lambda request: {key: _text(getattr(request, field).encode()) for key, field in fields.items()} or None


def _enum_name(kind: Any, number: int) -> str:
    """Return the name of a protobuf enum value.  A client may send any number."""
    return str(kind.Name(number) if number in kind.values() else number)


def _alarm(request: pb.AlarmRequest) -> object:
    return {
        "action": _enum_name(pb.AlarmRequest.AlarmAction, request.action),
        "alarm": _enum_name(pb.AlarmType, request.alarm),
        "id": f"{request.memberID:x}",
    }


def _granted_permission(request: pb.AuthRoleGrantPermissionRequest) -> object:
    permission = request.perm
    return {
        "role": _text(request.name.encode()),
        "permission": _enum_name(type(permission).Type, permission.permType),
        **_span(permission),
    }


def _urls(request: Any) -> dict[str, object]:
    return {"urls": [_text(url.encode()) for url in request.peerURLs[:LISTED_MOST]]}


_ADMINISTRATIVE: Final[Mapping[str, tuple[Any, Callable[[Any], object]]]] = MappingProxyType(
    {
        "/etcdserverpb.Cluster/MemberAdd": (pb.MemberAddRequest, _urls),
        "/etcdserverpb.Cluster/MemberRemove": (pb.MemberRemoveRequest, _member),
        "/etcdserverpb.Cluster/MemberPromote": (pb.MemberPromoteRequest, _member),
        "/etcdserverpb.Cluster/MemberUpdate": (
            pb.MemberUpdateRequest,
            lambda request: _member(request) | _urls(request),
        ),
        "/etcdserverpb.Maintenance/MoveLeader": (pb.MoveLeaderRequest, lambda request: {"id": f"{request.targetID:x}"}),
        "/etcdserverpb.Maintenance/Snapshot": (pb.SnapshotRequest, _names()),
        "/etcdserverpb.Maintenance/Defragment": (pb.DefragmentRequest, _names()),
        "/etcdserverpb.Maintenance/Downgrade": (pb.DowngradeRequest, _names(version="version")),
        _ALARM: (pb.AlarmRequest, _alarm),
        "/etcdserverpb.Auth/AuthEnable": (pb.AuthEnableRequest, _names()),
        "/etcdserverpb.Auth/AuthDisable": (pb.AuthDisableRequest, _names()),
        "/etcdserverpb.Auth/UserAdd": (pb.AuthUserAddRequest, _names(user="name")),
        "/etcdserverpb.Auth/UserDelete": (pb.AuthUserDeleteRequest, _names(user="name")),
        "/etcdserverpb.Auth/UserChangePassword": (pb.AuthUserChangePasswordRequest, _names(user="name")),
        "/etcdserverpb.Auth/UserGrantRole": (pb.AuthUserGrantRoleRequest, _names(user="user", role="role")),
        "/etcdserverpb.Auth/UserRevokeRole": (pb.AuthUserRevokeRoleRequest, _names(user="name", role="role")),
        "/etcdserverpb.Auth/RoleAdd": (pb.AuthRoleAddRequest, _names(role="name")),
        "/etcdserverpb.Auth/RoleDelete": (pb.AuthRoleDeleteRequest, _names(role="role")),
        "/etcdserverpb.Auth/RoleGrantPermission": (pb.AuthRoleGrantPermissionRequest, _granted_permission),
        "/etcdserverpb.Auth/RoleRevokePermission": (
            pb.AuthRoleRevokePermissionRequest,
            lambda request: {"role": _text(request.role.encode()), **_span(request)},
        ),
    }
)
"""gRPC path -> (request type, function that returns the subject of a request).  Passwords are never included."""
