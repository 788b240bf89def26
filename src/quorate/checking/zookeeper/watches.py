"""Checks that each ZooKeeper watch fires at most once, only after a change, and before replies that reflect it."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from types import MappingProxyType
from typing import Final

from quorate.checking.zookeeper.records import Call, CallType, History, Watch, WatchKind, ZooKeeperViolation
from quorate.checking.zookeeper.replay import RemovalBounds
from quorate.checking.zookeeper.writes import INFINITE_ZXID, ResolvedWrites, UncertainWrite
from quorate.net.wire.zookeeper.protocol import EventType

_VALID_EVENT_TYPES: Final = MappingProxyType(
    {
        WatchKind.DATA: (EventType.DATA_CHANGED, EventType.DELETED),
        WatchKind.EXIST: (EventType.CREATED,),
        WatchKind.CHILD: (EventType.CHILDREN_CHANGED, EventType.DELETED),
    }
)
_ALL_WRITE_TYPES: Final = frozenset({CallType.CREATE, CallType.SET, CallType.DELETE})


class _ChangeIndex:
    """The ZooKeeper watch checker's index of the ascending zxids at which each znode's data and children changed."""

    def __init__(self, writes: ResolvedWrites, removals: dict[str, list[RemovalBounds]]) -> None:
        self.data: dict[str, list[int]] = {}
        self.children: dict[str, list[int]] = {}
        """Includes the node's own deletion, which fires a child watch, and its creation, which implies an earlier
        deletion.
        """
        self.lifetimes: dict[str, list[tuple[int, int]]] = {}
        """For each path, the half-open zxid intervals from a creation to the following deletion."""
        self.uncertain_child_writes: dict[str, list[UncertainWrite]] = {}
        """Creates and deletes with unknown outcomes, by parent path. Deletes are also listed under their own path."""
        self.ephemeral_paths: set[str] = set()
        """Ephemeral nodes and their parents, which can change at zxids that no client learns."""
        self._removals = removals
        self._child_removals: dict[str, list[RemovalBounds]] = {}
        """Known removals of each path's children."""
        self._writes = writes
        for path, path_removals in removals.items():
            self._child_removals.setdefault(_parent(path), []).extend(path_removals)
        for child_removals in self._child_removals.values():
            child_removals.sort(key=lambda removal: removal.absent_by)
        for path, uncertain_writes in writes.uncertain.items():
            for write in uncertain_writes:
                if write.kind is not CallType.SET:
                    self.uncertain_child_writes.setdefault(_parent(path), []).append(write)
                if write.kind is CallType.DELETE:
                    self.uncertain_child_writes.setdefault(path, []).append(write)
                if write.call.ephemeral:
                    self.ephemeral_paths |= {path, _parent(path)}
        for change in writes.changes:
            if change.kind is CallType.CHECK:
                continue
            self.data.setdefault(change.path, []).append(change.zxid)
            if change.kind is CallType.SET:
                continue
            for path in (change.path, _parent(change.path)):
                self.children.setdefault(path, []).append(change.zxid)
            lifetimes = self.lifetimes.setdefault(change.path, [])
            if change.kind is CallType.CREATE:
                lifetimes.append((change.zxid, INFINITE_ZXID))
            elif lifetimes and lifetimes[-1][1] == INFINITE_ZXID:
                # A second deletion belongs to a node whose creation no client observed, so it is ignored.
                lifetimes[-1] = (lifetimes[-1][0], change.zxid)
            if change.call.ephemeral:
                self.ephemeral_paths |= {change.path, _parent(change.path)}

    def zxids_for(self, watch: Watch) -> list[int]:
        return (self.children if watch.kind is WatchKind.CHILD else self.data).get(watch.path, [])

    def trigger_deadline(self, watch: Watch) -> int:
        """Return the zxid by which a data or child watch must have been triggered, or `INFINITE_ZXID`."""
        zxids = self.zxids_for(watch)
        change_index = bisect_right(zxids, watch.set_zxid)
        deadline = zxids[change_index] if change_index < len(zxids) else INFINITE_ZXID
        # The node existed when the watch was set, so any later absence triggers the watch.
        path_removals = self._removals.get(watch.path, [])
        change_index = bisect_right(path_removals, watch.set_zxid, key=_absent_by)
        if change_index < len(path_removals):
            deadline = min(deadline, path_removals[change_index].absent_by)
        if watch.kind is WatchKind.CHILD:
            child_removals = self._child_removals.get(watch.path, [])
            for removal in child_removals[bisect_right(child_removals, watch.set_zxid, key=_absent_by) :]:
                if removal.absent_by >= deadline:
                    break
                if removal.present_at >= watch.set_zxid:
                    return removal.absent_by
        return deadline

    def may_have_changed(self, watch: Watch, until: int) -> bool:
        """Return whether a write with an unknown outcome may have triggered the watch by the zxid `until`."""
        if watch.event_type == EventType.DELETED and not self.lifetimes.get(watch.path):
            # The node may have ended with its session. `ephemeral_paths` has only the prefix of a sequential create.
            creates = self._writes.find_uncertain(watch.path, frozenset({CallType.CREATE}), 0, watch.set_zxid)
            if any(create.call.ephemeral for create in creates):
                return True
        if watch.kind is not WatchKind.CHILD:
            return self._writes.has_uncertain(watch.path, _ALL_WRITE_TYPES, watch.set_zxid, until)
        uncertain_writes = self.uncertain_child_writes.get(watch.path, ())
        return any(max(watch.set_zxid, write.after) < min(until, write.until) for write in uncertain_writes)

    def may_be_deleted(self, path: str) -> bool:
        return path in self.ephemeral_paths or any(
            write.kind is CallType.DELETE for write in self._writes.uncertain.get(path, ())
        )


