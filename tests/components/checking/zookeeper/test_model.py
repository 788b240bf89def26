"""Tests the checks of the modeled subtree: permissions, event streams, TTL nodes and quotas."""

from __future__ import annotations

from typing import Any

import pytest

from quorate.checking.zookeeper.check import find_violations
from quorate.checking.zookeeper.model import ALL, OPEN_ACL, READ
from quorate.checking.zookeeper.records import (
    INVALID_ACL,
    NO_AUTH,
    OK,
    QUOTA_EXCEEDED,
    WRITE_TYPES,
    Call,
    CallType,
    Grant,
    History,
    LoggedCommand,
    ModeledOp,
    Quota,
    ReceivedEvent,
    Session,
)
from quorate.net.wire.zookeeper.protocol import EventType

OWNER, GUEST = 0, 1
CREATOR_ONLY = (Grant(ALL, "auth", ""),)
CREATE_PARENT = ModeledOp(CallType.CREATE, "/a", acl=OPEN_ACL)
CREATE_CHILD = ModeledOp(CallType.CREATE, "/a/b", acl=OPEN_ACL)
SET_PARENT = ModeledOp(CallType.SET, "/a")
WATCH_PARENT = ModeledOp(CallType.ADD_WATCH, "/a", recursive=True)
CREATED, CHANGED = (EventType.CREATED, "/a/b"), (EventType.DATA_CHANGED, "/a")


class Script:
    """Builds a history of two sessions, with one step per second. Writes are multis, so that they need no stat."""

    def __init__(self) -> None:
        self.history = History(sessions=[Session(number, "", 4_000, 0.0, number + 1) for number in (OWNER, GUEST)])
        self.history.sessions[OWNER].identities = (("ip", "10.0.0.1"), ("digest", "owner:hash"))
        self.history.sessions[GUEST].identities = (("ip", "10.0.1.1"),)
        self.zxid = self.step = self.connection = 0

    def call(self, session: int, op: ModeledOp, code: int | None = OK, **reply: Any) -> None:
        """Add a call, whose outcome is unknown if `code` is `None`. A write is always in the log."""
        self.step += 1
        kind = op.kind
        if kind in WRITE_TYPES:
            kind = CallType.MULTI
            self.zxid += 1
            self.history.log.append(LoggedCommand(self.zxid, self.step, 0, session + 1))
        identities = self.history.sessions[session].identities
        call = Call(session, kind, op.path, self.step, modeled=(op,), identities=identities, **reply)
        if code is not None:
            call.returned_at, call.code, call.zxid = self.step + 0.5, code, self.zxid
            call.arrival, call.reply_connection = self.step, self.connection
        self.history.calls.append(call)

    def notify_and_reply(self, *events: tuple[int, str]) -> None:
        """Deliver events to the guest, followed by a reply."""
        for event_type, path in events:
            self.step += 1
            event = ReceivedEvent(event_type, path, self.step, self.connection, self.step)
            self.history.sessions[GUEST].events.append(event)
        self.call(GUEST, ModeledOp(CallType.ADD_WATCH, "/other"))

    def expire(self, path: str, time_ms: int = 0) -> None:
        self.zxid += 1
        self.history.log.append(LoggedCommand(self.zxid, self.step + 1, time_ms, expired_path=path))

    def checks(self) -> list[str]:
        return [violation.check for violation in find_violations(self.history)]


@pytest.mark.parametrize(
    ("acl", "session", "correct_code"),
    [
        (CREATOR_ONLY, OWNER, OK),
        (CREATOR_ONLY, GUEST, NO_AUTH),
        ((Grant(ALL, "digest", "owner:other"),), OWNER, NO_AUTH),
        ((Grant(READ, "world", "anyone"),), OWNER, NO_AUTH),
        ((Grant(ALL, "ip", "10.0.1.0/24"),), GUEST, OK),
        ((Grant(ALL, "ip", "10.0.1.0/24"),), OWNER, NO_AUTH),
    ],
)
@pytest.mark.parametrize("code", [OK, NO_AUTH])
def test_wrongly_allowed_or_refused_write_is_found(acl: Any, session: int, correct_code: int, code: int) -> None:
    script = Script()
    script.call(OWNER, CREATE_PARENT)
    script.call(OWNER, ModeledOp(CallType.SET_ACL, "/a", acl=acl), None)
    script.call(session, SET_PARENT, code)
    assert script.checks() == ([] if code == correct_code else ["permissions"])


@pytest.mark.parametrize(("code", "checks"), [(NO_AUTH, []), (OK, ["permissions"])])
def test_wrongly_allowed_read_is_found(code: int, checks: list[str]) -> None:
    script = Script()
    script.call(OWNER, ModeledOp(CallType.CREATE, "/a", acl=CREATOR_ONLY))
    script.call(GUEST, ModeledOp(CallType.GET, "/a"), code)
    assert script.checks() == checks


