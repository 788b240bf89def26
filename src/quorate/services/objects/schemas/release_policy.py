"""Decides, without I/O, whether a node runs its release, and which change of the registry it needs next.

A release that the cluster has never seen is a deployment, even with an earlier schema. One that the cluster has left
behind may be a stale image, so it waits until an operator rolls back to it, or until no member runs a later schema.
"""

from __future__ import annotations

import enum
from typing import NamedTuple

from quorate.services.common.schema_registry import SchemaRegistry


class CodeState(enum.Enum):
    """What a node does with its code."""

    PENDING = enum.auto()
    RESUME = enum.auto()
    """It runs the schema that is recorded for it, but may have missed a rollout while it was down."""
    RUN = enum.auto()
    FORWARD = enum.auto()
    """The code is superseded. The node hands on all requests, but is ready, and would take over in a rollback."""
    REFUSE = enum.auto()
    """The code cannot read the stored data. The node hands on all requests, and is not ready."""


class ReleaseAction(enum.Enum):
    """The step that a node repeats until the registry or its `CodeState` changes."""

    NONE = enum.auto()
    CATCH_UP = enum.auto()
    """Get the current registry from a quorum, and enter `state_after_catch_up`."""
    JOIN = enum.auto()
    """Record that the node and its release have the last schema."""
    REGISTER = enum.auto()
    """Register the schema under the next number, or enter `REFUSE`."""
    CHECK = enum.auto()
    """Check the code against the stored data, and enter `FORWARD` or `REFUSE`."""
    TAKE_OVER = enum.auto()
    """Register the schema again, even if that strands data. A worker never reads data with a later number."""
    RETIRE_STRANDED = enum.auto()


class LocalRelease(NamedTuple):
    """The release that a node has loaded."""

    node: int
    release: str
    schema_digest: str
    has_conflicts: bool
    """Whether it cannot read some parts that may have data."""


def plan_release(registry: SchemaRegistry, own: LocalRelease, state: CodeState) -> tuple[CodeState, ReleaseAction, int]:
    """Return a node's next state and action, and the number under which its code runs, or 0.

    A stale registry is safe, because the shards reject every part that was retired since.
    """
    number = registry.releases.get(own.release, 0)
    is_last = number == len(registry.records) if number else registry.is_last(own.schema_digest)
    is_recorded = registry.members.get(own.node) == number
    if is_last and not is_recorded and not own.has_conflicts:
        return CodeState.RUN, ReleaseAction.JOIN, len(registry.records)
    if not is_recorded and state in (CodeState.RESUME, CodeState.RUN):
        state = CodeState.PENDING
    elif is_recorded and state is not CodeState.RUN and (is_last or state is not CodeState.FORWARD):
        state = CodeState.RESUME

    can_take_over = not is_last and (state is CodeState.FORWARD or number in registry.members.values())
    has_successor = registry.has_successor(number, own.node)
    if can_take_over and not has_successor:
        action = ReleaseAction.TAKE_OVER
    elif state is CodeState.RESUME:
        action = ReleaseAction.CATCH_UP
    elif state is CodeState.RUN:
        action = ReleaseAction.RETIRE_STRANDED if is_last and registry.stranded else ReleaseAction.NONE
    elif has_successor and (can_take_over or registry.is_older(number) or number < registry.rollback_number):
        action = ReleaseAction.NONE if state is CodeState.FORWARD else ReleaseAction.CHECK
    else:
        action = ReleaseAction.REGISTER  # This includes a newer release that has only lost its last member.
    return state, action, number if state in (CodeState.RESUME, CodeState.RUN) else 0


def state_after_catch_up(registry: SchemaRegistry, node: int) -> CodeState:
    """Return `FORWARD` if all other members have moved on. The node stays recorded, so its access rules still apply."""
    others = [number for member, number in registry.members.items() if member != node]
    return CodeState.FORWARD if min(others, default=0) > registry.members[node] else CodeState.RUN
