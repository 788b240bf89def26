"""The responses of a Consul server by which a client decides to use another one."""

from __future__ import annotations

from http import HTTPStatus
from typing import Final

from quorate.net.http1.client import ClientResponse

LEADER_PATH: Final = "/v1/status/leader"
"""Returns the leader's address or an empty string. It needs no token, and a server responds from its own memory."""
DISK_FULL_PREFIX: Final = "the write was rejected: the disk is full"
NO_STORAGE_PREFIXES: Final = (DISK_FULL_PREFIX, "the write was rejected: too many open files")
"""These begin the body of a Quorate server's response with the status 500 to a write that it has not executed."""


def reports_no_leader(response: ClientResponse) -> bool:
    """Interpret a response from `LEADER_PATH`. An agent that reaches no server responds with an error."""
    return response.body.strip() == b'""' or response.status == HTTPStatus.INTERNAL_SERVER_ERROR
