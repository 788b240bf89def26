"""Checks a ZooKeeper history's ordering, sessions, replies, watches and locks, using the zxids that clients saw."""

from __future__ import annotations

from quorate.checking.zookeeper.event_streams import check_event_streams
from quorate.checking.zookeeper.locks import check_locks
from quorate.checking.zookeeper.model_replay import ModelReplay
from quorate.checking.zookeeper.order import (
    check_expiry,
    check_gaps,
    check_real_time,
    check_sequences,
    check_session_ids,
    check_sessions,
)
from quorate.checking.zookeeper.records import History, ZooKeeperViolation
from quorate.checking.zookeeper.replay import TreeReplay
from quorate.checking.zookeeper.watches import check_watches
from quorate.checking.zookeeper.writes import resolve_writes


def find_violations(history: History) -> list[ZooKeeperViolation]:
    """Check a history against ZooKeeper's guarantees.

    Args:
        history: The finished history of one cluster.

    Returns:
        The violations, earliest first. The list is empty if the history is valid.

    Example:
        ```python
        for violation in find_violations(history):
            print(violation.check, violation.message)
        ```
    """
    writes = resolve_writes(history)
    replay = TreeReplay(history, writes)
    replay.run()
    model_replay = ModelReplay(history)
    model_replay.run()
    violations = [
        *writes.violations,
        *check_real_time(history),
        *check_sessions(history),
        *check_session_ids(history),
        *check_expiry(history),
        *check_sequences(history),
        *check_gaps(history),
        *replay.violations,
        *check_watches(history, writes, replay.removals),
        *check_locks(history),
        # After the model has diverged from the servers, its events are meaningless.
        *(model_replay.violations or check_event_streams(history, model_replay.events)),
    ]
    return sorted(violations, key=lambda violation: violation.at)
