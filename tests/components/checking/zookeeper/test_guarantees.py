"""Tests for the checks of ZooKeeper's guarantees: a valid history passes, and fails once one record is corrupted."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from quorate.checking.zookeeper.records import (
    BAD_VERSION,
    NO_NODE,
    NODE_EXISTS,
    Call,
    CallType,
    LockAcquisition,
    MultiOp,
    ResourceAccess,
    SessionEnd,
    Watch,
    WatchKind,
)
from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.protocol import EventType
from tests.support.checking.zookeeper_history import ZooKeeperHistoryBuilder


class ValidHistory(ZooKeeperHistoryBuilder):
    """A valid history that exercises every check. The records that tests corrupt are stored as attributes."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.second, self.third = self.session(), self.session(), self.session()
        self._add_data_calls()
        self._add_create_and_delete_calls()
        self._add_ephemeral_calls()
        self._add_sequential_and_pipelined_calls()
        self._add_lock_calls()

    def _add_data_calls(self) -> None:
        first, second = self.first, self.second
        self.create(first, "/r", "a", 0x1)
        read = self.get(first, "/r", "a", (0x1, 0x1, 0), 0x1)
        self.data_watch = self.watch(read, WatchKind.DATA)
        self.set_b = self.set(second, "/r", "b", 0x2, 1)
        self.fire(self.data_watch, EventType.DATA_CHANGED)
        self.read_b = self.get(first, "/r", "b", (0x1, 0x2, 1), 0x2)
        self.rejected_set = self.set(second, "/r", "never", 0x3, code=BAD_VERSION, expected_version=0)
        self.swapped = self.set(second, "/r", "c", 0x4, 2, expected_version=1)
        self.multi_done = self.multi(
            first,
            0x5,
            MultiOp(CallType.SET, "/r", "d", 3),
            MultiOp(CallType.CREATE, "/m", "e"),
            MultiOp(CallType.CHECK, "/r", version=3),
        )
        self.multi_failed = self.multi(
            second, 0x6, MultiOp(CallType.SET, "/r", "f"), MultiOp(CallType.DELETE, "/nothing"), code=NO_NODE
        )
        self.read_d = self.get(second, "/r", "d", (0x1, 0x5, 3), 0x6)
        self.read_m = self.get(second, "/m", "e", (0x5, 0x5, 0), 0x6)

    def _add_create_and_delete_calls(self) -> None:
        first, second = self.first, self.second
        absent = self.absent(first, "/k/1", 0x6)
        self.exist_watch = self.watch(absent, WatchKind.EXIST)
        listed = self.children(first, "/k", (), 0x6)
        self.child_watch = self.watch(listed, WatchKind.CHILD)
        self.created_k = self.create(second, "/k/1", "k", 0x10)
        self.fire(self.exist_watch, EventType.CREATED)
        self.fire(self.child_watch, EventType.CHILDREN_CHANGED)
        self.read_k = self.exists(first, "/k/1", (0x10, 0x10, 0), 0x10)
        self.child_watch_of_k = self.watch(self.children(first, "/k/1", (), 0x10), WatchKind.CHILD)
        self.exists_already = self.create(first, "/k/1", "k2", 0x11, code=NODE_EXISTS)
        self.deleted_k = self.delete(second, "/k/1", 0x12)
        self.fire(self.child_watch_of_k, EventType.DELETED)
        self.absent_k = self.absent(first, "/k/1", 0x12)
        self.set_missing = self.set(first, "/k/1", "k3", 0x13, code=NO_NODE)
        self.listed_k = self.children(second, "/k", (), 0x13)
        self.multi_rejected = self.multi(
            second, 0x14, MultiOp(CallType.SET, "/r", "g"), MultiOp(CallType.CHECK, "/r", version=3), code=BAD_VERSION
        )

    def _add_ephemeral_calls(self) -> None:
        first, second, third = self.first, self.second, self.third
        self.created_e = self.create(second, "/e/1", "e1", 0x20, ephemeral=True)
        self.create(third, "/e/2", "e2", 0x21, ephemeral=True)
        self.create(third, "/e/3", "e3", 0x22, ephemeral=True)
        self.listed_e = self.children(first, "/e", ("1", "2", "3"), 0x22)
        self.list_watch_of_e = self.watch(self.listed_e, WatchKind.CHILD)
        seen = self.exists(first, "/e/1", (0x20, 0x20, 0), 0x22, owner=0xA0 + second)
        self.watch_of_closed = self.watch(seen, WatchKind.DATA)
        seen = self.exists(first, "/e/3", (0x22, 0x22, 0), 0x22, owner=0xA0 + third)
        self.watch_of_expired = self.watch(seen, WatchKind.DATA)
        self.last_of_third = self.get(third, "/r", "d", (0x1, 0x5, 3), 0x22)
        self.closed = self.close(second, 0x23)
        self.fire(self.watch_of_closed, EventType.DELETED)
        self.fire(self.list_watch_of_e, EventType.CHILDREN_CHANGED)
        self.absent_e = self.absent(first, "/e/1", 0x23)
        # The third session has expired. No client learns the zxid of the expiry.
        self.fire(self.watch_of_expired, EventType.DELETED)
        self.absent_after_expiry = self.absent(first, "/e/2", 0x24)
        self.listed_later = self.children(first, "/e", (), 0x25)

    def _add_sequential_and_pipelined_calls(self) -> None:
        first = self.first
        self.create(first, "/s/x-0000000000", None, 0x30, sequential=True)
        self.second_in_sequence = self.create(first, "/s/x-0000000002", None, 0x31, sequential=True)
        self.created_own = self.create(first, "/own", "o", 0x32)
        for number in range(3):
            self.set(first, "/own", f"o{number}", 0x33 + number, 1 + number, connection=1)
        # The connection was lost with three sets in flight. The second was applied, so the first was too.
        for number in range(3, 6):
            self.set(first, "/own", f"o{number}", None, connection=2)
        self.read_own = self.get(first, "/own", "o4", (0x32, 0x40, 5), 0x41)

    def _add_lock_calls(self) -> None:
        first, fourth = self.first, self.session()
        claim = self.create(first, "/l/a-0000000000", None, 0x50, ephemeral=True, sequential=True)
        listed = self.children(first, "/l", ("a-0000000000",), 0x50)
        self.acquisition = LockAcquisition("/l", claim.path, first, claim.czxid, listed.zxid, listed.invoked_at)
        later = self.create(fourth, "/l/b-0000000001", None, 0x51, ephemeral=True, sequential=True)
        self.listed_waiting = self.children(fourth, "/l", ("a-0000000000", "b-0000000001"), 0x51)
        self.acquisition.release = self.delete(first, claim.path, 0x52)
        listed = self.children(fourth, "/l", ("b-0000000001",), 0x52)
        self.next_acquisition = LockAcquisition("/l", later.path, fourth, later.czxid, listed.zxid, listed.invoked_at)
        self.history.acquisitions += [self.acquisition, self.next_acquisition]
        self.access = ResourceAccess("/l", fourth, 0x51, 99.0, True)
        self.history.accesses += [
            ResourceAccess("/l", first, 0x50, 98.0, True),
            self.access,
            ResourceAccess("/l", first, 0x50, 99.5, False),
        ]


