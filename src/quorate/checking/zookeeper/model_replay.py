"""Runs the calls on the modeled subtree through `TreeModel` in zxid order, and compares every reply with the model's.

Whether a request is allowed depends on all earlier ACL changes, including those with an unknown outcome. A checker that
allowed every possible outcome of those would miss most errors, so the replicated log decides whether and when each
write was applied. The log supplies only that order: operations and identities come from the clients' records, and
results from the model.
"""

from __future__ import annotations

from typing import Final

from quorate.checking.zookeeper.model import ADMIN, READ, ModelZnode, TreeModel, is_allowed
from quorate.checking.zookeeper.order import MAX_CLOCK_RATE
from quorate.checking.zookeeper.records import (
    INVALID_ACL,
    NO_AUTH,
    NO_NODE,
    OK,
    QUOTA_EXCEEDED,
    WRITE_TYPES,
    Call,
    CallType,
    Grant,
    History,
    LoggedCommand,
    ZooKeeperViolation,
)
from quorate.checking.zookeeper.writes import format_call, zxid_upper_bounds
from quorate.net.wire.zookeeper.errors import ErrorCode

QUOTA_ROOT: Final = "/zookeeper/quota"
QUOTA_USAGE_NAME: Final = "zookeeper_stats"


class ModelReplay:
    """Checks the replies and TTL expiries in a ZooKeeper history's modeled subtree.

    After `run`, `violations` holds the first difference from the model, if any, and `events` the model's changes.
    """

    def __init__(self, history: History) -> None:
        self.violations: list[ZooKeeperViolation] = []
        self._history = history
        self._model = TreeModel(history.quota)
        self.events = self._model.events
        self._unknown_writes: dict[int, list[tuple[Call, int]]] = {}
        """Maps a session id to its writes without a reply, in order, each with the highest zxid that it can have."""
        self._answered_writes: dict[int, Call] = {}
        """By zxid."""

    def run(self) -> None:
        history = self._history
        steps: list[LoggedCommand | Call] = [*history.log]
        for call, max_zxid in zip(history.calls, zxid_upper_bounds(history), strict=True):
            if not call.modeled:
                continue
            if call.has_reliable_zxid():
                steps.append(call)
                if call.kind in WRITE_TYPES:
                    self._answered_writes[call.zxid] = call
            elif call.is_unknown() and call.kind in WRITE_TYPES:
                session_id = history.sessions[call.session].session_id
                self._unknown_writes.setdefault(session_id, []).append((call, max_zxid))
        # The sort is stable, so each command precedes the replies at its zxid.
        for step in sorted(steps, key=lambda step: step.zxid):
            if isinstance(step, LoggedCommand):
                self._apply(step)
            elif step.kind not in WRITE_TYPES:
                self._check_read(step)
            elif step.zxid in self._answered_writes:
                self._report("writes", step, f"has zxid 0x{step.zxid:x}, but is not in the log there")
            if self.violations:
                return

    # --- Commands ----------------------------------------------------------------------------------------

    def _apply(self, command: LoggedCommand) -> None:
        if command.ends_session:
            self._model.end_session(command.session_id, command.zxid)
        elif command.expired_path:
            self._expire(command)
        elif (call := self._answered_writes.pop(command.zxid, None) or self._find_unknown_write(command)) is None:
            message = f"the write at zxid 0x{command.zxid:x} was rejected, is a duplicate or is out of order"
            self.violations.append(ZooKeeperViolation("writes", message, command.at))
        else:
            code, index = self._model.write(call, command)
            if call.is_unknown():
                return
            if (call.code, call.failed_index) != (code, index):
                self._report_code(call, code, index)
            elif code == OK and call.kind not in (CallType.MULTI, CallType.DELETE):
                self._check_stat(call, self._model.znodes[call.path])

    def _find_unknown_write(self, command: LoggedCommand) -> Call | None:
        """Return the session's first unanswered write that matches. The writes before it have been lost."""
        writes = self._unknown_writes.get(command.session_id, [])
        while writes:
            call, max_zxid = writes.pop(0)
            if command.zxid <= max_zxid and call.record in command.command:
                return call
        return None

    def _expire(self, command: LoggedCommand) -> None:
        """Check that a znode that the server deleted had a TTL, no children and no write for that long."""
        path = command.expired_path
        znode = self._model.znodes.get(path)
        if znode is None or not znode.ttl_ms:
            problem = "it was not a TTL node"
        elif znode.child_count:
            problem = "it had children"
        elif (age_ms := self._max_age_ms(znode, command)) < znode.ttl_ms:
            problem = f"it had a TTL of {znode.ttl_ms} ms and was written at most {age_ms:.0f} ms earlier"
        else:
            self._model.remove(path, command.zxid)
            return
        message = f"the server deleted {path} at zxid 0x{command.zxid:x}, but {problem}"
        self.violations.append(ZooKeeperViolation("TTL nodes", message, command.at))

    def _max_age_ms(self, znode: ModelZnode, deletion: LoggedCommand) -> float:
        """Return the highest age that a server can have measured for a znode's last write.

        Its clock may run fast. If it has started since the write, it must also trust the timestamps in the log, which
        jump with the wall clock of a leader.
        """
        age_ms = (deletion.at - znode.written_at) * 1000 * MAX_CLOCK_RATE
        if any(znode.written_at < start < deletion.at for start in self._history.server_starts):
            age_ms += deletion.time_ms - znode.mtime_ms
        return age_ms

    # --- Replies -----------------------------------------------------------------------------------------

    def _check_read(self, call: Call) -> None:
        if call.path.startswith(QUOTA_ROOT):
            self._check_usage(call)
            return
        if call.zxid == self._history.ttls_expired_by:
            for path, other in self._model.znodes.items():
                if other.ttl_ms and not other.child_count:
                    self._report("TTL nodes", call, f"found {path} long after its TTL of {other.ttl_ms} ms")
        znode = self._model.znodes.get(call.path)
        permissions = READ | ADMIN if call.kind is CallType.GET_ACL else READ
        if call.kind is CallType.ADD_WATCH:
            code, znode = OK, None
        elif znode is None:
            code = NO_NODE
        else:
            # Like ZooKeeper 3.8.0, the server lets any client read a stat with exists.
            code = (
                OK if call.kind is CallType.EXISTS or is_allowed(znode.acl, call.identities, permissions) else NO_AUTH
            )
        if call.code != code:
            self._report_code(call, code, 0)
        elif code == OK and znode is not None:
            self._check_stat(call, znode)
            if call.kind is CallType.GET:
                self._compare("reads", call, call.value, znode.value)
            elif call.kind is CallType.CHILDREN:
                self._compare("reads", call, sorted(call.children), self._model.children(call.path))
            elif call.kind is CallType.GET_ACL:
                is_admin = is_allowed(znode.acl, call.identities, ADMIN)
                expected = znode.acl if is_admin else tuple(map(_hide_digest, znode.acl))
                self._compare("permissions", call, sorted(set(call.acl)), sorted(set(expected)))

    def _check_usage(self, call: Call) -> None:
        """Check that the usage which the server reports for a quota equals a recomputation."""
        count, size = self._model.usage(call.path.removeprefix(QUOTA_ROOT).removesuffix(f"/{QUOTA_USAGE_NAME}"))
        self._compare("quotas", call, (call.value or "").partition(";")[0], f"count={count},bytes={size}")

    def _check_stat(self, call: Call, znode: ModelZnode) -> None:
        self._compare(
            "writes" if call.kind in WRITE_TYPES else "reads",
            call,
            {"czxid": call.czxid, "mzxid": call.mzxid, "pzxid": call.pzxid, "version": call.version},
            {"czxid": znode.czxid, "mzxid": znode.mzxid, "pzxid": znode.pzxid, "version": znode.version},
        )

    def _compare(self, check: str, call: Call, actual: object, expected: object) -> None:
        if actual != expected:
            self._report(check, call, f"returned {actual!r} at zxid 0x{call.zxid:x}, expected {expected!r}")

    def _report_code(self, call: Call, code: int, index: int) -> None:
        if {call.code, code} & {NO_AUTH, INVALID_ACL}:
            check = "permissions"
        elif QUOTA_EXCEEDED in (call.code, code):
            check = "quotas"
        else:
            check = "writes" if call.kind in WRITE_TYPES else "reads"
        actual, expected = ErrorCode(call.code).name, ErrorCode(code).name
        if call.kind is CallType.MULTI and call.code:
            actual += f" in operation {call.failed_index}"
        if call.kind is CallType.MULTI and code:
            expected += f" in operation {index} ({call.modeled[index].kind.value} {call.modeled[index].path})"
        self._report(
            check, call, f"returned {actual} at zxid 0x{call.zxid:x}, expected {expected} for {call.identities}"
        )

    def _report(self, check: str, call: Call, message: str) -> None:
        at = call.returned_at or call.invoked_at
        self.violations.append(ZooKeeperViolation(check, f"{format_call(call)} {message}", at, call.session))


def _hide_digest(grant: Grant) -> Grant:
    """Return an ACL entry as a client without the ADMIN permission sees it."""
    return grant._replace(id=grant.id.partition(":")[0] + ":x") if grant.scheme == "digest" else grant