class _SessionReplies:
    """The ZooKeeper watch checker's ordered index of one session's replies: zxids, arrival numbers and times."""

    def __init__(self) -> None:
        self.zxids: list[int] = []
        self.arrivals: list[int] = []
        self.times: list[float] = []

    def add(self, call: Call) -> None:
        self.times.append(call.returned_at or 0.0)
        self.zxids.append(call.zxid)
        self.arrivals.append(call.arrival)

    def first_at_or_after(self, zxid: int, after_arrival: int) -> int:
        """Return the index of the first reply that arrived after `after_arrival` and has at least the given zxid."""
        return max(bisect_right(self.zxids, zxid - 1), bisect_right(self.arrivals, after_arrival))


def check_watches(
    history: History, writes: ResolvedWrites, removals: dict[str, list[RemovalBounds]]
) -> Iterator[ZooKeeperViolation]:
    """Check that a watch's event arrives before any reply at or after the zxid of the change that triggers it.

    ZooKeeper guarantees only that the event arrives before the changed *data* can be seen. Our frontend is stricter: it
    delivers the events of a batch before any reply from the state after that batch. A client that reconnects first
    restores its watches with the last zxid that it saw, so later changes are also reported before any reply. The
    exception is a node that was created and deleted while the client was disconnected. An exist watch need not report
    that, so for exist watches a reply counts only if the node is known to exist at its zxid.

    The removal of ephemeral nodes at the end of a session is not a recorded write. It counts only as far as the replay
    detected it (`removals`): at the zxid of an acknowledged close, or by the zxid of a reply in which the node is
    missing. A data watch is set on an existing node. If any client finds that node absent at a later zxid z, the
    watching session must receive the event before any reply at z or later. The same applies to a child watch, both for
    the node itself and for any child that existed when the watch was set or later. A closing session need not be
    notified of its own end.

    A watch must also fire at most once, with a matching event type, and only if something changed after it was set. The
    last condition is not checked for ephemeral nodes and their parents, which change at unknown zxids, or if a write
    with an unknown outcome could be the cause.

    After the faults are healed, every live session performs a synced read, whose reply exposes any lost watch.
    """
    changes = _ChangeIndex(writes, removals)
    replies: dict[int, _SessionReplies] = {session.number: _SessionReplies() for session in history.sessions}
    for call in history.calls:
        if call.has_reliable_zxid() and call.kind is not CallType.CLOSE:
            replies[call.session].add(call)
    for watch in history.watches:
        if watch.set_arrival:
            yield from _check_not_missed(watch, changes, replies[watch.session])
            yield from _check_not_spurious(watch, changes, replies[watch.session])
    for session in history.sessions:
        if session.unexpected_events:
            message = f"session {session.number} received {session.unexpected_events} events for which it had no watch"
            yield ZooKeeperViolation("watches", message, session.ended_at, session.number)


