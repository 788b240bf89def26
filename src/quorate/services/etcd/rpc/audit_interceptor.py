"""Records etcd requests in the audit log, with their keys and lease IDs but never their values.

Administrative requests (members, leadership, snapshots, alarms, users and roles) and failed logins are always logged.
Reads and writes are logged only if `audit.requests` enables them, and otherwise have no overhead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice
from types import MappingProxyType
from typing import Any, Final, TypeAlias

from google.protobuf.message import DecodeError

from quorate.common.addresses import show_address
from quorate.common.security.principal import AuthMethod, Principal
from quorate.net.grpc.api import Call, Method, StreamHandler, StreamingMethod, UnaryMethod
from quorate.net.grpc.chunked_message import ChunkedMessage
from quorate.net.grpc.status import Code
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.etcd_pb2 import (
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
from quorate.services.api import AuditSink
from quorate.services.etcd.pipeline.decode import UnaryHandler
from quorate.services.etcd.pipeline.range_streams import RANGE_STREAM_PATH
from quorate.services.etcd.store.txn import is_read_only

MAX_LOGGED_ITEMS: Final = 20
"""Limit on the transaction operations or peer URLs in one audit record."""
MAX_LOGGED_KEY_BYTES: Final = 500
_WATCH_PATH: Final = "/etcdserverpb.Watch/Watch"
_AUTHENTICATE_PATH: Final = "/etcdserverpb.Auth/Authenticate"
_ALARM_PATH: Final = "/etcdserverpb.Maintenance/Alarm"
_DENIAL_CODES: Final = frozenset({Code.PERMISSION_DENIED, Code.UNAUTHENTICATED, Code.INVALID_ARGUMENT, Code.UNKNOWN})
"""Status codes with which etcd rejects a caller that lacks credentials or permissions."""
_DENIAL_MESSAGES: Final = frozenset(
    error.message for error in (EtcdError.PERMISSION_DENIED, EtcdError.NO_USER, EtcdError.INVALID_TOKEN)
)

PrincipalGetter: TypeAlias = Callable[[Call], Principal]
"""Returns the principal under which a call is logged."""
WatchDenial: TypeAlias = Callable[[Call, bytes, bytes], str | None]
"""Takes a call, a key and a range end. Returns why the call may not watch them, or None if it may."""


def with_audit(
    methods: Mapping[str, Method],
    audit: AuditSink | None,
    get_principal: PrincipalGetter,
    get_admin_principal: PrincipalGetter,
    watch_denial: WatchDenial,
) -> Mapping[str, Method]:
    """Return `methods` with the audited ones wrapped.

    Args:
        methods: The handlers by gRPC path.
        audit: The audit log, or None to return `methods` unchanged.
        get_principal: Returns the principal of a read or write.
        get_admin_principal: Returns the principal of an administrative request, which may carry an operator's token.
        watch_denial: Returns why a call may not watch a key range.
    """
    if audit is None:
        return methods
    wrapped = dict(methods)
    for path in _ADMIN_METHODS:
        method = methods[path]
        wrapped[path] = (
            StreamingMethod(partial(_AuditedRequestStream, method, audit, path, get_admin_principal))
            if isinstance(method, StreamingMethod)
            else UnaryMethod(partial(_handle_admin, method, audit, path, get_admin_principal))
        )
    authenticate = methods[_AUTHENTICATE_PATH]
    assert isinstance(authenticate, UnaryMethod)
    wrapped[_AUTHENTICATE_PATH] = UnaryMethod(
        lambda call, message: authenticate.handle(_AuditedAuthenticateCall(call, audit, message), message)
    )
    if audit.logs_reads or audit.logs_writes:
        for path, (request_type, summarize) in _DATA_METHODS.items():
            method = methods[path]
            assert isinstance(method, UnaryMethod)
            wrapped[path] = UnaryMethod(
                _audit_unary(path, request_type, summarize, method.handle, audit, get_principal)
            )
    watch, range_stream = methods[_WATCH_PATH], methods[RANGE_STREAM_PATH]
    if audit.logs_reads:
        assert isinstance(watch, StreamingMethod) and isinstance(range_stream, StreamingMethod)
        wrapped[RANGE_STREAM_PATH] = StreamingMethod(
            partial(_AuditedRequestStream, range_stream, audit, RANGE_STREAM_PATH, get_principal)
        )
        wrapped[_WATCH_PATH] = StreamingMethod(
            lambda call: _AuditedWatchStream(call, watch.open(call), audit, get_principal(call), watch_denial)
        )
    return wrapped


def _audit_unary(
    path: str,
    request_type: Any,
    summarize: Callable[[Any], RequestSummary],
    handle: UnaryHandler,
    audit: AuditSink,
    get_principal: PrincipalGetter,
) -> UnaryHandler:
    def audited_handler(call: Call, message: bytes) -> None:
        try:
            is_write, subject = summarize(request_type.FromString(message))
        except DecodeError:
            is_write, subject = False, None  # the handler reports the error to the client
        if audit.logs_writes if is_write else audit.logs_reads:
            call = _AuditedCall(call, audit, _method_name(path), subject, get_principal(call))
        handle(call, message)

    return audited_handler


class _AuditedCall:
    """Wraps a unary `Call` and writes its outcome to the audit log, even if the client has disconnected."""

    __slots__ = ("_audit", "_audit_principal", "_call", "_name", "is_recorded", "peer", "principal", "subject")

    def __init__(self, call: Call, audit: AuditSink, name: str, subject: object, principal: Principal) -> None:
        self._call = call
        self._audit = audit
        self._name = name
        self.subject = subject
        self.is_recorded = False
        self._audit_principal = principal
        self.peer: str = call.peer
        self.principal: Principal = call.principal

    def record(self, outcome: str) -> None:
        self.is_recorded = True
        self._audit.record("etcd", self._audit_principal, self.peer, self._name, self.subject, outcome)

    def record_denial(self, reason: str) -> None:
        self.is_recorded = True
        self._audit.record_denial("etcd", self._audit_principal, self.peer, self._name, reason, self.subject)

    @property
    def metadata(self) -> Mapping[str, str]:
        return self._call.metadata

    @property
    def is_done(self) -> bool:
        return self._call.is_done

    def reply(self, message: bytes) -> None:
        self.record("ok")
        self._call.reply(message)

    def reply_chunked(self, message: ChunkedMessage) -> None:
        self.record("ok")
        self._call.reply_chunked(message)

    def fail(self, code: Code, message: str) -> None:
        if message in _DENIAL_MESSAGES and not self.is_recorded:
            self.record_denial(message)
        else:
            self.record(message)
        self._call.fail(code, message)

    def send(self, message: bytes) -> None:
        self._call.send(message)

    def send_chunked(self, message: ChunkedMessage) -> None:
        self._call.send_chunked(message)

    def finish(self) -> None:
        self._call.finish()

    def unsent_bytes(self) -> int:
        return self._call.unsent_bytes()

    def defer_if_backlogged(self, resume: Callable[[Call], None]) -> bool:
        return self._call.defer_if_backlogged(lambda _: resume(self))


class _AuditedAuthenticateCall(_AuditedCall):
    """Wraps an Authenticate call, and writes it to the audit log only if it fails."""

    __slots__ = ()

    def __init__(self, call: Call, audit: AuditSink, message: bytes) -> None:
        name = ""
        with suppress(DecodeError):  # the handler reports the error to the client
            name = _format_key(AuthenticateRequest.FromString(message).name.encode())
        super().__init__(call, audit, _method_name(_AUTHENTICATE_PATH), None, Principal(name, AuthMethod.NONE))

    def record(self, outcome: str) -> None:
        if outcome != "ok":
            self._audit.record_denial("etcd", self._audit_principal, self.peer, self._name, outcome)


class _AuditedRequestCall(_AuditedCall):
    """Wraps an administrative call or a RangeStream, and writes it to the audit log once, with its outcome."""

    __slots__ = ("_path",)

    def __init__(self, call: Call, audit: AuditSink, path: str, principal: Principal) -> None:
        super().__init__(call, audit, _method_name(path), None, principal)
        self._path = path

    def set_subject(self, message: bytes) -> None:
        """Decode the request and keep its subject for the audit record."""
        request_type, describe = (
            (RangeRequest, _describe_range) if self._path == RANGE_STREAM_PATH else _ADMIN_METHODS[self._path]
        )
        with suppress(DecodeError):  # The handler reports it to the client.
            self.subject = describe(request_type.FromString(message))

    def record(self, outcome: str) -> None:
        if not self.is_recorded:
            super().record(outcome)

    def finish(self) -> None:
        self.record("ok")
        super().finish()

    def fail(self, code: Code, message: str) -> None:
        if code in _DENIAL_CODES and not self.is_recorded:
            # Denials are rate-limited, so that an unauthorized client cannot flood the log and rotate older entries
            # out.
            self.record_denial(message)
        super().fail(code, message)


def _handle_admin(
    method: UnaryMethod, audit: AuditSink, path: str, get_principal: PrincipalGetter, call: Call, message: bytes
) -> None:
    if path == _ALARM_PATH and _is_alarm_query(message):
        method.handle(call, message)
        return
    audited_call = _AuditedRequestCall(call, audit, path, get_principal(call))
    audited_call.set_subject(message)
    method.handle(audited_call, message)


def _is_alarm_query(message: bytes) -> bool:
    """Return whether an Alarm request only lists the alarms. Health checks send these constantly."""
    try:
        return pb.AlarmRequest.FromString(message).action == pb.AlarmRequest.GET
    except DecodeError:
        return False


class _AuditedRequestStream:
    """Wraps the `StreamHandler` of a method with a single request, and writes the request to the audit log."""

    def __init__(
        self, method: StreamingMethod, audit: AuditSink, path: str, get_principal: PrincipalGetter, call: Call
    ) -> None:
        self._call = _AuditedRequestCall(call, audit, path, get_principal(call))
        self._handler = method.open(self._call)

    def on_message(self, message: bytes) -> None:
        self._call.set_subject(message)
        self._handler.on_message(message)

    def on_half_close(self) -> None:
        self._handler.on_half_close()

    def on_writable(self) -> None:
        self._handler.on_writable()

    def on_close(self) -> None:
        self._call.record("unknown: the client did not wait for the response")
        self._handler.on_close()


class _AuditedWatchStream:
    """Wraps the `StreamHandler` of a Watch call, and writes each request to create a watch to the audit log."""

    def __init__(
        self, call: Call, handler: StreamHandler, audit: AuditSink, principal: Principal, denial: WatchDenial
    ) -> None:
        self._call = call
        self._handler = handler
        self._denial = denial
        self._audit = audit
        self._audit_principal = principal

    def on_message(self, message: bytes) -> None:
        try:
            request = WatchRequest.FromString(message)
        except DecodeError:
            request = WatchRequest()  # the handler reports the error to the client
        if request.HasField("create_request"):
            create, peer, name = request.create_request, self._call.peer, _method_name(_WATCH_PATH)
            if (reason := self._denial(self._call, create.key or b"\0", create.range_end)) is None:
                self._audit.record("etcd", self._audit_principal, peer, name, _describe_range(create), "ok")
            else:
                self._audit.record_denial("etcd", self._audit_principal, peer, name, reason, _describe_range(create))
        self._handler.on_message(message)

    def on_half_close(self) -> None:
        self._handler.on_half_close()

    def on_writable(self) -> None:
        self._handler.on_writable()

    def on_close(self) -> None:
        self._handler.on_close()


# --- request subjects --------------------------------------------------------------------------

RequestSummary = tuple[bool, object]
"""Whether the request is a write, and the subject to log."""


def _method_name(path: str) -> str:
    return path.rpartition(".")[2]


def _format_key(key: bytes) -> str:
    ellipsis = "..." if len(key) > MAX_LOGGED_KEY_BYTES else ""
    return key[:MAX_LOGGED_KEY_BYTES].decode("utf-8", "backslashreplace") + ellipsis


def _describe_range(request: Any) -> dict[str, object]:
    """Describe the key and the optional range end of any message that has them."""
    if isinstance(request, PutRequest) or not request.range_end:
        return {"key": _format_key(request.key)}
    return {"key": _format_key(request.key), "range_end": _format_key(request.range_end)}


def _describe_txn_ops(request: TxnRequest) -> Iterator[dict[str, object]]:
    for compare in request.compare:
        yield {"call": "compare", **_describe_range(compare)}
    for operation in (*request.success, *request.failure):
        name = operation.WhichOneof("request")
        if name == "request_txn":
            yield from _describe_txn_ops(operation.request_txn)
        elif name is not None:
            yield {"call": name.removeprefix("request_"), **_describe_range(getattr(operation, name))}


def _summarize_txn(request: TxnRequest) -> RequestSummary:
    operations: Iterable[dict[str, object]] = islice(_describe_txn_ops(request), MAX_LOGGED_ITEMS + 1)
    listed = list(operations)
    return not is_read_only(request), [*listed[:MAX_LOGGED_ITEMS], *(["..."] if len(listed) > MAX_LOGGED_ITEMS else [])]


_DATA_METHODS: Final[Mapping[str, tuple[Any, Callable[[Any], RequestSummary]]]] = MappingProxyType(
    {
        "/etcdserverpb.KV/Range": (RangeRequest, lambda request: (False, _describe_range(request))),
        "/etcdserverpb.KV/Put": (PutRequest, lambda request: (True, _describe_range(request))),
        "/etcdserverpb.KV/DeleteRange": (DeleteRangeRequest, lambda request: (True, _describe_range(request))),
        "/etcdserverpb.KV/Txn": (TxnRequest, _summarize_txn),
        "/etcdserverpb.KV/Compact": (CompactionRequest, lambda request: (True, {"revision": request.revision})),
        "/etcdserverpb.Lease/LeaseGrant": (LeaseGrantRequest, lambda request: (True, {"lease": request.ID})),
        "/etcdserverpb.Lease/LeaseRevoke": (LeaseRevokeRequest, lambda request: (True, {"lease": request.ID})),
        "/etcdserverpb.Lease/LeaseTimeToLive": (LeaseTimeToLiveRequest, lambda request: (False, {"lease": request.ID})),
    }
)


def _describe_member(request: Any) -> dict[str, object]:
    """Return the member ID in hexadecimal, as etcdctl shows it."""
    return {"id": f"{request.ID:x}"}


def _describe_fields(**fields: str) -> Callable[[Any], object]:
    """Return a function that copies text fields from a request. `fields` maps each log key to a field name."""
    return lambda request: {key: _format_key(getattr(request, field).encode()) for key, field in fields.items()} or None


def _enum_name(enum_type: Any, number: int) -> str:
    """Return the name of a protobuf enum value, or its number if it is unknown. A client may send any number."""
    return str(enum_type.Name(number) if number in enum_type.values() else number)


def _describe_alarm(request: pb.AlarmRequest) -> object:
    return {
        "action": _enum_name(pb.AlarmRequest.AlarmAction, request.action),
        "alarm": _enum_name(pb.AlarmType, request.alarm),
        "id": f"{request.memberID:x}",
    }


def _describe_permission_grant(request: pb.AuthRoleGrantPermissionRequest) -> object:
    permission = request.perm
    return {
        "role": _format_key(request.name.encode()),
        "permission": _enum_name(type(permission).Type, permission.permType),
        **_describe_range(permission),
    }


def _describe_urls(request: Any) -> dict[str, object]:
    return {"urls": [_format_key(show_address(url).encode()) for url in request.peerURLs[:MAX_LOGGED_ITEMS]]}


_ADMIN_METHODS: Final[Mapping[str, tuple[Any, Callable[[Any], object]]]] = MappingProxyType(
    {
        "/etcdserverpb.Cluster/MemberAdd": (pb.MemberAddRequest, _describe_urls),
        "/etcdserverpb.Cluster/MemberRemove": (pb.MemberRemoveRequest, _describe_member),
        "/etcdserverpb.Cluster/MemberPromote": (pb.MemberPromoteRequest, _describe_member),
        "/etcdserverpb.Cluster/MemberUpdate": (
            pb.MemberUpdateRequest,
            lambda request: _describe_member(request) | _describe_urls(request),
        ),
        "/etcdserverpb.Maintenance/MoveLeader": (pb.MoveLeaderRequest, lambda request: {"id": f"{request.targetID:x}"}),
        "/etcdserverpb.Maintenance/Snapshot": (pb.SnapshotRequest, _describe_fields()),
        "/etcdserverpb.Maintenance/Defragment": (pb.DefragmentRequest, _describe_fields()),
        "/etcdserverpb.Maintenance/Downgrade": (pb.DowngradeRequest, _describe_fields(version="version")),
        _ALARM_PATH: (pb.AlarmRequest, _describe_alarm),
        "/etcdserverpb.Auth/AuthEnable": (pb.AuthEnableRequest, _describe_fields()),
        "/etcdserverpb.Auth/AuthDisable": (pb.AuthDisableRequest, _describe_fields()),
        "/etcdserverpb.Auth/UserAdd": (pb.AuthUserAddRequest, _describe_fields(user="name")),
        "/etcdserverpb.Auth/UserDelete": (pb.AuthUserDeleteRequest, _describe_fields(user="name")),
        "/etcdserverpb.Auth/UserChangePassword": (pb.AuthUserChangePasswordRequest, _describe_fields(user="name")),
        "/etcdserverpb.Auth/UserGrantRole": (pb.AuthUserGrantRoleRequest, _describe_fields(user="user", role="role")),
        "/etcdserverpb.Auth/UserRevokeRole": (pb.AuthUserRevokeRoleRequest, _describe_fields(user="name", role="role")),
        "/etcdserverpb.Auth/RoleAdd": (pb.AuthRoleAddRequest, _describe_fields(role="name")),
        "/etcdserverpb.Auth/RoleDelete": (pb.AuthRoleDeleteRequest, _describe_fields(role="role")),
        "/etcdserverpb.Auth/RoleGrantPermission": (pb.AuthRoleGrantPermissionRequest, _describe_permission_grant),
        "/etcdserverpb.Auth/RoleRevokePermission": (
            pb.AuthRoleRevokePermissionRequest,
            lambda request: {"role": _format_key(request.role.encode()), **_describe_range(request)},
        ),
    }
)
"""Maps a gRPC path to its request type and a function that returns the request's subject. Passwords are never
included.
"""
