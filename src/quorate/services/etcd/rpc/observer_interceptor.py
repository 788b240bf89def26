"""Restricts clients with an observer certificate to the RPCs that monitoring needs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from quorate.common.security.principal import OBSERVER_DENIED_MESSAGE
from quorate.net.grpc.api import Call, Method, StreamHandler, StreamingMethod, UnaryMethod
from quorate.net.wire.etcd.errors import EtcdError
from quorate.services.api import AuditSink
from quorate.services.etcd.common.config import ADMIN_METHOD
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
"""An allowlist, so that a new RPC is denied to observers by default."""


def restrict_observers(methods: Mapping[str, Method], audit: AuditSink | None) -> Mapping[str, Method]:
    """Wrap every method except `MONITORING_METHODS` so that it fails with PERMISSION_DENIED for an observer."""
    return {
        path: method if path in MONITORING_METHODS else _restrict(path, method, audit)
        for path, method in methods.items()
    }


def _restrict(path: str, method: Method, audit: AuditSink | None) -> Method:
    def deny(call: Call) -> None:
        if audit is not None:
            audit.record_denial("etcd", call.principal, call.peer, path.rpartition(".")[2], OBSERVER_DENIED_MESSAGE)
        # etcd clients recognize errors by their exact text, so only the audit log has the reason.
        call.fail(*EtcdError.PERMISSION_DENIED.value)

    if isinstance(method, UnaryMethod):

        def handle(call: Call, message: bytes) -> None:
            if call.principal.is_observer:
                deny(call)
            else:
                method.handle(call, message)

        return UnaryMethod(handle)

    def open_stream(call: Call) -> StreamHandler:
        if call.principal.is_observer:
            deny(call)
            return EndedStream()
        return method.open(call)

    return StreamingMethod(open_stream)
