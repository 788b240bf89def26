"""Provides a simulated cluster that serves an eventually consistent class, with helpers to call and partition it."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import quorate
from quorate import crdt
from quorate.objects.protocol.messages import READ_FIELDS, Call, ObjectName
from quorate.objects.protocol.slot_contexts import SlotContext
from quorate.services.objects.eventual.requests import EventualOptions, EventualResult, Replicas
from quorate.services.objects.eventual.table import ObjectTable
from quorate.services.objects.execution.result import await_result
from quorate.simulation.harness.cluster import node_host
from tests.support.objects_cluster import Cell, ObjectsCluster


class Cart(quorate.EventualObject):
    items: crdt.Set[str]
    views: crdt.Counter

    def add(self, item: str, size: int = 0) -> None:
        self.items.add(item.ljust(size, "."))

    def remove(self, item: str, size: int = 0) -> None:
        self.items.discard(item.ljust(size, "."))

    def view(self) -> int:
        self.views.increment()
        return self.views.value


class Poll(quorate.EventualObject):
    votes: crdt.Map[str, crdt.Counter]

    def vote(self, first: int, count: int = 1, n: int = 1) -> None:
        for number in range(first, first + count):
            self.votes[f"option {number}"] += n

    def drop(self, number: int) -> None:
        self.votes.discard(f"option {number}")


async def fail_pull(*arguments: object) -> bool:
    """Replaces `AntiEntropy.pull`, so that no replica catches up."""
    return False


class EventualCluster(ObjectsCluster):
    """Simulated nodes that serve `Cart`, `Poll` and `Cell`."""

    def __init__(self, node_count: int = 3, **options: Any) -> None:
        super().__init__(served=(Cart, Poll, Cell), node_count=node_count, **options)
        self.node_count = node_count
        self.wait_until(lambda: all(self._is_ready(node) for node in range(node_count)))
        self.wait_until(self.has_caught_up)

    def has_caught_up(self) -> bool:
        """Return whether all running nodes have settled their view histories."""
        histories = [history for router in self.routers().values() for history in router.local_state.views.ranges()]
        return all(history.settled and not history.later for history in histories)

    def _is_ready(self, node: int) -> bool:
        routers = self.nodes.nodes[node].routers() if self.nodes.is_up(node) else []
        return bool(routers) and routers[0].is_open

    def restart(self, node: int) -> None:
        """Cut the node's power if it is running, and wait until it serves again."""
        if self.nodes.is_up(node):
            self.nodes.kill(node, power_loss=True)
        self.boot(node)
        self.wait_until(lambda: node in self.nodes.nodes and self._is_ready(node))

    def table(self, node: int) -> ObjectTable:
        return self.frontend(node).local_state

    def call(
        self,
        node: int,
        key: str,
        method: str = "",
        replicas: Replicas = Replicas.ONE,
        token: Iterable[SlotContext] = (),
        type_name: str = "cart",
        **arguments: object,
    ) -> EventualResult:
        """Call a method of an object. An empty name reads the fields, and `DELETE` deletes the object."""
        eventual, target = self.frontend(node).eventual, ObjectName(type_name, key)
        options = EventualOptions(replicas, tuple(token))
        submit: Callable[[Callable[[EventualResult], None]], None] = partial(eventual.submit_delete, target, options)
        if method != "DELETE":
            call = Call(method, json.dumps(arguments).encode()) if method else READ_FIELDS
            submit = partial(eventual.submit_call, target, call, options)
        return self.run(node, await_result(submit))

    def write(self, node: int, key: str, method: str, **arguments: Any) -> EventualResult:
        result = self.call(node, key, method, **arguments)
        assert result.problem is None, result.problem
        return result

    def read(self, node: int, key: str, **options: Any) -> Any:
        return json.loads(self.write(node, key, "", **options).value)

    def isolate(self, node: int) -> None:
        """Cut the node off, and lose the messages that are in flight."""
        for other in range(self.node_count):
            if other != node:
                self.simulation.network.cut(node_host(node), node_host(other))
                self.simulation.network.cut(node_host(other), node_host(node))
                self.simulation.network.reset(node_host(node), node_host(other))

    def heal(self) -> None:
        for node in range(self.node_count):
            for other in range(self.node_count):
                while not self.simulation.network.is_open(node_host(node), node_host(other)):
                    self.simulation.network.heal(node_host(node), node_host(other))

    def converge(self) -> None:
        """Wait until the running nodes have equal tables without leftover metadata. The cluster must not be sharded."""

        def has_converged() -> bool:
            tables = [router.local_state for router in self.routers().values()]
            states = [(dict(table.rows()), table.contexts.ranges()) for table in tables]
            return all(state == states[0] for state in states) and not any(table.extra_contexts for table in tables)

        self.wait_until(has_converged)
