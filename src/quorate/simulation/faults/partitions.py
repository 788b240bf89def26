"""Network partition faults: two halves, an isolated node, one-way, bridged, flapping, and client-to-node.

During a partition between nodes, clients either reach both sides or are on one side only. A node that is cut off from
its peers may therefore still serve some clients, or none.
"""

from __future__ import annotations

from collections.abc import Iterable
from random import Random

from quorate.simulation.faults.base import INTERVAL_RANGE_S, Fault, FaultContext, repeat
from quorate.simulation.harness.cluster import node_host
from quorate.simulation.harness.fault_state import Undo
from quorate.simulation.harness.world import World
from quorate.simulation.runtime.plan import Injection

DURATION_S = (0.3, 7.0)
WITH_CLIENTS = 1.0
"""The value of `Injection.amount` that puts each client on one side of the partition."""
WITH_RESET = 2.0
"""The value of `Injection.amount` that ends an isolation by resetting the node's peer connections."""


def _links_between(left: Iterable[str], right: Iterable[str]) -> list[tuple[str, str]]:
    right_hosts = list(right)
    return [link for a in left for b in right_hosts for link in ((a, b), (b, a))]


def _start_partition(world: World, injection: Injection, pairs: list[tuple[str, str]], text: str) -> Undo | None:
    if not pairs:
        return None
    world.record_fault(injection, text)
    world.coverage["partitions"] += 1
    return world.fault_state.cut(pairs)


def _maybe_with_clients(random: Random) -> float:
    return WITH_CLIENTS if random.random() < 0.3 else 0.0


class TwoWayPartition(Fault):
    """A simulator fault that splits the nodes into two groups that cannot communicate."""

    name = "partition-halves"
    description = "the nodes split into two groups that cannot communicate"
    amount_range = (0.0, 1.0)

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        size = random.randint(1, max(1, context.nodes // 2))
        part = ",".join(map(str, sorted(random.sample(range(context.nodes), size))))
        return [context.random_injection(random, self.name, DURATION_S, part, _maybe_with_clients(random))]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        part = [node_host(node) for node in world.target_nodes(injection)]
        rest = [host for host in world.node_hosts() if host not in part]
        if injection.amount == WITH_CLIENTS:
            random = world.random_for(injection)
            for client in world.client_hosts():
                (part if random.random() < 0.5 else rest).append(client)
        return _start_partition(
            world, injection, _links_between(part, rest), f"{', '.join(part)} from {', '.join(rest)}"
        )


class IsolationPartition(Fault):
    """A simulator fault that cuts one node off from all other nodes, and sometimes from the clients."""

    name = "partition-isolation"
    description = "one node is cut off from all other nodes"
    amount_range = (0.0, WITH_RESET)

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        amount = _maybe_with_clients(random)
        return [context.random_injection(random, self.name, DURATION_S, context.random_victim(random), amount)]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        isolated = [node_host(node) for node in world.target_nodes(injection)]
        rest = [host for host in world.node_hosts() if host not in isolated]
        if injection.amount == WITH_CLIENTS:
            rest += world.client_hosts()
        heal = _start_partition(
            world, injection, _links_between(isolated, rest), f"{', '.join(isolated)} from {', '.join(rest)}"
        )
        if heal is None or injection.amount != WITH_RESET:
            return heal

        def reset_and_heal() -> None:
            for host in isolated:
                for peer in rest:
                    world.simulation.network.reset(host, peer)
            heal()

        return reset_and_heal


class OneWayPartition(Fault):
    """A simulator fault that blocks either the inbound or the outbound traffic between one node and its peers."""

    name = "partition-one-way"
    description = "one node can receive from its peers but not send to them, or the reverse"
    amount_range = (0.0, 1.0)

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        blocks_inbound = float(random.random() < 0.5)
        return [context.random_injection(random, self.name, DURATION_S, context.random_victim(random), blocks_inbound)]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        """Block the target's outbound traffic if `amount` is 0, and its inbound traffic otherwise."""
        nodes = [node_host(node) for node in world.target_nodes(injection)]
        rest = [host for host in world.node_hosts() if host not in nodes]
        pairs = [(node, other) if injection.amount == 0 else (other, node) for node in nodes for other in rest]
        blocked_action = "send" if injection.amount == 0 else "receive"
        return _start_partition(world, injection, pairs, f"{', '.join(nodes)} cannot {blocked_action}")


class BridgePartition(Fault):
    """A simulator fault that splits the nodes into two groups, except for one bridge node that can reach both."""

    name = "partition-bridge"
    description = "two groups of nodes are cut off from each other, but one node can reach both"

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        return [context.random_injection(random, self.name, DURATION_S, context.random_victim(random))]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        bridge = world.target_nodes(injection)
        others = [node_host(node) for node in sorted(world.in_service) if node not in bridge]
        world.random_for(injection).shuffle(others)
        left, right = others[: len(others) // 2], others[len(others) // 2 :]
        return _start_partition(
            world,
            injection,
            _links_between(left, right),
            f"{', '.join(left)} from {', '.join(right)}, with a bridge node",
        )


class FlappingPartition(Fault):
    """A simulator fault that repeatedly isolates and reconnects one node."""

    name = "partition-flapping"
    description = "one node is repeatedly cut off and reconnected"
    amount_range = INTERVAL_RANGE_S

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        interval_s = random.uniform(0.05, 1.0)
        return [context.random_injection(random, self.name, (1.0, 8.0), context.random_victim(random), interval_s)]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        """Toggle the partition about every `amount` seconds."""
        isolated = [node_host(node) for node in world.target_nodes(injection)]
        pairs = _links_between(isolated, [host for host in world.node_hosts() if host not in isolated])
        undos: list[Undo] = []

        def flap() -> None:
            if undos:
                undos.pop()()
            else:
                world.coverage["partitions"] += 1
                undos.append(world.fault_state.cut(pairs))

        world.record_fault(injection, f"{', '.join(isolated)} every {injection.amount:.2f} s")
        stop_flapping = repeat(world, world.random_for(injection), injection.amount, flap)

        def undo() -> None:
            stop_flapping()
            while undos:
                undos.pop()()

        return undo


class ClientPartition(Fault):
    """A simulator fault that blocks traffic between one client and some nodes, in one or both directions."""

    name = "partition-client"
    description = "a client is cut off from some nodes, in one or both directions"
    amount_range = (0.0, 2.0)

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        nodes = random.choice(["all", "all", "leader", "follower", context.random_node(random)])
        direction = float(random.randrange(3))
        target = f"{context.random_client(random)},{nodes}"
        return [context.random_injection(random, self.name, (0.5, 12.0), target, direction)]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        """Block traffic in both directions (`amount` is 0), from the client (1) or to the client (2)."""
        clients = world.target_clients(injection)
        nodes = [node_host(node) for node in world.target_nodes(injection)]
        pairs = []
        if injection.amount != 2:
            pairs += [(client, node) for client in clients for node in nodes]
        if injection.amount != 1:
            pairs += [(node, client) for client in clients for node in nodes]
        return _start_partition(world, injection, pairs, f"{', '.join(clients)} from {', '.join(nodes)}")