def _check_not_missed(watch: Watch, changes: _ChangeIndex, replies: _SessionReplies) -> Iterator[ZooKeeperViolation]:
    """Check that the watch fired before its session received a reply that reflects the triggering change."""
    if watch.kind is WatchKind.EXIST:
        if changes.may_be_deleted(watch.path):
            return
        lifetimes = [lifetime for lifetime in changes.lifetimes.get(watch.path, []) if lifetime[0] > watch.set_zxid]
    else:
        deadline = changes.trigger_deadline(watch)
        lifetimes = [(deadline, INFINITE_ZXID)] if deadline < INFINITE_ZXID else []
    fired_arrival = watch.fired_arrival or INFINITE_ZXID
    for start_zxid, end_zxid in lifetimes:
        index = replies.first_at_or_after(start_zxid, watch.set_arrival)
        if index >= len(replies.zxids) or replies.arrivals[index] > fired_arrival:
            return
        if replies.zxids[index] < end_zxid:
            yield _violation(
                watch,
                f"{'has not fired' if not watch.fired_arrival else 'fired late'}: the node had changed by zxid "
                f"0x{start_zxid:x}, but the session received a reply at 0x{replies.zxids[index]:x} without the event",
                replies.times[index],
            )
            return


def _check_not_spurious(watch: Watch, changes: _ChangeIndex, replies: _SessionReplies) -> Iterator[ZooKeeperViolation]:
    """Check that the watch fired at most once, with a valid event type, and only after a possible change."""
    if not watch.fire_count:
        return
    index = bisect_right(replies.arrivals, watch.fired_arrival)
    fired_at = replies.times[index - 1]
    if watch.fire_count > 1:
        yield _violation(watch, f"fired {watch.fire_count} times", fired_at)
    if watch.event_type not in _VALID_EVENT_TYPES[watch.kind]:
        yield _violation(watch, f"fired with an event of type {watch.event_type}", fired_at)
    max_zxid = replies.zxids[index] if index < len(replies.zxids) else INFINITE_ZXID
    zxids = changes.zxids_for(watch)
    change_index = bisect_right(zxids, watch.set_zxid)
    if change_index < len(zxids) and zxids[change_index] <= max_zxid:
        return
    if watch.path not in changes.ephemeral_paths and not changes.may_have_changed(watch, max_zxid):
        yield _violation(
            watch, f"fired, but nothing changed between zxids 0x{watch.set_zxid:x} and 0x{max_zxid:x}", fired_at
        )


def _absent_by(removal: RemovalBounds) -> int:
    return removal.absent_by


def _parent(path: str) -> str:
    return path.rpartition("/")[0] or "/"


def _violation(watch: Watch, message: str, time: float) -> ZooKeeperViolation:
    return ZooKeeperViolation(
        "watches",
        f"{watch.kind.value} watch on {watch.path}, set in session {watch.session} at zxid 0x{watch.set_zxid:x}, "
        f"{message}",
        time,
        watch.session,
    )
