"""Provides the worker's production environment: the system clock, secure randomness and outbound HTTP."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from quorate.objects.protocol.messages import OutboundRequest
from quorate.objects.worker.executor import WorkerEnvironment
from quorate.objects.worker.outbound import send_request

MAX_CONCURRENT_POSTS: Final = 32
"""An unresponsive server occupies only a few of these threads, because `TaskScheduler` limits the requests per
server.
"""


def real_environment(on_progress: Callable[[int, int], None] = lambda work_id, call_index: None) -> WorkerEnvironment:
    """Return the production `WorkerEnvironment`, which reports the running work item to `on_progress`."""
    thread_pool = ThreadPoolExecutor(MAX_CONCURRENT_POSTS)

    async def post(outbound: OutboundRequest) -> int:
        return await asyncio.get_running_loop().run_in_executor(thread_pool, send_request, outbound)

    return WorkerEnvironment(lambda: time.time_ns() // 1_000_000, secrets.randbits, post, on_progress)
