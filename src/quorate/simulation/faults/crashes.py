"""Nodes that are killed, lose their power, are stopped in order, or stand still."""

from __future__ import annotations

from functools import partial
from random import Random

from quorate.simulation.faults.base import Setting, all_of
from quorate.simulation.harness.cluster import host_of
from quorate.simulation.harness.fault_state import End
from quorate.simulation.harness.nemesis_target import World
from quorate.simulation.runtime.machine import Machine
from quorate.simulation.runtime.plan import Injection

DOWN_S = (0.05, 5.0)
AT_ONCE_S = 0.01
CLIENT_SHARE = 0.4
"""How often a client is meant, where clients come back."""


def _names(nodes: list[int]) -> str:
    return ", ".join(f"node-{node}" for node in nodes)


def _draw(random: Random, setting: Setting, name: str) -> list[Injection]:
    is_client = setting.clients_return and random.random() < CLIENT_SHARE
    return [setting.injection(random, name, DOWN_S, setting.client(random) if is_client else setting.victims(random))]


def _crash_clients(world: World, injection: Injection, *, power_loss: bool) -> list[End]:
    hosts = {host: world.crash_client(host, power_loss=power_loss) for host in world.clients_of(injection)}
    ends = {host: end for host, end in hosts.items() if end is not None}
    if ends:
        world.acted(injection, ", ".join(ends))
    return [*ends.values()]


class Crash:
    name = "crash"
    about = "processes are killed between two turns of their loops, and started again"
    mild = None

    def draw(self, random: Random, setting: Setting) -> list[Injection]:
        return _draw(random, setting, self.name)

    def begin(self, world: World, injection: Injection) -> End | None:
        nodes = [node for node in world.resolve(injection) if world.cluster.is_up(node)]
        if nodes:
            world.acted(injection, _names(nodes))
        ends = [world.crash(node) for node in nodes]
        return all_of(ends + _crash_clients(world, injection, power_loss=False))


class CrashAmidRead:
    name = "crash-during-read"
    about = "a node is killed whenever it has just asked its leader for a read barrier, and started again"
    mild = None

    def draw(self, random: Random, setting: Setting) -> list[Injection]:
        return [setting.injection(random, self.name, (1.0, 4.0), setting.node(random), 0.02)]

    def begin(self, world: World, injection: Injection) -> End | None:
        """Within `amount` seconds after that."""
        random, listeners = world.random_of(injection), world.observer.on_forwarded_barrier
        victims = world.resolve(injection)
        struck: dict[Machine, None] = {}

        def asked(node: int) -> None:
            machine = world.cluster.machine(node)
            if node in victims and machine not in struck:
                struck[machine] = None
                world.simulation.after(random.uniform(0.0, injection.amount), strike, node, machine)

        def strike(node: int, machine: Machine) -> None:
            if machine.alive and asked in listeners:
                world.acted(injection, f"node-{node}")
                world.simulation.after(AT_ONCE_S, world.crash(node))

        listeners.append(asked)
        return lambda: listeners.remove(asked)


class PowerLoss:
    name = "power-loss"
    about = "machines lose their power, and with it what was not synced"
    mild = None

    def draw(self, random: Random, setting: Setting) -> list[Injection]:
        return _draw(random, setting, self.name)

    def begin(self, world: World, injection: Injection) -> End | None:
        nodes = world.resolve(injection)
        if nodes:
            world.acted(injection, _names(nodes))
        ends = [world.crash(node, power_loss=True) for node in nodes]
        return all_of(ends + _crash_clients(world, injection, power_loss=True))


class PowerLossInOperation:
    name = "power-loss-during-io"
    about = "machines lose their power in the middle of an operation on their disks"
    mild = None

    def draw(self, random: Random, setting: Setting) -> list[Injection]:
        operations = float(int(random.uniform(0, 5) ** 3))
        return [setting.injection(random, self.name, (0.5, 5.0), setting.victims(random), operations)]

    def begin(self, world: World, injection: Injection) -> End | None:
        """After `amount` more operations; with several machines, each after a few more or less."""
        random = world.random_of(injection)
        nodes = world.resolve(injection)
        ends = []
        for node in nodes:
            operations = int(injection.amount) + (random.randrange(4) if len(nodes) > 1 else 0)
            end = world.cut_power_after(node, operations, partial(world.acted, injection, f"node-{node}"))
            if end is not None:
                ends.append(end)
        return all_of(ends)


class Stop:
    name = "graceful-stop"
    about = "nodes are stopped in order (SIGTERM), and started again"
    mild = None

    def draw(self, random: Random, setting: Setting) -> list[Injection]:
        return [setting.injection(random, self.name, (0.3, 4.0), setting.victims(random))]

    def begin(self, world: World, injection: Injection) -> End | None:
        nodes = [node for node in world.resolve(injection) if world.cluster.is_up(node)]
        if nodes:
            world.acted(injection, _names(nodes))
        return all_of([world.stop(node) for node in nodes])


class Pause:
    name = "pause"
    about = "processes stand still for a while (SIGSTOP), clients too"
    mild = None

    def draw(self, random: Random, setting: Setting) -> list[Injection]:
        length_s = random.choice([(0.05, 0.5), (0.3, 2.0), (1.0, 6.0)])
        if random.random() < 0.3:
            return [setting.injection(random, self.name, (0.5, 15.0), setting.client(random))]
        return [setting.injection(random, self.name, length_s, setting.victims(random))]

    def begin(self, world: World, injection: Injection) -> End | None:
        hosts = [*map(host_of, world.resolve(injection)), *world.clients_of(injection)]
        ends = [end for host in hosts if (end := world.conditions.pause(host)) is not None]
        if ends:
            world.acted(injection, ", ".join(hosts))
        return all_of(ends)
