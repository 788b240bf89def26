"""The interfaces that a service implements to be simulated: an observed store and a checked workload."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Protocol

from quorate.consensus.api.replica import NodeId
from quorate.services.api import Service
from quorate.simulation.invariants.state_hash import StateHashChecker
from quorate.simulation.runtime.plan import Plan
from quorate.simulation.runtime.scheduler import Simulation
from quorate.simulation.runtime.violation import Violation


class Workload(Protocol):
    """The interface through which the simulator starts and stops clients and collects progress and violations.

    They are unaware of faults.
    """

    @property
    def coverage(self) -> Counter[str]:
        """Counts of the operations and events that the clients exercised."""
        ...

    def start(self) -> None:
        """Boot the client machines and start issuing operations."""
        ...

    def completed(self) -> int:
        """Return the number of operations that have received a response."""
        ...

    def has_progressed(self) -> bool:
        """Return whether every client has made progress since `require_progress` was called."""
        ...

    def require_progress(self) -> None:
        """Signal that the faults have ended, so that every client must now make progress."""
        ...

    def stop(self) -> None:
        """Stop issuing operations, and start the final checks with fresh clients."""
        ...

    def is_done(self) -> bool:
        """Return whether all the work that follows `stop` has finished."""
        ...

    def violations(self) -> Iterable[Violation]:
        """Check everything that was recorded. This is called once at the end of the run, and can be slow."""
        ...


class ObservedService(Protocol):
    """The interface of a service whose stores are instrumented so that the simulator can compare replicas."""

    name: str

    def service(self, node: NodeId, checker: StateHashChecker) -> Service:
        """Return the service for `node`, with stores that report their state to `checker`."""
        ...

    def check_state(self, store: object) -> None:
        """Report the complete state of `store` to its `StateHashChecker`."""
        ...

    def state_version(self, store: object) -> int:
        """Return a number that identifies the state. Stores that applied the same commands return the same number."""
        ...

    def describe(self, data: bytes, from_client: bool) -> str:
        """Return a short trace label for bytes exchanged between a client and a frontend."""
        ...


class ServiceUnderTest(ObservedService, Protocol):
    """The interface of an observed service that also supplies the workload that exercises it."""

    clients_can_restart: bool
    """Whether clients can be killed and restarted."""

    def workload(self, simulation: Simulation, servers: list[str], plan: Plan) -> Workload:
        """Create the clients for one run. They connect to `servers`, given as "host:port"."""


class CampaignService(ServiceUnderTest, Protocol):
    """The interface of a simulated service that declares the coverage that a campaign of many seeds must reach."""

    supports_write_burst: bool
    """Whether the `write-burst` fault makes some clients write without waiting for responses."""
    required_coverage: tuple[str, ...]
    """Coverage counters that the clients must reach in a campaign with all faults."""
