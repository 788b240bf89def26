"""Provides the worker's production environment: the system clock, secure randomness and outbound HTTP."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable

from quorate.objects.worker.executor import WorkerEnvironment
from quorate.objects.worker.outbound import OutboundSender


def real_environment(on_progress: Callable[[int, int], None] = lambda work_id, call_index: None) -> WorkerEnvironment:
    """Return the production `WorkerEnvironment`, which reports the running work item to `on_progress`."""
    return WorkerEnvironment(lambda: time.time_ns() // 1_000_000, secrets.randbits, OutboundSender().post, on_progress)
