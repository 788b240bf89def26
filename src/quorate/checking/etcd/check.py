"""Checks an etcd history's revision order, responses, watches, leases and locks against a reference model."""

from __future__ import annotations

from quorate.checking.etcd.leases import check_leases
from quorate.checking.etcd.locks import check_locks
from quorate.checking.etcd.order import rebuild_order
from quorate.checking.etcd.records import EtcdViolation, History
from quorate.checking.etcd.responses import check_connections, check_errors, check_real_time, check_responses
from quorate.checking.etcd.revision_bounds import RevisionBounds
from quorate.checking.etcd.watches import check_watches


def find_violations(history: History) -> list[EtcdViolation]:
    """Check a history against etcd's API guarantees.

    Args:
        history: A finished history. It must include a watch on the whole keyspace from revision 1 to the last revision.
            Otherwise, writes with unknown outcomes are reported as gaps in the sequence of revisions.

    Returns:
        The violations, earliest first. The list is empty if the history is valid.

    Example:
        ```python
        for violation in find_violations(history):
            print(violation.check, violation.message)
        ```
    """
    bounds = RevisionBounds(history)
    order = rebuild_order(history, bounds)
    violations = [
        *order.violations,
        *check_real_time(history, bounds),
        *check_connections(history),
        *check_responses(history, order),
        *check_errors(history, bounds, order),
        *check_watches(history, order),
        *check_leases(history, bounds, order),
        *check_locks(history, order),
    ]
    return sorted(violations, key=lambda violation: violation.at)
