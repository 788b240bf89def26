"""Three simulated nodes that serve objects, and calls to their doors."""

from __future__ import annotations

import json
from collections.abc import Coroutine
from dataclasses import replace
from itertools import count
from random import Random
from typing import Any, TypeVar

from quorate.objects.messages import Later, ObjectName, Send
from quorate.services.interface import DoorConfig
from quorate.services.objects.door import ObjectsDoor
from quorate.services.objects.outcome import Outcome
from quorate.services.objects.quota import OpaqueKeyLimits
from quorate.services.objects.service import make_service
from quorate.simulation.cluster import ClusterSettings, SimulatedCluster
from quorate.simulation.scheduler import Simulation
from quorate.simulation.workload_objects.worker import Code, Ended, InlineWorker, Json, Objects, Pace, Refusal

T = TypeVar("T")
APPLES, PEARS = ObjectName("cell", "apples"), ObjectName("cell", "pears")


def add(state: dict[str, Json], arguments: dict[str, Json], later: list[Later]) -> Json:
    if state.get("n", 0) + arguments["n"] < 0:
        raise Refusal({"n": state.get("n", 0)})
    state["n"] = state.get("n", 0) + arguments["n"]
    asked = arguments.get("later", ())
    later += [Later(each["at_ms"], each["url"], json.dumps(each["body"]).encode()) for each in asked]
    return state["n"]


def grow(state: dict[str, Json], arguments: dict[str, Json], later: list[Later]) -> Json:
    state["data"] = "x" * arguments["bytes"]
    return len(state["data"])


def hang(state: dict[str, Json], arguments: dict[str, Json], later: list[Later]) -> Json:
    raise Ended


def show(state: dict[str, Json], arguments: dict[str, Json], later: list[Later]) -> Json:
    return state.get("n", 0)


async def move(objects: Objects, arguments: dict[str, Json]) -> Json:
    source = await objects.get(ObjectName("cell", arguments["from"]))
    target = await objects.get(ObjectName("cell", arguments["to"]))
    if source.get("n", 0) < arguments["n"]:
        raise Refusal({"n": source.get("n", 0)})
    source["n"] = source.get("n", 0) - arguments["n"]
    target["n"] = target.get("n", 0) + arguments["n"]
    return [source["n"], target["n"]]


class NoFront:
    def __init__(self, door: ObjectsDoor, config: DoorConfig) -> None:
        pass

    async def start(self) -> None: ...

    async def open(self) -> None: ...

    async def stop(self) -> None: ...


class Cluster:
    """Three nodes, and calls to their doors."""

    def __init__(self, seed: int = 0, quota_bytes: int = 2 << 30, key_limits: OpaqueKeyLimits | None = None) -> None:
        self.requests: list[Send] = []
        self.statuses: list[int | None] = [503, 200]
        self._rolls = count(1000, 1000)
        self.methods = {"add": add, "count": show, "grow": grow, "hang": hang}
        code = Code(self.methods, {"move": move, "roll": self._roll}, self._outside)
        self.pace = Pace()
        service = make_service(lambda: InlineWorker(code, Random(seed), self.pace), NoFront, key_limits)
        create_door = service.create_door

        def with_quota(store: Any, group: Any, config: DoorConfig) -> Any:
            return create_door(store, group, replace(config, quota_bytes=quota_bytes))

        service = replace(service, create_door=with_quota)
        self.simulation = Simulation(seed)
        self.nodes = SimulatedCluster(self.simulation, ClusterSettings(3, service))
        for node in range(3):
            self.nodes.start(node)
        self.simulation.step_while(lambda: self.nodes.leader() is None)

    async def _roll(self, objects: Objects, arguments: dict[str, Json]) -> Json:
        """Another number each time that it runs, as if by chance."""
        apples = await objects.get(APPLES)
        apples["n"] = next(self._rolls)
        return apples["n"]

    def _outside(self, request: Send) -> int | None:
        self.requests.append(request)
        return self.statuses.pop(0)

    def door(self, node: int) -> ObjectsDoor:
        group = self.nodes.group(node)
        assert group is not None and isinstance(group.door, ObjectsDoor)
        return group.door

    @property
    def leader(self) -> int:
        self.simulation.step_while(lambda: self.nodes.leader() is None)
        leader = self.nodes.leader()
        assert leader is not None
        return leader

    @property
    def follower(self) -> int:
        return (self.leader + 1) % 3

    def time_ms(self) -> int:
        """The cluster's: each machine has a clock of its own."""
        group = self.nodes.group(self.leader)
        assert group is not None
        return group.time_ms

    def run(self, node: int, work: Coroutine[Any, Any, T]) -> T:
        return self.simulation.run(self.nodes.machine(node), work)

    def add(self, node: int, target: ObjectName, n: int, request: str = "") -> Outcome:
        return self.run(node, self.door(node).call(target, "add", json.dumps({"n": n}).encode(), request=request))

    def move(self, node: int, source: str, target: str, n: int, **more: Any) -> Outcome:
        arguments = json.dumps({"from": source, "to": target, "n": n}).encode()
        return self.run(node, self.door(node).run("move", arguments, **more))
