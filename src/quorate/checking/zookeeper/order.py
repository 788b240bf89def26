"""Checks ZooKeeper's ordering guarantees: real-time order, session order, session expiry and sequence numbers."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from typing import Final

from quorate.checking.zookeeper.records import WRITE_TYPES, Call, CallType, History, SessionEnd, ZooKeeperViolation
from quorate.checking.zookeeper.writes import SEQUENCE_DIGITS, format_call, zxid_lower_bounds

MAX_CLOCK_RATE: Final = 1.1
"""The assumed upper bound on the rate of a server's clock, relative to true time."""


def check_real_time(history: History) -> Iterator[ZooKeeperViolation]:
    """Check that writes and synced reads are ordered after every zxid that was observed before they were sent.

    Any state that a reply reports is committed, so it is in the log of every later leader. A command that is proposed
    later follows it and gets a higher zxid. A sync waits until the server has applied everything that was committed
    when the sync arrived.
    """
    for call, min_zxid in zip(history.calls, zxid_lower_bounds(history), strict=True):
        if not call.has_reliable_zxid():
            continue
        if call.kind in WRITE_TYPES:
            if call.zxid <= min_zxid:
                message = f"has zxid 0x{call.zxid:x}, but zxid 0x{min_zxid:x} was observed before it was sent"
                yield _violation("linearizable writes", call, message)
        elif call.synced and call.zxid < min_zxid:
            message = f"was served at zxid 0x{call.zxid:x}, but zxid 0x{min_zxid:x} was observed before its sync"
            yield _violation("linearizable reads", call, message)


def check_sessions(history: History) -> Iterator[ZooKeeperViolation]:
    """Check that each session receives its replies in request order, and that their zxids never decrease.

    On one connection, the server replies in order from a state that only advances. A server that is behind what a
    client has seen does not accept its reconnection. A write gets a higher zxid than any that its session has observed.
    Together with the replay, this shows that a session reads its own writes and that its reads are monotonic.
    """
    for session in history.sessions:
        if session.broken_connections:
            message = f"session {session.number} received replies that were out of order or malformed"
            yield ZooKeeperViolation("session order", message, session.ended_at, session.number)
    last_by_session: dict[int, Call] = {}
    for call in history.calls:
        if not call.has_reliable_zxid():
            continue
        previous = last_by_session.get(call.session)
        if previous is not None:
            if call.arrival <= previous.arrival:
                yield _violation(
                    "session order", call, f"received its reply before {format_call(previous)} which was sent first"
                )
            if call.zxid < previous.zxid or (call.zxid == previous.zxid and call.kind in WRITE_TYPES):
                message = (
                    f"has zxid 0x{call.zxid:x}, after 0x{previous.zxid:x} for {format_call(previous).removesuffix(',')}"
                )
                yield _violation("session order", call, message)
        last_by_session[call.session] = call


def check_session_ids(history: History) -> Iterator[ZooKeeperViolation]:
    """Check that session IDs are unique, as they must be when all sessions come from one cluster's log."""
    first_by_id: dict[int, int] = {}
    for session in history.sessions:
        other = first_by_id.setdefault(session.session_id, session.number)
        if session.session_id and other != session.number:
            message = f"sessions {other} and {session.number} both have the id 0x{session.session_id:x}"
            yield ZooKeeperViolation("session order", message, session.opened_at, session.number)


def check_expiry(history: History) -> Iterator[ZooKeeperViolation]:
    """Check that no session expired less than one timeout after its last acknowledged ping or reconnection was sent.

    A ping is acknowledged only after a leader that is known to be current has extended the session's deadline, and a
    new leader restarts every session's timeout. The leader's clock may run fast, so the required time is divided by
    `MAX_CLOCK_RATE`. The client learns of an expiry after it happens, so measuring up to that time causes no false
    positives.
    """
    for session in history.sessions:
        if session.end is SessionEnd.EXPIRED and session.renewed_at is not None:
            lasted_s = session.ended_at - session.renewed_at
            if lasted_s * 1000 < session.timeout_ms / MAX_CLOCK_RATE:
                yield ZooKeeperViolation(
                    "session expiry",
                    f"session {session.number} with a timeout of {session.timeout_ms} ms had expired at "
                    f"{session.ended_at:.6f} s, {lasted_s:.6f} s after an acknowledged ping or reconnection",
                    session.ended_at,
                    session.number,
                )


def check_sequences(history: History) -> Iterator[ZooKeeperViolation]:
    """Check that the sequence numbers of nodes under one parent increase with their zxids.

    The sequence number counts the creates under that parent, and deletions do not decrease it.
    """
    creates_by_parent: dict[str, list[Call]] = {}
    for call in history.calls:
        if call.sequential and call.kind is CallType.CREATE and call.is_ok():
            creates_by_parent.setdefault(call.path.rpartition("/")[0], []).append(call)
    for calls in creates_by_parent.values():
        calls.sort(key=lambda call: call.zxid)
        for previous, call in pairwise(calls):
            if call.path[-SEQUENCE_DIGITS:] <= previous.path[-SEQUENCE_DIGITS:]:
                yield _violation(
                    "sequences",
                    call,
                    f"got a sequence number no higher than that of {previous.path}, which has a lower zxid",
                )


def check_gaps(history: History) -> Iterator[ZooKeeperViolation]:
    """Check that pipelined sets on a node with a single writer are applied without gaps.

    The log accepts the requests of a connection in order, and accepts none after one has been lost. If the version
    produced by a set is known, all earlier sets on that connection must therefore have incremented the version too,
    except those that returned an error.
    """
    versions: dict[tuple[str, str], int] = {}
    for call in history.calls:
        if call.kind is CallType.GET and call.is_ok() and call.value is not None:
            versions[call.path, call.value] = call.version
    sets_by_connection: dict[tuple[int, int], list[Call]] = {}
    for call in history.calls:
        if call.connection and (call.is_ok() or call.is_unknown()):
            sets_by_connection.setdefault((call.session, call.connection), []).append(call)
    highest_versions: dict[str, int] = {}
    for calls in sets_by_connection.values():
        path = calls[0].path
        written_versions = [
            call.version if call.is_ok() else versions.get((path, call.value or ""), -1) for call in calls
        ]
        for index, (call, version) in enumerate(zip(calls, written_versions, strict=True)):
            min_version = highest_versions.get(path, 0) + 1 + index
            if 0 <= version < min_version:
                message = (
                    f"produced version {version} as set number {index + 1} on its connection, expected at least "
                    f"{min_version}"
                )
                yield _violation("session order", call, message)
        highest_versions[path] = max([highest_versions.get(path, 0), *written_versions])


def _violation(check: str, call: Call, message: str) -> ZooKeeperViolation:
    return ZooKeeperViolation(
        check, f"{format_call(call)} {message}", call.returned_at or call.invoked_at, call.session
    )
