"""Runs the bank workload in threads that each have their own blocking client: `quorate.Objects` or psycopg."""

from __future__ import annotations

import importlib.util
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from typing import Any

import quorate
from bank.cases import ADD_SQL, READ_SQL, LatencyStats, pick_accounts
from bank.library_clients import request_quorate
from harness.cluster import MissingSoftwareError


def run_threads(requests: Sequence[Callable[[], object]], seconds: float) -> LatencyStats:
    stats = LatencyStats(seconds)

    def repeat(request: Callable[[], object]) -> None:
        while (sent_s := time.perf_counter()) < stats.deadline_s:
            request()
            stats.record(sent_s)

    for request in requests:
        request()
    with ThreadPoolExecutor(len(requests)) as threads:
        stats.start()
        list(threads.map(repeat, requests))
    return stats


def load_quorate(case: str, ports: Sequence[int], connections: int, seconds: float) -> LatencyStats:
    with ExitStack() as stack:
        banks = [stack.enter_context(quorate.Objects(f"127.0.0.1:{ports[n % len(ports)]}")) for n in range(connections)]
        return run_threads([partial(request_quorate, case, bank) for bank in banks], seconds)


def load_postgres(case: str, ports: Sequence[int], connections: int, seconds: float) -> LatencyStats:
    if importlib.util.find_spec("psycopg") is None:
        raise MissingSoftwareError("psycopg is not installed: pip install -e '.[bench]'")
    import psycopg

    def request(connection: Any) -> None:
        source, target = pick_accounts(case)
        if case.startswith("transfer"):
            with connection.transaction():
                for parameters in sorted([(source, -1), (target, 1)]):
                    connection.execute(ADD_SQL, parameters).fetchone()
        elif case in ("one", "all"):
            connection.execute(ADD_SQL, (source, 1)).fetchone()
        else:
            connection.execute(READ_SQL, (source,)).fetchone()

    connect = partial(psycopg.connect, autocommit=True, prepare_threshold=0, cursor_factory=psycopg.RawCursor)
    with ExitStack() as stack:
        urls = [f"postgresql://bench@127.0.0.1:{ports[n % len(ports)]}/postgres" for n in range(connections)]
        return run_threads([partial(request, stack.enter_context(connect(url))) for url in urls], seconds)
