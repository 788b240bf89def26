"""What a call of etcd's API can come to, other than its answer.

EtcdClientError
  NotDone           the request certainly was not done, and will not be
    Unavailable     because no server was reachable, or the server had no leader or was overloaded
    ClientClosed
    Rejected        the server refused it with an error text that etcd does not define
  OutcomeUnknown    it may have been done, or may yet be: only the caller can know whether to ask again.  With `error`
                    ANSWER_TOO_LARGE it was done.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from quorate import errors
from quorate.net.grpc.client.channel import NotSentError
from quorate.net.grpc.status import Code, GrpcError
from quorate.wire.etcd.errors import EtcdError


class EtcdClientError(errors.QuorateError):
    """`error` is etcd's own, where the words are one of those."""

    def __init__(self, message: str, error: EtcdError | None = None) -> None:
        super().__init__(message)
        self.error = error

    @property
    def is_transient(self) -> bool:
        """It may pass by itself: no member could be reached, or the one that was asked could not do it now."""
        return self.error is None or self.error is EtcdError.TOO_MANY_REQUESTS or self.error.value[0] in _TROUBLED


class NotDone(EtcdClientError, errors.Refused):
    """Certainly not done."""


class Unavailable(NotDone, errors.Unavailable):
    """The request was not executed because of an outage.  It can be retried."""


class ClientClosed(NotDone, errors.ClientClosed):
    """The client was closed before it asked."""

    @property
    def is_transient(self) -> bool:
        return False


class Rejected(NotDone):
    """The server or a proxy refused the request with a status code that a retry cannot change."""

    @property
    def is_transient(self) -> bool:
        return False


class OutcomeUnknown(EtcdClientError, errors.OutcomeUnknown):
    """Perhaps done."""


DOUBTFUL: Final = frozenset(
    {
        EtcdError.ANSWER_TOO_LARGE,  # it was done
        EtcdError.LEADER_CHANGED,
        EtcdError.STOPPED,  # etcd says so of what is under way, too
        EtcdError.TIMEOUT,
        EtcdError.TIMEOUT_LEADER_FAILED,
        EtcdError.TIMEOUT_CONNECTION_LOST,
    }
)
"""Words of a member that gives up waiting for what may have been proposed, or its answer.  All others refuse."""
_BY_STATUS: Final[Mapping[tuple[Code, str], EtcdError]] = MappingProxyType({error.value: error for error in EtcdError})
_TROUBLED: Final = frozenset({Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED})
_REJECTING: Final = frozenset({Code.INVALID_ARGUMENT, Code.PERMISSION_DENIED, Code.UNAUTHENTICATED, Code.UNIMPLEMENTED})


def error_for(error: GrpcError, what: str) -> EtcdClientError:
    """The client's error for how a call has ended."""
    known = _BY_STATUS.get((error.code, error.message))
    text = f"{what}: {error.message}"
    if known is None and error.code in _REJECTING:
        return Rejected(text)
    certain = isinstance(error, NotSentError) or (known is not None and known not in DOUBTFUL)
    return not_done(text, known) if certain else OutcomeUnknown(text, known)


def not_done(message: str, error: EtcdError | None) -> NotDone:
    """Return the error for a request that was not executed: `Unavailable` if the cause is transient."""
    refusal = NotDone(message, error)
    return Unavailable(message, error) if refusal.is_transient else refusal


def is_in_trouble(error: GrpcError) -> bool:
    """Another member may know better."""
    return error.code in _TROUBLED
