"""Generates a run's fault schedule from its seed, as bursts and scripted sequences of a random subset of the faults.

Runs differ in which faults they use, not only in timing (Groce et al., "Swarm Testing", ISSTA 2012), because omitting
one fault lets the others reach states that it would prevent. Each seed therefore chooses its own subset of the faults
and a frequency for each. Faults are injected in bursts. The quiet period between bursts lets the cluster recover, since
a cluster that makes no progress has no data to lose.

Some failures need several faults with related timing, which independent random times would rarely produce.
`faults.scenarios.general` defines such sequences. A sequence is used only if its required faults are enabled.

Half of the seeds also get one scenario from `faults.scenarios.rare_paths`, which replaces the faults that overlap it.
It uses a separate random generator, so it does not affect the rest of the schedule. With Paxos, some of the other
seeds get a scenario that leaves gaps in the log.

With some seeds, disks are also slow for the entire run, including the healing phase. With some, groups are created,
moved and dropped during much of the run. Rollouts and the faults of sharded runs last as long. With some seeds, disks
hang for longer than a burst, or forever. All these choices also use separate random generators.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from random import Random

from quorate.simulation.faults import FAULTS
from quorate.simulation.faults.agents import AgentFaults
from quorate.simulation.faults.base import FaultContext
from quorate.simulation.faults.disks import PersistentSlowDisk
from quorate.simulation.faults.groups import GroupChurn
from quorate.simulation.faults.hung_disk import HungDisk, PersistentHungDisk
from quorate.simulation.faults.scenarios.general import SEQUENCES
from quorate.simulation.faults.scenarios.rare_paths import PAXOS_GAP_SEQUENCE, RARE_PATH_SEQUENCES
from quorate.simulation.runtime.plan import Injection

FIRST_BURST_DELAY_RANGE_S = (0.2, 4.0)
BURST_LENGTH_RANGE_S = (1.0, 8.0)
QUIET_PERIOD_RANGE_S = (1.5, 6.0)
QUIET_PERIOD_FACTORS = (0.4, 0.7, 1.0, 2.0)
"""Multipliers for the length of the quiet periods. Each run picks one."""
MAX_FAULTS_PER_BURST_CHOICES = (1, 2, 3, 5, 8)
"""Upper limits on the number of faults in a burst. Each run picks one."""
SINGLE_FAULT_PROBABILITY, ALL_FAULTS_PROBABILITY = 0.15, 0.15
"""The fractions of seeds that use only one fault and that use all faults."""
SEQUENCE_PROBABILITY = 0.35
"""The fraction of bursts that are a predefined fault sequence."""
BACKGROUND_FAULT_PROBABILITY = 0.3
"""The probability that a fault with a `background_range` is active at low intensity for the whole run."""
SLOW_DISKS_PROBABILITY = 0.15
"""The fraction of seeds in which disks are permanently slow."""
GROUP_CHURN_PROBABILITY = 0.4
"""The fraction of seeds in which the group directory changes."""
HUNG_DISK_PROBABILITY = 0.2
"""The fraction of seeds in which disks hang. In half of them, the hang replaces the bursts that overlap it, because its
check needs an otherwise healthy cluster.
"""
PERSISTENT_HANG_PROBABILITY = 0.15
"""The fraction of seeds in which a disk hangs forever."""
SHARD_FAULT_PROBABILITY = 0.65
"""The fraction of sharded runs that have each of the faults in `faults.shards`."""
OBJECTS_FAULT_PROBABILITY = 0.4
"""The fraction of the objects workload's runs that have each of the faults that need objects."""
AGENT_FAULT_PROBABILITY = 0.85
"""The fraction of the Consul workload's runs in which the client agents have faults of their own."""
RARE_SCENARIO_PROBABILITY = 0.5
"""The fraction of seeds that include one of `RARE_PATH_SEQUENCES`."""
PAXOS_GAP_PROBABILITY = 0.15
"""The additional fraction of Paxos seeds that include `PAXOS_GAP_SEQUENCE`."""
RARE_SCENARIO_MIN_RUN_S = 20.0
"""The minimum run length for a rare-path scenario, which leaves time for activity before and after it."""
RARE_SCENARIO_MIN_NODES = 3
"""The scenarios need a leader, a follower, and a third node that is absent or gets elected."""


