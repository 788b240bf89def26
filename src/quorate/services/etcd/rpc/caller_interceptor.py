"""Limits some callers to the RPCs that monitoring needs.

These are the clients with an observer certificate, and all but operators while users are required but not enabled.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from quorate.common.docs_links import docs_link
from quorate.common.security.principal import OBSERVER_DENIED_MESSAGE
from quorate.common.security.required_credentials import ETCD_USER, RequiredCredentials
from quorate.net.grpc.api import Call, Method, StreamHandler, StreamingMethod, UnaryMethod
from quorate.net.grpc.status import Code
from quorate.net.wire.etcd.errors import EtcdError
from quorate.services.api import AuditSink
from quorate.services.etcd.common.config import ADMIN_METHOD
from quorate.services.etcd.pipeline.decode import UnaryHandler
from quorate.services.etcd.rpc.require_leader import EndedStream

MONITORING_METHODS: Final = frozenset(
    {
        ADMIN_METHOD,
        "/etcdserverpb.Cluster/MemberList",
        "/etcdserverpb.Maintenance/Status",
        "/grpc.health.v1.Health/Check",
        "/grpc.health.v1.Health/Watch",
    }
)
"""An allowlist, so that a new RPC is denied by default."""
USERS_REQUIRED_MESSAGE: Final = (
    "quorate: permission denied: this cluster requires users, but authentication is off, so only operators have access "
    f"until one runs `quorate auth enable` ({docs_link('operations/access-control.md#etcd-users-and-roles')})"
)


class CallerInterceptor:
    """Wraps every method except `MONITORING_METHODS`, so that it fails with PERMISSION_DENIED for those callers.

    Without TLS no client is an observer. Unary requests then bypass the wrapper while users are not required, because
    it adds about 5% to the instructions of the cheapest read.
    """

    def __init__(
        self,
        methods: Mapping[str, Method],
        required: RequiredCredentials,
        must_wait_for_users: Callable[[Call], bool],
        audit: AuditSink | None,
        *,
        has_tls: bool,
    ) -> None:
        self._required = required
        self.methods: Final = dict(methods)
        self._bypasses: list[tuple[UnaryMethod, UnaryHandler, UnaryHandler]] = []
        """Each method that may bypass the wrapper, with its wrapped and its original handler."""
        for path, method in methods.items():
            if path not in MONITORING_METHODS:
                wrapped = self.methods[path] = _restrict(path, method, required, must_wait_for_users, audit)
                if not has_tls and isinstance(wrapped, UnaryMethod) and isinstance(method, UnaryMethod):
                    self._bypasses.append((wrapped, wrapped.handle, method.handle))

    def start(self) -> None:
        self._required.callbacks.add(self._select_handlers)
        self._select_handlers()

    def stop(self) -> None:
        """Stop following the requirements. Call this once the server handles no more requests."""
        self._required.callbacks.discard(self._select_handlers)

    def _select_handlers(self) -> None:
        for method, wrapped, original in self._bypasses:
            method.handle = wrapped if ETCD_USER in self._required.names else original


def _restrict(
    path: str,
    method: Method,
    required: RequiredCredentials,
    must_wait_for_users: Callable[[Call], bool],
    audit: AuditSink | None,
) -> Method:
    def deny(call: Call) -> None:
        reason = OBSERVER_DENIED_MESSAGE if call.principal.is_observer else USERS_REQUIRED_MESSAGE
        if audit is not None:
            audit.record_denial("etcd", call.principal, call.peer, path.rpartition(".")[2], reason)
        # etcd clients recognize errors by their exact text, so only the audit log has an observer's reason.
        call.fail(Code.PERMISSION_DENIED, EtcdError.PERMISSION_DENIED.message if call.principal.is_observer else reason)

    if isinstance(method, UnaryMethod):

        def handle(call: Call, message: bytes) -> None:
            if call.principal.is_observer or (ETCD_USER in required.names and must_wait_for_users(call)):
                deny(call)
            else:
                method.handle(call, message)

        return UnaryMethod(handle)

    def open_stream(call: Call) -> StreamHandler:
        if call.principal.is_observer or (ETCD_USER in required.names and must_wait_for_users(call)):
            deny(call)
            return EndedStream()
        return method.open(call)

    return StreamingMethod(open_stream)