def test_valid_history_has_no_violations() -> None:
    assert ValidHistory().violations() == []


def test_violations_are_sorted_by_time() -> None:
    scenario = ValidHistory()
    scenario.listed_later.children = ("3",)
    scenario.data_watch.fired_arrival = 0
    scenario.next_acquisition.token = 0x4F
    times = [violation.at for violation in scenario.violations()]
    assert times == sorted(times)
    assert times[0] == scenario.set_b.invoked_at + 1.5
    assert scenario.violations()[-1].check == "locks"


def _drop_event(scenario: ValidHistory) -> None:
    scenario.data_watch.fired_arrival = scenario.data_watch.fire_count = 0


def _fire_late(scenario: ValidHistory) -> None:
    scenario.data_watch.fired_arrival, scenario.read_b.arrival = (
        scenario.read_b.arrival,
        scenario.data_watch.fired_arrival,
    )


def _set(call: Callable[[ValidHistory], Call], **fields: object) -> Callable[[ValidHistory], None]:
    def corrupt(scenario: ValidHistory) -> None:
        for name, value in fields.items():
            setattr(call(scenario), name, value)

    return corrupt


def _remove_call(call: Callable[[ValidHistory], Call]) -> Callable[[ValidHistory], None]:
    """Return a corruption that removes the call from the history."""
    return lambda scenario: scenario.history.calls.remove(call(scenario))


def _unfire(watch: Callable[[ValidHistory], Watch]) -> Callable[[ValidHistory], None]:
    def corrupt(scenario: ValidHistory) -> None:
        watch(scenario).fired_arrival = watch(scenario).fire_count = 0

    return corrupt


def _set_check_version(multi: Callable[[ValidHistory], Call], version: int) -> Callable[[ValidHistory], None]:
    def corrupt(scenario: ValidHistory) -> None:
        multi(scenario).parts[-1].version = version

    return corrupt


