"""What a service gives its node, and what the node gives a service.

A *store* is the replicated state machine: pure, deterministic, the same on every replica.
A *door* is this node's listener for clients: it turns bytes into commands, hands them to
its *group*, and turns results into bytes.  The group replicates and applies; it calls the
door back on the loop's thread, never from inside a call that the door makes to it.

Commands and results are opaque here.  A *waiter* is whatever the door wants back with a
command's result; it never leaves the node.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol, TypeAlias, runtime_checkable

from quorate.consensus.api.replica import Leadership, NodeId
from quorate.net.server.input_scheduler import Turns
from quorate.net.tls.credentials import Credentials
from quorate.runtime.random_source import RandomSource
from quorate.security.principal import Principal
from quorate.services.common.browse import Showcase

LARGE_COMMAND_BYTES: Final = 32 << 10
"""Commands from here on are large: see `Group.is_followed`."""

Waiter: TypeAlias = Any
Result: TypeAlias = Any


class Store(Protocol):
    """A replicated state machine.  `apply` reads nothing but the store, the commands and the time."""

    common_format: int
    """By which it applies commands and writes snapshots (`quorate.runtime.format_version`).  Its group raises it,
    before the same command on every replica: so releases that do the same thing differently can run together."""

    @property
    def format(self) -> int:
        """Stores of one format that applied the same are equal, and name and sum their parts alike."""
        ...

    def apply(self, commands: Sequence[bytes], time_ms: int) -> list[Result]:
        """Apply the commands of one batch in order; one result each.

        A call takes at most some milliseconds.  Where a command needs longer, there are fewer results than commands.
        Call again, later, with those that have none yet: the store goes on with the first of them where it stopped.
        Until its result is there, doors must not read the store.  Where it stops depends on counts, never on a clock.

        `time_ms` is wall-clock time stamped by a leader, never lower than in an earlier
        call.  A command that cannot be done is an error *result*; a command that cannot
        be decoded is an error result too.  An exception stops the node.
        """
        ...

    def check_commands(self, commands: Sequence[bytes]) -> None:
        """Raise ValueError if a command from the log is not one that this release writes. Changes nothing.

        A node calls this when it starts, because `apply` would skip such a command and lose an acknowledged write.
        Bytes that a client supplied are not checked: a malformed request must never keep a node from starting.
        """
        ...

    def snapshot(self) -> SnapshotSlices:
        """The state as of this call, in slices, exact whatever is applied between two of them.

        At most one snapshot is open at a time.  Each step of the iterator takes at most a
        few milliseconds.  It is closed in the end, early where the snapshot is abandoned.
        """
        ...

    def restore(self) -> StoreLoader:
        """Start to replace the whole state by a snapshot's; the store is not used until `finish`."""
        ...

    def parts(self) -> Iterator[bytes]:
        """Names for the parts of the state, from the first to the last, whatever is applied between two of them."""
        ...

    def checksum(self, part: bytes) -> int:
        """Of a part that another replica may have named: the same on equal stores.  Takes about a millisecond."""
        ...

    def summary(self) -> dict[str, int]:
        """Counts for status and metrics (for example nodes, sessions, last zxid)."""
        ...


class RestorableStore(Store, Protocol):
    """A store that `quorate snapshot restore` and `quorate recover` prepare for a new cluster."""

    def prepare_restore(self, revision_bump: int) -> None:
        """Account for the writes that clients may have seen but this state lacks.

        This runs offline and must be deterministic. Afterwards the store is used only to take a snapshot.

        Args:
            revision_bump: How far to advance the revision. If it is not 0, clients must also be forced to read
                the state again. 0 means that no write was lost.
        """
        ...


class SnapshotSlices(Protocol):
    """A snapshot that is being taken.  Until `close`, the store keeps what it needs for it."""

    def __iter__(self) -> Iterator[bytes]: ...

    def close(self) -> None: ...


class StoreLoader(Protocol):
    """Feeds a snapshot's slices back, in the same order and with the same bounds."""

    def feed(self, slice_: bytes) -> None:
        """Raises ValueError where the bytes are not a slice of such a snapshot, UnknownFormat if of another release."""
        ...

    def finish(self) -> None:
        """The store now holds the snapshot's state.  Raises ValueError where slices are missing."""
        ...


class Refused(enum.Enum):
    """Why the group did nothing with a command.  It was not and will not be applied."""

    NO_LEADER = "no leader is known"
    DISK_FULL = "the disk is full"
    STOPPING = "the node is stopping"


class Level(enum.Enum):
    """What a read promises (docs/consistency.md)."""

    STRONG = "strong"
    """All that was answered anywhere before the read began is in it."""
    BOUNDED = "bounded"
    """At most so old."""
    SESSION = "session"
    """All that the client has written or seen is in it."""
    EVENTUAL = "eventual"
    """What this node has; perhaps long outdated."""


@dataclass(frozen=True, slots=True)
class Freshness:
    """What a reader asks for."""

    level: Level = Level.STRONG
    max_age_ms: int = 0
    """Of a bounded read."""
    token: int = 0
    """Of a session's read: the highest token of its answers."""


