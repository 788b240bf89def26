"""Record types for the history of ZooKeeper client calls, sessions, watches and locks that this package checks.

Clients fill in the records during a run: they create a call when they send the request and complete it when the reply
arrives. A call without a reply (`returned_at` is `None`) has an unknown outcome.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass, field
from typing import Final, NamedTuple, TypeAlias

from quorate.net.wire.zookeeper.errors import ErrorCode

OK: Final = int(ErrorCode.OK)
NO_NODE: Final = int(ErrorCode.NO_NODE)
BAD_VERSION: Final = int(ErrorCode.BAD_VERSION)
NODE_EXISTS: Final = int(ErrorCode.NODE_EXISTS)
NOT_EMPTY: Final = int(ErrorCode.NOT_EMPTY)
NO_AUTH: Final = int(ErrorCode.NO_AUTH)
INVALID_ACL: Final = int(ErrorCode.INVALID_ACL)
QUOTA_EXCEEDED: Final = int(ErrorCode.QUOTA_EXCEEDED)
NO_CHILDREN_FOR_EPHEMERALS: Final = int(ErrorCode.NO_CHILDREN_FOR_EPHEMERALS)
STATE_MACHINE_CODES: Final = frozenset(
    {OK, NO_NODE, BAD_VERSION, NODE_EXISTS, NOT_EMPTY, NO_AUTH, INVALID_ACL, QUOTA_EXCEEDED, NO_CHILDREN_FOR_EPHEMERALS}
)
"""Result codes that come from the replicated state machine, so that the zxid in the reply header identifies the state
that produced them. Other errors, such as "disk full", come from the frontend and carry whichever zxid it had when it
gave up.
"""


class CallType(enum.Enum):
    """The ZooKeeper operation that a recorded call performs."""

    GET = "get"
    EXISTS = "exists"
    CHILDREN = "children"
    SET = "set"
    CREATE = "create"
    DELETE = "delete"
    CHECK = "check"
    """Valid only inside a multi."""
    MULTI = "multi"
    SYNC = "sync"
    CLOSE = "close"
    GET_ACL = "get ACL"
    SET_ACL = "set ACL"
    ADD_WATCH = "add watch"


WRITE_TYPES: Final = frozenset(
    {CallType.SET, CallType.CREATE, CallType.DELETE, CallType.MULTI, CallType.CLOSE, CallType.SET_ACL}
)

Identity: TypeAlias = tuple[str, str]
"""(scheme, id)"""


class Grant(NamedTuple):
    """One entry of a recorded ACL, which grants permission bits to an identity."""

    permissions: int
    scheme: str
    id: str


Acl: TypeAlias = tuple[Grant, ...]


@dataclass(frozen=True, slots=True)
class ModeledOp:
    """A ZooKeeper operation on the modeled subtree (see `model`), sent alone or inside a multi."""

    kind: CallType
    path: str
    value: str = ""
    acl: Acl = ()
    version: int = -1
    """The expected version of the data or the ACL."""
    ephemeral: bool = False
    ttl_ms: int = 0
    watch: bool = False
    """Whether a read sets a one-shot watch."""
    recursive: bool = False
    """Whether an added watch is recursive."""


@dataclass(slots=True, eq=False)
class MultiOp:
    """One operation inside a ZooKeeper multi, as recorded for the history checker.

    `version` is the version that a set returned or that a check expects.
    """

    kind: CallType
    path: str
    value: str | None = None
    version: int = -1


@dataclass(slots=True, eq=False)
class Call:
    """One ZooKeeper request and its reply, as recorded for the history checker.

    A session's calls appear in the history in the order in which they were sent.
    """

    session: int
    """The session's index in the history."""
    kind: CallType
    path: str
    """For a sequential create, this is the requested prefix until the reply replaces it with the created path."""
    invoked_at: float
    value: str | None = None
    """The value to write, which must be unique in the history, or the value that a get returned."""
    process: str = ""
    """The call's process in the linearizability history, or empty if the call is not part of that history."""
    synced: bool = False
    """Whether this read follows a sync. If so, `invoked_at` is the time of the sync."""
    expected_version: int = -1
    expected_value: str | None = None
    """The value that the writer read at the expected version. Set only for nodes that are never deleted."""
    ephemeral: bool = False
    sequential: bool = False
    parts: tuple[MultiOp, ...] = ()
    connection: int = 0
    """For a set on a node with a single writer, the number of the session's connection that carried it. Otherwise 0."""
    returned_at: float | None = None
    code: int = OK
    zxid: int = 0
    """The zxid in the reply header: that of the write itself, or of the state from which a read was served."""
    arrival: int = 0
    """The reply's sequence number among all replies and watch events of its session."""
    czxid: int = 0
    mzxid: int = 0
    pzxid: int = 0
    version: int = -1
    owner: int = 0
    """The fields from `czxid` to `owner` come from the node's stat. They keep their defaults if the reply had none."""
    children: tuple[str, ...] = ()
    identities: tuple[Identity, ...] = ()
    """The session's identities when the request was sent."""
    reply_connection: int = 0
    """The number of the session's connection that carried the reply."""
    modeled: tuple[ModeledOp, ...] = ()
    """The operations of a call on the modeled subtree. The remaining fields are used only for such calls."""
    record: bytes = field(default=b"", repr=False)
    """The encoded request of a write, by which it can be found in the log."""
    failed_index: int = 0
    """The position of the operation that made a multi fail."""
    acl: Acl = ()
    """The ACL that was read."""

    def has_reliable_zxid(self) -> bool:
        """Return whether the call has a reply whose `zxid` identifies the state that produced it."""
        return self.returned_at is not None and self.code in STATE_MACHINE_CODES

    def is_ok(self) -> bool:
        """Return whether the call has a reply without an error."""
        return self.returned_at is not None and self.code == OK

    def is_unknown(self) -> bool:
        """Return whether the call has no reply, so that it may or may not have taken effect."""
        return self.returned_at is None