def _remove_last_op(multi: Callable[[ValidHistory], Call]) -> Callable[[ValidHistory], None]:
    """Return a corruption that removes the last operation of the multi."""

    def corrupt(scenario: ValidHistory) -> None:
        multi(scenario).parts = multi(scenario).parts[:-1]

    return corrupt


def _mutate(action: Callable[[ValidHistory], object]) -> Callable[[ValidHistory], None]:
    def corrupt(scenario: ValidHistory) -> None:
        action(scenario)

    return corrupt


CORRUPTIONS: dict[str, tuple[str, Callable[[ValidHistory], None]]] = {
    "a write precedes an already observed zxid": ("linearizable writes", _set(lambda s: s.multi_done, zxid=0x1)),
    "a rejected write precedes an already observed zxid": (
        "linearizable writes",
        _set(lambda s: s.rejected_set, zxid=0x0),
    ),
    "a synced read is older than an observed zxid": ("linearizable reads", _set(lambda s: s.read_m, zxid=0x5)),
    "two writes share a zxid": ("writes", _set(lambda s: s.set_b, zxid=0x1, mzxid=0x1)),
    "a set returns the wrong mzxid": ("writes", _set(lambda s: s.set_b, mzxid=0x1)),
    "a set skips a version": ("writes", _set(lambda s: s.set_b, version=2)),
    "a set ignores the expected version": ("writes", _set(lambda s: s.swapped, expected_version=0)),
    "a set is rejected despite the correct version": ("writes", _set(lambda s: s.rejected_set, expected_version=1)),
    "a multi succeeds although its check fails": ("writes", _set_check_version(lambda s: s.multi_done, 2)),
    "a multi is rejected although its check passes": ("writes", _set_check_version(lambda s: s.multi_rejected, 4)),
    "a multi fails with NoNode for an existing znode": ("writes", _remove_last_op(lambda s: s.multi_failed)),
    "a multi is rejected with the wrong error": ("writes", _set(lambda s: s.multi_rejected, code=NODE_EXISTS)),
    "a set succeeds on a missing znode": ("writes", _remove_call(lambda s: s.created_own)),
    "an ephemeral belongs to another session": ("writes", _set(lambda s: s.created_e, owner=0xA0)),
    "a node is created twice": ("reads", _set(lambda s: s.exists_already, code=0, czxid=0x11, mzxid=0x11, version=0)),
    "a read is stale": ("reads", _set(lambda s: s.read_b, value="a", mzxid=0x1, version=0)),
    "a read returns a value that was never written": ("reads", _set(lambda s: s.read_b, value="x")),
    "a read returns the value of a rejected write": ("reads", _set(lambda s: s.read_d, value="never", mzxid=0x6)),
    "a read finds a part of a failed multi": ("reads", _set(lambda s: s.read_d, value="f", mzxid=0x6)),
    "a read misses a part of a multi": ("reads", _set(lambda s: s.read_d, value="c", mzxid=0x4, version=2)),
    "a read returns the wrong version": ("reads", _set(lambda s: s.read_b, version=0)),
    "a read returns the wrong czxid": ("reads", _set(lambda s: s.read_b, czxid=0x2)),
    "one value has two mzxids": ("reads", _set(lambda s: s.last_of_third, mzxid=0x6)),
    "an acknowledged create is lost": ("reads", _set(lambda s: s.read_k, code=NO_NODE)),
    "a deleted node is seen": ("reads", _set(lambda s: s.absent_k, code=0, czxid=0x10, mzxid=0x10, version=0)),
    "a deleted node is listed": ("reads", _set(lambda s: s.listed_k, children=("1",))),
    "a create fails with NodeExists for a missing znode": ("reads", _remove_call(lambda s: s.created_k)),
    "a set fails with NoNode for an existing znode": ("reads", _remove_call(lambda s: s.deleted_k)),
    "zxids of a session go backwards": ("session order", _set(lambda s: s.listed_k, zxid=0x11, synced=False)),
    "replies to a session arrive out of order": ("session order", _set(lambda s: s.read_m, arrival=1)),
    "a connection receives an unexpected message": (
        "session order",
        _mutate(lambda s: setattr(s.history.sessions[1], "broken_connections", 1)),
    ),
    "two sessions share an id": (
        "session order",
        _mutate(lambda s: setattr(s.history.sessions[1], "session_id", 0xA0)),
    ),
    "an unknown write is applied after a later reply": ("session order", _set(lambda s: s.read_own, mzxid=0x60)),
    "writes on one connection are applied with a gap": ("session order", _set(lambda s: s.read_own, version=4)),
    "sequence numbers go backwards": (
        "sequences",
        _set(lambda s: s.second_in_sequence, path="/s/x-0000000000"),
    ),
    "an ephemeral outlives its closed session": (
        "ephemerals",
        _set(lambda s: s.absent_e, code=0, czxid=0x20, mzxid=0x20, version=0, owner=0xA1),
    ),
    "some ephemerals of an expired session remain": (
        "ephemerals",
        _set(lambda s: s.listed_later, children=("3",)),
    ),
    "an ephemeral of a live session vanishes": (
        "ephemerals",
        _set(lambda s: s.listed_e, children=("2", "3")),
    ),
    "a watch does not fire": ("watches", _drop_event),
    "a watch fires after the change was read": ("watches", _fire_late),
    "a watch fires twice": ("watches", _mutate(lambda s: setattr(s.data_watch, "fire_count", 2))),
    "a watch fires with a wrong event": ("watches", _mutate(lambda s: setattr(s.data_watch, "event_type", 1))),
    "a watch fires without a change": ("watches", _mutate(lambda s: setattr(s.data_watch, "set_zxid", 0x5))),
    "an exist watch does not fire": ("watches", _mutate(lambda s: setattr(s.exist_watch, "fired_arrival", 0))),
    "a child watch does not fire": ("watches", _mutate(lambda s: setattr(s.child_watch, "fired_arrival", 0))),
    "a child watch of a node that is deleted does not fire": ("watches", _unfire(lambda s: s.child_watch_of_k)),
    "a watch of a closed session's ephemeral does not fire": ("watches", _unfire(lambda s: s.watch_of_closed)),
    "a watch of an expired session's ephemeral does not fire": ("watches", _unfire(lambda s: s.watch_of_expired)),
    "a child watch does not fire when a session ends": ("watches", _unfire(lambda s: s.list_watch_of_e)),
    "an event arrives without a watch": (
        "watches",
        _mutate(lambda s: setattr(s.history.sessions[0], "unexpected_events", 1)),
    ),
    "a lock is acquired while it is held": ("locks", _mutate(lambda s: setattr(s.next_acquisition, "held_zxid", 0x51))),
    "a lock is taken from a live session": ("locks", _mutate(lambda s: setattr(s.acquisition, "release", None))),
    "fencing tokens do not increase": ("locks", _mutate(lambda s: setattr(s.next_acquisition, "token", 0x4F))),
    "a lower token is accepted": ("locks", _mutate(lambda s: setattr(s.history.accesses[2], "accepted", True))),
    "a token is used by another session": ("locks", _mutate(lambda s: setattr(s.access, "session", 2))),
}


