"""Property test: batched and pipelined execution is equivalent to running the requests one at a time.

Each round sends random calls, transactions and deletions to a simulated cluster, close enough together that the leader
batches and pipelines them with each other and with the tasks that they schedule.  The test then searches for an order
in which a sequential model produces the same results, revisions, final states and remaining tasks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from random import Random
from typing import Literal

import msgspec
import pytest

import quorate
from quorate.objects.protocol.messages import ObjectName
from quorate.services.objects.execution.result import ObjectReadOptions
from quorate.services.objects.router import ObjectsRouter
from quorate.services.objects.store.commands import object_key
from quorate.services.objects.store.store import ObjectsStore
from tests.support.marks import soak
from tests.support.objects_cluster import ObjectsCluster

Action = Literal["write", "read", "fail", "schedule", "schedule_far", "cancel", "delete"]
CALL_ACTIONS: tuple[Action, ...] = ("write", "read", "fail", "schedule", "schedule", "schedule_far", "cancel")
REQUESTS_PER_ROUND = 16


@dataclass(frozen=True)
class Step:
    """The action that a request performs on one object."""

    id: str
    key: str
    action: Action
    reads_revision: bool = False
    task_name: str = "a"


@dataclass(frozen=True)
class Seen:
    """The state of an object as a step observed it, before the step changed it."""

    log: tuple[str, ...]
    revision: int | None


class Failed(quorate.ObjectError):
    """Raised to discard a step's change. Its argument is the state that the step observed."""


class Log(quorate.Object):
    """An object that records the ID of every step that changes it."""

    entries: list[str] = []  # noqa: RUF012

    def apply(self, step: Step) -> Seen:
        log = tuple(self.entries)
        if step.action != "read":
            self.entries.append(step.id)
        if step.action in ("schedule", "schedule_far"):
            after_s = 0 if step.action == "schedule" else 1e6
            self.later(after_s, step.task_name).call(Log.apply, self.key, Step(f"task-{step.id}", self.key, "write"))
        elif step.action == "cancel":
            self.later(name=step.task_name).cancel()
        seen = Seen(log, self.revision if step.reads_revision else None)
        if step.action == "fail":
            raise Failed(seen)
        return seen


@quorate.transaction
async def apply_all(t: quorate.Transaction, steps: list[Step]) -> list[Seen]:
    seen = []
    for step in steps:
        log = await t.get(Log, step.key)
        seen.append(log.apply(step))
        if step.action == "delete":
            t.delete(log)
    return seen


# --- the sequential model ----------------------------------------------------------------------

Result = tuple[tuple[Step, Seen | bool], ...]
"""The steps of one request with their responses.  The response to a DELETE says whether the object existed."""


@dataclass(frozen=True)
class Model:
    """The sequential model of one object.

    The store chooses revisions, so the model learns each revision from the first response that contains it.
    """

    log: tuple[str, ...] = ()
    revision: int | None = 0
    highest_revision: int = 0
    tasks: frozenset[tuple[str, str, bool]] = frozenset()
    """The pending tasks, each as (name, ID, whether it is due)."""

    def observe(self, seen: Seen | bool) -> Model | None:
        """Return the model after this response, or None if the object cannot give it in its current state."""
        if isinstance(seen, bool):
            return self if seen == bool(self.log) else None
        if seen.log != self.log:
            return None
        if seen.revision is None or seen.revision == self.revision:
            return self
        if self.revision is None and seen.revision > self.highest_revision:
            return replace(self, revision=seen.revision, highest_revision=seen.revision)
        return None

    def apply(self, step: Step) -> Model:
        if step.action in ("read", "fail"):
            return self
        if step.action == "delete":
            return replace(self, log=(), revision=0, tasks=frozenset())
        tasks = {task for task in self.tasks if step.action == "write" or task[0] != step.task_name}
        if step.action in ("schedule", "schedule_far"):
            tasks.add((step.task_name, f"task-{step.id}", step.action == "schedule"))
        return replace(self, log=(*self.log, step.id), revision=None, tasks=frozenset(tasks))


def has_sequential_order(results: Sequence[Result], final: dict[str, tuple[Seen, set[str]]]) -> bool:
    """Return whether some order of the requests and due tasks explains the results and the final states and tasks."""
    visited = set()

    def successors(
        models: dict[str, Model], remaining: frozenset[int]
    ) -> Iterator[tuple[dict[str, Model], frozenset[int]]]:
        for number in remaining:
            after = dict(models)
            for step, seen in results[number]:
                if (model := after[step.key].observe(seen)) is None:
                    break
                after[step.key] = model.apply(step)
            else:
                yield after, remaining - {number}
        for key, model in models.items():
            for task in model.tasks:
                if task[2]:
                    fired = replace(model, tasks=model.tasks - {task}).apply(Step(task[1], key, "write"))
                    yield {**models, key: fired}, remaining

    def search(models: dict[str, Model], remaining: frozenset[int]) -> bool:
        if (state := (*models.values(), remaining)) in visited:
            return False
        visited.add(state)
        if not remaining and all(
            models[key].observe(seen) and {task[1] for task in models[key].tasks} == tasks
            for key, (seen, tasks) in final.items()
        ):
            return True
        return any(search(*successor) for successor in successors(models, remaining))

    return search({key: Model() for key in final}, frozenset(range(len(results))))


