"""What a node and its worker say to one another: msgpack frames over a pipe.

    node                                    worker
                                      <-    Catalogue                      once, when the code is loaded
    Calls(work=1, object, state)      ->                                   calls of one object, in order
                                      <-    CallsDone(work=1, state)
    Run(work=2, transaction)          ->                                   a function over several objects
                                      <-    Read(work=2, object)
    State(work=2, revision, state)    ->
                                      <-    RunDone(work=2, writes)
    Stop(work=2)                      ->                                   nobody waits any more
    Send(work=3, url, body)           ->                                   an HTTP request to the world outside
                                      <-    Sent(work=3, status)

Arguments and answers are JSON, as clients send and get them: only the worker knows the types.  States are opaque to the
node.  An exception that a method raises discards what the method did.
"""

from __future__ import annotations

from typing import Final, TypeAlias
from urllib.parse import unquote

import msgspec


class ObjectName(msgspec.Struct, frozen=True, array_like=True, gc=False, order=True):
    """Class and key of an object.  The class as in URLs: `stock`, `gift_card`."""

    kind: str
    key: str


UNKNOWN: Final = "Unknown"
"""Name of the problem where there is no such class, method or transaction."""


class Problem(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Why a call has no answer."""

    code: str
    """For programs: "object_error" (the class raised an ObjectError), "not_found", "invalid", "failed", "too_long"."""
    name: str
    """Of the exception's class."""
    message: str
    details: bytes = b"{}"
    """JSON: what else is to be told."""


def without_shared_positions(state: bytes) -> bytes:
    """Return an object's state as format 3 stores it: the class version and the fields, without a third item."""
    if not state.startswith(b"\x93"):  # a MessagePack array of three items
        return state
    return msgspec.msgpack.encode(msgspec.msgpack.decode(state, type=list[msgspec.Raw])[:2])


class Later(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a method asked for at a time to come: a call, or an HTTP request to the world outside."""

    at_ms: int
    """Unix time."""
    url: str
    """`/stock/apples/add` for a call, `https://...` for a request."""
    body: bytes
    """JSON."""
    headers: tuple[tuple[str, str], ...] = ()
    name: str = ""
    """Takes the place of what the same object asked for under this name and is still to come.  Without a `url`, nothing
    does: that is taken back."""
    origin: ObjectName | None = None
    """The object that asked, in a transaction; None: the transaction itself did."""
    is_timer: bool = False
    """Whether the task was scheduled with a delay."""

    def owner(self, origin: ObjectName | None) -> ObjectName | None:
        """Return the object whose deletion cancels this task, given the object that scheduled it.

        An object owns its timers and its calls to itself. A call that a transaction scheduled belongs to its target.
        Other tasks are immediate effects of a committed call, such as a refund, and must outlive the object.
        """
        if origin is not None and self.is_timer:
            return origin
        parts = self.url.split("/")
        if len(parts) != 4 or parts[0]:
            return None
        target = ObjectName(unquote(parts[1]), unquote(parts[2]))
        return target if origin is None or origin == target else None


class Call(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One method."""

    method: str
    arguments: bytes
    """A JSON object."""
    request: str = ""
    """The request's id."""
    task_name: str = ""
    """Set if this call is a task that the target object scheduled under a name, which lets the object cancel it."""


class Calls(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="calls"):
    """To be carried out in order, each on what the one before it left."""

    work: int
    target: ObjectName
    revision: int
    """Of the state; 0 where the object was never written."""
    state: bytes | None
    """None if the worker should use its cached state (`cache_tag`), or if the object does not exist (`revision` 0)."""
    calls: tuple[Call, ...]
    cache_tag: int = 0
    """The `CallsDone.cache_tag` of the execution that produced the state to use."""


class Called(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What came of one call."""

    answer: bytes = b""
    """JSON."""
    problem: Problem | None = None
    has_changed: bool = False
    """The state is another one than before this call."""
    later: tuple[Later, ...] = ()


class CallsDone(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="calls_done"):
    """The results of a batch of calls."""

    work: int
    results: tuple[Called, ...]
    """In the order of the calls.  The worker stops before a call that needs the earlier ones to be committed first, so
    there may be fewer results than calls.  The node sends the remaining calls again after the commit."""
    state: bytes | None = None
    """After the last of them; None where nothing has changed."""
    needs_state: bool = False
    """Nothing was done: the worker does not have the state any more."""
    problem: Problem | None = None
    """Nothing was done: one of the calls took too long, or too much memory, and the process was ended.  The node has
    each of them run alone then, so that only the culprit's caller is told."""
    took_s: float = 0.0
    cache_tag: int = 0
    """Identifies the state that this execution left in the worker's cache; 0 if it left none.  One work item can be
    executed more than once, with different results, so the work number cannot identify that state."""


class Read(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="read"):
    """The transaction wants an object."""

    work: int
    target: ObjectName


class State(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="state"):
    """Here it is.  `revision` 0 and None: it was never written, or deleted."""

    work: int
    target: ObjectName
    revision: int | None
    """None if the commit that wrote this state is still in flight, so that its revision is not assigned yet."""
    state: bytes | None


class Run(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="run"):
    """A transaction."""

    work: int
    transaction: str
    arguments: bytes
    request: str = ""
    states: tuple[State, ...] = ()
    """What it will probably read: it need not ask for these."""


class Write(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An object's new state; None deletes it."""

    target: ObjectName
    state: bytes | None
    was_deleted: bool = False
    """Whether the transaction deleted the object, even if it created it again afterwards."""


class RunDone(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="run_done"):
    """All that is to be committed together, if every object that was read still has its revision."""

    work: int
    answer: bytes = b""
    problem: Problem | None = None
    writes: tuple[Write, ...] = ()
    later: tuple[Later, ...] = ()
    unread: tuple[ObjectName, ...] = ()
    """It was given these states, and had no use for them."""
    needs_revision: bool = False
    """The transaction was abandoned because it read a revision that is not assigned yet (`State.revision`)."""


class Stop(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="stop"):
    """Nobody waits for this work any more."""

    work: int


class Send(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="send"):
    """A request that a method asked for (`Later`), to be made now.  The worker makes it, not the node."""

    work: int
    url: str
    body: bytes
    headers: tuple[tuple[str, str], ...] = ()


class Sent(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="sent"):
    """What came of it."""

    work: int
    status: int = 0
    """The answer's; 0 where none came."""


class Catalogue(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="catalogue"):
    """What the code offers."""

    digest: str
    """Of classes, versions and declared types: nodes of one cluster should have the same."""
    kinds: tuple[str, ...]
    transactions: tuple[str, ...]
    schema: bytes
    """OpenAPI 3.1, as JSON."""
    disabled: tuple[tuple[str, str], ...] = ()
    """The (class, operation) pairs that callers may not use. The operations are "read", "list" and "delete"."""


ToWorker: TypeAlias = Calls | Run | State | Stop | Send
FromWorker: TypeAlias = Catalogue | CallsDone | Read | RunDone | Sent