@pytest.mark.parametrize("case", CORRUPTIONS)
def test_corrupted_record_fails_expected_check(case: str) -> None:
    check, corrupt = CORRUPTIONS[case]
    scenario = ValidHistory()
    corrupt(scenario)
    assert check in scenario.failed_checks(), scenario.violations()


# --- unknown outcomes --------------------------------------------------------------------------------------


def test_unknown_write_explains_only_its_own_effects() -> None:
    builder = ZooKeeperHistoryBuilder()
    first, second = builder.session(), builder.session()
    builder.create(first, "/r", "a", 1)
    builder.set(first, "/r", "b", None)
    builder.get(second, "/r", "a", (1, 1, 0), 1)
    builder.exists(second, "/r", (1, 3, 1), 3)
    builder.get(second, "/r", "b", (1, 3, 1), 4)
    assert builder.violations() == []
    builder.get(second, "/r", "a", (1, 1, 0), 5)
    assert builder.failed_checks() == {"reads"}


def test_unknown_write_applies_before_next_reply_to_session_or_never() -> None:
    builder = ZooKeeperHistoryBuilder()
    first, second = builder.session(), builder.session()
    builder.create(first, "/k", "a", 1)
    builder.delete(first, "/k", None)
    builder.get(first, "/k", "a", (1, 1, 0), 4)
    assert builder.violations() == []
    builder.absent(second, "/k", 6)
    assert builder.failed_checks() == {"reads"}


def test_unknown_write_cannot_apply_before_invocation() -> None:
    builder = ZooKeeperHistoryBuilder()
    first, second = builder.session(), builder.session()
    builder.create(first, "/k", "a", 1)
    late = builder.absent(second, "/k", 3)
    builder.delete(first, "/k", None)
    assert builder.failed_checks() == {"reads"}
    # The history is valid if the two calls overlap.
    late.returned_at = 9.0
    assert builder.violations() == []


