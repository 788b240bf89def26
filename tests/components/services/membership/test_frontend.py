"""Tests for `ClusterFrontend`, which connects a node to its cluster group, on every event loop implementation."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from random import Random
from typing import Any

import pytest

from quorate.common.runtime.random_source import RandomSource
from quorate.consensus.api.replica import Leadership, NodeId, Role
from quorate.net.wire.admin import GroupStatus
from quorate.services.api import Frontend, FrontendConfig, Group, RejectReason
from quorate.services.membership.commands import Add, FormCluster, Member, Remove
from quorate.services.membership.frontend import ChangeRejectedError, ClusterFrontend, OutcomeUnknownError, Waiter
from quorate.services.membership.store import ClusterStore, MembershipResult
from tests.support.event_loops import LoopFactory, on_every_loop, run
from tests.support.fake_groups import FakeGroupBase
from tests.support.membership_store import RECORDS, MembershipHarness, address, voter
from tests.support.node.status_documents import group_status

FORM = FormCluster("c" * 32, [voter(1), voter(2)], RECORDS)


class SingleNodeGroup(FakeGroupBase):
    """A single-node `quorate.services.api.Group` that applies commands in the next event loop iteration."""

    def __init__(self) -> None:
        self.node_id = 1
        self.leadership = Leadership(Role.LEADER, 1, 1, ready=True)
        self.random: RandomSource = Random(1)
        self.store = ClusterStore()
        self.frontend = ClusterFrontend(self.store, self, FrontendConfig("", 0))
        self.outcome: RejectReason | str | None = None
        """The outcome of submitted commands: a rejection reason, "lost", or None to apply them."""

    def append(self, commands: Sequence[bytes], waiters: Sequence[Waiter], term: int | None) -> None:
        asyncio.get_running_loop().call_soon(self._complete, list(commands), list(waiters))

    def _complete(self, commands: list[bytes], waiters: list[Waiter]) -> None:
        if isinstance(self.outcome, RejectReason):
            self.frontend.on_rejected(waiters, self.outcome)
        elif self.outcome == "lost":
            self.frontend.on_outcome_unknown(waiters)
        else:
            self.frontend.on_applied(self.store.apply(commands, 0), waiters)

    def read_index(self, callback: Callable[[bool], None]) -> None:
        raise AssertionError("unexpected call")

    def send_message(self, node: NodeId, message: bytes) -> None:
        raise AssertionError("unexpected call")

    def quorum_contact_ms(self) -> int | None:
        return None

    def now_ms(self) -> int:
        return 0

    def wall_ms(self) -> int:
        return 0

    def describe(self) -> GroupStatus:
        return group_status()


@on_every_loop
def test_listeners_are_notified_before_the_future_resolves(build: LoopFactory) -> None:
    async def work() -> None:
        group = SingleNodeGroup()
        notifications: list[object] = []
        group.frontend.change_listeners.append(lambda: notifications.append(group.store.version))
        future = group.frontend.submit(FORM)
        future.add_done_callback(lambda done: notifications.append(done.result()))
        assert group.frontend.stats() == {"in_flight": 1}
        assert await future == MembershipResult(1, None, True)
        assert await group.frontend.submit(FORM) == MembershipResult(1)
        rejected = await group.frontend.submit(Remove(7, 1))
        assert rejected.version == 1 and "the membership has changed" in str(rejected.problem)
        await group.frontend.submit(Add(0, 3, address(3)))
        assert notifications == [1, MembershipResult(1, None, True), 2], "listeners must be notified only of changes"
        assert group.frontend.stats() == {"in_flight": 0}

    run(build, work())


@on_every_loop
def test_rejected_and_lost_commands_raise_errors(build: LoopFactory) -> None:
    async def work() -> None:
        group = SingleNodeGroup()
        group.outcome = RejectReason.NO_LEADER
        with pytest.raises(ChangeRejectedError, match="the change was not made: no leader is known") as caught:
            await group.frontend.submit(FORM)
        assert caught.value.reason is RejectReason.NO_LEADER
        group.outcome = "lost"
        with pytest.raises(OutcomeUnknownError, match="unknown"):
            await group.frontend.submit(FORM)
        assert group.store.version == 0 and group.frontend.stats() == {"in_flight": 0}

    run(build, work())


@on_every_loop
@pytest.mark.parametrize("outcome", [None, RejectReason.STOPPING, "lost"])
def test_abandoned_futures_cause_no_errors(build: LoopFactory, outcome: RejectReason | str | None) -> None:
    """Futures that are cancelled or never awaited must not reach the event loop's exception handler."""

    async def work() -> None:
        loop_errors: list[dict[str, Any]] = []
        asyncio.get_running_loop().set_exception_handler(lambda loop, context: loop_errors.append(context))
        group = SingleNodeGroup()
        group.outcome = outcome
        group.frontend.submit(FORM).cancel()
        group.frontend.submit(FORM)
        for _ in range(3):
            await asyncio.sleep(0)
        assert group.frontend.stats() == {"in_flight": 0}
        assert loop_errors == []

    run(build, work())


@on_every_loop
def test_listener_can_submit_another_command(build: LoopFactory) -> None:
    async def work() -> None:
        group = SingleNodeGroup()
        futures: list[asyncio.Future[MembershipResult]] = []

        def submit_next() -> None:
            if group.store.version == 1:
                futures.append(group.frontend.submit(Add(1, 3, address(3))))

        group.frontend.change_listeners.append(submit_next)
        await group.frontend.submit(FORM)
        assert (await futures[0]).version == 2

    run(build, work())


def test_listeners_are_notified_of_remote_changes_and_snapshots() -> None:
    group = SingleNodeGroup()
    notifications: list[int] = []
    group.frontend.change_listeners.append(lambda: notifications.append(group.store.version))
    group.frontend.on_applied([MembershipResult(0, "no"), MembershipResult(0)], None)
    assert notifications == []
    group.frontend.on_applied([MembershipResult(0, "no"), MembershipResult(1, None, True), MembershipResult(1)], None)
    loader = group.store.restore()
    loader.feed(MembershipHarness(3).store.serialize())
    loader.finish()
    group.frontend.on_restored()
    assert notifications == [0, 1]
    with pytest.raises(ValueError, match="does not exchange messages"):
        group.frontend.on_message(2, b"x")


def test_cluster_frontend_implements_the_frontend_protocol() -> None:
    group = SingleNodeGroup()
    as_group: Group = group
    frontend: Frontend = ClusterFrontend(group.store, as_group)
    leadership = Leadership(Role.FOLLOWER, 2, 3)
    frontend.on_leadership_change(leadership)
    assert isinstance(frontend, ClusterFrontend) and frontend.leadership == leadership
    assert Member(1, "a:1", "", "", False).replaces == -1
