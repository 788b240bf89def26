"""Mutants of the Consul service: keys, transactions, sessions, locks, blocking queries and agents."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Check, Mutant

_AGENT: Final = "quorate.services.consul.client_agent"
_BLOCKING: Final = "quorate.services.consul.api.blocking"
_CATALOG: Final = "quorate.services.consul.store.catalog"
_CHECK_RUNNER: Final = "quorate.services.consul.agent.check_runner"
_KV: Final = "quorate.services.consul.store.kv"
_KV_API: Final = "quorate.services.consul.api.kv"
_LIVENESS: Final = "quorate.services.consul.agent.liveness"
_SESSION_TIMERS: Final = "quorate.services.consul.session_timers"
_SESSIONS: Final = "quorate.services.consul.store.sessions"
_KV_ROWS: Final = "quorate.services.consul.store.kv_rows"
_TXN: Final = "quorate.services.consul.store.txn"


def _mutant(name: str, description: str, *changes: Change, check: Check) -> Mutant:
    return Mutant(f"consul_{name}", description, changes, service="consul", check=check)


MUTANTS: Final = (
    _mutant(
        "read_without_read_index",
        "Linearizability: default and consistent reads are answered from the local store",
        Change(
            _BLOCKING, "self.backend.when_current(query.on_current)", "self.backend.when_readable(query.on_current)"
        ),
        check="linearizability",
    ),
    _mutant(
        "cache_ignores_index",
        "Linearizability: the cached instances of a service are returned although they have changed",
        Change("quorate.services.consul.api.discovery.response_cache", " or entry.indexes != indexes", ""),
        check=("index order", "linearizability"),
    ),
    _mutant(
        "cas_accepts_older_index",
        "Linearizability: a check-and-set succeeds although the key has been written since",
        Change(_KV, "command.cas != kv_rows.modify_index(", "command.cas > kv_rows.modify_index("),
        check="linearizability",
    ),
    _mutant(
        "failed_txn_keeps_writes",
        "Atomicity: a failed transaction is not rolled back",
        Change(_TXN, "yield from state.roll_back()", "state.commit()"),
        check="atomicity",
    ),
    _mutant(
        "catalog_cas_accepts_older_index",
        "Atomicity: a transaction's check-and-set on a node succeeds although the node has been written since",
        Change(_TXN, 'verb == "cas" and row.modify_index != (', 'verb == "cas" and row.modify_index > ('),
        check="atomicity",
    ),
    _mutant(
        "acquire_held_lock",
        "Mutual exclusion: a session takes a lock that another session holds",
        Change(_SESSIONS, 'elif old.session in ("", session.id):', "elif session.id:"),
        check="tests/components/services/consul/test_sessions.py"
        "::test_lock_delay_follows_invalidation_and_survives_an_election",
    ),
    _mutant(
        "release_by_other_session",
        "Mutual exclusion: a session releases a lock that another session holds",
        Change(_SESSIONS, "if old is None or old.session != command.session.lower():", "if old is None:"),
        check="mutual exclusion",
    ),
    _mutant(
        "fence_accepts_any_holder",
        "Fencing: check-session passes if any session holds the lock",
        Change(_TXN, "if entry.session != operation.session:", "if not entry.session:"),
        check=("mutual exclusion", "linearizability"),
    ),
    _mutant(
        "lock_delay_too_short",
        "Lock delay: a lock becomes available after half of the delay",
        Change(_SESSIONS, "Timer(session.id, delay_ms)", "Timer(session.id, delay_ms // 2)"),
        check="lock delay",
    ),
    _mutant(
        "session_ttl_not_doubled",
        "Session lifetime: a session expires after its TTL instead of twice that time",
        Change(_SESSIONS, "TTL_MULTIPLIER * session.ttl_ms", "session.ttl_ms"),
        check="session lifetime",
    ),
    _mutant(
        "renewal_not_confirmed",
        "Session lifetime: a renewal succeeds before the leader has confirmed it",
        Change(
            _SESSION_TIMERS,
            "is_renewed = await self._renew(session.create_index)\n",
            "self._keepalives.record_ping(session.create_index)\n"
            "        self._expiry.schedule_report()\n"
            "        is_renewed = True\n",
        ),
        check="session lifetime",
    ),
    _mutant(
        "session_survives_critical_check",
        "Bound sessions: a check that turns critical does not invalidate its sessions",
        Change(
            _CATALOG,
            "    if check.status == CRITICAL:\n        yield from sessions.",
            "    if False:\n        yield from sessions.",
        ),
        check="bound session",
    ),
    _mutant(
        "prefix_index_ignores_deletions",
        "Blocking queries: the index of a prefix does not cover its tombstones",
        Change(_KV_API, "for prefix in reversed(prefixes):", "for prefix in prefixes[:1]:"),
        check=("missed change", "index order"),
    ),
    _mutant(
        "tombstone_dropped_without_floor",
        "Index order: dropping the oldest tombstone lowers the index of its key",
        Change(_KV_ROWS, "self.raise_floor(state, state.index_of(oldest[-1]))", "pass"),
        check="index order",
    ),
    _mutant(
        "prefix_query_sleeps_through_creation",
        "Blocking queries: a new key does not wake the queries on its prefix",
        Change(_BLOCKING, "        if self._by_prefix:\n", "        if self._by_prefix and old_row is not None:\n"),
        check="missed change",
    ),
    _mutant(
        "health_index_ignores_checks",
        "Blocking queries: a change of a check's status does not raise the index of its service",
        Change(_CATALOG, "_touch(state, rows.health_index_key(check.service_name))", "pass"),
        check="missed change",
    ),
    _mutant(
        "catalog_index_ignores_instances",
        "Blocking queries: a new instance does not raise the index of its service in the catalog",
        Change(_CATALOG, "_touch(state, *index_keys)", "_touch(state, index_keys[1])"),
        check="missed change",
    ),
    _mutant(
        "heartbeat_does_not_restart_ttl",
        "Check lifetime: a heartbeat with an unchanged status is acknowledged without restarting the TTL",
        Change(_CHECK_RUNNER, " or not await self._timers.renew(key):", ":"),
        check="check lifetime",
    ),
    _mutant(
        "alias_misses_changes",
        "Alias checks: an alias reads its target once, and is not woken when the target changes",
        Change(_CHECK_RUNNER, "self._aliases.on_rows_changed(keys)", "pass"),
        check="alias checks",
    ),
    _mutant(
        "agent_never_recovers",
        "Agent health: a node that was marked as failed does not register again",
        Change(
            _LIVENESS, "if node is not None and is_alive and (not can_update", "if node is not None and (not can_update"
        ),
        check="agent health",
    ),
    _mutant(
        "shared_agent_not_renewed",
        "Shared agent: no node renews the agent's timer, so it fails although there is a quorum",
        Change(
            _LIVENESS, "if not self._is_name_taken():", "if not self._is_name_taken() and self._owner != SHARED_OWNER:"
        ),
        check="shared agent",
    ),
    _mutant(
        "client_agent_keeps_removed_services",
        "Anti-entropy: a client agent keeps services in the catalog that it does not have",
        Change(f"{_AGENT}.anti_entropy", "batches(remote_services,", "batches((),"),
        check="liveness",
    ),
    _mutant(
        "client_agent_acknowledges_before_saving",
        "Durability: a client agent acknowledges a registration that only the periodic save will write",
        Change(f"{_AGENT}.routes", "await backend.component(StateWriter).save()", "pass"),
        check="agent durability",
    ),
    _mutant(
        "client_agent_repeats_unknown_write",
        "Linearizability: a client agent sends a write with an unknown outcome to the next server",
        Change(
            f"{_AGENT}.servers",
            "if not call.is_idempotent and was_sent(error):",
            "if False:",
        ),
        check="linearizability",
    ),
    _mutant(
        "client_agent_stays_failed",
        "Agent health: a client agent that was marked as failed does not report that it is alive",
        Change(
            f"{_AGENT}.anti_entropy",
            "if not remote.is_alive or has_new_meta or self._may_have_delayed_write:",
            "if has_new_meta:",
        ),
        check=("liveness", "false agent failure"),
    ),
    _mutant(
        "client_agent_accepts_old_version",
        "Write order: a delayed write of a client agent undoes a later one",
        Change(_CATALOG, "0 < version == state", "0 < version <= state"),
        check="agent write order",
    ),
    _mutant(
        "client_agent_name_not_reserved",
        "Agent name: a namesake replaces a healthy client agent",
        Change(_CATALOG, " or (old.is_client and rows.is_alive(state.table, old.name))", ""),
        check="agent name",
    ),
    _mutant(
        "client_agent_heartbeat_not_renewed",
        "Agent health: a server confirms a heartbeat without restarting the client agent's timer",
        Change(
            "quorate.services.consul.api.discovery.client_agents",
            "    deferred, renewal, index =",
            "    return _heartbeat_response(request, _index_of(backend.store, name))\n    deferred, renewal, index =",
        ),
        check="false agent failure",
    ),
    _mutant(
        "client_agent_never_fails",
        "Agent health: the timer of a dead client agent does not fire",
        Change("quorate.services.consul.agent.client_liveness", "Timer(AGENT_TIMEOUT_MS,", "Timer(REMOVE_AFTER_MS,"),
        check="liveness",
    ),
)