def test_unknown_multi_must_be_atomic() -> None:
    builder = ZooKeeperHistoryBuilder()
    first, second = builder.session(), builder.session()
    builder.create(first, "/a", "1", 1)
    builder.create(first, "/b", "1b", 2)
    builder.multi(first, None, MultiOp(CallType.SET, "/a", "2"), MultiOp(CallType.SET, "/b", "2b"))
    builder.get(second, "/a", "2", (1, 3, 1), 3)
    other = builder.get(second, "/b", "2b", (2, 3, 1), 4)
    assert builder.violations() == []
    other.value, other.mzxid, other.version = "1b", 2, 0
    assert builder.failed_checks() == {"reads"}


def test_unknown_sequential_create_explains_unacknowledged_child() -> None:
    builder = ZooKeeperHistoryBuilder()
    first, second = builder.session(), builder.session()
    builder.create(first, "/l/c-", None, None, ephemeral=True, sequential=True)
    builder.children(second, "/l", ("c-0000000007",), 4)
    assert builder.violations() == []
    builder.children(second, "/l", ("d-0000000008",), 5)
    assert builder.failed_checks() == {"reads"}


def test_abandoned_session_loses_all_ephemerals_atomically() -> None:
    builder = ZooKeeperHistoryBuilder()
    first, second = builder.session(), builder.session()
    builder.create(first, "/e/1", "a", 1, ephemeral=True)
    builder.create(first, "/e/2", "b", 2, ephemeral=True)
    builder.history.sessions[first].end = SessionEnd.ABANDONED
    builder.children(second, "/e", ("1", "2"), 9)
    builder.absent(second, "/e/2", 10)
    assert builder.violations() == []
    builder.exists(second, "/e/1", (1, 1, 0), 11, owner=0xA0)
    assert builder.failed_checks() == {"ephemerals"}


def test_session_must_last_full_timeout_after_acknowledged_ping() -> None:
    builder = ZooKeeperHistoryBuilder()
    session = builder.history.sessions[builder.session()]
    session.end, session.ended_at, session.renewed_at = SessionEnd.EXPIRED, 9.0, 5.1
    assert builder.violations() == []
    session.renewed_at = 5.6
    assert builder.failed_checks() == {"session expiry"}
    session.end = SessionEnd.ABANDONED
    assert builder.violations() == []


def test_listed_ephemeral_belongs_to_session_of_unknown_create() -> None:
    builder = ZooKeeperHistoryBuilder()
    first, second = builder.session(), builder.session()
    builder.create(first, "/e/1", "a", None, ephemeral=True)
    builder.children(second, "/e", ("1",), 2)
    builder.children(second, "/e", (), 5)
    assert builder.violations() == []
    builder.get(first, "/other", "x", (0, 0, 0), 6).code = NO_NODE
    assert builder.failed_checks() == {"ephemerals"}


def test_synced_read_must_not_see_ephemeral_after_reported_expiry() -> None:
    builder = ZooKeeperHistoryBuilder()
    first, second = builder.session(), builder.session()
    builder.create(first, "/e/1", "a", 1, ephemeral=True)
    session = builder.history.sessions[first]
    session.end, session.ended_at = SessionEnd.EXPIRED, 0.9
    seen = builder.exists(second, "/e/1", (1, 1, 0), 2, owner=0xA0)
    assert builder.failed_checks() == {"ephemerals"}
    # A read without a sync may be stale.
    seen.synced = False
    assert builder.violations() == []


def test_exist_watch_may_miss_short_lived_znode() -> None:
    builder = ZooKeeperHistoryBuilder()
    first, second = builder.session(), builder.session()
    watch = builder.watch(builder.absent(first, "/k", 1), WatchKind.EXIST)
    builder.create(second, "/k", "a", 2)
    builder.delete(second, "/k", 3)
    builder.get(first, "/other", "x", (0, 0, 0), 3).code = NO_NODE
    assert builder.violations() == []
    builder.create(second, "/k", "b", 4)
    builder.get(first, "/other", "x", (0, 0, 0), 4).code = NO_NODE
    assert builder.failed_checks() == {"watches"}
    watch.set_arrival = 0
    assert builder.violations() == []


def test_a_watch_may_be_fired_by_a_write_of_unknown_outcome() -> None:
    builder = ZooKeeperHistoryBuilder()
    first, second = builder.session(), builder.session()
    builder.create(first, "/k", "a", 1)
    watch = builder.watch(builder.get(first, "/k", "a", (1, 1, 0), 1), WatchKind.DATA)
    unknown = builder.set(second, "/k", "b", None)
    builder.fire(watch, EventType.DATA_CHANGED)
    assert builder.violations() == []
    builder.history.calls.remove(unknown)
    assert builder.failed_checks() == {"watches"}


