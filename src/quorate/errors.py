"""Quorate's public exceptions, which distinguish requests that had no effect from those with an unknown outcome.

`Refused` means that a failed request did not take effect, so a retry is safe. `OutcomeUnknown` means that it may have.

```text
QuorateError
  Refused               the request had no effect and can be retried
    Unavailable         no server was reachable, or the cluster has no leader (not a TimeoutError)
    NotAcquired         a wait for a lock, permit or leadership timed out (also a TimeoutError)
    QueueEmpty          a wait for a job timed out (also a TimeoutError and a queue.Empty)
    Conflict            a precondition failed: the key exists, is missing or has changed
    ClientClosed        the client is closed
  OutcomeUnknown        the request may have taken effect, or may still do so
    PartiallyEnqueued   `put_many` failed after it had added some of its jobs
  LockLost              a lock, permit or job is no longer held
    LeadershipLost      this client is no longer the elected leader
  Compacted             the requested revision is no longer available
```

Raised by replicated state machines (`quorate.AsyncReplicated`):

```text
  CommandError          a command failed deterministically, in the same way on every node
    InvalidState        a command left the state in violation of its declared types
  InvalidCommand        the call is not a valid command and was not submitted (also a ValueError)
  NodeStopped           the node is not running, so the command was not submitted
  StateMachineFailed    the state machine failed unexpectedly, which stopped the node
  CannotStart           the node's settings, data directory or addresses are invalid
```

Raised by replicated objects (`quorate.Object`):

```text
  ObjectError           a method or transaction rejected the call and changed nothing
    ObjectNotFound      the object does not exist
    ObjectExists        the object already exists
    PermanentError      an activity has failed, and must not be retried
  CallFailed            the code raised an unexpected exception or exceeded a resource limit
  VersionMismatch       a state or result does not match the declarations in this program
  SessionLost           no replica has the writes that this client's session has seen
```
"""

from __future__ import annotations


class QuorateError(Exception):
    """Base class of Quorate's public exceptions."""

    replayed: bool = False
    """Whether an earlier request with the same idempotency key recorded this error, so the code did not run again."""


class Refused(QuorateError):
    """The request had no effect and will not take effect later, so it is safe to retry."""


class Unavailable(Refused):
    """The cluster could not serve the request in time, because no server was reachable or there was no leader.

    The request had no effect and can be retried. This is deliberately not a `TimeoutError`, so that code which handles
    `NotAcquired` or `QueueEmpty` does not mistake an outage for a busy lock or an empty queue.
    """


class NotAcquired(Refused, TimeoutError):
    """A wait for a lock, permit, leadership, barrier or service instance timed out.

    The cluster was reachable and confirmed that the resource was still unavailable. An outage raises `Unavailable`
    instead. Like every `TimeoutError`, this is an `OSError`, so catch it before a handler for I/O errors.
    """


class Conflict(Refused):
    """A precondition of the write failed, so nothing was changed.

    For example, the key already exists, or it was modified after it was read. Read the current state before retrying.
    """


class ClientClosed(Refused):
    """The client was closed before it could complete the request."""


class OutcomeUnknown(QuorateError):
    """No response arrived, so the request may have taken effect or may still take effect later.

    The client never resends a request if executing it twice could do harm. Retry only if the operation is idempotent.
    """


class LockLost(QuorateError):
    """A lock, permit or job is no longer held by this client, and another client may hold it now.

    This happens when the client's session expires or when the key that represents the lock is deleted. After an
    expiry, the message says whether this process stalled or the cluster did not respond.
    """


class LeadershipLost(LockLost):
    """This client is no longer the leader of an election, and another client may be the leader now."""


class Compacted(QuorateError):
    """The requested revision is no longer available. Read the current state and continue from its revision.

    Attributes:
        revision: The oldest revision that is still available, or 0 if the server did not report it.
    """

    def __init__(self, message: str, revision: int = 0) -> None:
        super().__init__(message)
        self.revision: int = revision


class CommandError(QuorateError):
    """Base class of the errors that a state machine command raises deliberately.

    Subclass it for your application's errors. The command must raise the same error on every node. The caller receives
    the error with its arguments, and the command counts as applied.
    """


class InvalidState(CommandError):
    """A command was applied, but left a value in the state that violates the declared types.

    The message names the value. No data is lost: the node takes no snapshots and does not compact its log until another
    command repairs the state.
    """


class InvalidCommand(QuorateError, ValueError):
    """The call is not a valid command of the class, or its arguments are invalid. Nothing was submitted.

    It is also raised for an attempt to change the read-only copy of an object that a client has received.
    """


class NodeStopped(QuorateError):
    """The command was not submitted because the node has not started, has stopped or has failed.

    If the node failed, `__cause__` holds the reason.

    This is deliberately not a `Refused`. A stopped node fails every call at once, so a loop that retries after
    `Refused` would never end, and would hide the failure. Start the node again, or exit.
    """


class StateMachineFailed(QuorateError):
    """The state machine failed unexpectedly, which stops the node.

    Either it raised an exception other than `CommandError`, or its class is incompatible with the log or a snapshot.
    """


class CannotStart(QuorateError):
    """The node cannot start with the given settings, data directory or addresses. The message says what to fix."""


class ObjectError(QuorateError):
    """Base class of the errors that an object method or transaction raises to reject a call.

    Nothing is changed when it is raised. Subclass it for your application's errors. The caller receives the error with
    its arguments and attributes, which must be JSON-serializable. Decimals, times, UUIDs and enums keep their types. A
    record, a set or a tuple does so if the class body, or the `__init__` parameter of the same name, declares its type.

    Example:
        ```python
        class OutOfStock(quorate.ObjectError):
            pass
        ```
    """

    def __str__(self) -> str:
        # The client cannot put this notice in `args`, which belong to the application.
        return f"{super().__str__()}{vars(self).get('__replay_notice__', '')}"


class PermanentError(ObjectError):
    """Raised by an activity to fail without a retry. Its job becomes a dead letter at once."""


class ObjectNotFound(ObjectError):
    """The object does not exist, and it cannot be created implicitly because some field has no default."""


class ObjectExists(ObjectError):
    """The object cannot be created because it already exists."""


class VersionMismatch(QuorateError):
    """A state or result does not match this program's declarations, because the cluster runs other code.

    The class has another `version`, or a result lacks a declared field. If `call` or `run` raises this error, the
    request was executed and only its result is unreadable, unless the error is a `VersionRefused`. Deploy the cluster's
    code to this program.
    """


class VersionRefused(VersionMismatch, Refused):
    """The call or transaction was not executed, because this program and the cluster declare a class differently.

    Either the call would lose the value of a field that only one side has, or its result would contain a class of
    another `version`.

    A retry, also with the same idempotency key, can succeed once this program and the cluster have the same version.
    """


class SessionLost(QuorateError):
    """Writes that this client has made or seen may no longer exist on any replica.

    The only replica of an eventually consistent write was wiped, the cluster was restored from a backup, or a shard was
    recovered. The request was not executed. The client has started a new session, so later requests succeed without
    those writes.

    This is deliberately not a `Refused`. A retry would succeed, so a handler that retries after `Refused` would discard
    the only report of the loss. Check or repeat the earlier writes first.
    """


class CallFailed(QuorateError):
    """A method or transaction raised an unexpected exception, or exceeded its time or memory limit.

    Nothing was changed. Any exception that is not an `ObjectError` is unexpected, and usually indicates a bug in the
    object's code.
    """
