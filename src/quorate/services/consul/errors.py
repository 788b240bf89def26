"""The error with which a request to the Consul service fails."""

from __future__ import annotations

import json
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


class PermissionDeniedError(ConsulError):
    """The caller's token lacks a permission. `Request.describe_error` adds which token that is."""

    def __init__(self, resource: str, name: str, access: str) -> None:
        self.reason = f"lacks permission '{resource}:{access}'"
        if name:
            self.reason += f" on {json.dumps(name, ensure_ascii=False)}"
        super().__init__(403, f"{PERMISSION_DENIED}: token {self.reason}")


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
