"""The /version, /health, /livez, /readyz and /metrics endpoints that etcd serves on its client port.

Source: etcd 3.5.33, `etcdhttp/health.go` and `etcdhttp/version.go`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from typing import Final
from urllib.parse import parse_qs

import msgspec

from quorate.net.grpc.api import Call
from quorate.net.grpc.status import GrpcError
from quorate.net.http1.messages import AnyResponse, Request, Response, text_response
from quorate.net.wire.etcd.etcd_pb2 import CORRUPT, AlarmMember, AlarmType
from quorate.services.api import Group
from quorate.services.etcd.gateway.call import HttpCall
from quorate.services.etcd.gateway.gateway import JSON_CONTENT_TYPE, EndpointHandler, plain_error
from quorate.services.etcd.rpc.maintenance import STORAGE_VERSION

HealthCheck = Callable[[Request], Awaitable[str]]
"""Returns the reason why the check failed, or an empty string if it passed."""
_OK: Final = ""


class HttpEndpoints:
    """Serves etcd's version, health and metrics endpoints on the client port, for probes and dashboards."""

    def __init__(
        self,
        group: Group,
        version: str,
        alarms: Callable[[], list[AlarmMember]],
        probe_read: Callable[[Call], None],
        render_metrics: Callable[[], bytes],
        unready_reason: Callable[[], str | None],
    ) -> None:
        """Create the endpoints. `probe_read` must reply to its call as soon as a linearizable read is possible."""
        self._group = group
        self._version = version
        self._alarms = alarms
        self._probe_read = probe_read
        self._render_metrics = render_metrics
        self._unready_reason = unready_reason
        self._liveness_checks: Mapping[str, HealthCheck] = {"serializable_read": self._check_serializable_read}
        self._readiness_checks: Mapping[str, HealthCheck] = {
            "data_corruption": self._check_data_corruption,
            "serializable_read": self._check_serializable_read,
            "linearizable_read": self._check_linearizable_read,
            "non_learner": self._check_non_learner,
        }

    def handlers(self) -> Mapping[str, EndpointHandler]:
        """Return the handler of each endpoint by URL path."""
        endpoints: dict[str, EndpointHandler] = {
            "/version": self._get_version,
            "/health": self._get_health,
            "/metrics": self._get_metrics,
        }
        for path, checks in (("/livez", self._liveness_checks), ("/readyz", self._readiness_checks)):
            endpoints[path] = _make_probe_handler(checks)
            endpoints |= {f"{path}/{name}": _make_probe_handler({name: check}) for name, check in checks.items()}
        return endpoints

    def _get_version(self, request: Request) -> Response:
        cluster_version = f"{self._version.rpartition('.')[0]}.0"
        versions = {"etcdserver": self._version, "etcdcluster": cluster_version, "storage": STORAGE_VERSION}
        return Response(HTTPStatus.OK, JSON_CONTENT_TYPE, msgspec.json.encode(versions))

    def _get_metrics(self, request: Request) -> Response:
        return Response(HTTPStatus.OK, "text/plain; version=0.0.4; charset=utf-8", self._render_metrics())

    # --- /health -------------------------------------------------------------------------------

    async def _get_health(self, request: Request) -> AnyResponse:
        """Serve /health, in the format that `etcdctl endpoint health` and older probes expect."""
        query = parse_qs(request.query)
        reason = await self._unhealthy_reason(
            request, query.get("exclude", []), query.get("serializable", [""])[0] == "true"
        )
        body = msgspec.json.encode({"health": "false" if reason else "true", "reason": reason}).decode()
        return plain_error(HTTPStatus.SERVICE_UNAVAILABLE, body) if reason else text_response(body)

    async def _unhealthy_reason(self, request: Request, excluded: list[str], serializable: bool) -> str:
        for alarm in self._alarms():
            if (name := AlarmType.Name(alarm.alarm)) not in excluded:
                return f"ALARM {name}"
        if serializable:
            return _OK
        if self._group.leadership.leader is None:
            return "RAFT NO LEADER"
        reason = await self._check_linearizable_read(request)
        return reason and f"RANGE ERROR:{reason}"

    # --- checks --------------------------------------------------------------------------------

    async def _check_linearizable_read(self, request: Request) -> str:
        if reason := self._unready_reason():
            return f"the node is not ready: {reason}"
        call = HttpCall(msgspec.structs.replace(request, headers={}))  # A probe has no gRPC timeout or metadata.
        try:
            self._probe_read(call)
            await call.next_response()
        except GrpcError as error:
            return error.message
        finally:
            call.close()
        return _OK

    async def _check_serializable_read(self, request: Request) -> str:
        """Always pass: a node that can handle this request can also read its local store."""
        return _OK

    async def _check_data_corruption(self, request: Request) -> str:
        is_corrupt = any(alarm.alarm == CORRUPT for alarm in self._alarms())
        return "alarm activated: CORRUPT" if is_corrupt else _OK

    async def _check_non_learner(self, request: Request) -> str:
        return "not supported for learner" if self._group.node_id in self._group.describe().learners else _OK


def _make_probe_handler(checks: Mapping[str, HealthCheck]) -> EndpointHandler:
    """Return a handler that runs `checks`. `?exclude=NAME` skips a check, and `?verbose` reports each result."""

    async def handle(request: Request) -> AnyResponse:
        query = parse_qs(request.query, keep_blank_values=True)
        lines = []
        is_healthy = True
        for name, check in checks.items():
            if name not in query.get("exclude", []):
                reason = await check(request)
                lines.append(f"[-]{name} failed: {reason}\n" if reason else f"[+]{name} ok\n")
                is_healthy = is_healthy and not reason
        report = "".join(lines)
        if not is_healthy:
            return plain_error(HTTPStatus.SERVICE_UNAVAILABLE, report)
        return text_response(f"{report if 'verbose' in query else ''}ok\n")

    return handle
