"""Generates timestamped request ids for calls without an idempotency key, correcting for this node's clock error."""

from __future__ import annotations

import json
from typing import Final

from quorate.services.common.shard_map import ShardId
from quorate.services.objects.execution.result import RequestResult
from quorate.services.objects.routing.locator import ShardLocator
from quorate.services.objects.store.commands import timestamped_result_key
from quorate.services.sharded import RouterHost


class RequestIdGenerator:
    """Generates timestamped request ids for object calls without an idempotency key, correcting for clock error."""

    def __init__(self, host: RouterHost, locator: ShardLocator) -> None:
        self._host: Final = host
        self._locator: Final = locator
        self._process_tag = f"{host.random.randrange(0, 1 << 40):010x}"
        """A random string that distinguishes this process's ids from those that others generate in the same
        millisecond.
        """
        self._count = 0
        self._clock_offsets_ms: Final[dict[ShardId, int]] = {}
        """The estimated time of each shard minus this node's time. Each shard has the time of its own leaders."""
        self._last_offset_ms = 0
        """The latest estimate, which is used for the shards that have none."""

    def generate(self, shard: ShardId | None) -> tuple[str, bytes]:
        """Return a new request id and its result key. `shard` is None if the id itself will determine the shard."""
        self._count += 1
        if shard is None:
            timestamp_ms = self._host.wall_ms() + self._last_offset_ms
        else:
            timestamp_ms = self._host.wall_ms() + self._clock_offsets_ms.get(shard, self._last_offset_ms)
            local = self._locator.local.get(shard)
            if local is not None:
                timestamp_ms = local.store.valid_timestamp_ms(timestamp_ms)
        request_id = f"{timestamp_ms:013}-{self._process_tag}{self._count}"
        return request_id, timestamped_result_key(timestamp_ms, request_id)

    def correct_clock(self, shard: ShardId, result: RequestResult) -> bool:
        """If the shard's result is a "too_old" error, adopt the time that it reports and return True.

        A new id can then succeed.
        """
        if result.problem is None or result.problem.code != "too_old":
            return False
        self._last_offset_ms = json.loads(result.problem.details)["now_ms"] - self._host.wall_ms()
        self._clock_offsets_ms[shard] = self._last_offset_ms
        return True
