"""What goes wrong in a run, drawn from its seed.

Runs differ in kind, not only in their dates (Groce and others, "Swarm Testing", ISSTA 2012): a fault that is
left out lets others do what they could not do beside it.  So each seed draws its own faults, and how
often each comes.  They come in bouts; between two bouts nothing new goes wrong and the cluster
recovers, because without progress there is nothing that could be lost.

Some accidents are sequences of faults whose dates hang together, which random dates would seldom
hit.  `sequences` has those; they are drawn where all of their parts are wanted.

Half of the seeds have an accident besides (`accidents`), in the place of what else would go wrong in its time.  It is
drawn from random numbers of its own, so the others go wrong as they did before there were any.

In some seeds disks are slow for the whole run and beyond it, whatever else goes wrong.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from random import Random

from quorate.simulation.faults import ACCIDENTAL, FAULTS
from quorate.simulation.faults.base import Setting
from quorate.simulation.faults.disks import LastingSlowDisk
from quorate.simulation.faults.scenarios.general import SEQUENCES
from quorate.simulation.faults.scenarios.rare_paths import ACCIDENTS
from quorate.simulation.runtime.plan import Injection

FIRST_BOUT_S = (0.2, 4.0)
BOUT_S = (1.0, 8.0)
QUIET_S = (1.5, 6.0)
PACES = (0.4, 0.7, 1.0, 2.0)
"""What the quiet is multiplied with: one of them for a whole run."""
COUNTS = (1, 2, 3, 5, 8)
"""Most faults in a bout: one of them for a whole run."""
SINGLE_SHARE, ALL_SHARE = 0.15, 0.15
"""Of the seeds: those with one fault only, and those with all of them."""
SEQUENCE_SHARE = 0.35
"""Of the bouts."""
MILD_SHARE = 0.3
"""Of the faults that can bear it: how often they go on for the whole run, mildly."""
LASTING_SHARE = 0.15
"""Of the seeds: those in which disks stay slow."""
ACCIDENT_SHARE = 0.5
"""Of the seeds."""
ACCIDENT_ROOM_S = 20.0
"""A run must last as long, so that there is something before the accident and after it."""
ACCIDENT_NODES = 3
"""A leader, a follower, and one that is away or elected."""


def draw_injections(seed: int | str, setting: Setting, names: Sequence[str]) -> tuple[Injection, ...]:
    """The faults of a run, in the order of their beginnings.  `setting` spans the safety phase."""
    if setting.end_s <= setting.begin_s:
        return ()
    found = _draw_lasting(Random(f"{seed}/lasting"), setting, names) + _draw_passing(seed, setting, names)
    return tuple(sorted(found, key=lambda injection: injection.at_s))


def _draw_lasting(random: Random, setting: Setting, names: Sequence[str]) -> list[Injection]:
    if LastingSlowDisk.name not in names or (len(names) > 1 and random.random() >= LASTING_SHARE):
        return []
    return FAULTS[LastingSlowDisk.name].draw(random, setting)


def _draw_passing(seed: int | str, setting: Setting, names: Sequence[str]) -> list[Injection]:
    random = Random(f"{seed}/faults")
    apart = {*ACCIDENTAL, LastingSlowDisk.name}
    wanted = [name for name in FAULTS if name in names and name not in apart]
    if not wanted:
        return []
    chosen = _choose(random, wanted)
    weights = {name: 0.05 + random.random() ** 2 for name in chosen}
    per_bout, pace = random.choice(COUNTS), random.choice(PACES)
    found = _draw_mild(random, setting, chosen)
    sequences = [
        sequence
        for sequence in SEQUENCES
        if len(chosen) > 1 and sequence.parts <= set(wanted) and sequence.suits(setting)
    ]
    at_s = setting.begin_s + random.uniform(*FIRST_BOUT_S)
    while at_s < setting.end_s - BOUT_S[0]:
        sequence = random.choice(sequences) if sequences and random.random() < SEQUENCE_SHARE else None
        length_s = random.uniform(*(sequence.length_s if sequence is not None else BOUT_S))
        bout = replace(setting, begin_s=at_s, end_s=min(at_s + length_s, setting.end_s))
        if sequence is None:
            found += _draw_bout(random, bout, chosen, weights, random.randint(1, per_bout))
        elif bout.end_s - bout.begin_s >= sequence.length_s[0]:
            found += sequence.draw(random, bout)
        at_s = bout.end_s + pace * random.uniform(*QUIET_S)
    return _with_accident(Random(f"{seed}/accident"), setting, names, found)


def _with_accident(random: Random, setting: Setting, names: Sequence[str], found: list[Injection]) -> list[Injection]:
    accidents = [accident for accident in ACCIDENTS if accident.parts <= set(names) and accident.suits(setting)]
    has_room = setting.end_s - setting.begin_s >= ACCIDENT_ROOM_S and setting.nodes >= ACCIDENT_NODES
    if not accidents or not has_room or random.random() >= ACCIDENT_SHARE:
        return found
    # Those that are meant for one protocol alone count double: no other campaign has them.
    accident = random.choice([*accidents, *(each for each in accidents if each.protocol is not None)])
    length_s = random.uniform(*accident.length_s)
    begin_s = random.uniform(setting.begin_s + FIRST_BOUT_S[1], setting.end_s - length_s)
    bout = replace(setting, begin_s=begin_s, end_s=begin_s + length_s)
    # What is mild goes on for the whole run.
    others = [
        each
        for each in found
        if each.at_s == setting.begin_s or each.at_s > bout.end_s or each.at_s + each.for_s < bout.begin_s
    ]
    return others + accident.draw(random, bout)


def _choose(random: Random, wanted: list[str]) -> list[str]:
    kind = random.random()
    if kind < SINGLE_SHARE:
        return [random.choice(wanted)]
    if kind < SINGLE_SHARE + ALL_SHARE:
        return wanted
    share = random.uniform(0.15, 0.75)
    return [name for name in wanted if random.random() < share] or [random.choice(wanted)]


def _draw_mild(random: Random, setting: Setting, chosen: list[str]) -> list[Injection]:
    found = []
    for name in chosen:
        amounts = FAULTS[name].mild
        if amounts is not None and random.random() < MILD_SHARE:
            at_s = setting.begin_s
            found.append(Injection(name, at_s, setting.end_s - at_s, "all", random.uniform(*amounts)))
    return found


def _draw_bout(
    random: Random, bout: Setting, names: list[str], weights: dict[str, float], count: int
) -> list[Injection]:
    if not names:
        return []
    drawn = random.choices(names, [weights[name] for name in names], k=count)
    return [injection for name in drawn for injection in FAULTS[name].draw(random, bout)]
