"""Runs the health checks that clients have registered with agents.

Everything is derived from the catalog's rows, so checks resume after a restart, and no second copy needs repair.

- The node on which a check was registered sends its probes or follows its alias. For the shared agent, the leader does.
  A cluster that was restored from a backup sends no probes until `quorate task resume-outbound`.
- TTLs and `DeregisterCriticalServiceAfter` are timers on the leader, so a heartbeat works through any node, even if
  the check's own node is down. Their commands name the version of the check that timed out, and do nothing if a
  heartbeat precedes them in the log.
- As in Consul, a service is not deregistered while its agent is down. The service may be healthy but unable to say so,
  and would not register again.

A change of status is written at once. A change of the output alone is rate-limited, because outputs often contain the
time, and each write wakes the blocking queries of the service.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Sequence
from typing import Final

import msgspec

from quorate.common.runtime.scheduler import Priority
from quorate.common.runtime.steps import Steps
from quorate.common.runtime.token_bucket import TokenBucket
from quorate.common.security.outbound_policy import OutboundPolicy
from quorate.consensus.api.replica import Leadership
from quorate.services.consul.agent.aliases import TARGET_PREFIXES, Aliases, ReadRemote
from quorate.services.consul.agent.prober import Prober
from quorate.services.consul.agent.probes import MAX_OUTPUT_BYTES, Outcome
from quorate.services.consul.agent.timers import Timer, Timers
from quorate.services.consul.backend import Backend, Component
from quorate.services.consul.errors import ConsulError
from quorate.services.consul.store import catalog_rows as rows
from quorate.services.consul.store.catalog import RemoveCriticalService, UpdateCheck
from quorate.services.consul.store.catalog_rows import CRITICAL, Check
from quorate.services.consul.store.restore import PROBES_PAUSED

TTL_EXPIRED: Final = "TTL expired"
MIN_DEREGISTER_AFTER_MS: Final = 60_000
PROBE_OUTPUT_LIMIT: Final = (1, 1 / 300)
"""The burst and the rate per second of a check's writes that change only its output. The rate is Consul's."""
HEARTBEAT_OUTPUT_LIMIT: Final = (20, 1 / 30)
"""The same for TTL checks, whose clients expect to read back a note that they have just sent."""
CHECK_WORK: Final = 30
TIMERS_BYTES: Final = 1_000
PROBE_BYTES: Final = 3_000
"""The memory of a managed check's timers, and of the task that probes it."""
_DEREGISTER: Final = b"deregister "
"""Precedes a check's key in the name of its deregistration timer. The key alone names the TTL timer."""
_SERF_KEY_SUFFIX: Final = rows.make_key(b"\0", rows.SERF_CHECK_ID)