@pytest.mark.parametrize(("code", "checks"), [(INVALID_ACL, []), (OK, ["permissions"])])
def test_auth_acl_needs_an_authenticated_creator(code: int, checks: list[str]) -> None:
    script = Script()
    script.call(GUEST, ModeledOp(CallType.CREATE, "/a", acl=CREATOR_ONLY), code)
    assert script.checks() == checks


@pytest.mark.parametrize(
    ("events", "checks"),
    [
        pytest.param([CREATED, CHANGED], [], id="exact"),
        pytest.param([CREATED], ["watches"], id="missing"),
        pytest.param([CREATED, CHANGED, CHANGED], ["watches"], id="duplicate"),
        pytest.param([CHANGED, CREATED], ["watches"], id="reordered"),
        pytest.param([CREATED, CHANGED, (EventType.CREATED, "/a/secret")], ["permissions"], id="unreadable"),
    ],
)
def test_persistent_watch_gets_exactly_the_readable_events(events: list[tuple[int, str]], checks: list[str]) -> None:
    script = Script()
    script.call(OWNER, CREATE_PARENT)
    script.call(GUEST, WATCH_PARENT)
    for op in (CREATE_CHILD, SET_PARENT, ModeledOp(CallType.CREATE, "/a/secret", acl=CREATOR_ONLY)):
        script.call(OWNER, op)
    script.notify_and_reply(*events)
    assert script.checks() == checks


@pytest.mark.parametrize("before_reply", [[], [CREATED]])
@pytest.mark.parametrize(("after_reply", "checks"), [([CHANGED], []), ([], ["watches"])])
def test_restored_watch_may_miss_events_only_before_the_first_reply(
    before_reply: list[tuple[int, str]], after_reply: list[tuple[int, str]], checks: list[str]
) -> None:
    script = Script()
    script.call(OWNER, CREATE_PARENT)
    script.call(GUEST, WATCH_PARENT)
    script.connection += 1
    script.call(OWNER, CREATE_CHILD)
    script.notify_and_reply(*before_reply)
    script.call(OWNER, SET_PARENT)
    script.notify_and_reply(*after_reply)
    assert script.checks() == checks


@pytest.mark.parametrize(
    ("ttl_ms", "then", "checks"),
    [
        pytest.param(1_500, ModeledOp(CallType.SET, "/"), [], id="expired"),
        pytest.param(3_000, ModeledOp(CallType.SET, "/"), ["TTL nodes"], id="early"),
        pytest.param(1_500, SET_PARENT, ["TTL nodes"], id="renewed"),
        pytest.param(1_500, CREATE_CHILD, ["TTL nodes"], id="with a child"),
        pytest.param(0, ModeledOp(CallType.SET, "/"), ["TTL nodes"], id="persistent"),
    ],
)
def test_wrong_expiry_is_found(ttl_ms: int, then: ModeledOp, checks: list[str]) -> None:
    script = Script()
    script.call(OWNER, ModeledOp(CallType.CREATE, "/a", acl=OPEN_ACL, ttl_ms=ttl_ms))
    script.call(OWNER, then)
    script.expire("/a")
    assert script.checks() == checks


@pytest.mark.parametrize(("server_starts", "checks"), [([1.5], []), ([0.5], ["TTL nodes"])])
def test_clock_jump_excuses_early_expiry_only_after_a_restart(server_starts: list[float], checks: list[str]) -> None:
    script = Script()
    script.call(OWNER, ModeledOp(CallType.CREATE, "/a", acl=OPEN_ACL, ttl_ms=5_000))
    script.history.server_starts = server_starts
    script.expire("/a", time_ms=60_000)
    assert script.checks() == checks


def test_ttl_node_that_never_expires_is_found() -> None:
    script = Script()
    script.call(OWNER, ModeledOp(CallType.CREATE, "/a", acl=OPEN_ACL, ttl_ms=1))
    script.notify_and_reply()
    script.history.ttls_expired_by = script.zxid
    assert script.checks() == ["TTL nodes"]


@pytest.mark.parametrize(
    ("code", "usage", "checks"),
    [(QUOTA_EXCEEDED, "count=1,bytes=0", []), (OK, "", ["quotas"]), (QUOTA_EXCEEDED, "count=2,bytes=0", ["quotas"])],
)
def test_ignored_limit_and_wrong_usage_are_found(code: int, usage: str, checks: list[str]) -> None:
    script = Script()
    script.history.quota = Quota("/a", 1, 100)
    script.call(OWNER, CREATE_PARENT)
    script.call(OWNER, CREATE_CHILD, code)
    script.call(OWNER, ModeledOp(CallType.GET, "/zookeeper/quota/a/zookeeper_stats"), value=usage)
    assert script.checks() == checks
