"""Decides which peer messages a node accepts from the holder of a data node's certificate.

A data node is trusted with the shards, which it stores, leads and routes requests to. In the cluster group it is a
learner that reports on itself and on the shards. It has no part in any other group. The rules are allowlists, so a new
message or command is denied until it is added here. See docs/operations/data-nodes.md.
"""

from __future__ import annotations

from typing import Final

from quorate.common.security.required_credentials import listener_of
from quorate.consensus.api.replica import Message
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.replication import messages
from quorate.services.common.schema_registry import RunSchema, SetRetirement
from quorate.services.common.shard_map import FIRST_SHARD
from quorate.services.membership import commands
from quorate.services.membership.credentials import DATA_NODE_LISTENER
from quorate.services.membership.store import ClusterStore

_STATUS_MESSAGES: Final = (
    messages.AppliedIndexes,
    messages.BackupResponse,  # A coordinator asks a data node only for shards.
    messages.DiskStatus,
    messages.NodeHeartbeat,
    messages.ServiceReport,
    messages.ShardReport,
    messages.StatusRequest,
    messages.StatusResponse,
    messages.Stopping,
)
_LEARNER_MESSAGES: Final = (messages.ForwardingPaused, messages.LogSummary, messages.SnapshotRequest, messages.WakeUp)
_SHARD_MESSAGES: Final = (
    *_LEARNER_MESSAGES,
    messages.Forward,
    messages.ForwardRejected,
    messages.PauseForwarding,
    messages.ResumeForwarding,
    messages.ServiceMessage,
    messages.Sleep,
)


def may_send(node: int, group: int, message: Message, members: ClusterStore, *, is_shard: bool) -> bool:
    """Return whether the data node `node` may send a message, which must have been taken out of its envelope."""
    if isinstance(message, _STATUS_MESSAGES):
        return True
    if isinstance(message, messages.ServiceQuery):
        return not (message.check or message.pause_side_effects)
    if is_shard:
        return type(message) not in messages.NODE_MESSAGES or isinstance(message, _SHARD_MESSAGES)
    if group != CLUSTER_GROUP:
        return False
    if isinstance(message, messages.Forward):
        return message.batch.origin == node and all(_may_submit(node, each, members) for each in message.batch.commands)
    # A replica follows any sender that claims to lead, because its own list of voters may be outdated.
    return isinstance(message, _LEARNER_MESSAGES) or message.is_acknowledgement() or message.is_read_index_request()


def _may_submit(node: int, encoded: bytes, members: ClusterStore) -> bool:
    try:
        command = commands.decode(encoded)
    except ValueError:
        return False
    match command:
        case commands.UpdateAddresses() | commands.SetLabels():
            return command.node == node
        case commands.ReportCredentials(report=report):
            is_about_objects = all(listener_of(name) in ("admin", DATA_NODE_LISTENER) for name in report.required)
            return command.node == node and is_about_objects
        case commands.VersionReached(group=group):
            return members.replica_set(group) is not None or members.directory.is_dropped(group)
        case commands.FinishSlotMove():
            return True
        case commands.ChangeSchemas(group=group, change=change):
            # A rollout may reach a data node first. Rollbacks and `ConfirmAccess` are an operator's decisions.
            is_rollout = isinstance(change, SetRetirement) or (isinstance(change, RunSchema) and change.node == node)
            return is_rollout and members.shard_map is not None and group == members.shard_map.groups[FIRST_SHARD]
    return False
