"""Applies and undoes network, disk and clock faults, so that ending one does not cancel another that overlaps it.

Each method starts a fault and returns a function that undoes it. While two faults affect the same setting, the more
severe one applies, except that clock faults accumulate. The setting returns to normal when the last fault ends.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import TypeAlias

from quorate.simulation.harness.cluster import SimulatedCluster, node_host
from quorate.simulation.runtime.disk import SYNC_LATENCY_S, WRITE_LATENCY_S
from quorate.simulation.runtime.machine import Machine
from quorate.simulation.runtime.message_faults import MessageFaultRates, MessageFaults
from quorate.simulation.runtime.scheduler import Simulation

Undo: TypeAlias = Callable[[], None]
"""A function that ends a fault. Those that `FaultState` returns are idempotent."""


class CombinedSetting:
    """A simulated network, disk or clock parameter whose value combines those of all faults active on it."""

    def __init__(self, combine: Callable[[Iterable[float]], float], apply: Callable[[float], None]) -> None:
        """`combine` must return the fault-free value for an empty input. `apply` receives each new value."""
        self._combine = combine
        self._apply = apply
        self._values: dict[int, float] = {}
        self._last_id = 0

    def add(self, value: float) -> Undo:
        """Add one fault's value, and return a function that removes it."""
        self._last_id += 1
        value_id = self._last_id
        self._values[value_id] = value
        self._apply(self._combine(self._values.values()))
        return lambda: self._remove(value_id)

    def _remove(self, value_id: int) -> None:
        if self._values.pop(value_id, None) is not None:
            self._apply(self._combine(self._values.values()))


