"""A simulated operator who deploys releases of the shop, and checks the nodes' verdicts.

Each procedure is a generator that yields what it is waiting for. Faults may delay a step for any time, but after they
have ended, the procedure must finish.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import count
from random import Random
from typing import Final, TypeAlias

from quorate.net.wire.admin import ChangeResponse
from quorate.node.admin.health import readyz
from quorate.node.sharding.operations import ShardOperations
from quorate.services.membership.commands import Add, Remove
from quorate.services.objects.schemas.registrar import SchemaRegistrar
from quorate.simulation.harness.fault_state import Undo
from quorate.simulation.harness.release_operator import POLL_INTERVAL_S, restart_node
from quorate.simulation.harness.world import World
from quorate.simulation.runtime.plan import Injection
from quorate.simulation.runtime.violation import Violation
from quorate.simulation.workloads.releases import shop
from quorate.simulation.workloads.releases.guarantees import Guarantees
from quorate.simulation.workloads.releases.shop import Release, closing_change, describe

Steps: TypeAlias = Iterator[str]

DEPLOYMENT_COVERAGE: Final = (
    "rollouts of a model field",
    "rollouts of access rules",
    "rollouts of a return type",
    "releases refused for their callbacks",
    "stale members",
    "canaries that retire a method",
    "canaries that store newer data",
    "other canaries",
    "rollbacks by command",
    "corrected releases",
)
"""The counter of each procedure."""
STEP_TIMEOUT_S: Final = 30.0
"""The time for one step after the faults have ended."""
MEMBERSHIP_TIMEOUT_S: Final = 6.0
"""Faults can make it impossible to add or remove a member. After this time, the operator restarts a node instead."""
COMMAND_TIMEOUT_S: Final = 5.0
RETRY_INTERVAL_S: Final = 0.4
RECHECK_INTERVAL_S: Final = 5.0
"""A node checks refused code at intervals of up to a minute. To save time, the operator restarts it this often."""


class Deployments:
    """Runs all procedures in random order, again and again. It is an `InjectableFault`, because it restarts nodes."""

    def __init__(self, world: World, guarantees: Guarantees) -> None:
        self._world: Final = world
        self._cluster: Final = world.cluster
        self._guarantees: Final = guarantees
        self._random: Final = Random(f"{world.simulation.seed}/deployments")
        self._serials: Final = count(1)
        self._steps: Final = self._run_procedures()
        self._step, self._deadline_s = "", 0.0
        self._is_stopping = False

    def inject(self, world: World, injection: Injection) -> Undo:
        self._poll()
        return self._stop

    def _stop(self) -> None:
        self._is_stopping = True

    def _poll(self) -> None:
        world = self._world
        self._guarantees.update()
        if (step := next(self._steps, None)) is None:
            self._guarantees.is_finished = True
            return
        if self._is_stopping:
            world.repair_slow_disks()
        if step != self._step or not self._is_stopping or world.hung_nodes():
            self._step, self._deadline_s = step, world.simulation.now_s + STEP_TIMEOUT_S
        if world.simulation.now_s > self._deadline_s:
            text = f"the operator has waited {STEP_TIMEOUT_S:.0f} s without faults for {step}"
            world.on_violation(Violation("blocked deployment", text))
        world.simulation.after(POLL_INTERVAL_S, self._poll)

    # --- procedures --------------------------------------------------------------------------

    def _run_procedures(self) -> Steps:
        procedures: list[Callable[[], Steps]] = [
            lambda: self._roll_out(shop.MODEL_FIELD),
            lambda: self._roll_out(self._access_change()),
            lambda: self._roll_out(shop.RESULT_TYPE),
            self._deploy_refused_release,
            self._start_stale_member,
            lambda: self._try_canary(shop.REMOVED_METHOD),
            self._strand_newer_data,
            lambda: self._try_canary(self._reversible_change()),
            lambda: self._roll_back(self._create_release(self._reversible_change())),
            self._deploy_corrected_release,
        ]
        named = [*zip(DEPLOYMENT_COVERAGE, procedures, strict=True)]
        yield from self._await_success("cancel")  # From now on, `refund` has a pending callback.
        yield from self._deploy_everywhere()
        while True:
            for name, procedure in self._random.sample(named, len(named)):
                if self._is_stopping:
                    return
                self._world.record_trace("fault", f"the next deployment is one of the {name}")
                yield from procedure()
                self._world.coverage[name] += 1

    def _roll_out(self, kind: str) -> Steps:
        guarantees, loss_count = self._guarantees, self._guarantees.lost_holder_count
        release = guarantees.stable = self._create_release(kind)
        yield from self._deploy_first(self._random_member(), release)
        yield from self._deploy_everywhere()
        guarantees.completed_s[release[-1]] = self._world.simulation.now_s
        if kind == shop.OPENED:
            if guarantees.lost_holder_count > loss_count:  # A removal may have completed the rollout.
                yield from self._confirm_access()
            yield from self._await_success("read")

    def _deploy_refused_release(self) -> Steps:
        node, release = self._random_member(), self._create_release(shop.STRANDED_CALLBACK)
        self._restart(node, release)
        while self._is_member(node) and not self._is_refused(node):
            if self._guarantees.is_holder(node):
                text = f"node {node} has accepted {describe(release)}, whose result a pending callback cannot take"
                self._world.on_violation(Violation("callbacks", text))
            yield f"node {node} to refuse {describe(release)}"
        yield from self._observe()
        yield from self._deploy_everywhere()

    def _start_stale_member(self) -> Steps:
        """Complete a rollout, and then start a new or an existing member with the previous release."""
        stale = self._guarantees.stable
        yield from self._roll_out(self._random.choice([shop.FRAUD_CHECK, shop.FRAUD_CHECK, self._access_change()]))
        node = self._choose_node(new_probability=0.7)
        self._restart(node, stale)
        is_new = not self._is_member(node)
        yield from self._add_member(node)
        step = f"node {node} to become ready with {describe(stale)}, which can read all data"
        yield from self._await_node(node, self._is_ready, "review", step)
        self._world.coverage["stale new members"] += is_new and self._is_member(node)
        yield from self._observe()
        yield from self._await_success("review")
        if is_new:
            yield from self._remove_member(node)
        yield from self._deploy_everywhere()

    def _try_canary(self, kind: str) -> Steps:
        """Run a release on one member, and take it away without any command. The other nodes must serve again."""
        release = self._create_release(kind)
        yield from self._run_canary(release)
        yield from self._abandon(release)

    def _strand_newer_data(self) -> Steps:
        """Remove a canary whose data the older code cannot read. Other objects must work until the release returns."""
        release = self._guarantees.stable = self._create_release(shop.MODEL_FIELD)
        yield from self._run_canary(release)
        yield from self._await_success("pay")
        yield from self._deploy_everywhere()

    def _run_canary(self, release: Release) -> Steps:
        """Deploy a release to one member. If that is a new one, remove it again."""
        node = self._choose_node(new_probability=0.8)
        is_new = not self._is_member(node)
        yield from self._deploy_first(node, release)
        if is_new and self._is_member(node):
            yield from self._remove_member(node)
            self._world.coverage["canaries removed"] += not self._is_member(node)

    def _roll_back(self, release: Release) -> Steps:
        """Deploy a release to some or all members, and return to the previous one with the operator's command."""
        guarantees, members = self._guarantees, self._members()
        first, *others = self._random.sample(members, self._random.randint(2, len(members)))
        yield from self._deploy_first(first, release)
        for node in others:
            yield from self._deploy(node, release)
        guarantees.announced_s.pop(release[-1], None)
        self._restart(first, guarantees.stable)
        while not (number := self._number_of(guarantees.stable, self._random_member())):
            yield "a node to list the schemas"
        yield from self._run_command("rollback", lambda schemas: schemas.roll_back(number))
        yield from self._deploy(first, guarantees.stable)
        yield from self._announce(first, guarantees.withdrawn_s, release[-1])
        guarantees.withdrawn_s.clear()
        guarantees.newest = guarantees.stable
        yield from self._deploy_everywhere()
        yield from self._start_withdrawn_member(release)
        yield from self._abandon(release)

    def _deploy_corrected_release(self) -> Steps:
        """Roll a release back, and deploy a fix with the same schema. Its first node must run it without a command."""
        faulty = self._create_release(shop.MODEL_FIELD)
        yield from self._roll_back(faulty)
        self._guarantees.stable = faulty
        yield from self._roll_out(shop.BODY_FIX)

    def _start_withdrawn_member(self, release: Release) -> Steps:
        """Restart a member with a release whose rollback is complete. That must not register the release again."""
        guarantees = self._guarantees
        node, loss_count = self._random_member(), guarantees.lost_holder_count
        if guarantees.router(node) is None or len(self._members()) == 1:
            return
        registry = self._cluster.nodes[node].members.schemas
        if not 0 < self._number_of(release, node) < registry.rollback_number:
            return  # Faults have rolled the release back before the command did.
        self._restart(node, release)
        self._world.coverage["members with a withdrawn release"] += 1
        for step in self._observe():
            router = guarantees.router(node) if guarantees.lost_holder_count == loss_count else None
            if router is not None and router.schemas.number > len(registry.records):
                text = f"node {node} has undone the rollback of {describe(release)}"
                self._world.on_violation(Violation("releases", text))
            yield step

    def _abandon(self, release: Release) -> Steps:
        """Return to the stable release. Rules that the abandoned one has tightened last until they are confirmed."""
        guarantees = self._guarantees
        guarantees.newest = guarantees.stable
        yield from self._deploy_everywhere()
        guarantees.may_open.discard(closing_change(guarantees.stable))
        yield from self._await_success("remind")
        if release[-1].startswith(shop.CLOSED):
            yield from self._observe()
            guarantees.may_open.add(release[-1])
            yield from self._confirm_access()
            yield from self._await_success("read")
            self._world.coverage["looser rules confirmed"] += 1

    # --- releases ----------------------------------------------------------------------------

    def _access_change(self) -> str:
        return shop.OPENED if closing_change(self._guarantees.stable) else shop.CLOSED

    def _reversible_change(self) -> str:
        return self._random.choice([shop.MODEL_FIELD, self._access_change(), self._access_change()])

    def _create_release(self, kind: str) -> Release:
        guarantees = self._guarantees
        if kind == shop.OPENED:
            guarantees.may_open.add(closing_change(guarantees.stable))
        guarantees.newest = (*guarantees.stable, f"{kind}_{next(self._serials)}")
        return guarantees.newest

    def _deploy_first(self, node: int, release: Release) -> Steps:
        """Deploy a release to its first node, and leave the clients some time with both releases."""
        self._restart(node, release)
        yield from self._add_member(node)
        yield from self._deploy(node, release)
        yield from self._announce(node, self._guarantees.announced_s, release[-1])

    def _announce(self, node: int, times_s: dict[str, float], change: str) -> Steps:
        """Wait for some requests, and record for a change when all members have learned which release a node runs."""
        for step in self._observe():
            if self._guarantees.is_holder(node) and all(self._knows(other, node) for other in self._members()):
                times_s.setdefault(change, self._world.simulation.now_s)
            yield step

    def _deploy_everywhere(self) -> Steps:
        """Deploy the stable release to the nodes that lack it, including the spares, and wait until all run it."""
        nodes, stable = [*self._cluster.all_node_ids], self._guarantees.stable
        self._random.shuffle(nodes)
        for node in nodes:
            if self._cluster.releases.get(node, ()) != stable:
                yield from self._deploy(node, stable)
        while waiting := [node for node in self._members() if not self._guarantees.is_holder(node)]:
            yield f"node {waiting[0]} to run {describe(stable)}, which all members have"

    def _deploy(self, node: int, release: Release) -> Steps:
        if self._cluster.releases.get(node, ()) != release:
            self._restart(node, release)
        kind = release[-1].rpartition("_")[0] if release else ""
        paused = {shop.RESULT_TYPE: "place", shop.REMOVED_METHOD: "remind"}.get(kind, "")
        step = f"node {node} to accept {describe(release)}"
        yield from self._await_node(node, self._guarantees.is_holder, paused, step)

    def _await_node(self, node: int, is_done: Callable[[int], bool], paused_request: str, step: str) -> Steps:
        """Wait for a member. Its code may be refused until the tasks of `paused_request` have finished."""
        simulation, self._guarantees.paused_request = self._world.simulation, paused_request
        recheck_s = simulation.now_s + RECHECK_INTERVAL_S
        while self._is_member(node) and not is_done(node):
            if paused_request:
                self._world.shards.synchronize_clocks()
                if self._is_refused(node) and simulation.now_s > recheck_s:
                    self._restart(node, self._cluster.releases[node])
                    recheck_s = simulation.now_s + RECHECK_INTERVAL_S
            yield step
        self._guarantees.paused_request = ""

    def _restart(self, node: int, release: Release) -> None:
        restart_node(self._world, self._random, node, release)
        self._guarantees.update()

    def _is_ready(self, node: int) -> bool:
        return (
            self._guarantees.router(node) is not None and not readyz(self._cluster.nodes[node].status())[1]["reasons"]
        )

    def _is_refused(self, node: int) -> bool:
        router = self._guarantees.router(node)
        return router is not None and router.describe_schemas().refusal is not None

    def _knows(self, node: int, holder: int) -> bool:
        """Return whether a node has learned which release `holder` runs."""
        number = self._number_of(self._cluster.releases[holder], node)
        registered = () if (router := self._guarantees.router(node)) is None else router.describe_schemas().registered
        return any(each.number == number and holder in each.nodes for each in registered)

    def _number_of(self, release: Release, node: int) -> int:
        """Return the number of a release's schema as far as a node knows it, or 0."""
        code = shop.load_shop(release)
        releases = self._cluster.nodes[node].members.schemas.releases if self._cluster.is_serving(node) else {}
        return releases.get(code.schema.release_id(code.catalogue.digest), 0)

    # --- members -----------------------------------------------------------------------------

    def _members(self) -> list[int]:
        latest = self._world.operator.latest_members()
        return sorted(self._world.in_service if latest is None else latest.members)

    def _is_member(self, node: int) -> bool:
        return node in self._members()

    def _random_member(self) -> int:
        return self._random.choice(self._members())

    def _choose_node(self, new_probability: float) -> int:
        spare = self._world.start_spare() if self._random.random() < new_probability else None
        return self._random_member() if spare is None else spare

    def _add_member(self, node: int) -> Steps:
        for _ in range(round(MEMBERSHIP_TIMEOUT_S / RETRY_INTERVAL_S)):
            if not self._is_member(node):
                self._world.operator.request_change(Add(0, node, self._cluster.peer_address(node)))
                yield from self._sleep(RETRY_INTERVAL_S, f"node {node} to be added")

    def _remove_member(self, node: int) -> Steps:
        for _ in range(round(MEMBERSHIP_TIMEOUT_S / RETRY_INTERVAL_S)):
            if self._is_member(node):
                if self._cluster.is_sharded:
                    self._world.shards.request(partial(ShardOperations.drain, node=node))
                self._world.operator.request_change(Remove(0, node))
                yield from self._sleep(RETRY_INTERVAL_S, f"node {node} to be removed")

    # --- waiting -----------------------------------------------------------------------------

    def _confirm_access(self) -> Steps:
        """Confirm looser rules. Those of a leaving member still count, so first wait like `quorate member remove`."""
        operator = self._world.operator
        while (latest := operator.latest_members()) is None or latest.leaving.keys() & latest.schemas.members.keys():
            yield "the removed members to leave"
        yield from self._run_command("confirm-access", SchemaRegistrar.confirm_access)

    def _run_command(self, name: str, command: Callable[[SchemaRegistrar], Awaitable[ChangeResponse]]) -> Steps:
        """Run a `quorate schema` command on random nodes, until it succeeds."""

        async def run(schemas: SchemaRegistrar) -> bool:
            with suppress(TimeoutError):
                async with asyncio.timeout(COMMAND_TIMEOUT_S):
                    return (await command(schemas)).done
            return False

        while True:
            yield (step := f"`quorate schema {name}` to succeed")
            if (router := self._guarantees.router(node := self._random_member())) is not None:
                machine = self._cluster.machine(node)
                self._world.record_trace("fault", f"the operator runs `quorate schema {name}` on node-{node}")
                task = self._world.simulation.start(machine, run(router.schemas), name)
                while machine.alive and not task.done():
                    yield step
                if machine.alive and task.result():
                    return

    def _observe(self) -> Steps:
        return self._sleep(self._random.uniform(0.5, 2.0), "the clients to send requests")

    def _sleep(self, duration_s: float, step: str) -> Steps:
        for _ in range(round(duration_s / POLL_INTERVAL_S)):
            yield step

    def _await_success(self, request: str) -> Steps:
        guarantees, start_s = self._guarantees, self._world.simulation.now_s
        guarantees.awaited_request = request
        while guarantees.succeeded_s.get(request, -1) < start_s:
            yield f"a {request} request to succeed"
        guarantees.awaited_request = ""
