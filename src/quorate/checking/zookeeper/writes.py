"""Determines the zxid of each ZooKeeper write in a history, or a range of zxids if its outcome is unknown."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from quorate.checking.zookeeper.records import (
    STATE_MACHINE_CODES,
    WRITE_TYPES,
    Call,
    CallType,
    History,
    ZooKeeperViolation,
)

INFINITE_ZXID: Final = 1 << 63
"""Greater than every real zxid."""
SEQUENCE_DIGITS: Final = 10


@dataclass(frozen=True, slots=True)
class AppliedWrite:
    """A write to one znode that the ZooKeeper history checker knows to have been applied.

    `version` is -1 and `czxid` is 0 if they are unknown.

    This class also represents a check inside a multi. A check modifies nothing, and `version` is the version that it
    required, if any.
    """

    zxid: int
    kind: CallType
    path: str
    call: Call
    value: str | None = None
    version: int = -1
    czxid: int = 0


@dataclass(frozen=True, slots=True)
class UncertainWrite:
    """A write to one znode in a recorded ZooKeeper history whose outcome is unknown.

    It was applied at most once, with `after < zxid <= until`.

    The lower bound holds because a write gets a higher zxid than any that a client observed before it was sent. The
    upper bound is the zxid of the reply to a later request in the same session. By then, the write has either been
    applied or never will be: both requests used the same connection and were processed in order, or the session
    reconnected in between, after which requests from its old connection are rejected.
    """

    kind: CallType
    call: Call
    after: int
    until: int


@dataclass(slots=True)
class ResolvedWrites:
    """The writes of a recorded ZooKeeper history, divided into those with a known zxid and the uncertain ones."""

    changes: list[AppliedWrite] = field(default_factory=list)
    """In zxid order. A multi has one change per operation."""
    uncertain: dict[str, list[UncertainWrite]] = field(default_factory=dict)
    """By path. A sequential create is listed under the requested prefix."""
    sequential_paths: set[str] = field(default_factory=set)
    """The paths that successful sequential creates have returned. No other sequential create can have used them."""
    closes: list[Call] = field(default_factory=list)
    """Acknowledged session closes."""
    violations: list[ZooKeeperViolation] = field(default_factory=list)

    def find_uncertain(self, path: str, kinds: frozenset[CallType], after: int, until: int) -> Iterator[UncertainWrite]:
        """Yield each uncertain write of one of `kinds` that may have changed `path` with `after < zxid <= until`."""
        by_prefix = () if path in self.sequential_paths else self.uncertain.get(path[:-SEQUENCE_DIGITS], ())
        sequential = [write for write in by_prefix if write.call.sequential]
        for write in self.uncertain.get(path, []) + sequential:
            if write.kind in kinds and max(after, write.after) < min(until, write.until):
                yield write

    def has_uncertain(self, path: str, kinds: frozenset[CallType], after: int, until: int) -> bool:
        return any(self.find_uncertain(path, kinds, after, until))


def resolve_writes(history: History) -> ResolvedWrites:
    """Determine the zxid of each write from its reply, or from a read that returned its value."""
    writes = ResolvedWrites(sequential_paths={call.path for call in history.calls if call.sequential and call.is_ok()})
    lower_bounds = zxid_lower_bounds(history)
    upper_bounds = zxid_upper_bounds(history)
    first_reads = _match_reads(history, writes.violations)
    by_zxid: dict[int, Call] = {}
    for call, lower_bound, upper_bound in zip(history.calls, lower_bounds, upper_bounds, strict=True):
        if call.kind not in WRITE_TYPES:
            continue
        read = first_reads.get(call)
        if call.returned_at is not None:
            if call.code in STATE_MACHINE_CODES:
                other = by_zxid.setdefault(call.zxid, call)
                if other is not call:
                    writes.violations.append(_duplicate_zxid_violation(call, other))
            if call.is_ok() and not call.modeled:
                writes.violations.extend(_check_write_reply(call, read, history))
                if call.kind is CallType.CLOSE:
                    writes.closes.append(call)
                else:
                    writes.changes.extend(_changes_of(call, call.zxid, None))
        elif read is not None:
            zxid = read.mzxid
            other = by_zxid.setdefault(zxid, call)
            if other is not call:
                writes.violations.append(_duplicate_zxid_violation(call, other))
            if not lower_bound < zxid <= upper_bound:
                writes.violations.append(_out_of_bounds_violation(call, zxid, lower_bound, upper_bound))
            writes.changes.extend(_changes_of(call, zxid, read))
        elif not call.modeled:
            for kind, path in _targets(call):
                writes.uncertain.setdefault(path, []).append(UncertainWrite(kind, call, lower_bound, upper_bound))
    writes.changes.sort(key=lambda change: change.zxid)
    return writes


def zxid_lower_bounds(history: History) -> list[int]:
    """Return, for each call, the highest zxid that any reply had reported before the call was sent.

    A server reports only state that it has applied, and applied state is committed. Every write or synced read that is
    sent later is therefore ordered after that zxid.
    """
    replies = sorted((call.returned_at, call.zxid) for call in history.calls if call.has_reliable_zxid())
    lower_bounds: list[int] = []
    index = zxid = 0
    for call in history.calls:
        while index < len(replies) and replies[index][0] < call.invoked_at:  # type: ignore[operator]
            zxid = max(zxid, replies[index][1])
            index += 1
        lower_bounds.append(zxid)
    return lower_bounds


def zxid_upper_bounds(history: History) -> list[int]:
    """Return, for each call, the zxid of the next call in its session that has a reliable one."""
    next_zxid_by_session: dict[int, int] = {}
    upper_bounds: list[int] = []
    for call in reversed(history.calls):
        upper_bounds.append(next_zxid_by_session.get(call.session, INFINITE_ZXID))
        if call.has_reliable_zxid():
            next_zxid_by_session[call.session] = call.zxid
    upper_bounds.reverse()
    return upper_bounds


def _targets(call: Call) -> Iterator[tuple[CallType, str]]:
    if call.kind is CallType.MULTI:
        yield from ((part.kind, part.path) for part in call.parts if part.kind is not CallType.CHECK)
    elif call.kind is not CallType.CLOSE:
        yield call.kind, call.path


def _match_reads(history: History, violations: list[ZooKeeperViolation]) -> dict[Call, Call]:
    """Map each write to the first get that returned its value, and append invalid reads to `violations`.

    A value that is read with two different mzxids means that its write was applied twice.
    """
    writers: dict[tuple[str, str], Call] = {}
    for call in history.calls:
        if call.kind is CallType.MULTI:
            writers.update({(part.path, part.value): call for part in call.parts if part.value is not None})
        elif call.kind in WRITE_TYPES and call.value is not None:
            writers[call.path, call.value] = call
    first_reads: dict[Call, Call] = {}
    for call in history.calls:
        if call.kind is not CallType.GET or not call.is_ok() or call.modeled:
            continue
        write = writers.get((call.path, call.value or ""))
        if write is None:
            violations.append(
                _violation("reads", call, f"returned {call.value!r}, which was never written to that path")
            )
        elif write.returned_at is not None and not write.is_ok():
            violations.append(
                _violation("reads", call, f"returned {call.value!r}, but the {write.kind.value} that wrote it failed")
            )
        elif first_reads.setdefault(write, call).mzxid != call.mzxid:
            first_mzxid = first_reads[write].mzxid
            violations.append(
                _violation(
                    "reads",
                    call,
                    f"returned {call.value!r} with mzxid 0x{call.mzxid:x}, but an earlier read had mzxid "
                    f"0x{first_mzxid:x}",
                )
            )
    return first_reads


def _check_write_reply(call: Call, read: Call | None, history: History) -> Iterator[ZooKeeperViolation]:
    """Check that a successful write's reply agrees with its request, itself, and a read of its value."""
    if read is not None and read.mzxid != call.zxid:
        yield _violation(
            "writes", call, f"was applied at zxid 0x{call.zxid:x}, but was read with mzxid 0x{read.mzxid:x}"
        )
    if call.mzxid and call.mzxid != call.zxid:
        yield _violation("writes", call, f"was applied at zxid 0x{call.zxid:x}, but returned mzxid 0x{call.mzxid:x}")
    if call.kind is CallType.SET and call.expected_version not in (-1, call.version - 1):
        yield _violation(
            "writes", call, f"expected version {call.expected_version}, but produced version {call.version}"
        )
    if call.kind is CallType.CREATE and call.czxid:
        owner = history.sessions[call.session].session_id if call.ephemeral else 0
        if (call.czxid, call.version, call.owner) != (call.zxid, 0, owner):
            yield _violation(
                "writes",
                call,
                f"was applied at zxid 0x{call.zxid:x} for owner 0x{owner:x}, but returned czxid 0x{call.czxid:x}, "
                f"version {call.version}, owner 0x{call.owner:x}",
            )


