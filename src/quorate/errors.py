"""What Quorate's Python interfaces raise: one tree for clients, recipes and replicated classes.

QuorateError
  Refused               certainly not done, and never will be: it may be tried again
    Unavailable         no server could be reached, or the cluster has no leader (not a TimeoutError)
    NotAcquired         a lock, a permit or a leadership was not to be had within the time limit (also a TimeoutError)
    QueueEmpty          no job came within the time limit (also a queue.Empty)
    Conflict            a condition did not hold: the key is there, is missing, or has changed
    ClientClosed        the client was closed before it asked
  OutcomeUnknown        it may have been done, or may yet be: only the caller can know whether to ask again
  LockLost              what a `with` block relied on is no longer held
    LeadershipLost      the same, of an election
  Compacted             the history that was asked for is no longer kept

Of replicated classes (`quorate.AsyncReplicated`):

  CommandError          the command was carried out, and this is what it came to: the same on every node
    InvalidState        the state now holds what its declaration does not allow, so no snapshot can be taken
  InvalidCommand        never submitted: it is no command of the class, or too large (also a ValueError)
  NodeStopped           never submitted: this node does not run
  StateMachineFailed    why a node stopped: the class broke its word
  CannotStart           the node's settings, folder or addresses are wrong

Of objects (`quorate.Object`):

  ObjectError           a method's or transaction's answer: it cannot do what it was asked for, and nothing was changed
    ObjectNotFound      the object was never created, or is deleted, and its class has no default for each field
    ObjectExists        it is there already
  CallFailed            the code raised something else, or took too long: nothing was changed, and its author must look
"""

from __future__ import annotations


class QuorateError(Exception):
    """Base of all."""


class Refused(QuorateError):
    """Certainly not done, and never will be.  It may be tried again."""


class Unavailable(Refused):
    """The cluster could not serve the request in time: no server was reachable, or there was no leader.

    The request had no effect and can be retried.  This is deliberately not a `TimeoutError`, so that code which handles
    `NotAcquired` or `QueueEmpty` does not mistake an outage for a busy lock or an empty queue.
    """


class NotAcquired(Refused, TimeoutError):
    """Others held it until the time limit had passed."""


class Conflict(Refused):
    """A condition of the change did not hold.  Nothing was changed."""


class ClientClosed(Refused):
    """The client was closed before it asked."""


class OutcomeUnknown(QuorateError):
    """It may have been done, or may yet be, at any later time.  It is never sent twice where that could do harm."""


class LockLost(QuorateError):
    """What the block relied on is no longer held: another client may have it now."""


class LeadershipLost(LockLost):
    """This client no longer leads: another one may."""


class Compacted(QuorateError):
    """The history that was asked for is no longer kept: read the present state, and go on from there.

    `revision` is the oldest that is kept, 0 where the server did not say.
    """

    def __init__(self, message: str, revision: int = 0) -> None:
        super().__init__(message)
        self.revision = revision


class CommandError(QuorateError):
    """An answer of a command that cannot be done: raised by it, and the same on every node.

    Derive your own from it.  It goes to the caller with its arguments; the command counts as carried out.
    """


class InvalidState(CommandError):
    """The command was carried out, and left in the state what its declaration does not allow.  Names it.

    Nothing is lost: no snapshot is taken, and no log is cut, until a command has mended the state.
    """


class InvalidCommand(QuorateError, ValueError):
    """What was called is no command of the class, or does not fit it.  Nothing was submitted."""


class NodeStopped(QuorateError):
    """This node does not run: not yet, not any more, or it failed, with why as `__cause__`.  Nothing was submitted."""


class StateMachineFailed(QuorateError):
    """The class raised what is no CommandError, or does not fit the log or a snapshot.  It stops the node."""


class CannotStart(QuorateError):
    """The node cannot start with these settings, this folder or these addresses; the message says what to mend."""


class ObjectError(QuorateError):
    """A method's or a transaction's answer where it cannot do what it was asked for.  Nothing was changed.

    Derive your own from it.  It reaches the caller with its arguments and attributes, which must have a JSON form.
    An attribute is converted back to its type if the class body or the `__init__` parameter of that name declares it.
    """


class ObjectNotFound(ObjectError):
    """It was never created, or was deleted, and its class has no default for each field."""


class ObjectExists(ObjectError):
    """It is there already."""


class CallFailed(QuorateError):
    """The code raised what is no ObjectError, or it took too long, or too much memory.  Nothing was changed."""
