"""The probe of a Consul server, which the Consul client and the client agent share."""

from __future__ import annotations

from http import HTTPStatus
from typing import Final

from quorate.net.http1.client import ClientResponse

LEADER_PATH: Final = "/v1/status/leader"
"""Returns the leader's address or an empty string. It needs no token, and a server responds from its own memory."""


def reports_no_leader(response: ClientResponse) -> bool:
    """Interpret a response from `LEADER_PATH`. An agent that reaches no server responds with an error."""
    return response.body.strip() == b'""' or response.status == HTTPStatus.INTERNAL_SERVER_ERROR
