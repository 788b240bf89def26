"""The ZooKeeper client's exceptions for protocol error codes, and their translation to those of `quorate.errors`.

All of them derive from `ZooKeeperError`, and most correspond to one ZooKeeper error code.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from types import MappingProxyType
from typing import ClassVar, Final

from quorate import errors
from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.protocol import MultiResult

_ADVICE: Final[Mapping[int, str]] = MappingProxyType(
    {
        ErrorCode.SYSTEM_ERROR: (
            "; on a Quorate server, a node may lack disk space or file descriptors, and `quorate doctor` shows which"
        ),
        ErrorCode.QUOTA_EXCEEDED: (
            "; the storage quota or a subtree's quota is reached: delete some znodes, or raise limits.quota_bytes or "
            "the subtree's quota"
        ),
    }
)


class ZooKeeperError(Exception):
    """Base class of the ZooKeeper client's exceptions.

    Attributes:
        code: ZooKeeper's error code, or 0 if none applies.
    """

    code: int = 0


class ZooKeeperClientClosed(ZooKeeperError):
    """The client was closed."""


class ServerError(ZooKeeperError):
    """The server returned an error code that has no exception class of its own."""

    def __init__(self, code: int, operation: str) -> None:
        super().__init__(f"{operation}: error {code}{_ADVICE.get(code, '')}")
        self.code = code


class _FixedCodeError(ZooKeeperError):
    """Base class of the exceptions that correspond to exactly one ZooKeeper error code."""

    _error_code: ClassVar[ErrorCode]

    def __init__(self, operation: str) -> None:
        super().__init__(operation)
        self.code = self._error_code


class ConnectionLoss(_FixedCodeError):
    """The connection was lost before the reply arrived, so a write may or may not have been applied."""

    _error_code = ErrorCode.CONNECTION_LOSS


class SessionExpired(_FixedCodeError):
    """The session has expired, and its ephemeral znodes have been deleted."""

    _error_code = ErrorCode.SESSION_EXPIRED


class SessionMoved(_FixedCodeError):
    """The session has moved to another connection."""

    _error_code = ErrorCode.SESSION_MOVED


class NoNode(_FixedCodeError):
    """The znode does not exist, or the parent of a new znode does not exist."""

    _error_code = ErrorCode.NO_NODE


class NodeExists(_FixedCodeError):
    """The znode already exists."""

    _error_code = ErrorCode.NODE_EXISTS


class BadVersion(_FixedCodeError):
    """The znode's version does not match the expected version."""

    _error_code = ErrorCode.BAD_VERSION


class NotEmpty(_FixedCodeError):
    """The znode cannot be deleted because it has children."""

    _error_code = ErrorCode.NOT_EMPTY


class NoChildrenForEphemerals(_FixedCodeError):
    """A child cannot be created under an ephemeral znode."""

    _error_code = ErrorCode.NO_CHILDREN_FOR_EPHEMERALS


class InvalidACL(_FixedCodeError):
    """The request contains an invalid access control list."""

    _error_code = ErrorCode.INVALID_ACL


class NoAuth(_FixedCodeError):
    """The znode's ACL does not permit the operation."""

    _error_code = ErrorCode.NO_AUTH


class AuthRequired(_FixedCodeError):
    """The server serves only authenticated clients, and has closed the session."""

    _error_code = ErrorCode.SESSION_CLOSED_REQUIRE_SASL_AUTH


class Unimplemented(_FixedCodeError):
    """The server does not support the operation."""

    _error_code = ErrorCode.UNIMPLEMENTED


class MultiFailed(ZooKeeperError):
    """An operation of a `multi` request failed, so none of its operations was applied.

    Attributes:
        failed_index: The index of the operation that failed.
        results: The result of each operation.
    """

    def __init__(self, results: Sequence[MultiResult]) -> None:
        errors = [result.error for result in results]
        # Operations before the failed one report 0, and those after it report RUNTIME_INCONSISTENCY.
        self.failed_index = next(index for index, error in enumerate(errors) if error)
        super().__init__(f"operation {self.failed_index} of the multi failed with error {errors[self.failed_index]}")
        self.code = errors[self.failed_index]
        self.results = tuple(results)


_BY_CODE: Final = MappingProxyType({int(error._error_code): error for error in _FixedCodeError.__subclasses__()})


def error_for(code: int, operation: str) -> ZooKeeperError:
    """Return the exception for a reply's error code. `operation` describes the request in the message."""
    error_type = _BY_CODE.get(code)
    return ServerError(code, operation) if error_type is None else error_type(operation)


@contextmanager
def translate_errors(path: str) -> Iterator[None]:
    """Translate ZooKeeper errors that are raised in the block to the exceptions of `quorate.errors`."""
    try:
        yield
    except NodeExists as error:
        raise errors.Conflict(f"{path} already exists") from error
    except BadVersion as error:
        raise errors.Conflict(f"{path} has changed since it was read") from error
    except NotEmpty as error:
        raise errors.Conflict(f"{path} has children") from error
    except NoAuth as error:
        raise errors.Refused(
            f"permission denied: the ACL does not allow `{error}` without the right user and password"
        ) from error
    except AuthRequired as error:
        raise errors.Refused("permission denied: the server requires authentication") from error
    except (ConnectionLoss, SessionExpired) as error:
        raise errors.OutcomeUnknown(f"{path}: the connection was lost before the response arrived") from error
    except ZooKeeperError as error:
        raise errors.Refused(str(error)) from error
