"""Tracks the membership configurations in a log and computes the steps of a membership change.

A server uses the latest configuration in its log as soon as it is appended, whether or not it is committed (Raft
thesis, section 4.1). Waiting for the commit would let two leaders count quorums by different rules. Consequently,
truncating the log also rolls back the configurations in the removed entries.
"""

from __future__ import annotations

from quorate.consensus.api.membership import (
    Configuration,
    InvalidConfigurationError,
    decode_configuration,
    is_configuration,
)
from quorate.consensus.api.records import InvalidStateError, RecoveredState


class ConfigHistory:
    """The membership configuration at the latest snapshot, and every later configuration in the log with its index."""

    __slots__ = ("_base", "_base_index", "_changes", "latest", "latest_index")

    def __init__(self, base: Configuration, base_index: int) -> None:
        self._base = base
        self._base_index = base_index
        self._changes: list[tuple[int, Configuration]] = []
        self.latest = base
        self.latest_index = base_index
        """The index of the latest configuration entry, or the base index if there is none. The configuration is
        committed once this index is.
        """

    @property
    def previous(self) -> Configuration:
        """The configuration before the latest one, or the base configuration if there is no earlier one."""
        return self._changes[-2][1] if len(self._changes) > 1 else self._base

    def at(self, index: int) -> Configuration:
        """Return the configuration in effect at `index`, which must not be before the base index."""
        return next(
            (configuration for config_index, configuration in reversed(self._changes) if config_index <= index),
            self._base,
        )

    def append(self, index: int, payload: bytes) -> None:
        """Record a configuration entry. Raise `InvalidConfigurationError` if its payload is invalid."""
        assert index > self.latest_index, (index, self.latest_index)
        self._changes.append((index, decode_configuration(payload)))
        self._update_latest()

    def truncate_from(self, index: int) -> bool:
        """Discard the configurations at and after `index`, and return whether the latest configuration changed."""
        assert index > self._base_index, (index, self._base_index)
        previous_latest = self.latest
        while self._changes and self._changes[-1][0] >= index:
            self._changes.pop()
        self._update_latest()
        return self.latest is not previous_latest

    def compact(self, index: int, snapshot_config: Configuration | None = None) -> Configuration:
        """Advance the base index to `index`, and return the configuration in effect there.

        `snapshot_config` comes from the snapshot of a peer whose log matches up to `index`. This is how a node that
        joined later learns the initial configuration, which is not in the log.
        """
        assert index >= self._base_index, (index, self._base_index)
        while self._changes and self._changes[0][0] <= index:
            self._base = self._changes.pop(0)[1]
        if snapshot_config is not None:
            self._base = snapshot_config
        self._base_index = index
        self._update_latest()
        return self._base

    def _update_latest(self) -> None:
        self.latest_index, self.latest = self._changes[-1] if self._changes else (self._base_index, self._base)


def recover_config_history(initial: Configuration, recovered: RecoveredState) -> ConfigHistory:
    """Rebuild the configuration history from a recovered log.

    Raise `InvalidStateError` if a configuration is invalid.
    """
    compacted = recovered.compacted
    try:
        base = decode_configuration(compacted.configuration) if compacted.configuration else initial
        history = ConfigHistory(base, compacted.index)
        for entry in recovered.entries:
            if is_configuration(entry.payload):
                history.append(entry.index, entry.payload)
    except InvalidConfigurationError as error:
        raise InvalidStateError(f"a recovered configuration is invalid: {error}") from error
    return history


# --- Steps of a membership change ------------------------------------------------------------


def is_valid_target(current: Configuration, target: Configuration) -> bool:
    """Return whether a membership change can lead from `current` to `target`.

    The target must have voters, must not be joint, must not list a node as both voter and learner, and must not change
    the incarnation of a current voter.
    """
    reincarnated = [
        node for node, incarnation in target.voters.items() if current.voters.get(node, incarnation) != incarnation
    ]
    return (
        bool(target.voters)
        and not target.is_joint
        and not reincarnated
        and not target.voters.keys() & target.learners.keys()
    )


def add_learners_first(current: Configuration, target: Configuration) -> Configuration | None:
    """Return a configuration that keeps the current voters and adds the target's new members as learners.

    Return `None` if all new voters are already learners. The result keeps the current version, because it is only an
    intermediate step.
    """
    new_voters = {node: incarnation for node, incarnation in target.voters.items() if node not in current.voters}
    if all(current.learners.get(node) == incarnation for node, incarnation in new_voters.items()):
        return None
    learners = {node: incarnation for node, incarnation in target.learners.items() if node not in current.voters}
    return Configuration.make(current.version, current.voters, learners | new_voters)


def enter_joint(current: Configuration, target: Configuration) -> Configuration:
    """Return the joint configuration that leads to `target`, or the target itself if the voters do not change."""
    old_voters = current.voters if current.voters != target.voters else {}
    return Configuration.make(target.version, target.voters, target.learners, old_voters)


def leave_joint(joint: Configuration) -> Configuration:
    """Return the final configuration that follows a joint configuration."""
    assert joint.is_joint
    return Configuration.make(joint.version, joint.voters, joint.learners)