def test_watch_on_ephemeral_is_not_due_until_deletion_is_observed() -> None:
    builder = ZooKeeperHistoryBuilder()
    first, second, third = builder.session(), builder.session(), builder.session()
    builder.create(second, "/e/1", "a", 1, ephemeral=True)
    listed = builder.children(first, "/e", ("1",), 1)
    builder.watch(builder.exists(first, "/e/1", (1, 1, 0), 1, owner=0xA1), WatchKind.DATA)
    builder.history.sessions[second].end = SessionEnd.ABANDONED
    builder.get(first, "/other", "x", (0, 0, 0), 4).code = NO_NODE
    builder.absent(third, "/e/1", 5)
    builder.absent(third, "/e/1", 9)
    assert builder.violations() == []
    later = builder.absent(first, "/other", 5, synced=False)
    assert builder.failed_checks() == {"watches"}
    later.zxid = 4
    assert builder.violations() == []
    # The ephemeral may have been deleted before the watch was set, if the listing came from an older state.
    builder.history.watches.clear()
    watch = builder.watch(listed, WatchKind.CHILD)
    later.zxid = 5
    assert builder.failed_checks() == {"watches"}
    watch.set_zxid = 2
    assert builder.violations() == []


def test_unknown_write_explains_rejected_multi() -> None:
    builder = ZooKeeperHistoryBuilder()
    first, second = builder.session(), builder.session()
    builder.create(first, "/r", "a", 1)
    unknown = builder.set(second, "/r", "b", None)
    builder.multi(first, 5, MultiOp(CallType.CHECK, "/r", version=0), code=BAD_VERSION)
    assert builder.violations() == []
    builder.history.calls.remove(unknown)
    assert builder.failed_checks() == {"writes"}


def test_write_rejected_by_frontend_has_no_zxid_and_no_effect() -> None:
    builder = ZooKeeperHistoryBuilder()
    first = builder.session()
    builder.create(first, "/k", "a", 5)
    builder.set(first, "/k", "b", 3, code=int(ErrorCode.SYSTEM_ERROR))
    builder.get(first, "/k", "a", (5, 5, 0), 5)
    assert builder.violations() == []
    builder.get(first, "/k", "b", (5, 6, 1), 6)
    assert builder.failed_checks() == {"reads"}


def test_set_reply_reveals_recreated_znode() -> None:
    builder = ZooKeeperHistoryBuilder()
    first, second, third = builder.session(), builder.session(), builder.session()
    builder.create(first, "/k", "a", 1)
    delete, create = builder.delete(second, "/k", None), builder.create(third, "/k", "b", None)
    builder.set(first, "/k", "c", 8, 1).czxid = 5
    builder.get(first, "/k", "c", (5, 8, 1), 8)
    assert builder.violations() == []
    builder.history.calls.remove(delete)
    builder.history.calls.remove(create)
    assert builder.failed_checks() == {"writes"}


def test_exist_watch_may_miss_repeatedly_recreated_znode() -> None:
    builder = ZooKeeperHistoryBuilder()
    first, second, third = builder.session(), builder.session(), builder.session()
    watch = builder.watch(builder.absent(first, "/k", 1), WatchKind.EXIST)
    builder.create(second, "/k", "a", 3)
    builder.delete(second, "/k", 4)
    builder.get(first, "/r", "x", (0, 0, 0), 6).code = NO_NODE
    create = builder.create(third, "/k", "b", None)
    builder.delete(second, "/k", 9)
    assert builder.violations() == []
    builder.history.calls.remove(create)
    builder.history.calls = [call for call in builder.history.calls if call.zxid not in (4, 9)]
    assert builder.failed_checks() == {"watches"}
    assert watch.fire_count == 0


@pytest.mark.parametrize("observation", ["delete", "exists", "children"])
@pytest.mark.parametrize("is_path_free", [True, False])
def test_uncertain_create_may_reuse_the_path_of_an_expired_session(observation: str, is_path_free: bool) -> None:
    builder = ZooKeeperHistoryBuilder()
    old, new = builder.session(), builder.session()
    builder.create(old, "/shared/a", "a", 1, ephemeral=True)
    builder.create(old, "/own", "b", 2, ephemeral=True)
    builder.create(new, "/shared/a", "c", None, ephemeral=True)
    builder.absent(new, "/other", 4)
    if not is_path_free:
        builder.absent(old, "/other", 4)  # The old owner has outlived the create, which must have failed.
    builder.history.sessions[old].end = SessionEnd.EXPIRED
    builder.history.sessions[old].ended_at = 4.9
    builder.absent(new, "/other", 5)
    if observation == "children":
        builder.children(new, "/shared", ("a",), 5)
    builder.absent(new, "/own", 6)
    if observation == "delete":
        builder.delete(new, "/shared/a", 7)
    elif observation == "exists":
        builder.exists(new, "/shared/a", (4, 4, 0), 6, builder.history.sessions[new].session_id)
    assert builder.failed_checks() == (
        set() if is_path_free else {"writes" if observation == "delete" else "ephemerals"}
    )