# --- the real execution ------------------------------------------------------------------------


async def send_random_request(
    frontend: ObjectsRouter, random: Random, id: str, keys: Sequence[str], mixed: bool
) -> Result:
    """Send one random request.

    Unless `mixed` is set, it is a call that reads no revision, so that batches stay long.
    """

    def random_step(key: str, actions: Sequence[Action]) -> Step:
        return Step(id, key, random.choice(actions), mixed and random.random() < 0.4, random.choice("aaab"))

    await asyncio.sleep(random.uniform(0, 0.03))
    roll = random.random() if mixed else 1.0
    if roll < 0.05:
        step = random_step(keys[0], ["delete"])
        return ((step, (await frontend.delete(ObjectName("log", step.key))).value == b"true"),)
    if roll < 0.35:
        actions: list[Action] = [*(action for action in CALL_ACTIONS if action != "fail"), "delete"]
        steps = [random_step(key, actions) for key in keys[: random.randint(1, 2)]]
        result = await frontend.run("apply_all", msgspec.json.encode({"steps": steps}))
        assert result.problem is None
        return tuple(zip(steps, msgspec.json.decode(result.value, type=list[Seen]), strict=True))
    step = random_step(keys[random.random() < 0.2], CALL_ACTIONS)
    result = await frontend.call(ObjectName("log", step.key), "apply", msgspec.json.encode({"step": step}))
    assert (result.problem is not None) == (step.action == "fail"), result
    if result.problem is not None:
        return ((step, msgspec.convert(msgspec.json.decode(result.problem.details)["arguments"][0], Seen)),)
    return ((step, msgspec.json.decode(result.value, type=Seen)),)


async def read_final(frontend: ObjectsRouter, store: ObjectsStore, key: str) -> tuple[Seen, set[str]]:
    """Return the stored state of an object, and the ids of the tasks that it still has."""
    target = ObjectName("log", key)
    read_result = await frontend.read(target, ObjectReadOptions())
    tasks = [store.tasks.get_pending(task_key) for task_key in store.tasks.rows.keys(b"", None, len(store.tasks))]
    bodies = [msgspec.json.decode(task.spec.body) for task in tasks if task and task.origin == object_key(target)]
    seen = Seen(tuple(msgspec.json.decode(read_result.value)["entries"]), read_result.revision)
    return seen, {body["step"]["id"] for body in bodies}


@pytest.mark.integration
@pytest.mark.parametrize("seed", [0, *soak(*range(1, 20))])
def test_concurrent_requests_are_equivalent_to_a_sequential_order(seed: int) -> None:
    cluster, random = ObjectsCluster(seed, served=(Log, apply_all)), Random(seed)
    # A leader that gets calls before its code runs transfers its leadership. The nodes' clocks are minutes apart, so
    # the ids of the requests in flight would then expire, which leaves their outcomes unknown.
    cluster.wait_until(lambda: sum(bool(router.schemas.number) for router in cluster.routers().values()) == 3)
    group = cluster.nodes.group(cluster.leader)
    assert group is not None and isinstance(group.store, ObjectsStore)
    frontend, store = cluster.frontend(cluster.leader), group.store

    async def run_round(keys: Sequence[str], mixed: bool) -> None:
        cluster.process_behavior.max_step_s = random.choice([0.0005, 0.001, 0.004])
        requests = [send_random_request(frontend, random, str(n), keys, mixed) for n in range(REQUESTS_PER_ROUND)]
        responses = asyncio.gather(*requests)
        while not responses.done():
            frontend.tick(group.now_ms())  # starts due tasks; the node's own ticks would rarely fall within a round
            await asyncio.sleep(0.002)
        results = responses.result()
        await asyncio.sleep(0.15)
        assert not store.tasks.due(group.wall_ms(), 1)
        final = {key: await read_final(frontend, store, key) for key in keys}
        assert has_sequential_order(results, final), "\n".join(map(str, [*results, final]))

    for number in range(25):
        cluster.run(cluster.leader, run_round([f"{number}x", f"{number}y"], mixed=number % 2 == 0))
