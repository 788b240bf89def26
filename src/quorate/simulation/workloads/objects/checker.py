"""Records the requests of the objects workload and checks them for exactly-once, atomic, serializable execution."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from quorate.checking.serializability import DuplicateVersionError, RecordedTransaction, find_cycle
from quorate.objects.model.loader import UserCode
from quorate.simulation.invariants.losses import RecoveryLosses
from quorate.simulation.workloads.objects.chores import ChoreHistory
from quorate.simulation.workloads.objects.deletion_checker import DeletionHistory
from quorate.simulation.workloads.objects.fixtures import Cell, CellBase
from quorate.simulation.workloads.objects.journals import JournalHistory
from quorate.simulation.workloads.objects.releases import load_release, new_methods
from quorate.simulation.workloads.objects.workflows.checker import WorkflowHistory

CELL: Final = "cell"
FOLLOW_UP_PREFIX: Final = "then-"
CLOCK_DRIFT_FACTOR: Final = 1.05
"""A safety margin for staleness checks. Clocks drift by at most two percent, and are read shortly before they are
used.
"""


@dataclass(slots=True)
class RequestRecord:
    """A simulated client's request to read or update test objects, with the versions that its response reported."""

    id: str
    started_s: float
    ended_s: float | None = None
    """When the response arrived, or `None` if the client received no result."""
    read_versions: dict[str, int] = field(default_factory=dict)
    written_versions: dict[str, int] = field(default_factory=dict)
    write_keys: tuple[str, ...] = ()
    """The cells that the request changes if it takes effect."""
    writes_one_key: bool = False
    """Whether the request changes only one of `write_keys`, which depends on what it reads."""
    was_rejected: bool = False
    """Whether it is certain that the request has not taken effect and never will."""
    follow_up_id: str = ""
    """The id of the follow-up write that the request schedules as a task, if any."""
    follow_up_key: str = ""
    """The cell that the follow-up writes."""


class ObjectsHistory:
    """Records simulated clients' requests to objects, and checks for exactly-once, atomic, serializable execution.

    All times are true time.
    """

    def __init__(self, losses: RecoveryLosses | None = None) -> None:
        self.losses = losses or RecoveryLosses()
        self.requests: list[RequestRecord] = []
        self.deletions = DeletionHistory()
        self.journals = JournalHistory()
        self.chores = ChoreHistory()
        self.workflows = WorkflowHistory()
        self.served_release: Callable[[], tuple[str, ...]] = tuple
        """Returns the newest release, as soon as one node serves it."""
        self.migrated_cell: Callable[[], type[CellBase]] = lambda: Cell
        """Returns the class with the newest version that a node may have."""
        self.may_lose_code: Callable[[], bool] = bool
        """Returns whether one of its methods may be unknown again for a while, because that node may have left."""
        self._observed: dict[str, list[tuple[float, int]]] = {}
        """For each `lineage`, the (time, version) pairs at which any client first observed a newer version."""

    def served_code(self) -> UserCode:
        return load_release(self.served_release())

    def new_methods(self) -> list[str]:
        """Return the methods that rollouts have added."""
        return new_methods(self.served_release())

    def lineage(self, key: str, time_s: float) -> str:
        """Return a name for a cell as of this time, which changes when a shard recovery rolls the cell back."""
        count = self.losses.count_before(CELL, key, time_s)
        return f"{key} after {count} losses" if count else key

    def record_versions(self, now_s: float, versions: Mapping[str, int]) -> None:
        for key, version in versions.items():
            observations = self._observed.setdefault(key, [])
            if not observations or version > observations[-1][1]:
                observations.append((now_s, version))

    def latest_observed_version(self, key: str, time_s: float) -> int:
        """Return the newest version of the cell that any client had observed before `time_s`."""
        # Versions increase along the list.
        return next((version for at_s, version in reversed(self._observed.get(key, ())) if at_s < time_s), 0)

    # --- final checks ------------------------------------------------------------------------

    def pending_follow_ups(self, logs: Mapping[str, Sequence[str]]) -> list[str]:
        """Return the ids of the follow-ups that committed requests have scheduled but that have not run yet."""
        applied_ids = {request for log in logs.values() for request in log}
        return [
            record.follow_up_id
            for record in self.requests
            if record.follow_up_id
            and record.id in applied_ids
            and record.follow_up_id not in applied_ids
            and not self._is_excused(record.follow_up_id)
        ]

    def _is_excused(self, request_id: str) -> bool:
        """Return whether a shard recovery has affected a request, or the request that scheduled it."""
        return self.losses.excuses(request_id) or self.losses.excuses(request_id.removeprefix(FOLLOW_UP_PREFIX))

    def violations(self, logs: Mapping[str, Sequence[str]]) -> Iterator[tuple[str, str]]:
        """Yield (check, description) for each violation, given the request ids in the final log of each cell."""
        writes_by_request: dict[str, dict[str, int]] = {}
        for key, log in logs.items():
            for request_id, count in Counter(log).items():
                if count > 1 and not self._is_excused(request_id):
                    yield "exactly once", f"{request_id} changed {key} {count} times"
            for version, request_id in enumerate(log, 1):
                writes_by_request.setdefault(request_id, {})[key] = version
        requests_by_id = {record.id: record for record in self.requests}
        history = []
        for request in self.requests:
            if self._is_excused(request.id):
                continue
            writes = writes_by_request.get(request.id, {})
            if writes and request.was_rejected:
                yield "rejected requests", f"{request.id} was rejected but wrote versions {writes}"
            if request.written_versions and request.written_versions != writes:
                yield (
                    "responses",
                    f"{request.id} reported writing versions {request.written_versions} but wrote {writes}",
                )
            if request.writes_one_key:
                if len(writes) > 1:
                    yield "exactly once", f"{request.id} should have changed one cell but wrote versions {writes}"
            elif writes and writes.keys() != set(request.write_keys):
                yield (
                    "atomicity",
                    f"{request.id} should have changed cells {request.write_keys} but wrote versions {writes}",
                )
            if request.ended_s is not None or writes:
                reads = {
                    key: version
                    for key, version in request.read_versions.items()
                    if not self.losses.is_affected_after(CELL, key, request.started_s)
                }
                history.append(RecordedTransaction(request.id, request.started_s, request.ended_s, reads, writes))
        parents = {record.follow_up_id: record for record in self.requests if record.follow_up_id}
        for request_id, writes in writes_by_request.items():
            if request_id not in requests_by_id and not self._is_excused(request_id):
                if request_id not in parents or parents[request_id].id not in writes_by_request:
                    yield "tasks", f"no committed request scheduled {request_id}, but it wrote versions {writes}"
                else:
                    history.append(RecordedTransaction(request_id, parents[request_id].started_s, None, {}, writes))
        try:
            cycle = find_cycle(history)
        except DuplicateVersionError as error:
            cycle = [str(error)]
        if cycle:
            yield "strict serializability", "; ".join(cycle)
