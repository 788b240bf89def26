"""Maps gRPC errors to the etcd client's exceptions, which tell whether the request may have been executed.

```text
EtcdClientError
  NotExecuted       the request was not executed and never will be
    Unavailable     no server was reachable, or the server had no leader or was overloaded
    EtcdClientClosed    the client is closed
    Rejected        the server rejected the request with a message that etcd does not define
  OutcomeUnknown    the request may have been executed, or may still be
```
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from quorate import errors
from quorate.net.grpc.status import Code, GrpcError, NotSentError
from quorate.net.wire.etcd.errors import EtcdError


class EtcdClientError(errors.QuorateError):
    """Base class of the etcd client's exceptions.

    Attributes:
        error: The etcd error that matches the server's status, or `None` if there is no match.
    """

    def __init__(self, message: str, error: EtcdError | None = None) -> None:
        super().__init__(message)
        self.error = error

    @property
    def is_transient(self) -> bool:
        """Whether a retry may succeed, because no member was reachable or the member was temporarily unavailable."""
        return self.error is None or self.error is EtcdError.TOO_MANY_REQUESTS or self.error.value[0] in _OUTAGE_CODES


class NotExecuted(EtcdClientError, errors.Refused):
    """The request was not executed and never will be."""


class Unavailable(NotExecuted, errors.Unavailable):
    """The request was not executed because of an outage. It can be retried."""


class EtcdClientClosed(NotExecuted, errors.ClientClosed):
    """The client was closed before the request was sent."""

    @property
    def is_transient(self) -> bool:
        return False


class Rejected(NotExecuted):
    """The server or a proxy rejected the request with a status code that a retry cannot change."""

    @property
    def is_transient(self) -> bool:
        return False


class OutcomeUnknown(EtcdClientError, errors.OutcomeUnknown):
    """The request may have been executed, or may still be executed later.

    If `error` is `RESPONSE_TOO_LARGE`, it was executed, but the response was too large to deliver.
    """


AMBIGUOUS_ERRORS: Final = frozenset(
    {
        EtcdError.RESPONSE_TOO_LARGE,  # the request was executed
        EtcdError.LEADER_CHANGED,
        EtcdError.STOPPED,  # etcd also reports this for requests that are in flight
        EtcdError.TIMEOUT,
        EtcdError.TIMEOUT_LEADER_FAILED,
        EtcdError.TIMEOUT_CONNECTION_LOST,
    }
)
"""Errors that a member can return after it has proposed the request. All other etcd errors are rejections."""
STORAGE_ERRORS: Final = frozenset({EtcdError.NO_SPACE, EtcdError.OUT_OF_DESCRIPTORS})
"""Errors of a member that cannot store more data, but still accepts deletions."""
_BY_STATUS: Final[Mapping[tuple[Code, str], EtcdError]] = MappingProxyType({error.value: error for error in EtcdError})
_OUTAGE_CODES: Final = frozenset({Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED})
_CLUSTER_ERRORS: Final = frozenset(
    {
        EtcdError.NO_LEADER,
        EtcdError.LEADER_CHANGED,
        EtcdError.TIMEOUT_LEADER_FAILED,
        EtcdError.TIMEOUT_CONNECTION_LOST,
        EtcdError.UNHEALTHY,
    }
)
"""Errors that a healthy member returns when another one fails."""
_PERMANENT_CODES: Final = frozenset(
    {Code.INVALID_ARGUMENT, Code.PERMISSION_DENIED, Code.UNAUTHENTICATED, Code.UNIMPLEMENTED}
)


def error_for(error: GrpcError, operation: str) -> EtcdClientError:
    """Convert a gRPC error to the client exception that says whether the request may have been executed."""
    etcd_error = _BY_STATUS.get((error.code, error.message))
    message = f"{operation}: {error.message}"
    if etcd_error is EtcdError.NO_SPACE:
        message += (
            "; the storage quota (limits.quota_bytes) or a disk is full, and `quorate doctor` shows which: drain "
            "queues, delete keys and compact the history (automatic by default), or raise the quota"
        )
    if etcd_error is None and error.code in _PERMANENT_CODES:
        return Rejected(message)
    if is_learner_rejection(error):
        return Unavailable(message)
    is_definite = isinstance(error, NotSentError) or (etcd_error is not None and etcd_error not in AMBIGUOUS_ERRORS)
    return not_executed_error(message, etcd_error) if is_definite else OutcomeUnknown(message, etcd_error)


def not_executed_error(message: str, error: EtcdError | None) -> NotExecuted:
    """Return the error for a request that was not executed: `Unavailable` if the cause is transient."""
    rejection = NotExecuted(message, error)
    return Unavailable(message, error) if rejection.is_transient else rejection


def is_outage(error: GrpcError) -> bool:
    """Return whether the request failed because of the member, the cluster or the network."""
    return error.code in _OUTAGE_CODES or is_learner_rejection(error)


def is_member_failure(error: GrpcError) -> bool:
    """Return whether the connection was lost, or the member itself reports that it cannot serve."""
    is_cluster_error = _BY_STATUS.get((error.code, error.message)) in _CLUSTER_ERRORS
    return error.code is Code.UNAVAILABLE and not is_cluster_error and not is_learner_rejection(error)


def is_learner_rejection(error: GrpcError) -> bool:
    """Return whether an etcd learner rejected the request without executing it. The code depends on etcd's version."""
    return error.message.lower() == "etcdserver: rpc not supported for learner"


def is_no_leader(error: GrpcError) -> bool:
    return (error.code, error.message) == EtcdError.NO_LEADER.value


def is_no_space(error: GrpcError) -> bool:
    return _BY_STATUS.get((error.code, error.message)) in STORAGE_ERRORS
