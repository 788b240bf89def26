"""The error with which a request to the Consul service fails."""

from __future__ import annotations

from typing import Final

NO_LEADER: Final = "No cluster leader"
NODE_STOPPING: Final = "the write was rejected: the node is stopping"
PERMISSION_DENIED: Final = "Permission denied"


class ConsulError(Exception):
    """Ends a request with an HTTP status and a plain text. Clients match some of these texts, so use Consul's."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.message = message


class ServerError(ConsulError):
    """The node could not serve a valid request. The status cannot say so: Consul also uses 500 for invalid input."""


class OutcomeUnknownError(ServerError):
    """A command may have been applied, or may still be."""

    def __init__(self, reason: str) -> None:
        super().__init__(500, f"{reason}; the write may still take effect")


class TooManyQueriesError(ConsulError):
    """The node has no room for another blocking query.

    The connection is closed, as at Consul's connection limit. Otherwise the clients that retry would fill the
    connections that are reserved for other requests.
    """

    def __init__(self, setting: str) -> None:
        super().__init__(429, f"too many blocking queries on this node ({setting})")
