"""Clients that rather hear of it than wait while no leader is known (etcd's `clientv3.WithRequireLeader`).

As in etcd, their unary calls are refused at once, and their streams end only after a while: `etcdctl watch` does not
come back from this error.
"""

from __future__ import annotations

from collections.abc import Callable

from quorate.net.grpc.api import Call, StreamHandler
from quorate.services.api import Group
from quorate.services.etcd.pipeline.decode import UnaryHandler
from quorate.wire.etcd.errors import EtcdError

ELECTIONS = 3
"""Election timeouts without a leader before streams end, as in etcd."""
MIN_PATIENCE_MS = 3_000
"""What that comes to with etcd's default settings.  Our elections begin sooner, but a slow one takes as long."""
_PRUNE_ABOVE = 64


class EndedStream:
    """Of a call that has failed in opening."""

    def message(self, message: bytes) -> None: ...

    def half_closed(self) -> None: ...

    def writable(self) -> None: ...

    def closed(self) -> None: ...


class LeaderWanted:
    """Wraps handlers, and keeps account of the streams."""

    def __init__(self, group: Group, election_timeout_ms: int) -> None:
        self._group = group
        self._patience_ms = max(ELECTIONS * election_timeout_ms, MIN_PATIENCE_MS)
        self._has_given_up = False
        """There was no leader for so long that streams have ended: new ones are refused."""
        self._streams: dict[Call, None] = {}
        """All that are open, and some that were."""
        self._wanting: dict[Call, None] = {}
        """Those of them that want a leader."""
        self._prune_above = _PRUNE_ABOVE
        self._without_since_ms: int | None = None

    def unary(self, handle: UnaryHandler) -> UnaryHandler:
        group = self._group

        def guarded(call: Call, message: bytes) -> None:
            if group.leadership.leader is None and _wants_leader(call):
                call.fail(*EtcdError.NO_LEADER.value)
            else:
                handle(call, message)

        return guarded

    def streaming(self, open_stream: Callable[[Call], StreamHandler]) -> Callable[[Call], StreamHandler]:
        def guarded(call: Call) -> StreamHandler:
            wants = _wants_leader(call)
            if wants and self._has_given_up and self._group.leadership.leader is None:
                call.fail(*EtcdError.NO_LEADER.value)
                return EndedStream()
            self._remember(call, wants)
            return open_stream(call)

        return guarded

    def _remember(self, call: Call, wants: bool) -> None:
        if len(self._streams) >= self._prune_above:
            self._streams = {open_: None for open_ in self._streams if not open_.is_over}
            self._wanting = {open_: None for open_ in self._wanting if not open_.is_over}
            self._prune_above = 2 * len(self._streams) + _PRUNE_ABOVE
        self._streams[call] = None
        if wants:
            self._wanting[call] = None

    def tick(self, now_ms: int) -> None:
        if self._group.leadership.leader is not None:
            self._without_since_ms = None
            self._has_given_up = False
        elif self._without_since_ms is None:
            self._without_since_ms = now_ms
        elif now_ms >= self._without_since_ms + self._patience_ms:
            self._has_given_up = True
            wanting, self._wanting = self._wanting, {}
            _end(wanting, EtcdError.NO_LEADER)

    def stop(self) -> None:
        """End all streams: they would be waited for."""
        streams, self._streams, self._wanting = self._streams, {}, {}
        _end(streams, EtcdError.STOPPED)


def _wants_leader(call: Call) -> bool:
    return call.metadata.get("hasleader") == "true"


def _end(streams: dict[Call, None], error: EtcdError) -> None:
    for call in streams:
        if not call.is_over:
            call.fail(*error.value)
