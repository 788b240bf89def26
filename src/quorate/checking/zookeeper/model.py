"""A sequential model of ZooKeeper's znodes, ACLs and hard quotas, for the history checker.

The model deliberately shares no code with the server. It follows the order of checks in ZooKeeper 3.8, which determines
the error that a client sees.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache
from ipaddress import ip_address, ip_network
from types import MappingProxyType
from typing import Final, NamedTuple

from quorate.checking.zookeeper.records import (
    BAD_VERSION,
    INVALID_ACL,
    NO_AUTH,
    NO_CHILDREN_FOR_EPHEMERALS,
    NO_NODE,
    NODE_EXISTS,
    NOT_EMPTY,
    OK,
    QUOTA_EXCEEDED,
    Acl,
    Call,
    CallType,
    Grant,
    Identity,
    LoggedCommand,
    ModeledOp,
    Quota,
)
from quorate.net.wire.zookeeper.protocol import EventType

READ: Final = 1
WRITE: Final = 2
CREATE: Final = 4
DELETE: Final = 8
ADMIN: Final = 16
ALL: Final = 31
OPEN_ACL: Final[Acl] = (Grant(ALL, "world", "anyone"),)
SUPERUSER: Final[Identity] = ("super", "")


def is_allowed(acl: Acl, identities: Sequence[Identity], permissions: int) -> bool:
    """Return whether `acl` grants at least one of the bits in `permissions` to a client with these identities."""
    if SUPERUSER in identities:
        return True
    for granted, scheme, name in acl:
        if granted & permissions:
            if scheme == "world" or (scheme, name) in identities:
                return True
            if scheme == "ip" and any(kind == "ip" and _is_in_network(host, name) for kind, host in identities):
                return True
    return False


@cache
def _is_in_network(host: str, network: str) -> bool:
    return ip_address(host) in ip_network(network, strict=False)


def _expand_acl(acl: Acl, identities: Sequence[Identity]) -> Acl | None:
    """Replace each `auth` entry with the client's digest identities. Return `None` if it has none."""
    expanded: list[Grant] = []
    for grant in dict.fromkeys(acl):
        if grant.scheme != "auth":
            expanded.append(grant)
        elif grants := [Grant(grant.permissions, scheme, name) for scheme, name in identities if scheme == "digest"]:
            expanded += grants
        else:
            return None
    return tuple(expanded)


@dataclass(frozen=True, slots=True)
class ModelZnode:
    """The state of one znode in the history checker's model."""

    acl: Acl
    value: str = ""
    czxid: int = 0
    mzxid: int = 0
    pzxid: int = 0
    version: int = 0
    acl_version: int = 0
    child_count: int = 0
    owner: int = 0
    """The id of the owning session, if the znode is ephemeral."""
    ttl_ms: int = 0
    written_at: float = 0.0
    """The true time at which the request that last wrote the data was sent."""
    mtime_ms: int = 0


class ModelEvent(NamedTuple):
    """A change in the history checker's model. Only watchers to which `acl` grants READ may be notified of it."""

    zxid: int
    event_type: int
    path: str
    acl: Acl


