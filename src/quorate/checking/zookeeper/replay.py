"""Replays the known ZooKeeper writes in zxid order and checks every reply against the resulting tree.

A server replies from its store, which is the result of the log up to the zxid in the reply header. Changes and replies
are therefore sorted by zxid, with each change before the replies at its own zxid, and every reply must agree with what
is known at that point. A disagreement is acceptable if an uncertain write (see `writes`) can explain it. The observed
state then becomes the known state.

*Multis.* The operations of a successful multi are replayed in order, and each check must match the known version. A
failed multi must contain an operation that can fail with the reported code after those before it have succeeded.

*Ephemeral nodes.* A session ends at a single zxid, at which all its ephemeral nodes disappear. That zxid is unknown
unless the session was closed cleanly. However, if a reply shows that an ephemeral node is missing although no client
deleted it, the session must have ended by that reply's zxid. From then on, none of its ephemeral nodes may be visible,
and none of its requests may be served. Its paths may still exist, if uncertain writes have created them again.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from quorate.checking.zookeeper.records import (
    BAD_VERSION,
    INVALID_ACL,
    NO_AUTH,
    NO_NODE,
    NODE_EXISTS,
    OK,
    QUOTA_EXCEEDED,
    Call,
    CallType,
    History,
    MultiOp,
    SessionEnd,
    ZooKeeperViolation,
)
from quorate.checking.zookeeper.writes import INFINITE_ZXID, AppliedWrite, ResolvedWrites, format_call

_CREATE_TYPES: Final = frozenset({CallType.CREATE})
_DELETE_TYPES: Final = frozenset({CallType.DELETE})
_DATA_WRITE_TYPES: Final = frozenset({CallType.CREATE, CallType.SET})
_ALL_WRITE_TYPES: Final = frozenset({CallType.CREATE, CallType.SET, CallType.DELETE})


@dataclass(slots=True)
class _KnownZnode:
    """The state that the ZooKeeper history checker has inferred for one znode at the zxid `known_at`.

    Unknown fields are 0, -1 or `None`.
    """

    present: bool
    known_at: int
    czxid: int = 0
    mzxid: int = 0
    version: int = -1
    value: str | None = None
    session: int | None = None
    """The owning session, if the node is ephemeral."""
    listed_at: int = 0
    """The latest zxid at which the node was listed. A listing shows only that it exists."""
    possible_owners: frozenset[int | None] = frozenset()
    """Replaces `session` if writes with different owners may have created the node (`None`: no owner)."""

    def set_owners(self, owners: frozenset[int | None]) -> None:
        """Record the possible owners of a new instance."""
        if len(owners) == 1:
            [self.session] = owners
        else:
            self.possible_owners = owners


@dataclass(frozen=True, slots=True)
class RemovalBounds:
    """The zxid range in which the ZooKeeper history checker infers that a znode was removed.

    It existed at `present_at` (-1 if unknown) and not at `absent_by`.
    """

    present_at: int
    absent_by: int


class TreeReplay:
    """Replays a ZooKeeper history in zxid order and checks each reply against the known state of the tree.

    After `run`, `violations` holds the inconsistencies, and `removals` lists for each path, in zxid order, when it was
    known to be absent.
    """

    def __init__(self, history: History, writes: ResolvedWrites) -> None:
        self.violations: list[ZooKeeperViolation] = []
        self.removals: dict[str, list[RemovalBounds]] = {}
        self._history = history
        self._writes = writes
        self._nodes: dict[str, _KnownZnode] = {}
        self._children: dict[str, set[str]] = {}
        """Names of the children that are known to exist, by parent path."""
        self._ephemerals: dict[int, dict[str, None]] = {}
        """Paths of the ephemeral nodes that are known to exist, by session."""
        self._ended_by: dict[int, int] = {}
        """Maps each session to a zxid by which it is known to have ended."""
        self._session_by_id = {session.session_id: session.number for session in history.sessions if session.session_id}
        self._last_zxid: dict[int, int] = {}
        for call in history.calls:
            if call.has_reliable_zxid():
                self._last_zxid[call.session] = max(self._last_zxid.get(call.session, 0), call.zxid)

    def run(self) -> None:
        """Process all changes, session closes and replies in zxid order."""
        steps: list[tuple[int, int, int, AppliedWrite | Call]] = []
        for change in self._writes.changes:
            steps.append((change.zxid, 0, len(steps), change))
        for call in self._writes.closes:
            steps.append((call.zxid, 0, len(steps), call))
        for call in self._history.calls:
            if call.has_reliable_zxid() and not call.modeled and not (call.is_ok() and call.kind not in _READ_TYPES):
                steps.append((call.zxid, 1, len(steps), call))
        steps.sort()
        for _, is_reply, _, step in steps:
            if isinstance(step, AppliedWrite):
                self._apply_change(step)
            elif is_reply:
                self._check_reply(step)
            else:
                self._close_session(step.session, step.zxid)
        for removals in self.removals.values():
            removals.sort(key=lambda removal: removal.absent_by)

    # --- Changes -----------------------------------------------------------------------------------------

    def _apply_change(self, change: AppliedWrite) -> None:
        path, zxid, call = change.path, change.zxid, change.call
        known_node = self._nodes.get(path)
        present = known_node is not None and known_node.present
        if change.kind is CallType.CHECK:
            self._verify_check_op(change)
            return
        if change.kind is CallType.CREATE:
            if present:
                self._check_removal(call, path, zxid - 1, "created")
            owner = call.session if call.ephemeral else None
            self._put(path, _KnownZnode(True, zxid, zxid, zxid, change.version, change.value, owner))
            return
        since = 0 if known_node is None else known_node.known_at
        owners: frozenset[int | None] = frozenset()
        if present or self._writes.has_uncertain(path, _CREATE_TYPES, since, zxid - 1):
            owners = self._observe_present(call, path, zxid - 1)
        else:
            self._report(
                "reads" if call.is_unknown() else "writes",
                call,
                f"was applied at zxid 0x{zxid:x} to a node that did not exist",
            )
        if change.kind is CallType.DELETE:
            self._remove(path, zxid)
            return
        if known_node is not None and present:
            self._check_version(change, known_node)
        czxid = known_node.czxid if known_node is not None and present else 0
        if czxid and self._writes.has_uncertain(path, _CREATE_TYPES, since, zxid - 1):
            # The node may have been deleted and created again.
            czxid = 0
        if change.czxid:
            if czxid and czxid != change.czxid:
                self._report("writes", call, f"returned czxid 0x{change.czxid:x} for a node created at 0x{czxid:x}")
            czxid = change.czxid
        node = _KnownZnode(True, zxid, czxid, zxid, change.version, change.value)
        node.set_owners(owners)
        self._put(path, node)

    def _check_version(self, change: AppliedWrite, known_node: _KnownZnode) -> None:
        """Check that a set increments the version by one. Only uncertain writes can explain a larger step."""
        path, zxid = change.path, change.zxid
        if (
            change.version < 0
            or known_node.version < 0
            or self._writes.has_uncertain(path, _CREATE_TYPES, known_node.known_at, zxid)
        ):
            return
        skipped_versions = change.version - known_node.version - 1
        if skipped_versions and not (
            skipped_versions > 0 and self._writes.has_uncertain(path, _DATA_WRITE_TYPES, known_node.known_at, zxid - 1)
        ):
            self._report(
                "writes",
                change.call,
                f"produced version {change.version} of {path} at zxid 0x{zxid:x}, after version {known_node.version} "
                f"at 0x{known_node.mzxid:x} with no write in between",
            )

    def _verify_check_op(self, change: AppliedWrite) -> None:
        """Verify that a check operation in a successful multi could have passed."""
        part = MultiOp(CallType.CHECK, change.path, version=change.version)
        state = self._state_before(change.path, change.zxid)
        if OK not in _possible_codes(part, state):
            self._report(
                "writes",
                change.call,
                f"was applied at zxid 0x{change.zxid:x}, although its check of {change.path} for version "
                f"{change.version} " + (f"finds version {state.version}" if state.may_exist else "finds no node"),
            )
        else:
            self._observe_present(change.call, change.path, change.zxid - 1)

    def _close_session(self, session: int, zxid: int) -> None:
        """End a session at exactly `zxid`.

        Its ephemeral nodes existed until then, unless an uncertain write deleted them.
        """
        for path in self._ephemerals.get(session, ()):
            node = self._nodes[path]
            if not self._writes.has_uncertain(path, _DELETE_TYPES, node.known_at, zxid):
                node.listed_at = zxid - 1
        self._end_session(session, zxid)

    def _end_session(self, session: int, zxid: int) -> None:
        self._ended_by.setdefault(session, zxid)
        for path in list(self._ephemerals.get(session, ())):
            present_at, may_be_replaced = self._present_at(path, zxid), self._owners_at(path, zxid) != {session}
            self._remove(path, zxid)
            if may_be_replaced:
                # This session's node is gone, but the path may exist, and listings may have shown the new node.
                self._nodes[path].known_at = present_at
                self.removals[path][-1] = RemovalBounds(present_at, zxid)

    def _present_at(self, path: str, zxid: int) -> int:
        """Return the latest zxid at which a known node must have existed. Unless deleted, it lives with its owner."""
        node = self._nodes[path]
        if node.session is None or self._writes.has_uncertain(path, _DELETE_TYPES, node.known_at, zxid):
            return node.known_at
        return max(node.known_at, self._last_zxid.get(node.session, 0))

    def _owners_at(self, path: str, zxid: int) -> frozenset[int | None]:
        """Return the possible owners of a known node, and of the nodes that may have replaced it by `zxid`."""
        node = self._nodes[path]
        owners = node.possible_owners or frozenset({node.session})
        if not any(write.kind is CallType.CREATE for write in self._writes.uncertain.get(path, ())):
            return owners  # A sequential create, which is listed under its prefix, never reuses a path.
        return owners | self._uncertain_owners(path, self._present_at(path, zxid), zxid)

    def _uncertain_owners(self, path: str, after: int, until: int) -> frozenset[int | None]:
        """Return the owners that uncertain creates may have given `path`. `None` stands for a persistent node."""
        creates = self._writes.find_uncertain(path, _CREATE_TYPES, after, until)
        return frozenset(create.call.session if create.call.ephemeral else None for create in creates)

    # --- Replies -----------------------------------------------------------------------------------------

    def _check_reply(self, call: Call) -> None:
        path = call.path
        if call.code in (NO_AUTH, INVALID_ACL, QUOTA_EXCEEDED):
            self._report("permissions", call, f"failed with code {call.code}, but has an open ACL and no quota")
        elif call.kind is CallType.CHILDREN:
            if call.code == NO_NODE:
                self._observe_absent(call, path)
            else:
                self._observe_children(call)
        elif call.kind is CallType.MULTI:
            self._check_failed_multi(call)
        elif call.code == NO_NODE:
            if call.kind is not CallType.CREATE:
                self._observe_absent(call, path)
        elif call.code == NODE_EXISTS:
            self._observe_present(call, path, call.zxid)
        elif call.code == BAD_VERSION:
            self._observe_present(call, path, call.zxid)
            self._check_bad_version(call)
        elif call.kind in _READ_TYPES:
            self._observe_stat(call)

    def _observe_children(self, call: Call) -> None:
        prefix = "" if call.path == "/" else call.path
        known_names = self._children.get(call.path, set())
        listed = set(call.children)
        for name in sorted(known_names - listed):
            # An earlier missing name may have ended a session and so removed this node too.
            if name in known_names:
                self._observe_absent(call, f"{prefix}/{name}")
        for name in sorted(listed):
            path = f"{prefix}/{name}"
            self._observe_present(call, path, call.zxid)
            self._nodes[path].listed_at = call.zxid

    def _observe_stat(self, call: Call) -> None:
        """Check a successful get or exists against the known state, and record what it returned."""
        path, zxid = call.path, call.zxid
        if not call.czxid <= call.mzxid <= zxid:
            self._report(
                "reads", call, f"returned czxid 0x{call.czxid:x} and mzxid 0x{call.mzxid:x} at zxid 0x{zxid:x}"
            )
        known_node = self._nodes.get(path)
        if known_node is not None and known_node.present:
            if call.mzxid < known_node.mzxid:
                self._report_stale_read(call, known_node, f"mzxid 0x{call.mzxid:x}")
            elif (
                known_node.czxid
                and known_node.czxid != call.czxid
                and not self._writes.has_uncertain(path, _CREATE_TYPES, known_node.known_at, call.czxid)
            ):
                self._report(
                    "reads", call, f"returned czxid 0x{call.czxid:x} for a node created at 0x{known_node.czxid:x}"
                )
            elif call.mzxid > known_node.mzxid:
                if known_node.mzxid and not self._writes.has_uncertain(
                    path, _DATA_WRITE_TYPES, known_node.known_at, call.mzxid
                ):
                    self._report("reads", call, f"returned mzxid 0x{call.mzxid:x}, which matches no known write")
            elif known_node.version >= 0 and known_node.version != call.version:
                self._report(
                    "reads", call, f"returned version {call.version}, but version {known_node.version} was written"
                )
            elif known_node.value is not None and call.kind is CallType.GET and known_node.value != call.value:
                self._report("reads", call, f"returned {call.value!r}, but {known_node.value!r} was written")
        elif known_node is not None and call.czxid <= known_node.known_at:
            self._report(
                _check_name(known_node),
                call,
                f"returned a node at zxid 0x{zxid:x} that was gone by 0x{known_node.known_at:x}",
            )
        elif not self._writes.has_uncertain(
            path, _CREATE_TYPES, 0 if known_node is None else known_node.known_at, zxid
        ):
            self._report("reads", call, f"returned a node with czxid 0x{call.czxid:x} that was never created")
        owner = self._session_by_id.get(call.owner)
        self._check_owner_alive(call, path, zxid, [owner])
        value = call.value if call.kind is CallType.GET else None
        if known_node is not None and known_node.present and known_node.mzxid == call.mzxid:
            value = value or known_node.value
        self._put(path, _KnownZnode(True, call.zxid, call.czxid, call.mzxid, call.version, value, owner))

    def _observe_present(self, call: Call, path: str, zxid: int) -> frozenset[int | None]:
        """Check and record that `path` exists at `zxid`, and return its possible owners.

        A session that has already ended does not own the node, so it cannot explain a later removal.
        """
        known_node = self._nodes.get(path)
        since = 0 if known_node is None else known_node.known_at
        if known_node is not None and known_node.present:
            owners = self._owners_at(path, zxid)
            is_outdated = any(owner in self._ended_by for owner in known_node.possible_owners)
        else:
            owners, is_outdated = self._uncertain_owners(path, since, zxid), True
        if owners:
            self._check_owner_alive(call, path, zxid, owners)
        else:
            self._report(
                _check_name(known_node),
                call,
                f"shows {path} at zxid 0x{zxid:x}, which "
                + (f"was gone by 0x{since:x}" if known_node is not None else "was never created"),
            )
        # If all of them have ended, which was just reported, the node must not count as persistent.
        owners = owners.difference(self._ended_by) or owners
        if is_outdated:
            node = _KnownZnode(True, zxid)
            node.set_owners(owners)
            self._put(path, node)
        return owners

    def _check_owner_alive(self, call: Call, path: str, zxid: int, owners: Iterable[int | None]) -> None:
        """Check that a visible node may be persistent, or that one of the sessions that may own it has not ended."""
        reasons: list[str] = []
        for owner in owners:
            if owner is None:
                return
            session, ended_by = self._history.sessions[owner], self._ended_by.get(owner, INFINITE_ZXID)
            if ended_by <= zxid:
                reasons.append(f"session {owner} had ended by 0x{ended_by:x}")
            elif call.synced and session.end is SessionEnd.EXPIRED and session.ended_at < call.invoked_at:
                reasons.append(f"session {owner} was reported as expired at {session.ended_at:.6f} s")
            else:
                return
        message = f"shows {path} at zxid 0x{zxid:x} without a live owner: {', '.join(sorted(reasons))}"
        self._report("ephemerals", call, message)

    def _observe_absent(self, call: Call, path: str) -> None:
        known_node = self._nodes.get(path)
        if known_node is not None and known_node.present:
            self._check_removal(call, path, call.zxid, "not found")
        self._remove(path, call.zxid)

    def _check_removal(self, call: Call, path: str, zxid: int, outcome: str) -> None:
        """Check that a deletion or the end of a session explains why a node that existed is absent at `zxid`."""
        known_node = self._nodes[path]
        if self._writes.has_uncertain(path, _DELETE_TYPES, known_node.known_at, zxid):
            return
        owners = [owner for owner in known_node.possible_owners if owner is not None]
        # The reply to a close has the zxid at which the session's nodes are already gone.
        may_have_ended = [owner for owner in owners if owner in self._ended_by or self._last_zxid.get(owner, 0) < zxid]
        if may_have_ended:
            if len(may_have_ended) == 1:
                self._end_session(may_have_ended[0], zxid)
            return
        if known_node.session is None:
            self._report(
                "reads",
                call,
                f"reports {outcome} at zxid 0x{zxid:x}, but {path} existed at 0x{known_node.known_at:x} and was not "
                "deleted",
            )
            return
        last_zxid = self._last_zxid.get(known_node.session, 0)
        if last_zxid >= zxid:
            self._report(
                "ephemerals",
                call,
                f"reports {outcome} at zxid 0x{zxid:x}, but {path} belongs to session {known_node.session}, which was "
                f"still served at 0x{last_zxid:x}",
            )
        self._end_session(known_node.session, zxid)

    def _check_bad_version(self, call: Call) -> None:
        known_node = self._nodes[call.path]
        if known_node.version == call.expected_version and not self._writes.has_uncertain(
            call.path, _ALL_WRITE_TYPES, known_node.known_at, call.zxid
        ):
            self._report(
                "writes", call, f"was rejected with a bad version, but version {known_node.version} was correct"
            )

    def _check_failed_multi(self, call: Call) -> None:
        """Check that some operation of a failed multi can return its error code after the earlier ones succeed."""
        states: dict[str, _PossibleState] = {}
        for part in call.parts:
            state = states.get(part.path) or self._state_before(part.path, call.zxid)
            codes = _possible_codes(part, state)
            if part.kind is CallType.CREATE and not self._state_before(_parent(part.path), call.zxid).must_exist:
                codes |= {NO_NODE}
            if call.code in codes:
                return
            if OK not in codes:
                break
            states[part.path] = _state_after(part, state)
        self._report(
            "writes",
            call,
            f"was rejected with code {call.code} at zxid 0x{call.zxid:x}, but none of its operations could fail that "
            "way",
        )

    def _state_before(self, path: str, zxid: int) -> _PossibleState:
        """Return what is known about `path` just before the write at `zxid`."""
        known_node = self._nodes.get(path)
        since = 0 if known_node is None else known_node.known_at
        if known_node is None or not known_node.present:
            return _PossibleState(self._writes.has_uncertain(path, _CREATE_TYPES, since, zxid - 1), False)
        is_persistent = known_node.session is None and not known_node.possible_owners
        must_exist = is_persistent and not self._writes.has_uncertain(path, _DELETE_TYPES, since, zxid - 1)
        may_have_changed = self._writes.has_uncertain(path, _ALL_WRITE_TYPES, since, zxid - 1)
        return _PossibleState(True, must_exist, -1 if may_have_changed else known_node.version)

    def _report_stale_read(self, call: Call, known_node: _KnownZnode, observed: str) -> None:
        self._report(
            "reads",
            call,
            f"returned the stale {observed} at zxid 0x{call.zxid:x}, after a write at 0x{known_node.mzxid:x}",
        )

    # --- Known state ---------------------------------------------------------------------------------------

    def _put(self, path: str, node: _KnownZnode) -> None:
        previous = self._nodes.get(path)
        if previous is not None and previous.session not in (None, node.session):
            # The end of the previous owner's session must not remove a node that another session has created since.
            self._ephemerals.get(previous.session, {}).pop(path, None)
        self._nodes[path] = node
        parent, _, name = path.rpartition("/")
        self._children.setdefault(parent or "/", set()).add(name)
        if node.session is not None:
            self._ephemerals.setdefault(node.session, {})[path] = None

    def _remove(self, path: str, zxid: int) -> None:
        known_node = self._nodes.get(path)
        owner = None if known_node is None else known_node.session
        present_at = (
            max(known_node.known_at, known_node.listed_at) if known_node is not None and known_node.present else -1
        )
        self.removals.setdefault(path, []).append(RemovalBounds(present_at, zxid))
        self._nodes[path] = _KnownZnode(False, zxid, session=owner)
        parent, _, name = path.rpartition("/")
        self._children.get(parent or "/", set()).discard(name)
        if owner is not None:
            self._ephemerals.get(owner, {}).pop(path, None)

    def _report(self, check: str, call: Call, message: str) -> None:
        self.violations.append(
            ZooKeeperViolation(
                check, f"{format_call(call)} {message}", call.returned_at or call.invoked_at, call.session
            )
        )


@dataclass(frozen=True, slots=True)
class _PossibleState:
    """The states that the ZooKeeper history checker allows for a znode when an operation of a multi runs.

    `version` is -1 if it is unknown.
    """

    may_exist: bool
    must_exist: bool
    version: int = -1


def _possible_codes(part: MultiOp, state: _PossibleState) -> frozenset[int]:
    """Return the result codes that the operation may produce in `state`."""
    codes: set[int] = set()
    if not state.must_exist:
        codes.add(OK if part.kind is CallType.CREATE else NO_NODE)
    if state.may_exist:
        if part.kind is CallType.CREATE:
            codes.add(NODE_EXISTS)
        elif part.kind is not CallType.CHECK or part.version == -1:
            codes.add(OK)
        elif state.version == -1:
            codes |= {OK, BAD_VERSION}
        else:
            codes.add(OK if part.version == state.version else BAD_VERSION)
    return frozenset(codes)


def _state_after(part: MultiOp, state: _PossibleState) -> _PossibleState:
    """Return the node's state after the operation has succeeded."""
    if part.kind is CallType.CREATE:
        return _PossibleState(True, True, 0)
    if part.kind is CallType.DELETE:
        return _PossibleState(False, False)
    if part.kind is CallType.CHECK:
        return _PossibleState(True, True, part.version if part.version != -1 else state.version)
    return _PossibleState(True, True, -1 if state.version == -1 else state.version + 1)


def _parent(path: str) -> str:
    return path.rpartition("/")[0] or "/"


def _check_name(known_node: _KnownZnode | None) -> str:
    return "reads" if known_node is None or known_node.session is None else "ephemerals"


_READ_TYPES: Final = frozenset({CallType.GET, CallType.EXISTS, CallType.CHILDREN})
