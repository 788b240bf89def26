"""Serves ZooKeeper's `reconfig` operation through the cluster's membership changes.

An error code means that nothing has changed. If the outcome is unknown, or only some of the changes were made, the
connection is closed and the client sees ConnectionLoss.

The checks run in the order of `PrepRequestProcessor` in ZooKeeper 3.8, where the permission comes last. The checks
before it have no side effects and connect to no address from the request.

Unlike in ZooKeeper, the ACL of `/zookeeper/config` cannot grant the permission. Only a superuser, whom the node's own
configuration names, may change the members.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from quorate.net.server.error_reporting import report_contained_error
from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.protocol import ReconfigRequest
from quorate.services.cluster_admin import ClusterAdmin, ClusterChangeError, ClusterErrorCode, Membership
from quorate.services.zookeeper.reconfig.publisher import POLL_INTERVAL_S, ConfigPublisher
from quorate.services.zookeeper.reconfig.servers import plan_changes
from quorate.services.zookeeper.server.connection import Connection, ConnectionState
from quorate.services.zookeeper.server.context import ServerContext
from quorate.services.zookeeper.server.handlers import RequestError

SETTLE_TIMEOUT_MS: Final = 2_000
"""How long a request waits for an earlier membership change to finish."""
PUBLISH_TIMEOUT_MS: Final = 10_000
MAX_AUDITED_BYTES: Final = 2_000

_ERROR_CODES: Final[Mapping[ClusterErrorCode, ErrorCode]] = MappingProxyType(
    {
        ClusterErrorCode.FORBIDDEN: ErrorCode.BAD_ARGUMENTS,
        ClusterErrorCode.DANGEROUS: ErrorCode.NEW_CONFIG_NO_QUORUM,
        ClusterErrorCode.CONFLICT: ErrorCode.RECONFIG_IN_PROGRESS,
    }
)
"""Any other failure closes the connection."""


class ReconfigHandler:
    """Runs each `reconfig` request in a task, which continues even if the client disconnects."""

    def __init__(self, context: ServerContext[Connection], publisher: ConfigPublisher | None, is_enabled: bool) -> None:
        self._context = context
        self._publisher = publisher
        self._is_enabled = is_enabled
        self._tasks: dict[asyncio.Task[None], None] = {}

    def start(self, connection: Connection, xid: int, request: ReconfigRequest) -> None:
        """Start a request. It ends with `Connection.finish_reconfig`, or by closing the connection."""
        task = asyncio.get_running_loop().create_task(self._serve(connection, xid, request))
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _serve(self, connection: Connection, xid: int, request: ReconfigRequest) -> None:
        code: ErrorCode | None = None
        body, reason = b"", "the node stopped"
        try:
            body, code, reason = await self._reconfigure(connection, request), ErrorCode.OK, ""
        except RequestError as error:
            code, reason = error.code, str(error.__cause__ or "")
        except ClusterChangeError as error:
            code, reason = _ERROR_CODES.get(error.code), str(error)
            if error.code is ClusterErrorCode.CONFLICT and request.from_version != -1:
                code = ErrorCode.BAD_VERSION
        except Exception as error:
            reason = "internal error"
            report_contained_error(error)
        finally:
            self._audit(connection, request, code, reason)
            if code is None:
                connection.fail("reconfig", f"requested a reconfig whose outcome is unknown: {reason}")
            else:
                if reason:
                    self._context.log_throttled("reconfig", "rejected a reconfig from %s: %s", connection.peer, reason)
                connection.finish_reconfig(xid, code, body)

    async def _reconfigure(self, connection: Connection, request: ReconfigRequest) -> bytes:
        """Carry out a request and return the reply record. The connection is paused, so its identities are fixed."""
        cluster, publisher, group = self._context.config.cluster, self._publisher, self._context.group
        if not self._is_enabled:
            raise RequestError(ErrorCode.RECONFIG_DISABLED)
        if cluster is None or publisher is None:
            raise RequestError(ErrorCode.UNIMPLEMENTED)
        membership = await self._settled_membership(cluster)
        if request.from_version not in (-1, membership.version):
            raise RequestError(ErrorCode.BAD_VERSION)
        try:
            changes, declared = plan_changes(request, membership)
        except ValueError as error:
            raise RequestError(ErrorCode.BAD_ARGUMENTS) from error
        cluster.check_changes(changes)
        await self._authorize(connection)
        await cluster.apply_changes(changes)
        deadline_ms = group.now_ms() + PUBLISH_TIMEOUT_MS
        while (znode := await publisher.publish(declared)) is None:
            if group.now_ms() >= deadline_ms:
                raise ClusterChangeError(ClusterErrorCode.UNKNOWN, "the change was made, but is not published yet")
            await asyncio.sleep(POLL_INTERVAL_S)
        return znode.data_buffer + znode.stat

    async def _settled_membership(self, cluster: ClusterAdmin) -> Membership:
        if not await cluster.sync_members():
            raise ClusterChangeError(ClusterErrorCode.UNKNOWN, "no leader confirmed the membership")
        deadline_ms = self._context.group.now_ms() + SETTLE_TIMEOUT_MS
        while (membership := cluster.membership()).is_changing:
            if self._context.group.now_ms() >= deadline_ms:
                raise RequestError(ErrorCode.RECONFIG_IN_PROGRESS)
            await asyncio.sleep(POLL_INTERVAL_S)
        return membership

    async def _authorize(self, connection: Connection) -> None:
        """Check that the connection still owns its session, as `apply` does for other writes, and is a superuser."""
        confirmed: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._context.group.read_index(lambda result: None if confirmed.done() else confirmed.set_result(result))
        if not await confirmed:
            raise ClusterChangeError(ClusterErrorCode.UNKNOWN, "no leader confirmed the read index")
        if connection.state is not ConnectionState.OPEN:
            raise RequestError(ErrorCode.SESSION_MOVED)
        if not connection.authenticator.identities.is_superuser:
            raise RequestError(ErrorCode.NO_AUTH)

    def _audit(self, connection: Connection, request: ReconfigRequest, code: ErrorCode | None, reason: str) -> None:
        """Record the request whatever the audit level is, like every membership change."""
        if (audit := self._context.config.audit) is None:
            return
        lists = {"joining": request.joining, "leaving": request.leaving, "members": request.new_members}
        details = {
            name: text[:MAX_AUDITED_BYTES].decode("utf-8", "backslashreplace") for name, text in lists.items() if text
        }
        outcome = "unknown" if code is None else code.name.lower().replace("_", " ")
        outcome += f": {reason}" if reason else ""
        # Any client can send a request that fails before the permission check, and only denials are rate-limited.
        principal = connection.authenticator.principal
        if not connection.authenticator.identities.is_superuser:
            audit.record_denial("zookeeper", principal, connection.peer, "reconfig", outcome, details)
        else:
            audit.record("zookeeper", principal, connection.peer, "reconfig", details, outcome)