class SessionEnd(enum.Enum):
    """How a recorded ZooKeeper session ended, as far as its client knows."""

    CLOSED = "closed, and the close was acknowledged"
    EXPIRED = "the client was notified that the session had expired"
    ABANDONED = "the client abandoned the session, or does not know whether its close was received"


class ReceivedEvent(NamedTuple):
    """A watch event for the modeled subtree, with its arrival number and the number of its connection."""

    event_type: int
    path: str
    arrival: int
    connection: int
    at: float


@dataclass(slots=True, eq=False)
class Session:
    """The lifetime of one ZooKeeper session as its client saw it, recorded for the history checker.

    `number` is its index in the history. `session_id` is assigned by the server and is 0 until then.
    """

    number: int
    client: str
    timeout_ms: int
    opened_at: float
    session_id: int = 0
    end: SessionEnd | None = None
    ended_at: float = 0.0
    """The time at which the client learned that the session had ended."""
    renewed_at: float | None = None
    """The send time of the latest acknowledged ping or reconnection, or `None` if there was none."""
    unexpected_events: int = 0
    """Number of watch events that arrived without a matching watch."""
    broken_connections: int = 0
    """Number of connections that received an unexpected message, such as a reply out of order."""
    identities: tuple[Identity, ...] = ()
    """The identities for which the client has sent credentials so far."""
    events: list[ReceivedEvent] = field(default_factory=list)


class WatchKind(enum.Enum):
    """The type of a ZooKeeper watch: on a node's data, its creation, or its children."""

    DATA = "data"
    EXIST = "exist"
    CHILD = "child"


@dataclass(slots=True, eq=False)
class Watch:
    """A one-shot ZooKeeper watch and its firing, as recorded for the history checker.

    It was registered by a read whose reply had the zxid `set_zxid` and arrival number `set_arrival`.
    """

    session: int
    kind: WatchKind
    path: str
    set_zxid: int = 0
    set_arrival: int = 0
    """0 if the watch was not registered, because the read had no reply or found no node."""
    fired_arrival: int = 0
    """The event's arrival number in the session, or 0 if the watch has not fired."""
    event_type: int = 0
    fire_count: int = 0


@dataclass(slots=True, eq=False)
class LockAcquisition:
    """A history record that a ZooKeeper client saw its claim on a lock first in the queue at `held_zxid`."""

    lock: str
    claim: str
    session: int
    token: int
    """The fencing token, which is the claim's czxid."""
    held_zxid: int
    at: float
    release: Call | None = None
    """The call that deleted the claim, or tried to."""


@dataclass(slots=True, eq=False)
class ResourceAccess:
    """A history record of a ZooKeeper client's access to a lock-protected resource with a fencing token.

    The resource rejects a token if it has seen a higher one.
    """

    lock: str
    session: int
    token: int
    at: float
    accepted: bool


@dataclass(frozen=True, slots=True)
class LoggedCommand:
    """A committed ZooKeeper command that concerns the modeled subtree, without its result.

    It is a client's write (`command`), the end of a session (`ends_session`), or the server's own deletion of a znode
    (`expired_path`).
    """

    zxid: int
    at: float
    """The true time at which the first replica applied it."""
    time_ms: int = 0
    """The leader's timestamp."""
    session_id: int = 0
    command: bytes = b""
    ends_session: bool = False
    expired_path: str = ""


class Quota(NamedTuple):
    """The hard limits of a subtree, which include its root. They are set before any client writes there."""

    path: str
    max_count: int
    max_bytes: int


@dataclass(slots=True, eq=False)
class History:
    """The calls, sessions, watches and lock activity that ZooKeeper clients recorded for the checker in one run.

    Calls are in invocation order.
    """

    calls: list[Call] = field(default_factory=list)
    sessions: list[Session] = field(default_factory=list)
    watches: list[Watch] = field(default_factory=list)
    acquisitions: list[LockAcquisition] = field(default_factory=list)
    accesses: list[ResourceAccess] = field(default_factory=list)
    log: list[LoggedCommand] = field(default_factory=list)
    """In zxid order."""
    quota: Quota | None = None
    server_starts: list[float] = field(default_factory=list)
    """The times at which a server began to serve clients."""
    ttls_expired_by: int = 0
    """The zxid of a read long after the last write, by which all TTL nodes without children must be gone, or 0."""


@dataclass(frozen=True, slots=True)
class ZooKeeperViolation:
    """A violation of one of ZooKeeper's guarantees that the checker found in a recorded client history.

    Attributes:
        check: Short, stable name of the check that failed.
        message: Description of what was observed.
        at: True time of the observation, in seconds.
        session: Number of the session that observed it, or `None` if there is no single one.
    """

    check: str
    message: str
    at: float = 0.0
    session: int | None = None
