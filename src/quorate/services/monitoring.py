"""The types with which a service declares its conditions and metrics, in `ServiceSpec.monitoring`.

The node passes a service's statistics on without interpreting them. The registry imports the declarations, so they must
not import a store or a frontend.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import NamedTuple, Protocol, TypeAlias, runtime_checkable

from quorate.net.wire.admin import Condition, HealthCheck, NodeStatus, Severity


@dataclass(frozen=True, slots=True)
class ConditionType:
    """A kind of problem that a node can report, and its consequences. See `Condition` for the fields."""

    code: str
    severity: Severity
    fails: tuple[HealthCheck, ...]
    description: str
    """The text for docs/reference/conditions.md."""
    advice: str = ""

    def report(self, message: str, subject: str = "", *, stays_ready: bool = False) -> Condition:
        """Return a condition of this type. `stays_ready` applies an exemption that the description must state."""
        fails = tuple(check for check in self.fails if not (stays_ready and check is HealthCheck.READY))
        return Condition(self.code, self.severity, subject, message, self.advice, fails)


@dataclass(frozen=True, slots=True)
class MetricSpec:
    """Exports one statistic of a store, a frontend or a router as a Prometheus metric."""

    key: str
    """The key in the result of `stats`. If it ends with `_ms`, the value is converted to seconds."""
    name: str
    """The metric's name without the prefix `quorate_`."""
    help_text: str
    is_per_shard: bool = False
    """Whether the metric exists only once the service has been resharded."""
    is_counter: bool = False


class GaugeSpec(NamedTuple):
    """A gauge with labels of its own, whose samples come from a `GaugeSource`. `name` lacks the prefix `quorate_`."""

    name: str
    help_text: str
    labels: tuple[str, ...] = ()


GaugeSamples: TypeAlias = dict[tuple[GaugeSpec, tuple[str, ...]], float]
"""Maps a gauge and the values of its labels to a sample."""


@runtime_checkable
class GaugeSource(Protocol):
    """A frontend with gauges that are measured only for a scrape, and are not part of the status."""

    def gauge_samples(self, with_names: bool) -> GaugeSamples:
        """Return a bounded number of samples. Their labels contain parts of keys only if `with_names` is true."""
        ...


@dataclass(frozen=True, slots=True)
class ServiceMonitoring:
    """The conditions and metrics of a service, in addition to those that the node reports for every service."""

    metrics: tuple[MetricSpec, ...] = ()
    """A statistic without a metric of its own is exported as `quorate_service_value`."""
    condition_types: tuple[ConditionType, ...] = ()
    find_conditions: Callable[[NodeStatus], Iterable[Condition]] = lambda status: ()
    """Returns the service's current conditions, given the measurements in a status document."""
    gauges: tuple[GaugeSpec, ...] = ()
