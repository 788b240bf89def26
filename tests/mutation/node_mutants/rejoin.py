"""Mutants of how a node rejoins after its data directory is lost or corrupted (docs/internals/membership.md)."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant

_BASE_REPLICA: Final = "quorate.consensus.common.base_replica"
_DATA_DIR: Final = "quorate.node.data_dir"
_PEER_ADMISSION: Final = "quorate.node.membership.peer_admission"
_STORE: Final = "quorate.services.membership.store"

MUTANTS: Final = (
    Mutant(
        "wiped_node_votes",
        "Election Safety and Leader Completeness: a wiped node is admitted as the voter that it used to be",
        (
            Change(
                _PEER_ADMISSION,
                "self.join_requests[peer.node] = JoinRequest(\n",
                """if previous_incarnation:
            return
        self.join_requests[peer.node] = JoinRequest(
""",
            ),
            Change(
                _BASE_REPLICA,
                """if (
                state.incarnations.get(event.sender, event.incarnation) == event.incarnation
                or not event.message.is_acknowledgement()
            ):
""",
                "if True or not event.message.is_acknowledgement():\n",
            ),
        ),
        check=("pre-vote", "durable quorum"),
    ),
    Mutant(
        "wiped_node_never_resynced",
        "The cluster heals itself: a wiped founding member connects as a known one and is never resynced",
        (
            Change(
                _PEER_ADMISSION,
                "if peer.founders.get(self.node) == self._identity.incarnation:",
                "if self.node in peer.founders:",
            ),
        ),
        check="liveness",
    ),
    Mutant(
        "new_data_dir_keeps_incarnation",
        "A voter is identified by its data directory: an empty directory reuses the lost one's incarnation",
        (
            Change(
                _DATA_DIR,
                "identity = Identity.open(disk, config.cluster, config.node, new_incarnation(), format_protocols"
                "(protocols))",
                'identity = Identity.open(disk, config.cluster, config.node, f"{config.node:032x}", format_proto'
                "cols(protocols))",
            ),
        ),
        check="liveness",
    ),
    Mutant(
        "resyncing_node_votes_immediately",
        "A resyncing node starts as a learner: it becomes a voter as soon as its new incarnation is recorded",
        (
            Change(
                _STORE,
                """voter=False,
            auto_promote=reinstated is None,
""",
                """voter=True,
            auto_promote=False,
""",
            ),
        ),
        check="liveness",
    ),
    Mutant(
        "resynced_node_never_promoted",
        "The cluster heals itself: a resynced node stays a learner, so the next failure loses the quorum",
        (
            Change(
                _STORE,
                """                if member.auto_promote:
                    return Promote(self.version, node)
""",
                "",
            ),
        ),
        check="liveness",
    ),
)
