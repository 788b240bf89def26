"""gRPC status codes and the exception that carries one.

See "Status codes and their use in gRPC" in the grpc/grpc repository.
"""

from __future__ import annotations

import enum


class Code(enum.IntEnum):
    """The status code with which a gRPC call ends."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


class GrpcError(Exception):
    """A gRPC call ended with a status other than OK."""

    def __init__(self, code: Code, message: str) -> None:
        super().__init__(f"{code.name}: {message}")
        self.code = code
        self.message = message


class NotSentError(GrpcError):
    """A gRPC call failed without taking effect, because it was never sent or the server reported it unprocessed."""
