"""What somebody must be for calls that neither go through the log nor read keys: where there are users.

Source: etcd 3.5's `api/v3rpc/maintenance.go`, `member.go` and `lease.go`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Final, TypeAlias

from google.protobuf.message import DecodeError

from quorate.net.grpc.api import Call, StreamHandler
from quorate.net.grpc.status import Code
from quorate.security.principal import Principal
from quorate.services.api import Cluster, Group
from quorate.services.etcd.auth.authenticator import Callers
from quorate.services.etcd.pipeline.decode import UnaryHandler
from quorate.services.etcd.rpc.require_leader import EndedStream
from quorate.services.etcd.store.permissions import Rights
from quorate.wire.etcd.errors import EtcdError, Refusal
from quorate.wire.etcd.etcd_pb2 import AlarmRequest

MAX_HELD: Final = 1_000
"""Messages of a stream that is yet to be opened."""

Need: TypeAlias = Callable[[Rights, bytes], None]
"""(caller, request).  Raises Refusal."""


def _somebody(caller: Rights, _: bytes) -> None:
    caller.check_name()


def _root(caller: Rights, _: bytes) -> None:
    caller.check_root()


def _root_to_change(caller: Rights, message: bytes) -> None:
    caller.check_name()
    if AlarmRequest.FromString(message).action != AlarmRequest.GET:
        caller.check_root()


_NEEDS: Final[Mapping[str, Need]] = MappingProxyType(
    {
        **{f"/etcdserverpb.Cluster/Member{what}": _root for what in ("Add", "Remove", "Update", "Promote")},
        "/etcdserverpb.Cluster/MemberList": _somebody,
        "/etcdserverpb.Lease/LeaseTimeToLive": _somebody,
        "/etcdserverpb.Lease/LeaseLeases": _somebody,
        "/etcdserverpb.Maintenance/Alarm": _root_to_change,
        "/etcdserverpb.Maintenance/Status": _somebody,
        **{f"/etcdserverpb.Maintenance/{what}": _root for what in ("Defragment", "Hash", "HashKV", "Snapshot")},
        **{f"/etcdserverpb.Maintenance/{what}": _root for what in ("MoveLeader", "Downgrade")},
    }
)
_OF_OPERATORS: Final = frozenset(
    {
        *(f"/etcdserverpb.Cluster/Member{what}" for what in ("Add", "Remove", "Promote")),
        "/etcdserverpb.Maintenance/MoveLeader",
    }
)
ONLY_OPERATORS: Final = (
    "quorate: only operators may change members and leaders: use `quorate member` and `quorate leader`, an operator's "
    "certificate, or the header `Authorization: Bearer OPERATOR_TOKEN` (docs/security.md)"
)
_INNER_WORDS: Final[Mapping[EtcdError, str]] = MappingProxyType(
    {
        EtcdError.INVALID_TOKEN: "auth: invalid auth token",
        EtcdError.NO_USER: "auth: user name is empty",
        EtcdError.PERMISSION_DENIED: "auth: permission denied",
        EtcdError.USER_NOT_FOUND: "auth: user not found",
    }
)
_SAY_INNER_WORDS: Final = frozenset(
    f"/etcdserverpb.Maintenance/{what}" for what in ("Defragment", "Hash", "HashKV", "Snapshot")
)
"""Calls in which etcd forgets to translate them for its clients."""


class Gate:
    """Wraps handlers of calls that need somebody."""

    def __init__(self, callers: Callers, group: Group, cluster: Cluster) -> None:
        self._callers = callers
        self._group = group
        self._cluster = cluster

    def unary(self, path: str, handle: UnaryHandler) -> UnaryHandler:
        need = _NEEDS.get(path)
        if need is None:
            return handle

        def guarded(call: Call, message: bytes) -> None:
            if self._admits(path, need, call, message):
                handle(call, message)

        return guarded

    def streaming(self, path: str, open_stream: Callable[[Call], StreamHandler]) -> Callable[[Call], StreamHandler]:
        need = _NEEDS.get(path)

        def admit(call: Call) -> StreamHandler:
            return open_stream(call) if need is None or self._admits(path, need, call, b"") else EndedStream()

        def guarded(call: Call) -> StreamHandler:
            if not (self._callers.accounts.enabled and self._callers.is_ahead(call)):
                return admit(call)
            waiting = _Waiting(call, admit)
            self._group.barrier(lambda _: waiting.go_on())
            return waiting

        return guarded

    def principal(self, call: Call) -> Principal:
        """Return the principal under which an administrative request is audited."""
        return self._operator(call) or self._callers.principal(call)

    def _operator(self, call: Call) -> Principal | None:
        """Return the operator whose admin token the request carries, if any."""
        scheme, _, token = call.metadata.get("authorization", "").partition(" ")
        return self._cluster.operator_by_token(token.strip()) if scheme.lower() == "bearer" else None

    def _admits(self, path: str, need: Need, call: Call, message: bytes) -> bool:
        """If not, the call has failed."""
        if path in _OF_OPERATORS and not (self._cluster.permits(call.principal) or self._operator(call)):
            # Root would not do: where users are switched off, whoever can connect can switch them on, and be root.
            call.fail(Code.PERMISSION_DENIED, ONLY_OPERATORS)
            return False
        if not self._callers.accounts.enabled:
            return True
        try:
            need(self._callers.rights(call), message)
        except DecodeError:
            pass  # The handler says so.
        except Refusal as refusal:
            error = refusal.error
            if path in _SAY_INNER_WORDS:
                call.fail(Code.UNKNOWN, _INNER_WORDS[error])
            else:
                call.fail(*error.value)
            return False
        return True


class _Waiting:
    """A stream of somebody whom this node does not know yet: opened behind a barrier."""

    def __init__(self, call: Call, open_stream: Callable[[Call], StreamHandler]) -> None:
        self._call = call
        self._open = open_stream
        self._handler: StreamHandler | None = None
        self._messages: list[bytes] = []
        self._half_closed = False
        self._is_over = False

    def go_on(self) -> None:
        if not self._is_over:
            self._hand_over(self._open(self._call))

    def _hand_over(self, handler: StreamHandler) -> None:
        if self._is_over:
            handler.closed()
            return
        self._handler = handler
        for message in self._messages:
            handler.message(message)
            if self._call.is_over:
                return
        if self._half_closed:
            handler.half_closed()

    def message(self, message: bytes) -> None:
        if self._handler is not None:
            self._handler.message(message)
        elif len(self._messages) < MAX_HELD:
            self._messages.append(message)
        else:
            self._call.fail(*EtcdError.TOO_MANY_REQUESTS.value)

    def half_closed(self) -> None:
        self._half_closed = True
        if self._handler is not None:
            self._handler.half_closed()

    def writable(self) -> None:
        if self._handler is not None:
            self._handler.writable()

    def closed(self) -> None:
        self._is_over = True
        if self._handler is not None:
            self._handler.closed()