class FaultState:
    """Applies and undoes a simulated cluster's network, clock and disk faults, which may overlap.

    Hosts are IP addresses, nodes are IDs, and rates of loss or duplication are probabilities from 0 to 1.
    """

    def __init__(self, simulation: Simulation, cluster: SimulatedCluster, message_faults: MessageFaults | None) -> None:
        self.had_failing_syncs: set[int] = set()
        """Nodes whose syncs were set to fail at some time since they last started."""
        self.had_full_disk: set[int] = set()
        """Nodes whose disk was filled at some time since they last started."""
        self._simulation = simulation
        self._cluster = cluster
        self._message_faults = message_faults
        self._settings: dict[tuple[str, ...], CombinedSetting] = {}
        self._pauses: Counter[Machine] = Counter()
        self._clock_rates: dict[str, float] = {}
        self._wall_offsets_ms: dict[str, float] = {}

    def on_node_started(self, node: int) -> None:
        """Reset the disk fault records of a node that has just booted, and apply its clock faults."""
        disk = self._cluster.disks[node]
        if not disk.failing_syncs:
            self.had_failing_syncs.discard(node)
        if disk.capacity_bytes is None:
            self.had_full_disk.discard(node)
        self.apply_clock_faults(node_host(node))

    def apply_clock_faults(self, host: str) -> None:
        """Apply the host's clock faults to the machine that currently runs on it."""
        machine = self._simulation.machines.get(host)
        if machine is not None:
            machine.wall_offset_ms = int(self._wall_offsets_ms.get(host, 0))
            machine.set_clock_rate(self._clock_rates.get(host, 1.0))

    # --- network -----------------------------------------------------------------------------

    def lose_packets(self, source: str, target: str, rate: float) -> Undo:
        """Lose packets from `source` to `target` with probability `rate`. TCP retransmits them."""
        link = self._simulation.network.link(source, target)

        def apply(loss: float) -> None:
            link.loss = loss

        return self._add_setting(("loss", source, target), _max_or(0.0), apply, rate)

    def delay_packets(self, source: str, target: str, factor: float) -> Undo:
        """Multiply the latency from `source` to `target` by `factor`."""
        link = self._simulation.network.link(source, target)

        def apply(delay_factor: float) -> None:
            link.delay_factor = delay_factor

        return self._add_setting(("delay", source, target), _max_or(1.0), apply, factor)

    def split_reads(self, rate: float) -> Undo:
        """Make reads return only part of the available data with probability `rate`."""
        network = self._simulation.network

        def apply(partial_read_rate: float) -> None:
            network.partial_read_rate = partial_read_rate

        return self._add_setting(("split reads",), _max_or(0.0), apply, rate)

    def cut(self, pairs: Iterable[tuple[str, str]]) -> Undo:
        """Block all traffic for each (source, target) pair of hosts."""
        network = self._simulation.network
        cuts = list(pairs)
        for source, target in cuts:
            network.cut(source, target)

        def undo() -> None:
            for source, target in cuts:
                network.heal(source, target)
            cuts.clear()

        return undo

    # --- consensus messages ------------------------------------------------------------------

    def drop_messages(self, rate: float) -> Undo | None:
        """Drop consensus messages with probability `rate`. Return None if messages are not observed."""
        return self._set_message_fault("dropped", rate)

    def duplicate_messages(self, rate: float, max_delay_s: float) -> Undo | None:
        """Deliver consensus messages a second time with probability `rate`, after a delay of up to `max_delay_s`."""
        return _both(self._set_message_fault("duplicated", rate), self._set_message_fault("max_delay_s", max_delay_s))

    def delay_messages(self, rate: float, max_delay_s: float) -> Undo | None:
        """Delay consensus messages with probability `rate`, so that later ones overtake them."""
        return _both(self._set_message_fault("delayed", rate), self._set_message_fault("max_delay_s", max_delay_s))

    def _set_message_fault(self, field_name: str, amount: float) -> Undo | None:
        message_faults = self._message_faults
        if message_faults is None:
            return None

        def apply(combined: float) -> None:
            no_faults = MessageFaultRates()
            rates = message_faults.rates or no_faults
            rates = replace(rates, **{field_name: combined})
            message_faults.rates = None if rates == no_faults else rates

        return self._add_setting(("messages", field_name), _max_or(0.0), apply, amount)

    # --- machines ----------------------------------------------------------------------------

    def pause(self, host: str) -> Undo | None:
        """Pause a host as SIGSTOP does. Return None if nothing runs on it."""
        machine = self._simulation.machines.get(host)
        if machine is None:
            return None
        pauses = self._pauses
        pauses[machine] += 1
        machine.pause()

        def undo() -> None:
            pauses[machine] -= 1
            if machine.alive and not pauses[machine]:
                machine.resume()

        return _once(undo)

    def skew_clock(self, host: str, rate: float) -> Undo:
        """Make a host's clocks run `rate` times as fast as true time, across restarts."""

        def apply(combined: float) -> None:
            self._clock_rates[host] = combined
            self.apply_clock_faults(host)

        return self._add_setting(("rate", host), math.prod, apply, rate)

    def jump_clock(self, host: str, offset_ms: float) -> Undo:
        """Move a host's wall clock forward or backward by `offset_ms`, across restarts."""

        def apply(combined: float) -> None:
            self._wall_offsets_ms[host] = combined
            self.apply_clock_faults(host)

        return self._add_setting(("jump", host), math.fsum, apply, offset_ms)

    # --- disks -------------------------------------------------------------------------------

    def slow_syncs(self, node: int, max_sync_s: float) -> Undo:
        """Make a node's syncs take between a quarter of `max_sync_s` and `max_sync_s`.

        Writes take a fiftieth of it, because a kernel throttles processes that write faster than the device.
        """
        disk = self._cluster.disks[node]

        def apply(max_sync_s: float) -> None:
            disk.sync_s = (max_sync_s / 4, max_sync_s) if max_sync_s else SYNC_LATENCY_S
            disk.write_s = max(WRITE_LATENCY_S, max_sync_s / 50)

        return self._add_setting(("slow disk", str(node)), _max_or(0.0), apply, max_sync_s)

    def fail_syncs(self, node: int) -> Undo:
        """Make a node's syncs fail."""
        disk = self._cluster.disks[node]
        self.had_failing_syncs.add(node)

        def apply(failing: float) -> None:
            disk.failing_syncs = bool(failing)

        return self._add_setting(("failing disk", str(node)), _max_or(0), apply, 1)

    def hang_syncs(self, node: int, until_s: float) -> Undo:
        """Keep a node's syncs from returning before the true time `until_s`."""
        disk = self._cluster.disks[node]

        def apply(hung_until_s: float) -> None:
            disk.hung_until_s = hung_until_s

        return self._add_setting(("hung disk", str(node)), _max_or(0.0), apply, until_s)

    def fill_disk(self, node: int, free_bytes: float) -> Undo:
        """Limit a node's disk so that only `free_bytes` remain."""
        disk = self._cluster.disks[node]
        self.had_full_disk.add(node)

        def apply(capacity_bytes: float) -> None:
            disk.capacity_bytes = None if capacity_bytes == math.inf else int(capacity_bytes)

        smallest = lambda values: min(values, default=math.inf)  # noqa: E731
        return self._add_setting(("full disk", str(node)), smallest, apply, disk.used_bytes() + free_bytes)

    # --- internals -------------------------------------------------------------------------------------

    def _add_setting(
        self,
        key: tuple[str, ...],
        combine: Callable[[Iterable[float]], float],
        apply: Callable[[float], None],
        value: float,
    ) -> Undo:
        if key not in self._settings:
            self._settings[key] = CombinedSetting(combine, apply)
        return self._settings[key].add(value)


def _max_or(default: float) -> Callable[[Iterable[float]], float]:
    return lambda values: max(values, default=default)


def _both(first: Undo | None, second: Undo | None) -> Undo | None:
    if first is None or second is None:
        return None
    undos = (first, second)

    def undo() -> None:
        for undo_part in undos:
            undo_part()

    return undo


def _once(undo: Undo) -> Undo:
    pending = [undo]

    def call() -> None:
        if pending:
            pending.pop()()

    return call
