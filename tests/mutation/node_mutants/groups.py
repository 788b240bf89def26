"""Mutants of how groups are created and dropped, and of how replicas leave nodes and return."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant

_DIRECTORY: Final = "quorate.services.membership.directory"
_GROUP_MANAGER: Final = "quorate.node.groups.manager"
_GROUP_METADATA: Final = "quorate.node.groups.metadata"
_GROUP_REGISTRY: Final = "quorate.services.membership.group_registry"

MUTANTS: Final = (
    Mutant(
        "group_id_reused",
        "Group IDs are unique: the ID of the newest group is assigned again after that group is dropped",
        (
            Change(
                _GROUP_REGISTRY,
                "group, initial = directory.next_group, ",
                "group, initial = max(FIRST_CREATED_GROUP, max(directory.groups) + 1), ",
            ),
        ),
        check="group ID reuse",
    ),
    Mutant(
        "new_replica_starts_from_current_members",
        "Election Safety: a replica that starts late takes the group's current target as its initial configuration",
        (
            Change(
                "quorate.node.groups.replica_factory",
                "initial = record.initial_configuration\n",
                """initial = record.initial_configuration
        if initial.voters and record.group in self._admission._store.directory.groups:
            initial = self._admission._store.group_configuration(record.group)
""",
            ),
        ),
        check=("election safety", "configuration transition", "durable quorum"),
    ),
    Mutant(
        "dropped_group_keeps_running",
        "A dropped group stops everywhere: nodes ignore that it has left the directory",
        (Change(_GROUP_MANAGER, "return directory.is_dropped(group_id)", "return False"),),
        check="liveness",
    ),
    Mutant(
        "deleted_replica_keeps_log",
        "A dropped group releases its storage: its records stay in the WAL",
        (Change(_GROUP_METADATA, "(group_id, [DiscardGroup()])", "(group_id, [])"),),
        check="liveness",
    ),
    Mutant(
        "deleted_replica_keeps_snapshots",
        "A dropped group releases its storage: its snapshots stay on the disk",
        (Change(_GROUP_METADATA, "self._data_dir.snapshots.remove_all(group_id)", "pass"),),
        check="liveness",
    ),
    Mutant(
        "old_directory_followed_after_restart",
        "A deleted replica never returns: a restarted node acts on directory versions that it has already acted on",
        (Change(_GROUP_MANAGER, " or directory.version < self._metadata.version", ""),),
        check=("durability", "term monotonicity", "node failed"),
    ),
    Mutant(
        "replica_deleted_before_removal_commits",
        "A group survives a move: a node deletes its replica while the group may still need its vote",
        (
            Change(
                _DIRECTORY,
                "return 0 if self.replica_set is None else",
                """if self.replica_set is not None and node not in self.replica_set.nodes:
            return None
        return 0 if self.replica_set is None else""",
            ),
        ),
        check=("durability", "liveness"),
    ),
    Mutant(
        "returning_replica_keeps_id",
        "Election Safety: a replica that returns to a node without its votes has the identity of its first stay",
        (Change(_GROUP_REGISTRY, "dict.fromkeys(added, version)", "dict.fromkeys(added, 0)"),),
        check=("durability", "durable quorum", "term monotonicity"),
    ),
)