def generate_injections(seed: int | str, context: FaultContext, names: Sequence[str]) -> tuple[Injection, ...]:
    """Return a run's injections of the faults in `names` within the window of `context`, sorted by start time."""
    if context.end_s <= context.begin_s:
        return ()
    injections = [
        *_generate_lasting(Random(f"{seed}/lasting"), context, names, PersistentSlowDisk.name, SLOW_DISKS_PROBABILITY),
        *_generate_lasting(Random(f"{seed}/groups"), context, names, GroupChurn.name, GROUP_CHURN_PROBABILITY),
        *_generate_lasting(
            Random(f"{seed}/hung forever"), context, names, PersistentHungDisk.name, PERSISTENT_HANG_PROBABILITY
        ),
        *_add_hung_disk(Random(f"{seed}/hung"), context, names, _generate_transient(seed, context, names)),
    ]
    for name, fault in FAULTS.items():
        if fault.needs_shards and context.is_sharded:
            injections += _generate_lasting(Random(f"{seed}/{name}"), context, names, name, SHARD_FAULT_PROBABILITY)
        elif fault.needs_objects and context.has_objects:
            injections += _generate_lasting(Random(f"{seed}/{name}"), context, names, name, OBJECTS_FAULT_PROBABILITY)
    if context.has_consul:
        faults = _generate_lasting(Random(f"{seed}/agents"), context, names, AgentFaults.name, AGENT_FAULT_PROBABILITY)
        for hang in injections:
            if hang.fault == HungDisk.name:  # Any other fault would disable its check.
                faults = _clear_period(faults, context, hang.at_s, hang.at_s + hang.for_s)
        injections += faults
    return tuple(sorted(injections, key=lambda injection: injection.at_s))


def _generate_lasting(
    random: Random, context: FaultContext, names: Sequence[str], name: str, probability: float
) -> list[Injection]:
    """Return, with the given probability, a fault that lasts through many bursts of the others."""
    if name not in names or (len(names) > 1 and random.random() >= probability):
        return []
    return FAULTS[name].generate(random, context)


def _generate_transient(seed: int | str, context: FaultContext, names: Sequence[str]) -> list[Injection]:
    """Return the injections that end before the healing phase.

    These are background faults, bursts and possibly a rare-path scenario.
    """
    random = Random(f"{seed}/faults")
    lasting = (PersistentSlowDisk.name, GroupChurn.name, HungDisk.name, PersistentHungDisk.name, AgentFaults.name)
    excluded = {
        name for name, fault in FAULTS.items() if fault.is_rare_path_only or fault.needs_shards or fault.needs_objects
    }
    enabled = [name for name in FAULTS if name in names and name not in excluded and name not in lasting]
    if not enabled:
        return []
    chosen = _choose_faults(random, enabled)
    weights = {name: 0.05 + random.random() ** 2 for name in chosen}
    max_per_burst, quiet_factor = random.choice(MAX_FAULTS_PER_BURST_CHOICES), random.choice(QUIET_PERIOD_FACTORS)
    injections = _generate_background(random, context, chosen)
    sequences = [
        sequence
        for sequence in SEQUENCES
        if len(chosen) > 1 and sequence.faults <= set(enabled) and sequence.applies_to(context)
    ]
    at_s = context.begin_s + random.uniform(*FIRST_BURST_DELAY_RANGE_S)
    while at_s < context.end_s - BURST_LENGTH_RANGE_S[0]:
        sequence = random.choice(sequences) if sequences and random.random() < SEQUENCE_PROBABILITY else None
        length_s = random.uniform(*(sequence.duration_range_s if sequence is not None else BURST_LENGTH_RANGE_S))
        burst = replace(context, begin_s=at_s, end_s=min(at_s + length_s, context.end_s))
        if sequence is None:
            injections += _generate_burst(random, burst, chosen, weights, random.randint(1, max_per_burst))
        elif burst.end_s - burst.begin_s >= sequence.duration_range_s[0]:
            injections += [item for item in sequence.generate(random, burst) if item.fault in names]
        at_s = burst.end_s + quiet_factor * random.uniform(*QUIET_PERIOD_RANGE_S)
    return _add_rare_scenario(Random(f"{seed}/accident"), context, names, injections)


