"""Replica state for Raft and ZAB that turns appends and truncations into WAL records and tracks their durability."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from quorate.common.runtime.random_source import RandomSource
from quorate.consensus.api.membership import CONFIG_PREFIX, Configuration
from quorate.consensus.api.quorums import Quorum
from quorate.consensus.api.records import Entry, RecoveredState, SaveEntry, TruncateFrom
from quorate.consensus.api.replica import Effects, ReplicaConfig
from quorate.consensus.common.config_history import ConfigHistory
from quorate.consensus.common.log import Log
from quorate.consensus.common.state import ReplicaState


class LogState(ReplicaState):
    """The replica state common to Raft and ZAB, which turns log changes into WAL records and tracks durability."""

    log: Log
    quorum: Quorum

    def __init__(self, config: ReplicaConfig, recovered: RecoveredState, random: RandomSource, now_ms: int) -> None:
        compacted = recovered.compacted
        log = Log(compacted.index, compacted.term, recovered.entries)
        super().__init__(config, recovered, random, now_ms, log)
        self.durable_index = log.last_index
        assert recovered.applied_index <= log.last_index, (recovered.applied_index, log.last_index)
        self.commit_index = max(self.commit_index, recovered.applied_index)
        self._log_changed = False
        self._unpersisted: deque[tuple[int, int]] = deque()
        """Pending writes as (ticket, last index). Once the ticket is persisted, the log is durable up to that index."""

    # --- Step lifecycle ------------------------------------------------------------------

    def finish_step(self) -> Effects:
        effects = self.effects
        if effects.records or effects.messages_after_persist:
            self._last_ticket += 1
            effects.ticket = self._last_ticket
            if self._promise_changed:
                self._promise_ticket = self._last_ticket
                self._promise_changed = False
            if self._log_changed:
                self._unpersisted.append((self._last_ticket, self.log.last_index))
                self._log_changed = False
        applicable_index = min(self.commit_index, self.durable_index)
        if applicable_index > self.delivered_index:
            effects.committed = self.log.between(self.delivered_index + 1, applicable_index)
            self.delivered_index = applicable_index
        return effects

    def on_persisted(self, ticket: int) -> None:
        assert ticket <= self._last_ticket, f"ticket {ticket} was never issued"
        self.persisted_ticket = max(self.persisted_ticket, ticket)
        unpersisted = self._unpersisted
        while unpersisted and unpersisted[0][0] <= ticket:
            self.durable_index = max(self.durable_index, unpersisted.popleft()[1])

    # --- Log -----------------------------------------------------------------------------

    def append(self, entry: Entry) -> None:
        """Append an entry and request that it be persisted. A configuration entry takes effect immediately."""
        self.log.append(entry)
        self.effects.records.append(SaveEntry(entry))
        self._log_changed = True
        if entry.payload.startswith(CONFIG_PREFIX):
            self.config_history.append(entry.index, entry.payload)
            self._apply_latest_config()

    def append_all(self, entries: Sequence[Entry]) -> None:
        for entry in entries:
            self.append(entry)

    def truncate_from(self, index: int) -> None:
        """Discard the entries at and after `index`, which conflict with the leader's log and must be uncommitted."""
        assert index > self.commit_index, f"cannot truncate committed entry {index} (commit index {self.commit_index})"
        self.log.truncate_from(index)
        self.effects.records.append(TruncateFrom(index))
        self._log_changed = True
        # A write of the discarded entries may still be in flight. Its completion must not mark their replacements as
        # durable.
        self.durable_index = min(self.durable_index, index - 1)
        self._unpersisted = deque([(ticket, min(last, index - 1)) for ticket, last in self._unpersisted])
        if self.config_history.truncate_from(index):
            self._apply_latest_config()

    # --- Snapshots -----------------------------------------------------------------------

    def _replace_through(self, index: int, term: int, configuration: Configuration) -> None:
        """Replace the log up to `index` with a snapshot (Raft thesis, section 5.1).

        If the log contains the snapshot's last entry, the later entries are retained, because they may already have
        been acknowledged. Otherwise none of them can be committed, and the whole log is discarded.
        """
        if self.log.term_at(index) == term:
            self.log.compact(index, self.config.max_log_cache_bytes)
            self.config_history.compact(index, configuration)
        else:
            if self.log.last_index > index:
                self.truncate_from(index + 1)
            self.log = Log(index, term)
            self.config_history = ConfigHistory(configuration, index)
            # The durability of the old log's uncommitted entries says nothing about the new log, which becomes durable
            # with the snapshot's record. `delivered_index` alone is not a safe value either, because it may come from
            # an earlier snapshot whose record is still being written.
            self.durable_index = min(self.durable_index, self.delivered_index)
            self._unpersisted.clear()
        self._log_changed = True
