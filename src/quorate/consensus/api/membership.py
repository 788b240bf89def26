"""The membership configuration of a consensus group: its voters, its learners and its encoding as a log entry.

A protocol stores each *configuration* in its log, because two candidates that disagree about the set of voters could
both be elected. The protocol does not choose the desired configuration. The membership service
(`quorate.services.membership`) chooses it and assigns it a version, and the leader of each group then moves its group
to that configuration.

A voter is identified by its node ID and its *incarnation*, which is the random ID of its data directory. A node that
returns under its old ID with an empty data directory has lost its votes. Its votes and acknowledgements must not count
until a configuration lists its new incarnation.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Self

import msgspec

from quorate.consensus.api.quorums import EmptyQuorum, Joint, Majority, Quorum

CONFIG_PREFIX: Final = b"\xc1"
"""The first byte of an entry payload that holds a configuration. MessagePack never uses this byte, so no command batch
starts with it.
"""


class InvalidConfigurationError(ValueError):
    """Raised when bytes cannot be decoded as a membership configuration."""


class Configuration(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The membership of a consensus group: its voters and learners, each as a map from node ID to incarnation.

    `old_voters` is empty except during joint consensus, when decisions need a majority of both the old and the new
    voters. Create instances with `make`, which sorts the IDs so that equal configurations have equal encodings.
    """

    version: int
    """The version of the cluster's membership decision. A joint configuration has the version of its target."""
    voters: dict[int, str]
    learners: dict[int, str] = {}
    old_voters: dict[int, str] = {}

    @classmethod
    def make(
        cls,
        version: int,
        voters: Mapping[int, str],
        learners: Mapping[int, str] | None = None,
        old_voters: Mapping[int, str] | None = None,
    ) -> Self:
        """Return a validated configuration with sorted node IDs.

        Raises:
            ValueError: A node is both a voter and a learner, or is a voter under two incarnations.
        """
        learners, old_voters = learners or {}, old_voters or {}
        if overlap := voters.keys() & learners.keys():
            raise ValueError(f"nodes {sorted(overlap)} cannot be both voters and learners")
        if reincarnated := [node for node in voters if old_voters.get(node, voters[node]) != voters[node]]:
            raise ValueError(f"nodes {reincarnated} must stop voting before they vote under another incarnation")
        return cls(
            version, dict(sorted(voters.items())), dict(sorted(learners.items())), dict(sorted(old_voters.items()))
        )

    @property
    def is_joint(self) -> bool:
        return bool(self.old_voters)

    @property
    def members(self) -> tuple[int, ...]:
        """The sorted IDs of all nodes that receive entries, including learners."""
        return tuple(sorted({*self.voters, *self.old_voters, *self.learners}))

    def quorum(self) -> Quorum:
        """Return the quorum rule: a majority of the voters and, during joint consensus, also of the old voters."""
        if not self.voters:
            return EmptyQuorum()
        majority = Majority(tuple(self.voters))
        return Joint(Majority(tuple(self.old_voters)), majority) if self.old_voters else majority

    def is_voter(self, node: int) -> bool:
        return node in self.voters or node in self.old_voters

    def voter_incarnation(self, node: int) -> str | None:
        """Return the incarnation under which `node` votes, or `None` if it is not a voter."""
        return self.voters.get(node, self.old_voters.get(node))

    def has_member(self, node: int, incarnation: str) -> bool:
        """Return whether this incarnation of `node` is a voter or a learner."""
        return incarnation in (self.voters.get(node), self.old_voters.get(node), self.learners.get(node))

    def encode(self) -> bytes:
        """Encode the configuration as the payload of a log entry."""
        return CONFIG_PREFIX + msgspec.msgpack.encode(self)


def is_configuration(payload: bytes) -> bool:
    return payload[:1] == CONFIG_PREFIX


def decode_configuration(payload: bytes) -> Configuration:
    """Decode the payload of a configuration entry.

    Raises:
        InvalidConfigurationError: The payload is not a valid configuration.
    """
    if not is_configuration(payload):
        raise InvalidConfigurationError("a configuration must begin with the byte 0xc1")
    try:
        decoded = msgspec.msgpack.decode(memoryview(payload)[1:], type=Configuration)
        return Configuration.make(decoded.version, decoded.voters, decoded.learners, decoded.old_voters)
    except (msgspec.DecodeError, ValueError) as error:
        raise InvalidConfigurationError(f"invalid configuration: {error}") from error


NO_CONFIGURATION: Final = Configuration(0, {})
"""The configuration of a node that has not received one yet. Such a node accepts entries, but it does not campaign or
count toward a quorum.
"""
