"""A seeded random run of single-decree Paxos: a phase with faults, followed by a phase without."""

from __future__ import annotations

from random import Random

from quorate.consensus.api.replica import NodeId
from quorate.simulation.runtime.violation import Violation
from tests.support.single_decree_paxos.environment import CORRECT_ROLES, Environment, RandomFaults, Roles

FAULT_PHASE_MS = 1_000
RECOVERY_TIMEOUT_MS = 60_000
"""The virtual time after the fault phase within which every learner must learn the value."""


def walk(seed: int, roles: Roles = CORRECT_ROLES) -> Environment:
    """Run one seed and return the final environment.

    Raises:
        Violation: A safety or liveness property was broken.
    """
    random = Random(seed)
    nodes = tuple(range(1, random.choice((3, 3, 5)) + 1))
    proposers = {node: random.randrange(0, 40) for node in nodes[: random.randint(2, len(nodes))]}
    faults = RandomFaults(
        random,
        loss=random.choice((0.0, 0.05, 0.2)),
        duplication=random.choice((0.0, 0.2, 0.5)),
        straggling=random.choice((0.0, 0.2, 0.5)),
        max_delay_ms=random.choice((10, 60)),
        max_write_ms=random.choice((0, 10, 50)),
    )
    env = Environment(nodes, proposers, faults, random, roles)
    mean_crash_interval_ms = random.choice((None, 20, 40, 200))
    """The mean time between the crashes that happen at arbitrary moments."""
    crash_after_write = random.choice((0.0, 0.05, 0.3))
    downtime_ms = random.choice((5, 100))

    def crash(node: NodeId) -> None:
        env.crash(node, finished_writes=random.randrange(0, 3))
        env.after(random.randrange(0, downtime_ms), lambda: env.start(node))

    def crash_periodically(mean_ms: int) -> None:
        crash(random.choice(nodes))
        if env.now_ms < FAULT_PHASE_MS:
            env.after(random.randrange(1, 2 * mean_ms), lambda: crash_periodically(mean_ms))

    def after_write(node: NodeId) -> None:
        if env.now_ms < FAULT_PHASE_MS and random.random() < crash_after_write:
            crash(node)

    env.after_write = after_write
    if mean_crash_interval_ms is not None:
        env.after(mean_crash_interval_ms, lambda: crash_periodically(mean_crash_interval_ms))
    env.run(FAULT_PHASE_MS)
    env.faults = RandomFaults(random)
    env.run(FAULT_PHASE_MS + RECOVERY_TIMEOUT_MS, env.have_all_learned)
    if not env.have_all_learned():
        raise Violation("termination", "a learner did not learn the value after the faults ended")
    return env
