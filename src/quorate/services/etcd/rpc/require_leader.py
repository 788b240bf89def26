"""Fails calls that set etcd's `clientv3.WithRequireLeader` option while no leader is known.

As in etcd, unary calls are rejected immediately, but streams end only after a grace period, because `etcdctl watch`
does not recover from this error.
"""

from __future__ import annotations

from collections.abc import Callable

from quorate.net.grpc.api import Call, StreamHandler
from quorate.net.wire.etcd.errors import EtcdError
from quorate.services.api import Group
from quorate.services.etcd.pipeline.decode import UnaryHandler

MAX_NO_LEADER_TIMEOUTS = 3
"""Streams end after this many election timeouts without a leader, as in etcd."""
MIN_GRACE_MS = 3_000
"""The grace period with etcd's default settings. Quorate starts elections sooner, but a slow one takes just as long."""
_MIN_PRUNE_THRESHOLD = 64


class EndedStream:
    """A `StreamHandler` that does nothing, for a call that was rejected when it was opened."""

    def on_message(self, message: bytes) -> None: ...

    def on_half_close(self) -> None: ...

    def on_writable(self) -> None: ...

    def on_close(self) -> None: ...


class RequireLeaderInterceptor:
    """Wraps gRPC handlers to enforce the require-leader option, and tracks open streams so that it can end them."""

    def __init__(self, group: Group, election_timeout_ms: int) -> None:
        self._group = group
        self._grace_ms = max(MAX_NO_LEADER_TIMEOUTS * election_timeout_ms, MIN_GRACE_MS)
        self._grace_expired = False
        """There has been no leader for the whole grace period, so new streams that require one are rejected."""
        self._streams: dict[Call, None] = {}
        """All open streams, plus ended ones that have not been pruned yet."""
        self._requiring_leader: dict[Call, None] = {}
        """The subset of `_streams` that requires a leader."""
        self._prune_threshold = _MIN_PRUNE_THRESHOLD
        self._no_leader_since_ms: int | None = None

    def unary(self, handle: UnaryHandler) -> UnaryHandler:
        group = self._group

        def guarded(call: Call, message: bytes) -> None:
            if group.leadership.leader is None and _requires_leader(call):
                call.fail(*EtcdError.NO_LEADER.value)
            else:
                handle(call, message)

        return guarded

    def streaming(self, open_stream: Callable[[Call], StreamHandler]) -> Callable[[Call], StreamHandler]:
        def guarded(call: Call) -> StreamHandler:
            requires_leader = _requires_leader(call)
            if requires_leader and self._grace_expired and self._group.leadership.leader is None:
                call.fail(*EtcdError.NO_LEADER.value)
                return EndedStream()
            self._track(call, requires_leader)
            return open_stream(call)

        return guarded

    def _track(self, call: Call, requires_leader: bool) -> None:
        if len(self._streams) >= self._prune_threshold:
            self._streams = {stream: None for stream in self._streams if not stream.is_done}
            self._requiring_leader = {stream: None for stream in self._requiring_leader if not stream.is_done}
            self._prune_threshold = 2 * len(self._streams) + _MIN_PRUNE_THRESHOLD
        self._streams[call] = None
        if requires_leader:
            self._requiring_leader[call] = None

    def tick(self, now_ms: int) -> None:
        if self._group.leadership.leader is not None:
            self._no_leader_since_ms = None
            self._grace_expired = False
        elif self._no_leader_since_ms is None:
            self._no_leader_since_ms = now_ms
        elif now_ms >= self._no_leader_since_ms + self._grace_ms:
            self._grace_expired = True
            streams, self._requiring_leader = self._requiring_leader, {}
            _fail_all(streams, EtcdError.NO_LEADER)

    def stop(self) -> None:
        """End all streams, so that shutdown does not wait for them."""
        streams, self._streams, self._requiring_leader = self._streams, {}, {}
        _fail_all(streams, EtcdError.STOPPED)


def _requires_leader(call: Call) -> bool:
    return call.metadata.get("hasleader") == "true"


def _fail_all(streams: dict[Call, None], error: EtcdError) -> None:
    for call in streams:
        if not call.is_done:
            call.fail(*error.value)
