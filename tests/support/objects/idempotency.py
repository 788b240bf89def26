"""Helpers for the tests of idempotency keys and their expiry."""

from __future__ import annotations

import asyncio

from quorate.services.objects.execution.result import RequestResult
from tests.support.objects_cluster import Cluster

UUID = "8e03978e-40d5-43e8-bc93-6894a57f9324"


def sleep(cluster: Cluster, seconds: float) -> None:
    cluster.run(0, asyncio.sleep(seconds))


def error_of(result: RequestResult) -> str | None:
    return None if result.problem is None else result.problem.name
