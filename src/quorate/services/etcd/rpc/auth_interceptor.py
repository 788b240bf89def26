"""Checks the caller's permissions for etcd's Cluster and Maintenance RPCs, `LeaseTimeToLive` and `LeaseLeases`.

While authentication is enabled, `MemberList`, `Status`, listing alarms and the two lease RPCs require an authenticated
user, and the rest require the root role. Changing a member and `MoveLeader` also require an operator, even while
authentication is disabled.

An open stream is checked again whenever users or roles change.

Other requests are authorized when the store applies them, or when this node serves the read.

Source: `api/v3rpc/maintenance.go`, `member.go` and `lease.go` in etcd 3.5.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Final, TypeAlias

from google.protobuf.message import DecodeError

from quorate.common.docs_links import docs_link
from quorate.common.security.principal import Principal
from quorate.net.grpc.api import Call, StreamHandler
from quorate.net.grpc.status import Code
from quorate.net.wire.etcd.errors import EtcdError, EtcdRequestError
from quorate.net.wire.etcd.etcd_pb2 import AlarmRequest
from quorate.services.api import Group
from quorate.services.cluster_admin import ClusterAdmin
from quorate.services.etcd.auth.authenticator import Authenticator, StreamAuthenticator
from quorate.services.etcd.pipeline.decode import UnaryHandler
from quorate.services.etcd.rpc.require_leader import EndedStream
from quorate.services.etcd.store.permissions import UserPermissions

MAX_BUFFERED_MESSAGES: Final = 1_000
"""Limit on the messages buffered for a stream that has not been opened yet."""
_MIN_PRUNE_THRESHOLD: Final = 64

Requirement: TypeAlias = Callable[[UserPermissions, bytes], None]
"""Takes the caller's permissions and the request, and raises `EtcdRequestError` if the call is not allowed."""


def _require_user(caller: UserPermissions, _: bytes) -> None:
    caller.check_authenticated()


def _require_root(caller: UserPermissions, _: bytes) -> None:
    caller.check_root()


def _require_root_to_modify(caller: UserPermissions, message: bytes) -> None:
    caller.check_authenticated()
    if AlarmRequest.FromString(message).action != AlarmRequest.GET:
        caller.check_root()


_REQUIREMENTS: Final[Mapping[str, Requirement]] = MappingProxyType(
    {
        **{f"/etcdserverpb.Cluster/Member{name}": _require_root for name in ("Add", "Remove", "Update", "Promote")},
        "/etcdserverpb.Cluster/MemberList": _require_user,
        "/etcdserverpb.Lease/LeaseTimeToLive": _require_user,
        "/etcdserverpb.Lease/LeaseLeases": _require_user,
        "/etcdserverpb.Maintenance/Alarm": _require_root_to_modify,
        "/etcdserverpb.Maintenance/Status": _require_user,
        **{f"/etcdserverpb.Maintenance/{name}": _require_root for name in ("Defragment", "Hash", "HashKV", "Snapshot")},
        **{f"/etcdserverpb.Maintenance/{name}": _require_root for name in ("MoveLeader", "Downgrade")},
    }
)
_OPERATOR_METHODS: Final = frozenset(
    {
        *(f"/etcdserverpb.Cluster/Member{name}" for name in ("Add", "Remove", "Update", "Promote")),
        "/etcdserverpb.Maintenance/MoveLeader",
    }
)
OPERATOR_REQUIRED_MESSAGE: Final = (
    "quorate: only operators may change members and leaders: use `quorate member` and `quorate leader`, an operator's "
    f"certificate, or the header `Authorization: Bearer OPERATOR_TOKEN` ({docs_link('operations/access-control.md')})"
)
_INTERNAL_MESSAGES: Final[Mapping[EtcdError, str]] = MappingProxyType(
    {
        EtcdError.INVALID_TOKEN: "auth: invalid auth token",
        EtcdError.AUTH_REVISION_OLD: "auth: revision in header is old",
        EtcdError.NO_USER: "auth: user name is empty",
        EtcdError.PERMISSION_DENIED: "auth: permission denied",
        EtcdError.USER_NOT_FOUND: "auth: user not found",
    }
)
_UNTRANSLATED_METHODS: Final = frozenset(
    f"/etcdserverpb.Maintenance/{name}" for name in ("Defragment", "Hash", "HashKV", "Snapshot")
)
"""For these methods, etcd returns its internal auth errors instead of translating them to the client-facing ones."""


