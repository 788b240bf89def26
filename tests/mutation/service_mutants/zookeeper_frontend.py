"""Bugs in the ZooKeeper door: watches, replies, and the life of sessions."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant

_CLOCK: Final = "quorate.services.common.expiry_queue"
_CONNECTION: Final = "quorate.services.zookeeper.server.connection"
_DOOR: Final = "quorate.services.zookeeper.frontend"
_SESSIONS: Final = "quorate.services.zookeeper.server.session_manager"
_WATCHES: Final = "quorate.services.zookeeper.server.watches"

MUTANTS: Final = (
    Mutant(
        "fire_watch_late",
        "a watch fires before its client can see the change: the event comes 20 ms behind it",
        (
            Change(
                _DOOR,
                """                        connection.out.append(frame)
                        self.counters.events += 1
                        self.scheduler.schedule(connection)
""",
                """                        asyncio.get_running_loop().call_later(
                            0.02,
                            lambda late=connection, event=frame: (
                                late.is_served() and (late.out.append(event), self.scheduler.schedule(late))
                            ),
                        )
                        self.counters.events += 1
""",
            ),
        ),
    ),
    Mutant(
        "delete_fires_no_child_watch_of_node",
        "a watch fires before its client can see the change: who watches the children of a node is not told of its end",
        (
            Change(
                _WATCHES,
                "= self._child.take(path) if event_type == NODE_DELETED else ()",
                "= ()",
            ),
        ),
    ),
    Mutant(
        "reconnect_forgets_missed_change",
        "a watch survives its connection: a change that came between two connections is told to nobody",
        (Change(_WATCHES, "elif zxids[0] > seen_zxid:", "elif False:"),),
    ),
    Mutant(
        "reconnect_forgets_child_watches",
        "a watch survives its connection: those on children are not set again",
        (
            Change(
                _WATCHES,
                """            else:
                fits = self._child.add(path, watcher) and fits
""",
                "",
            ),
        ),
    ),
    Mutant(
        "restore_keeps_connections",
        "a watch fires before its client can see the change: what a snapshot brought in one go fired none",
        (
            Change(
                _DOOR,
                """        self.connections.abort(
            self.connections, "the store was replaced by a snapshot, and their watches have missed what it holds"
        )
""",
                "",
            ),
        ),
    ),
    Mutant(
        "reads_overtake_own_writes",
        "FIFO client order: a read is answered ahead of the writes that its session sent before it",
        (Change(_CONNECTION, "if op == 4 and not in_flight and", "if op == 4 and"),),
    ),
    Mutant(
        "new_leader_expires_sessions_early",
        "a session lives for its timeout: a new leader gives those that it has not heard of yet the grace alone",
        (Change(_CLOCK, "now_ms + timeout_ms + grace_ms", "now_ms + grace_ms"),),
    ),
    Mutant(
        "touches_of_followers_dropped",
        "a session lives as long as its client pings: pings through a follower are confirmed, and not counted",
        (
            Change(
                _SESSIONS,
                "refused = [session for session in sessions if not self._clock.touch(session, now_ms)]",
                "refused: list[int] = []",
            ),
        ),
    ),
    Mutant(
        "reconnected_session_expired_from_queue",
        "an acknowledged reconnection restarts the timeout: a session that was already queued for expiry still expires",
        (Change(_SESSIONS, "if not clock.is_ending(session):", "if False:"),),
    ),
    Mutant(
        "read_changes_store",
        "replicas hold the same: a read changes the ACL of what it read, on the node that answers",
        (
            Change(
                _CONNECTION,
                "                        content = znode.data_buffer\n",
                '                        content = znode.data_buffer\n                        znode.acl += b"x"\n',
            ),
        ),
    ),
)
