"""Record types for the history of ZooKeeper client calls, sessions, watches and locks that this package checks.

Clients fill in the records during a run: they create a call when they send the request and complete it when the reply
arrives. A call without a reply (`returned_at` is `None`) has an unknown outcome.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass, field
from typing import Final

from quorate.wire.zookeeper.errors import ErrorCode

OK: Final = int(ErrorCode.OK)
NO_NODE: Final = int(ErrorCode.NO_NODE)
BAD_VERSION: Final = int(ErrorCode.BAD_VERSION)
NODE_EXISTS: Final = int(ErrorCode.NODE_EXISTS)
STATE_MACHINE_CODES: Final = frozenset({OK, NO_NODE, BAD_VERSION, NODE_EXISTS, int(ErrorCode.NOT_EMPTY)})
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


WRITE_TYPES: Final = frozenset({CallType.SET, CallType.CREATE, CallType.DELETE, CallType.MULTI, CallType.CLOSE})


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
