"""Mutants of the ZooKeeper frontend: watches, responses and session lifetimes."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant

_EXPIRY: Final = "quorate.services.common.expiry"
_CONNECTION: Final = "quorate.services.zookeeper.server.connection"
_FRONTEND: Final = "quorate.services.zookeeper.frontend"
_WATCHES: Final = "quorate.services.zookeeper.server.watches"
_HANDLERS: Final = "quorate.services.zookeeper.server.handlers"
_READ_ONLY: Final = "quorate.services.zookeeper.server.read_only"
_REAPER: Final = "quorate.services.zookeeper.server.container_reaper"

MUTANTS: Final = (
    Mutant(
        "fire_watch_late",
        "A watch fires before its client can see the change: the event is sent 20 ms late",
        (
            Change(_FRONTEND, "from typing import Final\n", "import asyncio\nfrom typing import Final\n"),
            Change(
                _FRONTEND,
                "connection.replies.output.append(frames)",
                """asyncio.get_running_loop().call_later(
                        0.02,
                        lambda late=connection, events=frames: (
                            late.is_active() and (late.replies.output.append(events), self.scheduler.schedule(late))
                        ),
                    )""",
            ),
        ),
        check="watches",
    ),
    Mutant(
        "delete_fires_no_child_watch_of_node",
        "A watch fires before its client can see the change: deleting a znode does not fire its child watches",
        (Change(_WATCHES, "groups.append(self._child.pop_watchers(path))", "pass"),),
        check="watches",
    ),
    Mutant(
        "reconnect_skips_missed_change",
        "Watches survive reconnection: a change made while the client was disconnected fires no event",
        (Change(_WATCHES, "elif znode[_MZXID] > seen_zxid:", "elif False:"),),
        check="watches",
    ),
    Mutant(
        "reconnect_drops_child_watches",
        "Watches survive reconnection: child watches are not registered again",
        (
            Change(
                _WATCHES,
                """            else:
                all_added = self._child.add(path, watcher) and all_added
""",
                "",
            ),
        ),
        check="watches",
    ),
    Mutant(
        "restore_keeps_connections",
        "A watch fires before its client can see the change: changes that arrive in a snapshot fire no events",
        (
            Change(
                _FRONTEND,
                """        self.connections.abort(
            self.connections, "a snapshot replaced the store, so their watches may have missed events"
        )
""",
                "",
            ),
        ),
        check="tests/simulation/faults/test_short_isolation.py::test_running_node_installs_a_snapshot[zookeeper]",
    ),
    Mutant(
        "reads_overtake_own_writes",
        "FIFO client order: a read overtakes earlier writes of the same session",
        (
            Change(
                _CONNECTION,
                "if op == inline_read_op and not in_flight and path_bytes == length - 13:",
                "if op == inline_read_op and path_bytes == length - 13:",
            ),
        ),
        check="session order",
    ),
    Mutant(
        "new_leader_expires_sessions_early",
        "A session lasts for its timeout: a new leader allows only the grace period before expiring it",
        (
            Change(
                _EXPIRY,
                "queue.add(id_, timeout_ms, start_ms + self._margin_ms)",
                "queue.add(id_, timeout_ms, start_ms + self._margin_ms - timeout_ms)",
            ),
        ),
        check="session expiry",
    ),
    Mutant(
        "pings_via_follower_dropped",
        "A session lasts while its client pings: pings sent through a follower are confirmed but ignored",
        (
            Change(
                _EXPIRY,
                "rejected = [id_ for id_ in ids if not self._queue.renew(id_, now_ms)]",
                "rejected: list[int] = []",
            ),
        ),
        check="session expiry",
    ),
    Mutant(
        "reconnected_session_expired_from_queue",
        "An acknowledged reconnection restarts the timeout: a session already queued for expiry still expires",
        (Change(_EXPIRY, "elif queue.is_expiring(id_):", "else:"),),
        check="session expiry",
    ),
    Mutant(
        "read_changes_store",
        "Replicas are identical: a read modifies the ACL of an unused znode on the node that serves it",
        (
            Change(
                _CONNECTION,
                "reply_bytes = 84 + len(znode.data_buffer)\n",
                """read_znode(b"/zookeeper").acl += b"x"
                    reply_bytes = 84 + len(znode.data_buffer)
""",
            ),
        ),
        check="checksums",
    ),
    Mutant(
        "reconnect_drops_recursive_watches",
        "Watches survive reconnection: recursive watches are restored as plain persistent ones",
        (
            Change(
                _HANDLERS,
                "watches.watch_recursive(path, connection) and",
                "watches.watch_persistent(path, connection) and",
            ),
        ),
        check="watches",
    ),
    Mutant(
        "overlapping_watches_fire_twice",
        "A connection is notified once per change: each of its matching persistent watches sends the event",
        (Change(_WATCHES, "dict.fromkeys(chain.from_iterable(groups))", "chain.from_iterable(groups)"),),
        check="watches",
    ),
    Mutant(
        "ttl_age_from_log_time",
        "A TTL node lasts for its TTL: its age is taken from timestamps, which jump with the leader's clock",
        (
            Change(
                _REAPER,
                "self._ages.age_ms(mzxid, mtime_ms, now_ms) >",
                "max(self._ages.age_ms(mzxid, mtime_ms, now_ms), store.time_ms - mtime_ms) >",
            ),
        ),
        check="TTL nodes",
    ),
    Mutant(
        "set_does_not_renew_ttl",
        "A write restarts the TTL: the age of a TTL node is measured from its creation",
        (
            Change(
                _REAPER,
                "self._ages.age_ms(mzxid, mtime_ms, now_ms)",
                'self._ages.age_ms(int.from_bytes(tree.get(path).stat[:8], "big"), mtime_ms, now_ms)',
            ),
        ),
        check="TTL nodes",
    ),
    Mutant(
        "read_only_mode_resumes_sessions",
        "Only a quorum confirms a session: a server in read-only mode resumes a replicated one",
        (Change(_READ_ONLY, " and (is_resuming or request.session_id == 0):", ":"),),
        check="read-only mode",
    ),
)
