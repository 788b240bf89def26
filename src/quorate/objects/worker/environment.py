"""Provides the worker's production environment: the system clock, secure randomness, threads and outbound HTTP."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable
from functools import partial

from quorate.objects.worker.executor import WorkerEnvironment
from quorate.objects.worker.outbound import THREAD_STACK_BYTES, send_request
from quorate.objects.worker.threads import ActivityThreads
from quorate.objects.worker.unawaited import await_completely


def real_environment(on_progress: Callable[[int, int], None] = lambda work_id, call_index: None) -> WorkerEnvironment:
    """Return the production `WorkerEnvironment`, which reports the running work item to `on_progress`."""
    post_threads = ActivityThreads(THREAD_STACK_BYTES, max_idle=0)
    return WorkerEnvironment(
        lambda: time.time_ns() // 1_000_000,
        secrets.randbits,
        lambda request: post_threads.call(partial(send_request, request)),
        on_progress,
        threads=ActivityThreads(),
        await_transaction=await_completely,
    )