class TreeModel:
    """The modeled subtree of a ZooKeeper history, to which committed commands are applied in zxid order."""

    def __init__(self, quota: Quota | None) -> None:
        self.znodes = {"/": ModelZnode(OPEN_ACL)}
        self.events: list[ModelEvent] = []
        self._quota = quota
        self._usage = 0, 0
        """The quota's usage before the current command. As in ZooKeeper, a multi can therefore overshoot a limit."""

    def children(self, path: str) -> list[str]:
        """Return the sorted names of a znode's children."""
        return sorted(other.rpartition("/")[2] for other in self.znodes if parent_of(other) == path)

    def usage(self, path: str) -> tuple[int, int]:
        """Return the number of znodes in a subtree and the size of their data."""
        sizes = [len(znode.value) for other, znode in self.znodes.items() if is_in_subtree(other, path)]
        return len(sizes), sum(sizes)

    def write(self, call: Call, command: LoggedCommand) -> tuple[int, int]:
        """Apply all operations of a call or none. Return the error code and the position of the failed operation."""
        znodes, event_count = dict(self.znodes), len(self.events)
        if self._quota is not None and any(is_in_subtree(op.path, self._quota.path) for op in call.modeled):
            self._usage = self.usage(self._quota.path)
        for index, op in enumerate(call.modeled):
            apply = self._create if op.kind is CallType.CREATE else self._change
            if (code := apply(op, call, command)) != OK:
                self.znodes = znodes
                del self.events[event_count:]
                return code, index
        return OK, 0

    def end_session(self, session_id: int, zxid: int) -> None:
        """Delete a session's ephemeral znodes, in Quorate's order. ZooKeeper does not specify one."""
        for path in sorted(path for path, znode in self.znodes.items() if znode.owner == session_id):
            self.remove(path, zxid)

    def remove(self, path: str, zxid: int) -> None:
        self.events.append(ModelEvent(zxid, EventType.DELETED, path, self.znodes.pop(path).acl))
        self._count_children(parent_of(path), -1, zxid)

    def _create(self, op: ModeledOp, call: Call, command: LoggedCommand) -> int:
        acl, parent, zxid = _expand_acl(op.acl, call.identities), self.znodes.get(parent_of(op.path)), command.zxid
        if acl is None:
            return INVALID_ACL
        if parent is None:
            return NO_NODE
        if not is_allowed(parent.acl, call.identities, CREATE):
            return NO_AUTH
        if op.path in self.znodes:
            return NODE_EXISTS
        if parent.owner:
            return NO_CHILDREN_FOR_EPHEMERALS
        if self._exceeds_quota(op.path, 1, len(op.value)):
            return QUOTA_EXCEEDED
        self.znodes[op.path] = ModelZnode(
            acl,
            op.value,
            czxid=zxid,
            mzxid=zxid,
            pzxid=zxid,
            owner=command.session_id if op.ephemeral else 0,
            ttl_ms=op.ttl_ms,
            written_at=call.invoked_at,
            mtime_ms=command.time_ms,
        )
        self.events.append(ModelEvent(zxid, EventType.CREATED, op.path, acl))
        self._count_children(parent_of(op.path), 1, zxid)
        return OK

    def _change(self, op: ModeledOp, call: Call, command: LoggedCommand) -> int:
        """Apply a set, set ACL, delete or check."""
        kind, path, zxid = op.kind, op.path, command.zxid
        acl, znode = _expand_acl(op.acl, call.identities), self.znodes.get(path)
        if acl is None:
            return INVALID_ACL
        guard = self.znodes.get(parent_of(path)) if kind is CallType.DELETE else znode
        if guard is not None and not is_allowed(guard.acl, call.identities, _REQUIRED_PERMISSIONS[kind]):
            return NO_AUTH
        if znode is None:
            return NO_NODE
        if kind is CallType.SET and self._exceeds_quota(path, 0, len(op.value) - len(znode.value)):
            return QUOTA_EXCEEDED
        if op.version not in (-1, znode.acl_version if kind is CallType.SET_ACL else znode.version):
            return BAD_VERSION
        if kind is CallType.DELETE:
            if znode.child_count:
                return NOT_EMPTY
            self.remove(path, zxid)
        elif kind is CallType.SET:
            self.znodes[path] = replace(
                znode,
                value=op.value,
                mzxid=zxid,
                version=znode.version + 1,
                written_at=call.invoked_at,
                mtime_ms=command.time_ms,
            )
            self.events.append(ModelEvent(zxid, EventType.DATA_CHANGED, path, znode.acl))
        elif kind is CallType.SET_ACL:
            self.znodes[path] = replace(znode, acl=acl, acl_version=znode.acl_version + 1)
        return OK

    def _count_children(self, path: str, change: int, zxid: int) -> None:
        parent = self.znodes[path]
        self.znodes[path] = replace(parent, child_count=parent.child_count + change, pzxid=zxid)
        self.events.append(ModelEvent(zxid, EventType.CHILDREN_CHANGED, path, parent.acl))

    def _exceeds_quota(self, path: str, added_count: int, added_bytes: int) -> bool:
        quota = self._quota
        if quota is None or not is_in_subtree(path, quota.path):
            return False
        count, size = self._usage
        return (added_count != 0 and count + added_count > quota.max_count) or (
            added_bytes != 0 and size + added_bytes > quota.max_bytes
        )


_REQUIRED_PERMISSIONS: Final = MappingProxyType(
    {CallType.SET: WRITE, CallType.SET_ACL: ADMIN, CallType.DELETE: DELETE, CallType.CHECK: READ}
)


def parent_of(path: str) -> str:
    return path.rpartition("/")[0] or "/"


def is_in_subtree(path: str, root: str) -> bool:
    return path == root or path.startswith(root + "/")
