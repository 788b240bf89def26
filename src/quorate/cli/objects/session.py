"""Sends a command's requests to the admin API's `/objects` routes, and converts failures to exit codes."""

from __future__ import annotations

import msgspec

from quorate.cli.common.admin_client import (
    AccessDeniedError,
    AdminRequestError,
    Endpoints,
    InvalidRequestError,
    post_json,
)
from quorate.cli.common.endpoints import find_node
from quorate.cli.common.errors import CliError, OutcomeUnknownError, UnavailableError
from quorate.common.text import escape_controls
from quorate.node.config.address import Address
from quorate.objects.protocol.repair_messages import MAX_WRITE_BYTES, ObjectRecord, WriteResponse
from quorate.values.json_members import reject_repeated_members

TIMEOUT_S = 40.0
MAX_RECORD_BYTES = MAX_WRITE_BYTES - (1 << 20)


class RepairSession:
    """Finds a node once, and sends all requests to it."""

    def __init__(self, endpoints: Endpoints) -> None:
        self._endpoints = endpoints
        self._address: Address | None = None

    async def request[T](self, route: str, body: msgspec.Struct, response_type: type[T]) -> T:
        """Return the response, or raise `CliError`."""
        if self._address is None:
            try:
                self._address, _ = await find_node(self._endpoints)
            except CliError as error:
                raise UnavailableError(error.message) from error
        credentials, data = self._endpoints.credentials, msgspec.json.encode(body)
        try:
            return await post_json(self._address, credentials, f"/objects/{route}", data, response_type, TIMEOUT_S)
        except (AccessDeniedError, InvalidRequestError) as error:
            raise CliError(escape_controls(str(error))) from error
        except AdminRequestError as error:
            if response_type is WriteResponse:
                raise unknown_outcome(f"{self._address}: {error}") from error
            raise UnavailableError(f"{self._address}: {error}") from error


def unknown_outcome(reason: str) -> OutcomeUnknownError:
    return OutcomeUnknownError(f"{reason}. The change may have been made. It is safe to repeat the command.")


def parse_record(data: bytes) -> ObjectRecord:
    """Parse an edited document or a line of an export. Raises `ValueError`."""
    if len(data) > MAX_RECORD_BYTES:
        raise ValueError(f"it has {len(data):,} bytes, and the limit is {MAX_RECORD_BYTES:,}")
    try:
        record = ObjectRecord.from_line(data)
        reject_repeated_members(data)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(str(error)) from error
    return record