def _add_rare_scenario(
    random: Random, context: FaultContext, names: Sequence[str], injections: list[Injection]
) -> list[Injection]:
    roll = random.random()
    if roll >= RARE_SCENARIO_PROBABILITY + PAXOS_GAP_PROBABILITY:
        return injections
    candidates = RARE_PATH_SEQUENCES if roll < RARE_SCENARIO_PROBABILITY else (PAXOS_GAP_SEQUENCE,)
    scenarios = [scenario for scenario in candidates if scenario.faults <= set(names) and scenario.applies_to(context)]
    is_large_enough = (
        context.end_s - context.begin_s >= RARE_SCENARIO_MIN_RUN_S and context.nodes >= RARE_SCENARIO_MIN_NODES
    )
    if not scenarios or not is_large_enough:
        return injections
    # Protocol-specific scenarios get double weight, because campaigns for other protocols never run them.
    scenario = random.choice([*scenarios, *(item for item in scenarios if item.protocol is not None)])
    length_s = random.uniform(*scenario.duration_range_s)
    begin_s = random.uniform(context.begin_s + FIRST_BURST_DELAY_RANGE_S[1], context.end_s - length_s)
    burst = replace(context, begin_s=begin_s, end_s=begin_s + length_s)
    return _clear_period(injections, context, burst.begin_s, burst.end_s) + scenario.generate(random, burst)


def _add_hung_disk(
    random: Random, context: FaultContext, names: Sequence[str], injections: list[Injection]
) -> list[Injection]:
    for hang in _generate_lasting(random, context, names, HungDisk.name, HUNG_DISK_PROBABILITY):
        if random.random() < 0.5:
            injections = _clear_period(injections, context, hang.at_s, hang.at_s + hang.for_s)
        injections = [*injections, hang]
    return injections


def _clear_period(injections: list[Injection], context: FaultContext, begin_s: float, end_s: float) -> list[Injection]:
    """Remove the injections that overlap a period, but keep the background faults, which last for the whole run."""
    return [
        item
        for item in injections
        if item.at_s == context.begin_s or item.at_s > end_s or item.at_s + item.for_s < begin_s
    ]


def _choose_faults(random: Random, enabled: list[str]) -> list[str]:
    """Return the subset of the enabled faults that this run uses: one, all, or a random selection."""
    roll = random.random()
    if roll < SINGLE_FAULT_PROBABILITY:
        return [random.choice(enabled)]
    if roll < SINGLE_FAULT_PROBABILITY + ALL_FAULTS_PROBABILITY:
        return enabled
    probability = random.uniform(0.15, 0.75)
    return [name for name in enabled if random.random() < probability] or [random.choice(enabled)]


def _generate_background(random: Random, context: FaultContext, chosen: list[str]) -> list[Injection]:
    injections = []
    for name in chosen:
        amount_range = FAULTS[name].background_range
        if amount_range is not None and random.random() < BACKGROUND_FAULT_PROBABILITY:
            at_s = context.begin_s
            injections.append(Injection(name, at_s, context.end_s - at_s, "all", random.uniform(*amount_range)))
    return injections


def _generate_burst(
    random: Random, burst: FaultContext, names: list[str], weights: dict[str, float], count: int
) -> list[Injection]:
    if not names:
        return []
    selected = random.choices(names, [weights[name] for name in names], k=count)
    return [injection for name in selected for injection in FAULTS[name].generate(random, burst)]
