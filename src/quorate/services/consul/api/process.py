"""The endpoints under `/v1/agent/` that concern the node's process: `reload`, `monitor`, `metrics`, `leave`, `token`.

The process serves all services. Besides the `agent` rule of the ACLs, `reload` and `monitor` therefore need an operator
of the cluster.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from types import MappingProxyType
from typing import Final

from quorate.common.runtime.log_config import TextFormatter
from quorate.net.http1.messages import NO_PROXY_BUFFERING, Response, StreamingResponse, text_response
from quorate.services.consul.acl.access_control import AccessControl
from quorate.services.consul.api.operator import as_cluster_operator, require_operator
from quorate.services.consul.api.request import EMPTY, TEXT, Request, Route
from quorate.services.consul.authorizer import Authorizer
from quorate.services.consul.errors import ConsulError
from quorate.services.consul.store import catalog_rows, kv_rows

MAX_BUFFERED_LINES: Final = 512
"""A client of `monitor` that falls further behind loses the oldest lines."""
_LOGGER: Final = logging.getLogger("quorate")
_FORMATTER: Final = TextFormatter("%(asctime)s [%(levelname)s] %(name)s: %(message)s")
LOG_LEVELS: Final = MappingProxyType(
    {
        "trace": logging.DEBUG,
        "debug": logging.DEBUG,
        "info": logging.INFO,
        "warn": logging.WARNING,
        "err": logging.ERROR,
        "error": logging.ERROR,
    }
)


def reload(request: Request) -> Response:
    """Reload the certificates and token files, as SIGHUP does. Other settings change only with a restart."""
    request.authorizer.require("agent", request.backend.node_name, "write")
    with as_cluster_operator(request, "reload a node's credentials"):
        if errors := request.backend.config.reload_credentials():
            raise ConsulError(500, "; ".join(errors))
    return EMPTY


class _LogBuffer(logging.Handler):
    """Keeps the newest log lines for one client. Any thread may log."""

    def __init__(self, level: int) -> None:
        super().__init__(level)
        self.lines: deque[str] = deque(maxlen=MAX_BUFFERED_LINES)
        self.has_lines = asyncio.Event()
        self._loop = asyncio.get_running_loop()

    def emit(self, record: logging.LogRecord) -> None:
        try:
            self.lines.append(_FORMATTER.format(record) + "\n")
            self._loop.call_soon_threadsafe(self.has_lines.set)
        except Exception:
            self.handleError(record)


def monitor(request: Request) -> StreamingResponse:
    """Stream the node's log, until the client disconnects or loses a permission."""
    backend, name = request.backend, request.query.get("loglevel") or "info"
    request.authorizer.require("agent", backend.node_name, "read")
    with as_cluster_operator(request, "read a node's log"):
        if (level := LOG_LEVELS.get(name.lower())) is None:
            raise ConsulError(400, f"Unknown log level: {name}")
        if not _LOGGER.isEnabledFor(level):
            raise ConsulError(
                400, f"this node does not log at the level {name}; see log.level, or an agent's log_level"
            )
        if "logjson" in request.query:
            raise ConsulError(400, "Quorate does not support the parameter logjson")

    def check(authorizer: Authorizer) -> None:
        authorizer.require("agent", backend.node_name, "read")
        require_operator(request, "read a node's log")

    request.require_while_open(check)
    return StreamingResponse(TEXT, _log_chunks(request, level), (NO_PROXY_BUFFERING,))


async def _log_chunks(request: Request, level: int) -> AsyncIterator[bytes]:
    buffer = _LogBuffer(level)
    _LOGGER.addHandler(buffer)
    try:
        while await buffer.has_lines.wait():
            buffer.has_lines.clear()
            await request.backend.readable()  # The permissions can be checked only then.
            yield "".join(buffer.lines.popleft() for _ in range(len(buffer.lines))).encode(errors="replace")
    except ConsulError as error:
        yield f"{error.message}\n".encode()
    finally:
        _LOGGER.removeHandler(buffer)


def metrics(request: Request) -> Response:
    """Report the few of Consul's gauges that have an exact equivalent. The admin listener has the node's own."""
    backend = request.backend
    request.authorizer.require("agent", backend.node_name, "read")
    status = backend.group.describe()
    gauges = {
        "consul.raft.applied_index": status.applied_index,
        "consul.raft.last_index": status.last_index,
        "consul.server.isLeader": int(status.leader == backend.group.node_id),
        "consul.state.kv_entries": backend.store.count(kv_rows.ENTRIES),
        "consul.state.nodes": backend.store.count(catalog_rows.NODE_PREFIX),
        "consul.state.service_instances": backend.store.count(catalog_rows.SERVICE_PREFIX),
    }
    return respond_with_gauges(request, gauges)


def respond_with_gauges(request: Request, gauges: dict[str, int]) -> Response:
    if request.query.get("format") == "prometheus":
        lines = (f"# TYPE {name} gauge\n{name} {value}\n" for name, value in gauges.items())
        return text_response("".join(lines).replace(".", "_"))
    timestamp = f"{datetime.fromtimestamp(request.backend.group.wall_ms() // 1000, UTC):%Y-%m-%d %H:%M:%S} +0000 UTC"
    items = [{"Name": name, "Value": value, "Labels": {}} for name, value in gauges.items()]
    return request.respond({"Timestamp": timestamp, "Gauges": items, "Points": [], "Counters": [], "Samples": []})


def leave(request: Request) -> Response:
    """Refuse to leave. Service files run `consul leave` at every stop, but a removed node can never rejoin."""
    raise ConsulError(501, "Quorate does not support leave: stop the node with SIGTERM, or use `quorate member remove`")


def set_token(request: Request) -> Response:
    """Refuse to set a token. A server writes to the log directly, and needs none."""
    if not request.backend.component(AccessControl).mode:
        raise ConsulError(401, "ACL support disabled")
    raise ConsulError(
        501, "Quorate's servers have no tokens: give policies to the anonymous token, or set consul.dns_token_file"
    )


ROUTES: Final = (
    Route("PUT", "/v1/agent/reload", reload),
    Route("GET", "/v1/agent/monitor", monitor),
    Route("GET", "/v1/agent/metrics", metrics),
    Route("PUT", "/v1/agent/leave", leave),
    Route("PUT", "/v1/agent/token/", set_token),
)