@pytest.mark.parametrize("survivors", [(0,), (1,), (0, 1)])
def test_either_of_two_uncertain_creates_may_own_a_listed_node(survivors: tuple[int, ...]) -> None:
    builder = ZooKeeperHistoryBuilder()
    for value in "ab":
        builder.create(builder.session(), "/shared/a", value, None, ephemeral=True)
    builder.children(builder.session(), "/shared", ("a",), 2)
    for session in survivors:
        builder.absent(session, "/shared/a", 3)
    assert builder.failed_checks() == ({"reads"} if len(survivors) == 2 else set())


@pytest.mark.parametrize("evidence", ["expiry", "missing node"])
def test_uncertain_sequential_create_does_not_explain_a_leaked_node(evidence: str) -> None:
    builder = ZooKeeperHistoryBuilder()
    owner, other, reader = builder.session(), builder.session(), builder.session()
    builder.create(owner, "/lock/n-0000000000", "a", 1, ephemeral=True, sequential=True)
    builder.create(owner, "/own", "b", 2, ephemeral=True)
    builder.create(other, "/lock/n-", "c", None, ephemeral=True, sequential=True)
    if evidence == "expiry":
        builder.history.sessions[owner].end = SessionEnd.EXPIRED
        builder.history.sessions[owner].ended_at = 2.9
    else:
        builder.absent(reader, "/own", 5)
    builder.children(reader, "/lock", ("n-0000000000",), 5)
    assert builder.failed_checks() == {"ephemerals"}


@pytest.mark.parametrize("end", ["close", "expiry"])
@pytest.mark.parametrize("ended", [(0,), (1,), (0, 1)])
@pytest.mark.parametrize("is_second_ephemeral", [True, False])
@pytest.mark.parametrize("first_zxid", [None, 1])
def test_listed_node_must_not_outlive_all_of_its_possible_owners(
    end: str, ended: tuple[int, ...], is_second_ephemeral: bool, first_zxid: int | None
) -> None:
    builder = ZooKeeperHistoryBuilder()
    builder.create(builder.session(), "/shared/a", "a", first_zxid, ephemeral=True)
    builder.create(builder.session(), "/shared/a", "b", None, ephemeral=is_second_ephemeral)
    reader = builder.session()
    builder.children(reader, "/shared", ("a",), 2)
    for session in ended:
        if end == "close":
            builder.close(session, 3 + 2 * session)
        else:
            builder.history.sessions[session].end = SessionEnd.EXPIRED
            builder.history.sessions[session].ended_at = 2.9
    builder.children(reader, "/shared", ("a",), 6)
    assert builder.failed_checks() == ({"ephemerals"} if len(ended) == 2 and is_second_ephemeral else set())


def test_missing_node_ends_the_only_possible_owner_that_may_have_expired() -> None:
    builder = ZooKeeperHistoryBuilder()
    expired, live, reader = builder.session(), builder.session(), builder.session()
    builder.create(expired, "/own/x", "o", 1, ephemeral=True)
    builder.create(expired, "/s/a", "a", None, ephemeral=True)
    builder.create(live, "/s/a", "b", None, ephemeral=True)
    builder.children(reader, "/s", ("a",), 3)
    builder.absent(live, "/s/a", 5)
    assert not builder.failed_checks()
    builder.children(reader, "/own", ("x",), 6)
    assert builder.failed_checks()


@pytest.mark.parametrize(("czxid", "is_valid"), [(4, False), (7, True)])
def test_node_is_not_replaced_while_its_owner_is_served(czxid: int, is_valid: bool) -> None:
    builder = ZooKeeperHistoryBuilder()
    old, new = builder.session(), builder.session()
    builder.create(old, "/s/a", "a", 1, ephemeral=True)
    builder.create(old, "/own", "o", 2, ephemeral=True)
    builder.create(new, "/s/a", "b", None, ephemeral=True)
    builder.absent(old, "/z", 5)
    builder.absent(new, "/own", 8)
    builder.exists(new, "/s/a", (czxid, czxid, 0), 8, 0xA1)
    assert bool(builder.failed_checks()) != is_valid


