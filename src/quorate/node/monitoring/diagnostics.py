"""Measures what `quorate doctor` cannot read from a node's status, and serves it as `GET /diagnostics`.

An idle node writes nothing, so the WAL's fsync statistics can be arbitrarily old. The node therefore probes its disk on
request, by overwriting and syncing a small file in the data directory. The probe runs in a thread, so that a hung disk
does not block the event loop, and a busy event loop does not count as disk latency. Requests share a running or recent
probe, which limits the load that an observer can cause.

The response has the node's time at the start and at the end of the request. As in NTP, the caller can then bound the
offset of the node's clock, however long the probe took.
"""

from __future__ import annotations

import asyncio
import contextlib
import statistics
from collections.abc import Callable
from typing import Final, NamedTuple

from quorate.net.http1.messages import Response, json_response
from quorate.net.wire.admin import Diagnostics
from quorate.node.host.environment import NodeEnvironment

PROBE_FILE: Final = "disk-probe"
PROBE_BYTES: Final = 4096
PROBE_SYNCS: Final = 5
PROBE_BUDGET_S: Final = 0.5
"""The probe starts no further sync after this time."""
PROBE_TIMEOUT_S: Final = 3.0
PROBE_INTERVAL_S: Final = 0.5
"""The minimum time between the starts of two probes."""
REST_FACTOR: Final = 9
"""After a probe, the disk rests this many times as long, so that a slow disk spends at most a tenth on probes."""
MAX_REST_S: Final = 5.0
"""Limits the rest after a hung disk has recovered, during which the result is outdated."""


class _ProbeResult(NamedTuple):
    free_bytes: int | None = None
    fsync_ms: float | None = None
    error: str | None = None


class DiagnosticsReporter:
    """Reports a node's disk latency, free space, clock and the peers that it hears from."""

    def __init__(
        self,
        environment: NodeEnvironment,
        live_peers: Callable[[], list[int]],
    ) -> None:
        self._environment = environment
        self._live_peers = live_peers
        self._probe: asyncio.Future[_ProbeResult] | None = None
        self._next_probe_s = 0.0

    async def respond(self, body: object) -> Response:
        """Handle `GET /diagnostics`."""
        received_ms, now_s = self._environment.wall_ms(), self._environment.clock()
        if self._probe is None or (self._probe.done() and now_s >= self._next_probe_s):
            self._next_probe_s = now_s + PROBE_INTERVAL_S
            self._probe = asyncio.get_running_loop().run_in_executor(None, self._probe_disk)
        probe = self._probe
        await asyncio.wait([probe], timeout=PROBE_TIMEOUT_S)
        disk = probe.result() if probe.done() else _ProbeResult(error=f"no result within {PROBE_TIMEOUT_S:g} s")
        response = Diagnostics(
            received_ms=received_ms,
            responded_ms=self._environment.wall_ms(),
            live_peers=tuple(self._live_peers()),
            free_bytes=disk.free_bytes,
            fsync_ms=disk.fsync_ms,
            disk_error=disk.error,
        )
        return json_response(response)

    def _probe_disk(self) -> _ProbeResult:
        """Return the disk's part of the response. This blocks."""
        free_bytes = fsync_ms = problem = None
        started_s = self._environment.clock()
        try:
            free_bytes = self._environment.disk.free_bytes()
            fsync_ms = round(self._measure_fsync_s() * 1000, 3)
        except OSError as error:
            problem = error.strerror or str(error)
        now_s = self._environment.clock()
        self._next_probe_s = max(self._next_probe_s, now_s + min(REST_FACTOR * (now_s - started_s), MAX_REST_S))
        return _ProbeResult(free_bytes, fsync_ms, problem)

    def _measure_fsync_s(self) -> float:
        """Return the median duration of a write and its sync. The median ignores that the first one allocates space."""
        disk, clock = self._environment.disk, self._environment.clock
        durations_s: list[float] = []
        file = disk.open(PROBE_FILE, create=True)
        try:
            while len(durations_s) < PROBE_SYNCS and sum(durations_s) < PROBE_BUDGET_S:
                started_s = clock()
                file.write_at(0, bytes([len(durations_s) + 1]) * PROBE_BYTES)
                file.sync()
                durations_s.append(clock() - started_s)
        finally:
            file.close()
            with contextlib.suppress(FileNotFoundError):
                disk.remove(PROBE_FILE)
        return statistics.median(durations_s)
