"""Checks strict serializability by looking for a cycle in the transactions' version and real-time dependencies.

Transactions are strictly serializable if there is a total order in which each one sees the effects of those before it,
and which respects real time: a transaction that returned before another was invoked comes first.

Because the writer of every version is known, no search is needed. The constraints form a dependency graph:

    the writer of a version         precedes   its readers and the writer of the next version
    a reader of a version           precedes   the writer of the next version
    a transaction that returned     precedes   those invoked afterwards

A valid order exists if and only if this graph is acyclic (Adya, "Weak Consistency", 1999, section 4; real-time edges as
in Kingsbury and Alvaro, "Elle", 2020). The number of edges is linear, not quadratic, in the number of transactions.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class RecordedTransaction:
    """A committed transaction for the serializability checker, with its timing and the versions it read and wrote."""

    name: str
    """Identifies the transaction in reports."""
    invoked_at: float
    returned_at: float | None = None
    """`None` if the client never learned that the transaction committed."""
    reads: Mapping[str, int] = field(default_factory=dict)
    """Maps each object to the version read. Version 0 is the initial state."""
    writes: Mapping[str, int] = field(default_factory=dict)


class DuplicateVersionError(ValueError):
    """Two transactions wrote the same version of an object, so one of the updates was lost."""


def find_cycle(transactions: Sequence[RecordedTransaction]) -> list[str]:
    """Find a dependency cycle that violates strict serializability.

    Args:
        transactions: All committed transactions, in any order.

    Returns:
        One sentence per edge of the cycle, or an empty list if the transactions are strictly serializable.

    Raises:
        DuplicateVersionError: Two transactions wrote the same version of an object.
    """
    predecessors: list[list[tuple[int, str]]] = [[] for _ in transactions]
    """For each node, the nodes that must precede it and the reason for each edge."""
    _add_real_time_edges(transactions, predecessors)
    for earlier, later, reason in _dependency_edges(transactions):
        predecessors[later].append((earlier, reason))
    return _describe_cycle(transactions, predecessors)


def _dependency_edges(transactions: Sequence[RecordedTransaction]) -> Iterator[tuple[int, int, str]]:
    """Yield `(earlier, later, reason)` for each write-write, write-read and read-write dependency."""
    writers: dict[tuple[str, int], int] = {}
    for node, transaction in enumerate(transactions):
        for written in transaction.writes.items():
            other = writers.setdefault(written, node)
            if other != node:
                key, version = written
                raise DuplicateVersionError(
                    f"{transactions[other].name} and {transaction.name} both wrote version {version} of {key}"
                )
    for (key, version), writer in writers.items():
        if (earlier := writers.get((key, version - 1))) is not None:
            yield (
                earlier,
                writer,
                f"wrote version {version - 1} of {key}, and the next transaction wrote version {version}",
            )
    for node, transaction in enumerate(transactions):
        for key, version in transaction.reads.items():
            if (writer := writers.get((key, version), node)) != node:
                yield writer, node, f"wrote version {version} of {key}, which the next transaction read"
            if (writer := writers.get((key, version + 1), node)) != node:
                yield (
                    node,
                    writer,
                    f"read version {version} of {key}, and the next transaction wrote version {version + 1}",
                )


def _add_real_time_edges(
    transactions: Sequence[RecordedTransaction], predecessors: list[list[tuple[int, str]]]
) -> None:
    """Add real-time edges through a chain of auxiliary nodes, one per return time, to avoid an edge for every pair."""
    returned = sorted(
        (transaction.returned_at, node)
        for node, transaction in enumerate(transactions)
        if transaction.returned_at is not None
    )
    times = [time for time, _ in returned]
    first_time_node = len(predecessors)
    for index, (_, node) in enumerate(returned):
        predecessors.append([(node, "returned before the next transaction began")])
        if index:
            predecessors[-1].append((first_time_node + index - 1, ""))
    for node, transaction in enumerate(transactions):
        index = bisect_left(times, transaction.invoked_at)
        if index:
            predecessors[node].append((first_time_node + index - 1, ""))


def _describe_cycle(
    transactions: Sequence[RecordedTransaction], predecessors: list[list[tuple[int, str]]]
) -> list[str]:
    """Return the reasons along one cycle in the graph, or an empty list if it is acyclic."""
    successors: list[list[int]] = [[] for _ in predecessors]
    in_degree = [len(edges) for edges in predecessors]
    for node, edges in enumerate(predecessors):
        for earlier, _ in edges:
            successors[earlier].append(node)
    ready = [node for node, count in enumerate(in_degree) if not count]
    while ready:
        for node in successors[ready.pop()]:
            in_degree[node] -= 1
            if not in_degree[node]:
                ready.append(node)
    current = next((node for node, count in enumerate(in_degree) if count), None)
    if current is None:
        return []
    # Every node left after the topological sort has a predecessor that is also left, so walking backwards finds a
    # cycle.
    path_indexes: dict[int, int] = {}
    path: list[tuple[int, str]] = []
    while current not in path_indexes:
        path_indexes[current] = len(path)
        earlier, reason = next((earlier, reason) for earlier, reason in predecessors[current] if in_degree[earlier])
        path.append((earlier, reason))
        current = earlier
    return [f"{transactions[node].name} {reason}" for node, reason in reversed(path[path_indexes[current] :]) if reason]
