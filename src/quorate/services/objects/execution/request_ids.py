"""Generates timestamped request ids for calls without an idempotency key, correcting for this node's clock error."""

from __future__ import annotations

import json
from typing import Final

from quorate.services.api import Group
from quorate.services.objects.execution.result import RequestResult
from quorate.services.objects.store.commands import timestamped_result_key
from quorate.services.objects.store.store import Store


class RequestIdGenerator:
    """Generates timestamped request ids for object calls without an idempotency key, correcting for clock error."""

    def __init__(self, store: Store, group: Group) -> None:
        self._store: Final = store
        self._group: Final = group
        self._process_tag = f"{group.random.randrange(0, 1 << 40):010x}"
        """A random string that distinguishes this process's ids from those that others generate in the same
        millisecond.
        """
        self._count = 0
        self._clock_offset_ms = 0
        """The estimated cluster time minus this node's time."""

    def generate(self) -> tuple[str, bytes]:
        """Return a new request id and its result key."""
        self._count += 1
        timestamp_ms = self._store.valid_timestamp_ms(self._group.wall_ms() + self._clock_offset_ms)
        request_id = f"{timestamp_ms:013}-{self._process_tag}{self._count}"
        return request_id, timestamped_result_key(timestamp_ms, request_id)

    def correct_clock(self, result: RequestResult) -> bool:
        """If the result is a "too_old" error, adopt the time that it reports and return True.

        A new id can then succeed.
        """
        if result.problem is None or result.problem.code != "too_old":
            return False
        self._clock_offset_ms = json.loads(result.problem.details)["now_ms"] - self._group.wall_ms()
        return True