@dataclass(frozen=True, slots=True)
class Reading:
    """What is known of the store at the moment at which it may be read."""

    level: Level
    """The one that was asked for, or STRONG, where that was needed to reach it."""
    age_ms: int | None
    """All that was answered anywhere so long before the call is in the store; None: that is not known."""
    token: int
    """For the session's next request."""


class Group(Protocol):
    """A door's view of the replicated group behind it, on this node."""

    node_id: NodeId
    leadership: Leadership
    random: RandomSource

    def submit(self, commands: Sequence[bytes], waiters: Sequence[Waiter], generation: int | None = None) -> None:
        """Replicate commands (one waiter each).  Commands of one door are applied in the order of submission.

        Each waiter comes back exactly once, through Door.applied, Door.refused or
        Door.lost.  Works on any node: followers forward to the leader.  While no leader
        is known commands wait, up to `limits.leader_wait_timeout_ms`, then are refused.

        With a `generation` they are for this node's leadership of that generation alone: what of
        them is not under way when it is over is refused.  So none is applied any more once a
        barrier of a later leader has passed.
        """
        ...

    def barrier(self, done: Callable[[bool], None]) -> None:
        """Call `done(True)` when this node has applied all that was committed anywhere before this call.

        `done(False)` where that could not be established (no leader, or it changed).
        """
        ...

    def read(self, freshness: Freshness, done: Callable[[Reading | None], None]) -> None:
        """Call `done` when the store is as fresh as that, at once if it is now; the caller reads it inside of `done`.

        `done(None)` where that could not be established (no leader, or it changed).
        """
        ...

    def token(self) -> int:
        """What a client must send from now on to read no older state than the store's present one."""
        ...

    def format(self) -> int:
        """Return the format (`quorate.runtime.format_version`) that the cluster has adopted. Every member reads it.

        `Store.common_format` can be lower, until the leader has learned of the format and an entry is applied.
        """
        ...

    def hand_over(self, why: str) -> None:
        """Have another node lead, if one can: this one cannot do what its leader must."""
        ...

    def congested(self) -> bool:
        """True while submitted commands wait in such number that doors should stop reading from clients.

        Door.relieved is called when it becomes false again.
        """
        ...

    def is_followed(self) -> bool:
        """Whether the other nodes, too, have applied the last large command that this door submitted.

        The next one should wait for it: the writes of their clients wait behind both.  Door.relieved is called when it
        becomes true.
        """
        ...

    def tell(self, node: NodeId, note: bytes) -> None:
        """Send a note to the same group's door on another node (or this one): at most once, maybe never."""
        ...

    def quorum_contact_ms(self) -> int | None:
        """`Replica.quorum_contact_ms`: on a ready leader the loop time (ms) up to which it surely led, else None."""
        ...

    def now_ms(self) -> int:
        """The node's monotonic time: the loop's clock in whole milliseconds."""
        ...

    def wall_ms(self) -> int:
        """Unix time in milliseconds as this node believes it."""
        ...

    def describe(self) -> dict[str, Any]:
        """Positions, members and addresses, for the door's own status commands."""
        ...


class Door(Protocol):
    """One service's listener on one node."""

    async def start(self) -> None:
        """Take the address.  Called once the store is restored.  Raises OSError."""
        ...

    async def open(self) -> None:
        """Serve clients from now on: this node has applied what was committed before it started.

        Until then connections are refused, so that clients go to other nodes.  Raises OSError.
        """
        ...

    async def stop(self) -> None:
        """Stop listening, answer what can still be answered, close all connections."""
        ...

    def applied(self, results: Sequence[Result], waiters: Sequence[Waiter] | None) -> None:
        """The store applied a batch: called for every batch, in order, with this door's waiters if it is its own.

        Called in the same call in which the store applied the batch, with no other call of
        the door between the two.  A door may rest on it: whatever it reads from the store
        at any other time, it has been told of every change that it can see.
        """
        ...

    def refused(self, waiters: Sequence[Waiter], why: Refused) -> None:
        """These commands were certainly not and never will be applied."""
        ...

    def lost(self, waiters: Sequence[Waiter]) -> None:
        """The outcome of these commands is unknown: they may have been applied, or may yet be."""
        ...

    def restored(self) -> None:
        """The store was replaced by a snapshot from a peer: forget what was derived from the old state."""
        ...

    def relieved(self) -> None:
        """`Group.congested` became false, or `Group.is_followed` true."""
        ...

    def leadership_changed(self, leadership: Leadership) -> None: ...

    def told(self, sender: NodeId, note: bytes) -> None:
        """A note from the door on `sender`.  Raises ValueError where it cannot be decoded (logged, dropped)."""
        ...

    def tick(self, now_ms: int) -> None:
        """Called about every 50 ms."""
        ...

    def summary(self) -> dict[str, int]:
        """Counts for status and metrics (connections, requests, watches)."""
        ...

    def showcase(self) -> Showcase | None:
        """What people may see of the service's data; None: nothing."""
        ...


