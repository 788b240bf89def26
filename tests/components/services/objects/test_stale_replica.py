"""Tests requests that start on a follower that has not received the latest write yet."""

from __future__ import annotations

import asyncio
from typing import Any

from quorate.services.objects.execution.result import RequestResult
from quorate.simulation.harness.cluster import node_host
from tests.components.services.objects.transactions.bank import Bank
from tests.support.objects_cluster import APPLES, PEARS


class StaleFollower(Bank):
    """An unsharded cluster with 5 apples. On the node `stale`, that object does not exist yet."""

    def __init__(self) -> None:
        super().__init__(shard_count=1)
        self.stale = self.follower
        self.add(self.stale, PEARS, 1)
        # If the follower lacked the pears too, a conflict on them would hide a missing check of the apples.
        self.wait_until(lambda: len(self.shard(self.stale).store.objects) == 1)
        self._link = node_host(self.leader), node_host(self.stale)
        self.simulation.network.cut(*self._link)
        assert self.add(self.leader, APPLES, 5).value == b"5"

    def finish(self, request: asyncio.Future[RequestResult]) -> Any:
        """Let a request run on the stale state, then let the follower catch up, and return the request's value."""
        self.sleep(0.05)
        self.simulation.network.heal(*self._link)
        return self.value(request)


def test_transaction_validates_an_object_that_it_does_not_write() -> None:
    bank = StaleFollower()
    assert bank.finish(bank.start("add", 0, node=bank.stale, amounts={APPLES.key: 0, PEARS.key: 1})) == [5, 2]


def test_read_only_transaction_sees_the_latest_write() -> None:
    bank = StaleFollower()
    assert bank.finish(bank.start("add", 0, node=bank.stale, amounts={APPLES.key: 0})) == [5]


def test_deletion_reports_that_the_object_existed() -> None:
    bank = StaleFollower()
    deletion = bank.simulation.start(bank.nodes.machine(bank.stale), bank.frontend(bank.stale).delete(APPLES))
    assert bank.finish(deletion) is True
    assert bank.counts(APPLES.key) == [0]
