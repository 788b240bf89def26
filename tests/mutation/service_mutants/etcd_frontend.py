"""Mutants of the etcd frontend: reads, responses, watches and leases."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Check, Mutant

_EXPIRY: Final = "quorate.services.common.expiry"
_EXPIRY_QUEUE: Final = "quorate.services.common.expiry_queue"
_KEEPALIVE: Final = "quorate.services.etcd.lease.keepalive"
_RANGE_STREAMS: Final = "quorate.services.etcd.pipeline.range_streams"
_READ_VIEW: Final = "quorate.services.etcd.mvcc.read_view"
_READ_QUEUE: Final = "quorate.services.etcd.pipeline.read_queue"
_WRITE_QUEUE: Final = "quorate.services.etcd.pipeline.write_queue"
_WATCH_SENDER: Final = "quorate.services.etcd.watch.sender"
_WATCH_MANAGER: Final = "quorate.services.etcd.watch.manager"


def _etcd(name: str, description: str, *changes: Change, check: Check) -> Mutant:
    return Mutant(name, description, changes, "etcd", check=check)


MUTANTS: Final = (
    _etcd(
        "linearizable_read_without_read_index",
        "Linearizable reads: a node serves its local state without a read index",
        Change(
            _READ_QUEUE,
            "self._group.read_index(partial(self._on_read_index, batch))",
            "partial(self._on_read_index, batch)(True)",
        ),
        check="linearizable reads",
    ),
    _etcd(
        "range_stream_without_read_index",
        "Linearizable reads: RangeStream serves the local state without a read index",
        Change(_RANGE_STREAMS, "if request.serializable else", "if True else"),
        check="linearizable reads",
    ),
    _etcd(
        "range_stream_skips_deleted_keys",
        "A stream shows one revision: it omits the keys that were deleted after that revision",
        Change(_READ_VIEW, "if self.hidden_change_count():", "if False:"),
        check="reads",
    ),
    _etcd(
        "failed_read_index_ignored",
        "Linearizable reads: a read is served although its read index request failed",
        Change(
            _READ_QUEUE,
            "if succeeded:",
            "if True:",
        ),
        check="linearizable reads",
    ),
    _etcd(
        "future_revision_read_waits",
        "Invalid requests fail immediately: a read at a future revision waits until it times out",
        Change(
            _READ_QUEUE,
            "result = result.finish()\n",
            """result = result.finish()
        if result.error is EtcdError.FUTURE_REVISION:
            self._awaiting_retry.append(_ReadBatch((queued,), deadline_ms))
            return cost
""",
        ),
        check="liveness",
    ),
    _etcd(
        "unknown_outcome_reported_as_rejected",
        "A rejected write has no effect: a write in flight during a leader change is reported as rejected",
        Change(
            _WRITE_QUEUE,
            """self._fail_all(
            waiters, EtcdError.TIMEOUT_LEADER_FAILED if leader_changed else EtcdError.TIMEOUT_CONNECTION_LOST
        )
""",
            "self._fail_all(waiters, EtcdError.NO_LEADER)\n",
        ),
        check="writes",
    ),
    _etcd(
        "batched_responses_share_header",
        "A response header carries its own revision: all responses in a batch carry that of the last",
        Change(
            _WRITE_QUEUE,
            "waiter.reply(write_header(result.revision) + result.body)",
            "waiter.reply(write_header(results[-1].revision) + result.body)",
        ),
        check="writes",
    ),
    _etcd(
        "caught_up_watch_skips_revision",
        "A watch receives every event: an unsynced watch is marked as synced one revision too early",
        Change(_WATCH_MANAGER, "if cursor >= self._synced.cursor:", "if cursor >= self._synced.cursor - 1:"),
        check="watches",
    ),
    _etcd(
        "unsynced_watch_splits_revision",
        "A revision's events are delivered together: an unsynced watch gets only some at the end of a step",
        Change(
            _WATCH_MANAGER,
            """if batch.is_revision_too_large():
                batch.discard_revision(revision)
                return revision
""",
            """if batch.is_full():
                return revision + 1