class AuthInterceptor:
    """Wraps gRPC handlers to require an authenticated user, the root role or an operator, depending on the method."""

    def __init__(self, authenticator: Authenticator, group: Group, cluster: ClusterAdmin) -> None:
        self._authenticator = authenticator
        self._group = group
        self._cluster = cluster
        self._streams: dict[Call, tuple[StreamAuthenticator, Requirement | None]] = {}
        """All open streams, plus ended ones that have not been pruned yet."""
        self._prune_threshold = _MIN_PRUNE_THRESHOLD

    def unary(self, path: str, handle: UnaryHandler) -> UnaryHandler:
        """Return `handle` wrapped in the permission check for `path`, or unchanged if there is none."""
        requirement = _REQUIREMENTS.get(path)
        if requirement is None:
            return handle

        def guarded(call: Call, message: bytes) -> None:
            if self._authorize(path, requirement, call, message):
                handle(call, message)

        return guarded

    def streaming(self, path: str, open_stream: Callable[[Call], StreamHandler]) -> Callable[[Call], StreamHandler]:
        """Wrap `open_stream` in the permission check for `path`, if there is one.

        If the caller's token is newer than this node's auth revision, any stream first waits for a read index.
        """
        requirement = _REQUIREMENTS.get(path)

        def open_if_authorized(call: Call) -> StreamHandler:
            if requirement is not None and not self._authorize(path, requirement, call, b""):
                return EndedStream()
            if len(self._streams) >= self._prune_threshold:
                self._streams = {stream: entry for stream, entry in self._streams.items() if not stream.is_done}
                self._prune_threshold = 2 * len(self._streams) + _MIN_PRUNE_THRESHOLD
            self._streams[call] = StreamAuthenticator(self._authenticator, call), requirement
            return open_stream(call)

        def guarded(call: Call) -> StreamHandler:
            if not (self._authenticator.auth_store.enabled and self._authenticator.is_token_ahead(call)):
                return open_if_authorized(call)
            deferred = _DeferredStream(call, open_if_authorized)
            self._group.read_index(lambda _: deferred.open())
            return deferred

        return guarded

    def end_revoked_streams(self) -> None:
        """End the streams whose user has been deleted, has a new password, or has lost the role that they require."""
        if not self._authenticator.auth_store.enabled:
            return
        for call, (caller, requirement) in list(self._streams.items()):
            if call.is_done:
                continue
            if caller.is_revoked():
                # With this code, a client that knows the new password logs in again and resumes its watches.
                call.fail(Code.UNAVAILABLE, EtcdError.INVALID_TOKEN.message)
                continue
            try:
                if requirement is not None and (permissions := caller.permissions_if_enabled()) is not None:
                    requirement(permissions, b"")
            except EtcdRequestError as rejection:
                call.fail(*rejection.error.value)

    def principal(self, call: Call) -> Principal:
        """Return the principal under which an administrative request is audited."""
        return self._operator(call) or self._authenticator.principal(call)

    def is_operator(self, call: Call, *, is_root_checked: bool = False) -> bool:
        """Return whether the caller is an operator of the cluster. See `ClusterAdmin.is_authorized`."""
        is_authorized = self._cluster.is_authorized(call.principal, is_checked_by_service=is_root_checked)
        return is_authorized or self._operator(call) is not None

    def _operator(self, call: Call) -> Principal | None:
        """Return the operator whose admin token the request carries, if any."""
        scheme, _, token = call.metadata.get("authorization", "").partition(" ")
        return self._cluster.operator_by_token(token.strip()) if scheme.lower() == "bearer" else None

    def _authorize(self, path: str, requirement: Requirement, call: Call, message: bytes) -> bool:
        """Return whether the caller may make this call, and fail the call if not."""
        is_enabled = self._authenticator.auth_store.enabled
        if path in _OPERATOR_METHODS and not self.is_operator(call, is_root_checked=is_enabled):
            # Being root is not enough: while authentication is off, any client can enable it and make itself root.
            call.fail(Code.PERMISSION_DENIED, OPERATOR_REQUIRED_MESSAGE)
            return False
        if not is_enabled:
            return True
        try:
            requirement(self._authenticator.permissions(call), message)
        except DecodeError:
            pass  # The handler reports the error to the client.
        except EtcdRequestError as rejection:
            error = rejection.error
            if path in _UNTRANSLATED_METHODS:
                call.fail(Code.UNKNOWN, _INTERNAL_MESSAGES[error])
            else:
                call.fail(*error.value)
            return False
        return True


class _DeferredStream:
    """Buffers a stream's messages until a read index lets this node recognize the caller's auth token."""

    def __init__(self, call: Call, open_stream: Callable[[Call], StreamHandler]) -> None:
        self._call = call
        self._open_stream = open_stream
        self._handler: StreamHandler | None = None
        self._messages: list[bytes] = []
        self._half_closed = False
        self._is_closed = False

    def open(self) -> None:
        if not self._is_closed:
            self._replay(self._open_stream(self._call))

    def _replay(self, handler: StreamHandler) -> None:
        if self._is_closed:
            handler.on_close()
            return
        self._handler = handler
        for message in self._messages:
            handler.on_message(message)
            if self._call.is_done:
                return
        if self._half_closed:
            handler.on_half_close()

    def on_message(self, message: bytes) -> None:
        if self._handler is not None:
            self._handler.on_message(message)
        elif len(self._messages) < MAX_BUFFERED_MESSAGES:
            self._messages.append(message)
        else:
            self._call.fail(*EtcdError.TOO_MANY_REQUESTS.value)

    def on_half_close(self) -> None:
        self._half_closed = True
        if self._handler is not None:
            self._handler.on_half_close()

    def on_writable(self) -> None:
        if self._handler is not None:
            self._handler.on_writable()

    def on_close(self) -> None:
        self._is_closed = True
        if self._handler is not None:
            self._handler.on_close()