@pytest.mark.parametrize("other_zxid", [3, 6])
@pytest.mark.parametrize("close_zxid", [4, 5, 6])
def test_close_of_a_possible_owner_explains_a_missing_node(other_zxid: int, close_zxid: int) -> None:
    builder = ZooKeeperHistoryBuilder()
    closed, other, reader = builder.session(), builder.session(), builder.session()
    builder.create(other, "/own/x", "o", 1, ephemeral=True)
    builder.create(closed, "/s/a", "a", None, ephemeral=True)
    builder.create(other, "/s/a", "b", None, ephemeral=True)
    builder.children(reader, "/s", ("a",), 3)
    builder.close(closed, close_zxid)
    builder.absent(reader, "/s/a", 5, synced=False)
    builder.absent(other, "/z", other_zxid, synced=False)
    builder.children(reader, "/own", ("x",), 6)
    assert bool(builder.failed_checks()) == (close_zxid > 5)


@pytest.mark.parametrize("is_owner_served", [True, False])
def test_session_that_closed_before_a_listing_does_not_own_the_node(is_owner_served: bool) -> None:
    builder = ZooKeeperHistoryBuilder()
    closed, owner, reader = builder.session(), builder.session(), builder.session()
    builder.create(closed, "/s/a", "a", None, ephemeral=True)
    builder.create(owner, "/s/a", "b", None, ephemeral=True)
    builder.close(closed, 3)
    builder.children(reader, "/s", ("a",), 4)
    builder.absent(owner if is_owner_served else reader, "/s/a", 5)
    assert builder.failed_checks() == ({"ephemerals"} if is_owner_served else set())


@pytest.mark.parametrize("write", ["create", "delete"])
@pytest.mark.parametrize("closed_count", [1, 2])
def test_write_must_not_find_a_node_whose_possible_owners_have_closed(write: str, closed_count: int) -> None:
    builder = ZooKeeperHistoryBuilder()
    for value in "ab":
        builder.create(builder.session(), "/s/a", value, None, ephemeral=True)
    writer = builder.session()
    builder.children(writer, "/s", ("a",), 2)
    for session in range(closed_count):
        builder.close(session, 3 + session)
    if write == "create":
        builder.create(writer, "/s/a", "c", 5, code=NODE_EXISTS)
    else:
        builder.delete(writer, "/s/a", 5)
    assert builder.failed_checks() == ({"ephemerals"} if closed_count == 2 else set())


@pytest.mark.parametrize("create_zxid", [5, 7])
@pytest.mark.parametrize("is_listed_after_close", [True, False])
def test_close_does_not_explain_the_removal_of_a_node_that_outlived_it(
    create_zxid: int, is_listed_after_close: bool
) -> None:
    builder = ZooKeeperHistoryBuilder()
    closed, served, reader = builder.session(), builder.session(), builder.session()
    builder.create(closed, "/s/a", "a", None, ephemeral=True)
    builder.create(served, "/s/a", "b", None, ephemeral=True)
    builder.children(reader, "/s", ("a",), 3)
    builder.close(closed, 4)
    if is_listed_after_close:
        builder.children(reader, "/s", ("a",), 4)
    builder.create(reader, "/s/a", "c", create_zxid, ephemeral=True)
    builder.absent(served, "/z", create_zxid)
    assert builder.failed_checks() == ({"ephemerals"} if is_listed_after_close else set())


@pytest.mark.parametrize("observation", ["node exists", "bad version", "check", "set"])
@pytest.mark.parametrize("is_listed", [True, False])
@pytest.mark.parametrize("is_owner_served", [True, False])
def test_write_that_finds_a_node_excludes_ended_sessions_from_its_owners(
    observation: str, is_listed: bool, is_owner_served: bool
) -> None:
    builder = ZooKeeperHistoryBuilder()
    closed, owner, writer = builder.session(), builder.session(), builder.session()
    builder.create(closed, "/s/a", "a", None, ephemeral=True)
    builder.create(owner, "/s/a", "b", None, ephemeral=True)
    if is_listed:
        builder.children(writer, "/s", ("a",), 3)
    builder.close(closed, 4)
    if observation == "node exists":
        builder.create(writer, "/s/a", "c", 5, code=NODE_EXISTS)
    elif observation == "bad version":
        builder.set(writer, "/s/a", "c", 5, code=BAD_VERSION, expected_version=7)
    elif observation == "check":
        builder.multi(writer, 5, MultiOp(CallType.CHECK, "/s/a", version=0))
    else:
        builder.set(writer, "/s/a", "c", 5, version=1)
    builder.absent(owner if is_owner_served else writer, "/s/a", 6)
    assert builder.failed_checks() == ({"ephemerals"} if is_owner_served else set())
