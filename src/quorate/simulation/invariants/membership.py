"""Checks that each membership configuration that a group commits is a safe transition from the previous one.

All violations are reported as "configuration transition". The rules are:

- The configuration version never decreases.
- The configuration that a node reports for a snapshot, if it knows one, is the one in effect at the snapshot's index.
- Voters change only through a joint configuration whose old voters are the previous voters. The next configuration is
  the same one without the old voters.
- A new voter must already be a learner with the same incarnation.
"""

from __future__ import annotations

from dataclasses import dataclass

from quorate.consensus.api.membership import NO_CONFIGURATION, Configuration
from quorate.consensus.api.replica import NodeId
from quorate.simulation.runtime.violation import Violation

CHECK_NAME = "configuration transition"


@dataclass(slots=True)
class MembershipChangeCounts:
    """Counts the committed membership changes of a run by type. The field names are used as coverage keys."""

    configuration_changes: int = 0
    joint_configurations: int = 0
    learners_promoted: int = 0
    members_removed: int = 0
    leaders_removed: int = 0
    """Voters that were removed by a configuration that they committed themselves as leader."""
    resyncs: int = 0
    """Voters that became learners with a new incarnation in order to resync."""


class ConfigurationHistory:
    """Checks that each membership configuration that a simulated group commits safely follows the previous one.

    Call `set_initial` with the first configuration and `commit` with each later one.
    """

    def __init__(self) -> None:
        self.counts = MembershipChangeCounts()
        self.latest = NO_CONFIGURATION
        self.index = 0
        """The log index of `latest`."""
        self._previous: list[tuple[int, Configuration]] = []
        """The configurations before `latest`, as (index, configuration)."""
        self.voters_by_version: dict[int, dict[int, str]] = {}
        """The voters of each committed configuration version."""

    def set_initial(self, initial: Configuration) -> None:
        if not self.latest.voters:
            self.latest = initial

    def commit(self, index: int, configuration: Configuration, leader: NodeId | None) -> None:
        """Record a committed configuration, or raise `Violation` if the transition is unsafe.

        `leader` is the node that committed it, or None if that is unknown.
        """
        previous, counts = self.latest, self.counts
        _check_transition(previous, configuration)
        self._previous.append((self.index, previous))
        self.latest, self.index = configuration, index
        self.voters_by_version[configuration.version] = configuration.voters
        counts.configuration_changes += 1
        if not configuration.is_joint:
            return
        counts.joint_configurations += 1
        for node in configuration.voters:
            counts.learners_promoted += node not in configuration.old_voters
        for node in configuration.old_voters:
            if node in configuration.learners:
                counts.resyncs += 1
            elif node not in configuration.voters:
                counts.members_removed += 1
                counts.leaders_removed += node == leader

    def check(self, node: NodeId, index: int, reported: Configuration) -> None:
        """Raise `Violation` if the configuration that `node` reports for a committed index was not in effect there."""
        history = [*self._previous, (self.index, self.latest)]
        expected = next(configuration for commit_index, configuration in reversed(history) if commit_index <= index)
        if reported.voters and reported != expected:
            raise Violation(
                CHECK_NAME,
                f"node {node} reported {reported} as the configuration at index {index}, but it was {expected}",
            )


def _check_transition(previous: Configuration, current: Configuration) -> None:
    def violation(reason: str) -> Violation:
        return Violation(CHECK_NAME, f"{current} was committed after {previous}: {reason}")

    if current.version < previous.version:
        raise violation("the version decreased")
    if previous.is_joint:
        if current != Configuration.make(previous.version, previous.voters, previous.learners):
            raise violation("a joint configuration must be followed by its final configuration")
        return
    if (current.old_voters or current.voters) != previous.voters:
        raise violation("voters may change only through a joint configuration whose old voters are the previous voters")
    if current.is_joint and current.version == previous.version:
        raise violation("a joint configuration must have a new version")
    for node, incarnation in current.voters.items():
        if node not in previous.voters and previous.learners.get(node) != incarnation:
            raise violation(f"node {node} became a voter without being a learner with the same incarnation")
