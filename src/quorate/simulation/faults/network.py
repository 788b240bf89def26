"""Faults that delay, lose or split TCP traffic, reset connections, or drop, duplicate and reorder messages."""

from __future__ import annotations

from collections.abc import Iterator
from random import Random

from quorate.simulation.faults.base import INTERVAL_RANGE_S, Fault, FaultContext, combine_undos, log_uniform, repeat
from quorate.simulation.harness.cluster import node_host
from quorate.simulation.harness.fault_state import Undo
from quorate.simulation.harness.world import World
from quorate.simulation.runtime.plan import Injection


def _target_links(world: World, injection: Injection) -> Iterator[tuple[str, str]]:
    """Yield both directions of each link between a target node and any host, or a target client and any node."""
    nodes, all_hosts = world.node_hosts(), [*world.node_hosts(), *world.client_hosts()]
    seen: set[tuple[str, str]] = set()
    targets = [*((node_host(node), all_hosts) for node in world.target_nodes(injection)),
             *((client, nodes) for client in world.target_clients(injection))]  # fmt: skip
    for host, others in targets:
        for other in others:
            for link in ((host, other), (other, host)):
                if host != other and link not in seen:
                    seen.add(link)
                    yield link


def _random_target(random: Random, context: FaultContext) -> str:
    return random.choice(["all", "all", context.random_victim(random), context.random_client(random)])


class LinkDelay(Fault):
    """A simulator fault that multiplies the latency of the target's network links by `amount`."""

    name = "delay"
    description = "network latency increases many times over"
    background_range = (2.0, 10.0)
    amount_range = (0.0, 10_000.0)

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        factor = log_uniform(random, 5, 300)
        return [context.random_injection(random, self.name, (0.2, 6.0), _random_target(random, context), factor)]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        links = list(_target_links(world, injection))
        world.record_fault(injection, f"latency x{injection.amount:.0f} on {len(links)} links")
        return combine_undos([world.fault_state.delay_packets(*link, injection.amount) for link in links])


class PacketLoss(Fault):
    """A simulator fault that loses the target's TCP packets with probability `amount`, delaying their data."""

    name = "packet-loss"
    description = "packets are lost, and TCP retransmits them after a delay"
    background_range = (0.001, 0.01)
    amount_range = (0.0, 0.99)

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        rate = log_uniform(random, 0.005, 0.2)
        return [context.random_injection(random, self.name, (0.2, 6.0), _random_target(random, context), rate)]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        links = list(_target_links(world, injection))
        world.record_fault(injection, f"{injection.amount:.1%} on {len(links)} links")
        return combine_undos([world.fault_state.lose_packets(*link, injection.amount) for link in links])


class ConnectionReset(Fault):
    """A simulator fault that resets the connections on one of the target's links about every `amount` seconds."""

    name = "connection-reset"
    description = "connections are reset, and their data in flight is lost"
    amount_range = INTERVAL_RANGE_S

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        interval_s = log_uniform(random, 0.02, 1.0)
        return [context.random_injection(random, self.name, (0.0, 4.0), _random_target(random, context), interval_s)]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        random = world.random_for(injection)
        network = world.simulation.network
        # A reset affects both directions, so keep each pair only once.
        pairs = [(source, target) for source, target in _target_links(world, injection) if source < target]
        if not pairs:
            return None

        def reset() -> None:
            source, target = random.choice(pairs)
            if network.reset(source, target):
                world.record_fault(injection, f"connections between {source} and {target}")

        return repeat(world, random, injection.amount, reset)


class SplitReads(Fault):
    """A simulator fault that makes socket reads return only part of the available data, with probability `amount`."""

    name = "split-reads"
    description = "reads return only part of the data that has arrived"
    background_range = (0.05, 0.5)
    amount_range = (0.0, 1.0)

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        return [context.random_injection(random, self.name, (1.0, 8.0), "all", random.uniform(0.1, 0.9))]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        world.record_fault(injection, f"{injection.amount:.0%} of reads")
        return world.fault_state.split_reads(injection.amount)


class MessageLoss(Fault):
    """A simulator fault that drops individual consensus messages with probability `amount`."""

    name = "message-loss"
    description = "individual consensus messages are lost"
    background_range = (0.001, 0.02)
    amount_range = (0.0, 1.0)

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        return [context.random_injection(random, self.name, (0.5, 6.0), "all", log_uniform(random, 0.01, 0.3))]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        undo = world.fault_state.drop_messages(injection.amount)
        if undo is not None:
            world.record_fault(injection, f"{injection.amount:.1%} of messages")
        return undo


class MessageDuplication(Fault):
    """A simulator fault that delivers consensus messages again after a delay, with probability `amount`."""

    name = "duplication"
    description = "consensus messages are delivered a second time after a delay"
    background_range = (0.005, 0.05)
    amount_range = (0.0, 1.0)

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        return [context.random_injection(random, self.name, (0.5, 6.0), "all", log_uniform(random, 0.02, 0.3))]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        max_delay_s = log_uniform(world.random_for(injection), 0.002, 2.0)
        undo = world.fault_state.duplicate_messages(injection.amount, max_delay_s)
        if undo is not None:
            world.record_fault(injection, f"{injection.amount:.1%} of messages, within {max_delay_s:.3f} s")
        return undo


class MessageReordering(Fault):
    """A simulator fault that delays consensus messages with probability `amount`, so later ones overtake them."""

    name = "reordering"
    description = "consensus messages are delivered out of order"
    background_range = (0.005, 0.05)
    amount_range = (0.0, 1.0)

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        return [context.random_injection(random, self.name, (0.5, 6.0), "all", log_uniform(random, 0.02, 0.4))]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        max_delay_s = log_uniform(world.random_for(injection), 0.002, 0.5)
        undo = world.fault_state.delay_messages(injection.amount, max_delay_s)
        if undo is not None:
            world.record_fault(injection, f"{injection.amount:.1%} of messages, by up to {max_delay_s:.3f} s")
        return undo
