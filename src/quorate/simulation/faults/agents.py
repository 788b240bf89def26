"""The faults of Consul client agents. Their hosts also take part in the network faults that affect all clients."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING, Final, NamedTuple

from quorate.simulation.faults.base import Fault, FaultContext, combine_undos, log_uniform, repeat
from quorate.simulation.harness.fault_state import Undo
from quorate.simulation.harness.world import World
from quorate.simulation.runtime.plan import Injection

if TYPE_CHECKING:
    from quorate.simulation.harness.agent_host import AgentHost

MEAN_INTERVAL_S: Final = 5.0
SHORT_S: Final = (0.1, 4.0)
OUTAGE_S: Final = (13.0, 18.0)
"""Longer than the silence after which the servers fail an agent."""
LONG_S: Final = (18.0, 30.0)
"""Often long enough to fail an agent, although each election restarts its timer."""


def _crash(world: World, host: AgentHost, random: Random) -> Undo:
    host.kill(power_loss=random.random() < 0.6)
    return host.hold_down()


def _lose_power_during_io(world: World, host: AgentHost, random: Random) -> Undo:
    host.disk.ops_until_power_loss = random.randrange(12)
    return host.hold_down()


def _crash_until_failed(world: World, host: AgentHost, random: Random) -> None:
    """Keep the agent down until the servers notice, even if that takes until after the other faults have ended."""
    host.on_failed.append(_crash(world, host, random))


def _stop(world: World, host: AgentHost, random: Random) -> Undo:
    host.stop(should_leave=random.random() < 0.8)
    return host.hold_down()


def _pause(world: World, host: AgentHost, random: Random) -> Undo | None:
    return world.fault_state.pause(host.host)


def _partition(world: World, host: AgentHost, random: Random) -> Undo:
    """Cut the agent off from all servers, or from one that it uses, in one or both directions."""
    servers = world.node_hosts()
    if host.machine is not None and random.random() < 0.6:
        servers = [each.remote[0] for each in host.machine.transports if each.remote[0] in servers][-1:]
    outgoing, incoming = [(host.host, each) for each in servers], [(each, host.host) for each in servers]
    return world.fault_state.cut(random.choice((outgoing, incoming, outgoing + incoming)))


def _reset_connections(world: World, host: AgentHost, random: Random) -> Undo:
    def reset() -> None:
        for server in world.node_hosts():
            world.simulation.network.reset(host.host, server)

    return repeat(world, random, log_uniform(random, 0.004, 0.02), reset)


def _break_disk(world: World, host: AgentHost, random: Random) -> Undo | None:
    """Make the disk full, failing or hung."""
    disk, roll = host.disk, random.randrange(3)
    if host.agent is None:
        return None  # An agent that cannot store its ID does not start.
    if roll == 0:
        disk.capacity_bytes = disk.used_bytes()
    elif roll == 1:
        disk.failing_syncs = True
    else:
        disk.hung_until_s = world.simulation.now_s + LONG_S[1]

    def undo() -> None:
        disk.capacity_bytes, disk.failing_syncs, disk.hung_until_s = None, False, 0.0

    return undo


def _skew_clock(world: World, host: AgentHost, random: Random) -> Undo | None:
    state, offset_ms = world.fault_state, random.choice((-1, 1)) * log_uniform(random, 10, 1e7)
    rate = random.uniform(0.98, 1.02)
    return combine_undos([state.skew_clock(host.host, rate), state.jump_clock(host.host, offset_ms)])


def _reload(world: World, host: AgentHost, random: Random) -> None:
    host.reload()


def _start_namesake(world: World, host: AgentHost, random: Random) -> None:
    for each in world.agents:
        if not each.start_count:
            each.start()


def _stop_servers(world: World, host: AgentHost, random: Random) -> Undo | None:
    """Kill or pause all servers. The servers' own faults are shorter than an agent's timeout."""
    if random.random() < 0.5:
        return combine_undos([world.crash(node) for node in world.running_nodes()])
    return combine_undos([undo for each in world.node_hosts() if (undo := world.fault_state.pause(each))])


class _Kind(NamedTuple):
    coverage_key: str
    inject: Callable[[World, AgentHost, Random], Undo | None]
    weight: float
    long_probability: float = 0.0
    long_s: tuple[float, float] = LONG_S


KINDS: Final = (
    _Kind("agents crashed", _crash, 4, 0.25),
    _Kind("agents crashed", _lose_power_during_io, 2),
    _Kind("agents crashed", _crash_until_failed, 1),
    _Kind("agents stopped", _stop, 2),
    _Kind("agents paused", _pause, 2, 0.4),
    _Kind("agents partitioned", _partition, 3, 0.6),
    _Kind("agent connections reset", _reset_connections, 3),
    _Kind("agent disks broken", _break_disk, 2, 0.1),
    _Kind("agent clocks skewed", _skew_clock, 2, 0.5),
    _Kind("agents reloaded", _reload, 3.2),
    _Kind("namesakes started", _start_namesake, 1.2),
    _Kind("long server outages", _stop_servers, 0.3, 1.0, OUTAGE_S),
)


class AgentFaults(Fault):
    """A simulator fault that disturbs a random client agent. `amount` is an index into `KINDS`."""

    name = "consul-agents"
    description = "Consul agents crash, leave, pause, reload, lose their servers or disks, or get a namesake"
    amount_range = (0.0, len(KINDS) - 1)
    needs_target = False

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        count, injections = round((context.end_s - context.begin_s) / MEAN_INTERVAL_S), []
        for kind in random.choices(KINDS, [kind.weight for kind in KINDS], k=count):
            duration_s = kind.long_s if random.random() < kind.long_probability else SHORT_S
            injections.append(context.random_injection(random, self.name, duration_s, "", float(KINDS.index(kind))))
        return injections

    def inject(self, world: World, injection: Injection) -> Undo | None:
        if not (hosts := [host for host in world.agents if host.start_count]):
            return None
        random, kind = world.random_for(injection), KINDS[int(injection.amount)]
        host = random.choice(hosts)
        world.coverage[kind.coverage_key] += 1
        world.record_fault(injection, f"{kind.coverage_key} ({host.name})")
        return kind.inject(world, host, random)
