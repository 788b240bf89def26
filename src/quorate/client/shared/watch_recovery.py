"""Watch helpers that detect missed events after a compaction or a restore from a backup.

A watch can miss events for two reasons. A compaction may discard revisions that the watch has not received yet, and the
server then cancels it. Or the cluster is restored from a backup and its revision goes backwards; the server then
accepts the watch and stays silent until it reaches the old revision again. In both cases the caller has to read the
current state.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from logging import INFO, WARNING
from typing import Final, Self

from quorate.client.etcd.client import EtcdClient
from quorate.client.etcd.errors import EtcdClientClosed, EtcdClientError
from quorate.client.etcd.watch import Watch
from quorate.client.shared.values import decode_key
from quorate.common.text import get_logger
from quorate.errors import Compacted
from quorate.net.wire.etcd.etcd_pb2 import (
    RangeRequest,
    RangeResponse,
    ResponseHeader,
    WatchCreateRequest,
    WatchResponse,
)

LOG: Final = get_logger("quorate.client")
RETRY_DELAY_S: Final = 0.2


async def read_with_retries(etcd: EtcdClient, request: RangeRequest) -> RangeResponse:
    """Repeat a read until it succeeds.

    Raises:
        EtcdClientClosed: The client was closed.
    """
    backoff = etcd.backoff()
    while True:
        try:
            return await etcd.range(request)
        except EtcdClientClosed:
            raise
        except EtcdClientError as error:
            LOG.log(INFO if error.is_transient else WARNING, "cannot read %s: %s", decode_key(request.key), error)
            await backoff.sleep()


async def _protect_first_revision(etcd: EtcdClient, watch: Watch, created: WatchResponse) -> None:
    """Make a watch that continues a read fail as compacted, instead of losing a deletion in its first revision.

    Older versions of etcd lose it if that revision is compacted while the watch catches up. Starting every watch early
    would delay its events, because etcd lets watches catch up only every 100 ms.
    """
    is_behind = 1 < watch.request.start_revision <= created.header.revision
    if is_behind and not (await etcd.server_traits()).keeps_compacted_deletions:
        watch.restart_early()


async def wait_for_deletions(
    etcd: EtcdClient,
    key: bytes,
    range_end: bytes,
    revision: int,
    is_done: Callable[[set[bytes]], bool] = bool,
) -> int | None:
    """Watch a key or range for deletions after `revision`, until `is_done` accepts the keys of one response.

    Returns:
        The revision of the last deletion, or `None` if a deletion may have been missed.  The caller must then read the
        keys and call this again.
    """
    connections = etcd.connections
    watch = etcd.watch(
        WatchCreateRequest(
            key=key,
            range_end=range_end,
            start_revision=revision + 1,
            filters=[WatchCreateRequest.NOPUT],
            progress_notify=True,
        )
    )
    is_new = True
    try:
        async for response in watch:
            if response.events:
                if is_done({event.kv.key for event in response.events}):
                    return response.events[-1].kv.mod_revision
            elif response.canceled:
                if not response.compact_revision:
                    await asyncio.sleep(RETRY_DELAY_S)  # the server rejected the watch, so the caller polls
            elif response.created and etcd.connections != connections:
                # A resumed watch is not trusted.  The cluster may have been restored, and etcd before 3.5.16 drops a
                # deletion at exactly the compacted revision without cancelling the watch (etcd issue 18089).
                break
            elif is_new:
                await _protect_first_revision(etcd, watch, response)
            is_new = False
    finally:
        watch.cancel()
    return None


class CheckedWatch:
    """An etcd watch that raises `Compacted` if a compaction or a restore from backup would make it miss events."""

    def __init__(
        self,
        etcd: EtcdClient,
        request: WatchCreateRequest,
        read_header: ResponseHeader | None = None,
        *,
        polls_progress: bool = False,
    ) -> None:
        """`read_header` is the header of the read whose result the watch continues. See `Watch.polls_progress`."""
        self._etcd = etcd
        self._watch = etcd.watch(request)
        self._cluster_id = read_header.cluster_id if read_header else 0
        self._revision = read_header.revision if read_header else 0
        """The highest revision that the cluster is known to have reached."""
        self._unchecked: WatchResponse | None = None
        """Kept here so that a cancelled `__anext__` loses no response."""
        self._is_broken = False
        self._needs_protection = read_header is not None
        self._watch.polls_progress = polls_progress

    @property
    def resume_revision(self) -> int:
        """The first revision whose changes the watch may not have received."""
        return self._watch.resume_revision

    def cancel(self) -> None:
        """End the watch."""
        self._watch.cancel()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> WatchResponse:
        if self._is_broken:
            raise StopAsyncIteration
        if self._unchecked is None:
            self._unchecked = await anext(self._watch)
        response, header = self._unchecked, self._unchecked.header
        if self._needs_protection:
            await _protect_first_revision(self._etcd, self._watch, response)
            self._needs_protection = False
        if response.created and not header.cluster_id:
            # `etcd grpc-proxy` invents this header for a watch that it merges with another. Its revision may not exist.
            self._unchecked = None
            return response
        if response.created and not response.canceled and await self._was_restored(header):
            self._is_broken = True
            self.cancel()
            raise Compacted(
                f"the cluster was restored or replaced: its revision is {header.revision}, and this watch had reached "
                f"{self._revision}; read the keys again and start a new watch"
            )
        self._unchecked = None
        if response.compact_revision:
            raise Compacted(
                f"the changes before revision {response.compact_revision} have been compacted",
                response.compact_revision,
            )
        self._cluster_id = self._cluster_id or header.cluster_id
        self._revision = max(self._revision, header.revision)
        return response

    async def _was_restored(self, header: ResponseHeader) -> bool:
        if self._cluster_id and header.cluster_id != self._cluster_id:
            return True
        if header.revision >= self._revision:
            return False
        # A follower that lags also reports an older revision.  Only a linearizable read tells the two apart.
        try:
            response = await read_with_retries(self._etcd, RangeRequest(key=self._watch.request.key, count_only=True))
        except EtcdClientClosed:
            raise StopAsyncIteration from None
        return response.header.revision < self._revision