@runtime_checkable
class OutboundSender(Protocol):
    """A frontend whose service sends requests to other systems. A restore pauses these requests."""

    async def enable_outbound(self) -> bool:
        """End the pause on all nodes. Return False if that could not be confirmed; it is safe to retry."""
        ...


class Durations(Protocol):
    """How long something took, each time since the node started."""

    @property
    def sum_s(self) -> float: ...

    def buckets(self) -> list[tuple[str, float]]:
        """(upper bound in seconds, as text; how many took no longer)"""
        ...


class NodeFigures(Protocol):
    """What a node counts, for doors that show it under names of their own."""

    @property
    def log_sync(self) -> Durations: ...

    @property
    def leader_changes(self) -> Mapping[str, int]:
        """By service."""
        ...


class Audit(Protocol):
    """Takes down what clients ask."""

    @property
    def reads(self) -> bool:
        """They are wanted."""
        ...

    @property
    def writes(self) -> bool: ...

    def note(self, listener: str, who: Principal, origin: str, call: str, about: object, outcome: str) -> None:
        """`about`: keys or paths as JSON, never values; `outcome`: "ok", or why not."""
        ...

    def refuse(self, listener: str, who: Principal, origin: str, call: str, why: str, about: object = None) -> None:
        """Somebody was not let in.  Always noted, a thousand times at once and then once a second."""
        ...


@dataclass(frozen=True, slots=True)
class Member:
    """A member of the cluster, as all of them know it."""

    node: NodeId
    address: str
    """host:port where the other nodes reach it."""
    votes: bool = True
    """Or will by itself, as soon as it has caught up."""
    name: str = ""
    """Empty until it first came."""
    client: str = ""
    """host:port where clients of the service that asks reach it; empty until it first came."""


class WhyNot(enum.Enum):
    """Why the cluster was not changed."""

    FORBIDDEN = "this can never be done to these members"
    DANGEROUS = "it would endanger the quorum, as things are now"
    NOT_LEADER = "another node leads"
    UNKNOWN = "it may have been done, or may yet be"


class NotDone(Exception):
    def __init__(self, why: WhyNot, words: str) -> None:
        super().__init__(words)
        self.why = why


class Cluster(Protocol):
    """What a door may ask of its node about the cluster: the same as the admin listener, and as safely.

    What changes something returns when it is decided, and raises NotDone.
    """

    def permits(self, who: Principal) -> bool:
        """Whether a client of this principal may change the members and leaders."""
        ...

    def operator_by_token(self, token: str) -> Principal | None:
        """Return the operator who owns a token of the admin listener, or None if no operator does."""
        ...

    def members(self) -> Sequence[Member]: ...

    async def catch_up(self) -> bool:
        """Whether `members` now says all that was decided before this call; False if nobody can tell."""
        ...

    async def add(self, address: str, *, votes: bool) -> NodeId:
        """A new member, of which the id is returned; with `votes` it votes as soon as it has caught up."""
        ...

    async def promote(self, node: NodeId) -> None:
        """Have a learner vote."""
        ...

    async def remove(self, node: NodeId) -> None: ...

    async def hand_over(self, node: NodeId) -> None:
        """Have it lead the door's group in place of this node."""
        ...

    def free_log(self) -> bool:
        """Have snapshots taken, behind which the log is given back to the disk.  False if there is nothing to gain."""
        ...


@dataclass(frozen=True, slots=True)
class DoorConfig:
    """Where a door listens and what it tolerates.  Sizes in bytes, times in milliseconds."""

    host: str
    port: int
    admin: str = ""
    """host:port of the node's admin listener, for clients that ask."""
    max_frame_bytes: int = 1 << 20
    max_connections: int = 10_000
    max_requests_in_flight: int = 1_000
    """Unanswered requests of one connection before the door stops reading from it."""
    margin_ms: int = 800
    """A leader vouches for what depends on time only if it surely led so short a time ago; a new one grants it on top.

    Longer than heartbeats and round trips, or a leader could never vouch.
    """
    max_unread_bytes: int = 4 << 20
    """What may gather for one connection, once it does not read, before the door closes it.

    Beside what it asked for before that: a reply larger than this reaches a client that reads it.
    """
    quota_bytes: int = 2 << 30
    """While the store takes so much, the door refuses writes that would make it larger."""
    cluster_id: str = ""
    """The same on every node of the cluster, and of no other one."""
    cluster: Cluster | None = None
    """None only in tests of doors that do not ask for it."""
    credentials: Credentials | None = None
    """None: clients speak in the clear."""
    figures: NodeFigures | None = None
    audit: Audit | None = None
    """Changes of members and leaders are always in it; what else, it says."""
    turns: Turns | None = None
    """In which the connections of all the node's doors are served.  None: a door has its own."""


@dataclass(frozen=True, slots=True)
class Service:
    """A service as the node knows it."""

    name: str
    create_store: Callable[[], Any]
    """() -> an empty Store."""
    create_door: Callable[[Any, Group, DoorConfig], Door]
    """(the store, its group, config) -> a door that is not listening yet."""
