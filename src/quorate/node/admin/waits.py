"""The timeouts and the wait for a read index that the admin operations share."""

from __future__ import annotations

import asyncio
from typing import Final

from quorate.node.replication.group import ReplicatedGroup

CHANGE_WAIT_TIMEOUT_S: Final = 10.0
READ_INDEX_TIMEOUT_S: Final = 10.0


async def wait_until_caught_up(group: ReplicatedGroup) -> bool:
    """Wait until this node has applied every write acknowledged before this call.

    Return False if that cannot be confirmed.
    """
    confirmed: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
    group.read_index(lambda is_confirmed: None if confirmed.done() else confirmed.set_result(is_confirmed))
    try:
        async with asyncio.timeout(READ_INDEX_TIMEOUT_S):
            return await confirmed
    except TimeoutError:
        return False