class CheckRunner(Component):
    """Keeps this node's timers and probes in step with the managed checks in the catalog."""

    watched_prefixes = (rows.CHECK_PREFIX, PROBES_PAUSED, *TARGET_PREFIXES)

    def __init__(
        self,
        backend: Backend,
        timers: Timers,
        *,
        read_remote: ReadRemote | None = None,
        runs_scripts: bool = False,
    ) -> None:
        """Create the runner. Only a client agent passes the keyword arguments.

        Args:
            backend: Holds the checks.
            timers: Runs their TTL and deregistration timers.
            read_remote: Sends a GET request to a server with the token that registered an alias check.
            runs_scripts: Whether to run script checks. Otherwise they are critical.
        """
        super().__init__(backend)
        self._aliases = Aliases(backend, read_remote)
        self._timers = timers
        self._prober = Prober(
            self._on_probed, self._policy, backend.config.scheduler, backend.group.random, runs_scripts=runs_scripts
        )
        self._own_prefix = rows.make_key(rows.CHECK_PREFIX, backend.node_name)
        self._output_limits: dict[bytes, TokenBucket] = {}
        self.memory_bytes = 0
        """The memory that the managed checks need besides their rows. Nodes that do not probe count it too."""
        self._bytes_by_check: dict[bytes, int] = {}
        self._stale_keys: dict[bytes, None] = {}
        """The checks whose timers and probes may not match their rows."""
        self._is_refreshing = False
        self._is_open = False
        self._is_probing = False

    async def heartbeat(self, check: Check, status: str, output: str) -> None:
        """Restart the TTL of a check, and set its status and output. An unchanged heartbeat writes nothing.

        Args:
            check: The check, from a linearizable read that began after the request arrived.
            status: The new status.
            output: The new output.

        Raises:
            ConsulError: The heartbeat could not be confirmed.
        """
        key, output = rows.check_key(check.node, check.id), self._limit_output(check, output)
        if key in self._stale_keys:
            self._refresh(key)
        # The renewal fails if the timer has fired, and the write then undoes the expiry.
        if self._needs_write(key, check, status, output) or not await self._timers.renew(key):
            await self.backend.submit(UpdateCheck(check.node, check.id, status, output))

    async def restart_timers(self, checks: Sequence[Check]) -> None:
        """Restart the timers of checks that are about to be registered, if they exist. The store is then readable.

        A registration that changes nothing writes nothing, so it cannot do this itself. Renewing first ensures that a
        deregistration which is already due precedes the registration in the log.
        """
        keys = [rows.check_key(check.node, check.id) for check in checks]
        for key in keys:
            if key in self._stale_keys:
                self._refresh(key)
                await self.backend.pace()
        await asyncio.gather(*[self._timers.renew(name) for key in keys for name in (key, _DEREGISTER + key)])
        await self.backend.readable()

    async def open(self) -> None:
        self._is_open = True
        self._is_probing = self._should_probe()
        self.on_restored()

    async def stop(self) -> None:
        self._is_open = self._is_probing = False
        self._prober.clear()
        self._aliases.clear()

    def on_leadership_change(self, leadership: Leadership) -> None:
        if self._is_probing != self._should_probe():
            self._is_probing = not self._is_probing
            self._prober.clear()
            self._aliases.clear()
            self.on_rows_changed(rows.keys_under(self.backend.store.table, self._own_prefix))

    def _policy(self) -> OutboundPolicy:
        return msgspec.structs.replace(
            self.backend.config.outbound_policy(),
            allow_list=self.backend.settings.check_allow_list,
            allow_list_setting="consul.check_allow_list",
            trusts_listed_names=True,
        )

    def _should_probe(self) -> bool:
        group = self.backend.group
        return self._is_open and (not self.backend.settings.shared_agent or group.leadership.leader == group.node_id)

    def on_restored(self) -> None:
        self._prober.clear()
        self._aliases.clear()
        self._output_limits.clear()
        self._bytes_by_check.clear()
        self.memory_bytes = 0
        self.on_rows_changed(rows.keys_under(self.backend.store.table, rows.CHECK_PREFIX))

    def on_rows_changed(self, keys: Sequence[bytes]) -> None:
        self._aliases.on_rows_changed(keys)
        changed_checks = [key for key in keys if key.startswith(rows.CHECK_PREFIX)]
        all_checks = rows.keys_under(self.backend.store.table, rows.CHECK_PREFIX) if PROBES_PAUSED in keys else []
        keys = changed_checks + all_checks
        self._stale_keys.update(dict.fromkeys(keys))
        for key in keys:
            if key.endswith(_SERF_KEY_SUFFIX):  # The deregistration timers of all checks on that node depend on it.
                node_prefix = key.removesuffix(_SERF_KEY_SUFFIX) + b"\0"
                self._stale_keys.update(dict.fromkeys(rows.keys_under(self.backend.store.table, node_prefix)))
        self._start_refresh()

    def tick(self, now_ms: int) -> None:
        self._start_refresh()

    def is_idle(self) -> bool:
        return not self._stale_keys

    def stats(self) -> dict[str, int]:
        return {"probed_checks": len(self._prober), "probes": self._prober.probe_count}

    def _start_refresh(self) -> None:
        if self._stale_keys and not self._is_refreshing:
            self._is_refreshing = True
            self.backend.config.scheduler.start(self._refresh_stale(), Priority.CONTROL, self)

    def _refresh_stale(self) -> Steps[None]:
        try:
            while self._stale_keys and not self.backend.store.is_applying:
                self._refresh(self._stale_keys.popitem()[0])
                yield CHECK_WORK
        finally:
            self._is_refreshing = False

    def _refresh(self, key: bytes) -> None:
        self._stale_keys.pop(key, None)
        check = self._managed_check(key)
        self.memory_bytes -= self._bytes_by_check.pop(key, 0)
        if check is None:
            self._output_limits.pop(key, None)
        else:
            self._bytes_by_check[key] = _memory_bytes(check)
            self.memory_bytes += self._bytes_by_check[key]
        self._timers.set(key, None if check is None else _ttl_timer(check))
        # Without probes a critical check cannot recover, so its service must not be removed.
        is_paused = self.backend.store.get(PROBES_PAUSED) is not None
        self._timers.set(_DEREGISTER + key, None if check is None or is_paused else self._deregistration_timer(check))
        if check is not None and self._is_probing and key.startswith(self._own_prefix):
            is_probe = not is_paused and (check.definition.target or check.definition.args)
            self._prober.set(key, check.definition if is_probe else None, check.service_name)
            self._aliases.set(key, check if check.definition.type == "alias" else None)
        else:
            self._prober.set(key, None)
            self._aliases.set(key, None)

    def _deregistration_timer(self, check: Check) -> Timer | None:
        if check.status != CRITICAL or not check.service_id or check.definition.deregister_after_ns <= 0:
            return None
        agent_health = rows.get_check(self.backend.store.table, check.node, rows.SERF_CHECK_ID)
        if agent_health is not None and agent_health.status == CRITICAL:
            return None
        timeout_ms = max(check.definition.deregister_after_ns // 1_000_000, MIN_DEREGISTER_AFTER_MS)
        return Timer(timeout_ms, RemoveCriticalService(check.node, check.id, check.status_index))

    def _managed_check(self, key: bytes) -> Check | None:
        row = self.backend.store.get(key)
        check = None if row is None else rows.decode_check(row[1])
        return check if check is not None and check.is_managed else None

    async def _on_probed(self, key: bytes, outcome: Outcome) -> None:
        await self.backend.readable()
        if key in self._stale_keys or (check := self._managed_check(key)) is None:
            return  # The outcome may belong to a definition that has been replaced.
        output = self._limit_output(check, outcome.output)
        if self._needs_write(key, check, outcome.status, output):
            command = UpdateCheck(check.node, check.id, outcome.status, output, check.modify_index)
            with contextlib.suppress(ConsulError):  # The next probe tries again.
                await self.backend.submit(command, flow=self)

    def _limit_output(self, check: Check, output: str) -> str:
        """Truncate a new output. At the storage quota, the status must still change, but the output must not grow."""
        if not check.definition.args:  # `run_script` has kept the end of the output instead.
            output = _truncate(check, output)
        if self.backend.config.quota.is_reached():
            return output.encode(errors="replace")[: len(check.output.encode())].decode(errors="ignore")
        return output

    def _needs_write(self, key: bytes, check: Check, status: str, output: str) -> bool:
        if status != check.status or output == check.output:
            return status != check.status
        if (limit := self._output_limits.get(key)) is None:
            burst, rate = HEARTBEAT_OUTPUT_LIMIT if check.definition.ttl_ns else PROBE_OUTPUT_LIMIT
            limit = self._output_limits[key] = TokenBucket(burst, rate)
        limit.refill(self.backend.group.now_ms() / 1000)
        return limit.tokens >= 1 and limit.consume()


def _memory_bytes(check: Check) -> int:
    """Estimate the memory of a managed check's timers and probes, which hold decoded copies of parts of its row."""
    definition = check.definition
    size_bytes = TIMERS_BYTES + 2 * sum(map(sys.getsizeof, (check.node, check.id))) + sys.getsizeof(check.output)
    if definition.target or definition.args:
        texts = [value for value in msgspec.structs.astuple(definition) if value and isinstance(value, str)]
        headers = [text for name, values in (definition.header or {}).items() for text in (name, *values)]
        size_bytes += PROBE_BYTES + 2 * sum(map(sys.getsizeof, texts + headers))
    elif definition.type == "alias":
        # Its task keeps the row, and its output must be able to grow at the quota.
        size_bytes += PROBE_BYTES + 2 * len(msgspec.msgpack.encode(check)) + MAX_OUTPUT_BYTES
    return size_bytes


def _ttl_timer(check: Check) -> Timer | None:
    if check.definition.ttl_ns <= 0 or (check.status == CRITICAL and check.output.startswith(TTL_EXPIRED)):
        return None
    output = f"{TTL_EXPIRED} (last output before timeout follows): {check.output}" if check.output else TTL_EXPIRED
    command = UpdateCheck(check.node, check.id, CRITICAL, output, check.modify_index)
    return Timer(max(1, check.definition.ttl_ns // 1_000_000), command)


def _truncate(check: Check, output: str) -> str:
    """Limit an output to the size that the check allows, in the way that Consul does."""
    limit = check.definition.output_max_bytes or MAX_OUTPUT_BYTES
    data = output.encode(errors="replace")
    if len(data) <= limit:
        return output
    return f"{data[:limit].decode(errors='ignore')} ... (captured {limit} of {len(data)} bytes)"