""",
        ),
        check="watches",
    ),
    _etcd(
        "unsynced_watch_gets_current_header",
        "No event follows a header that covers its revision: an unsynced watch is sent the current revision",
        Change(
            _WATCH_MANAGER,
            "self._send_batch(batch, start, group.cursor - 1)",
            "self._send_batch(batch, start, self._store.revision)",
        ),
        check="watches",
    ),
    _etcd(
        "restored_watches_skip_snapshot",
        "A watch receives every event: changes that arrive in a snapshot are skipped",
        Change(
            _WATCH_MANAGER,
            """if previous.cursor == self._synced.cursor:
            self._synced = previous
""",
            """if previous.count:
            previous.cursor, self._synced = self._synced.cursor, previous
""",
        ),
        check="tests/simulation/faults/test_short_isolation.py::test_running_node_installs_a_snapshot[etcd]",
    ),
    _etcd(
        "compacted_watch_not_cancelled",
        "A watch at a compacted revision is cancelled: it silently skips the compacted events instead",
        Change(
            _WATCH_MANAGER,
            """self._send_compacted(watcher)
            return
""",
            """watcher = Watcher(
                stream, watch_id, watch_filter, store.compacted_revision, allows_fragments
            )
""",
        ),
        check="watches",
    ),
    _etcd(
        "compaction_during_fan_out_silences_watches",
        "A watch is served or cancelled: one that a fan-out requeues after a compaction is silently dropped",
        Change(_WATCH_MANAGER, "if group.cursor < self._store.compacted_revision:", "if False:"),
        check="unhandled error",
    ),
    _etcd(
        "progress_sent_to_unsynced_watches",
        "No earlier event follows a progress notification: one is sent while watches are still unsynced",
        Change(_WATCH_MANAGER, "if self._synced.has_all_of(stream):", "if len(stream.watchers) >= 0:"),
        check="watches",
    ),
    _etcd(
        "future_watch_gets_current_events",
        "A watch receives nothing before its start revision: one that starts in the future gets current events",
        Change(_WATCH_SENDER, "if watcher.start_revision > response.first_revision:", "if watcher.start_revision < 0:"),
        check="watches",
    ),
    _etcd(
        "new_watch_misses_first_revision",
        "A watch receives every event after its creation: it misses the first revision",
        Change(
            _WATCH_MANAGER,
            "stream, watch_id, watch_filter, start_revision or self._synced.cursor, allows_fragments",
            "stream, watch_id, watch_filter, start_revision or self._synced.cursor + 1, allows_fragments",
        ),
        check="watches",
    ),
    _etcd(
        "keep_alive_confirmed_without_leader",
        "A renewed lease lasts for its TTL: any node confirms keep-alives, even if partitioned from the leader",
        Change(
            _KEEPALIVE,
            """self._request_renewal(request)
        else:
""",
            """self._request_renewal(request)
            self._resolve({request.stream: [request]}, self._store.leases[request.lease_id].ttl_s)
        else:
""",
        ),
        check="leases",
    ),
    _etcd(
        "new_leader_expires_leases_early",
        "A lease lasts for its TTL: a new leader allows only the grace period before expiring it",
        Change(
            _EXPIRY,
            "queue.add(id_, timeout_ms, start_ms + self._margin_ms)",
            "queue.add(id_, timeout_ms, start_ms + self._margin_ms - timeout_ms)",
        ),
        check="leases",
    ),
    _etcd(
        "expiring_lease_kept_alive",
        "An expiring lease cannot be renewed: keep-alives are confirmed after its expiry has been proposed",
        Change(
            _EXPIRY_QUEUE,
            "if id_ not in self._deadline_ms:",
            "if id_ not in self._timeout_ms:",
        ),
        check="leases",
    ),
    _etcd(
        "keep_alives_via_follower_dropped",
        "A renewed lease lasts for its TTL: keep-alives sent through a follower are confirmed but ignored",
        Change(
            _EXPIRY,
            "rejected = [id_ for id_ in ids if not self._queue.renew(id_, now_ms)]",
            "rejected = [id_ for id_ in ids if self._queue.is_expiring(id_)]",
        ),
        check="leases",
    ),
)