def _changes_of(call: Call, zxid: int, read: Call | None) -> Iterator[AppliedWrite]:
    if call.kind is CallType.MULTI:
        for part in call.parts:
            is_create = part.kind is CallType.CREATE
            version = 0 if is_create else part.version
            yield AppliedWrite(zxid, part.kind, part.path, call, part.value, version, zxid if is_create else 0)
    elif call.kind is CallType.CREATE:
        yield AppliedWrite(zxid, CallType.CREATE, call.path, call, call.value, 0, zxid)
    elif call.kind is CallType.SET:
        stat_source = call if read is None else read
        yield AppliedWrite(zxid, CallType.SET, call.path, call, call.value, stat_source.version, stat_source.czxid)
    else:
        yield AppliedWrite(zxid, CallType.DELETE, call.path, call)


def format_call(call: Call) -> str:
    return f"{call.kind.value} {call.path or '(multi)'} in session {call.session}, sent at {call.invoked_at:.6f} s,"


def _violation(check: str, call: Call, message: str) -> ZooKeeperViolation:
    at = call.invoked_at if call.returned_at is None else call.returned_at
    return ZooKeeperViolation(check, f"{format_call(call)} {message}", at, call.session)


def _duplicate_zxid_violation(call: Call, other: Call) -> ZooKeeperViolation:
    return _violation("writes", call, f"has zxid 0x{call.zxid:x}, and so does {format_call(other).removesuffix(',')}")


def _out_of_bounds_violation(call: Call, zxid: int, lower_bound: int, upper_bound: int) -> ZooKeeperViolation:
    if zxid <= lower_bound:
        return _violation(
            "writes", call, f"has zxid 0x{zxid:x}, but zxid 0x{lower_bound:x} was observed before it was sent"
        )
    return _violation(
        "session order",
        call,
        f"was applied at zxid 0x{zxid:x}, but a later request in the session was served at 0x{upper_bound:x}",
    )
