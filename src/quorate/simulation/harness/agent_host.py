"""Runs the production Consul client agent on a simulated machine and disk, and restarts it like a supervisor."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from random import Random
from typing import Final

from quorate.common.runtime.scheduler import Scheduler
from quorate.services.consul.client_agent.agent import ClientAgent
from quorate.services.consul.client_agent.config import AgentConfig
from quorate.services.consul.client_agent.local_state import Registration
from quorate.services.consul.client_agent.settings import AgentSettings, Ports
from quorate.services.consul.store.catalog_rows import Service
from quorate.simulation.harness.fault_state import FaultState, Undo
from quorate.simulation.runtime.disk import SimulatedDisk
from quorate.simulation.runtime.machine import Machine
from quorate.simulation.runtime.scheduler import Simulation
from quorate.simulation.runtime.violation import Violation, format_error

FILE_SERVICE: Final = "from-file"
"""The name of the service that every agent's configuration defines."""


class AgentHost:
    """One application host with a client agent. The methods do not advance time, and run outside of all machines."""

    def __init__(
        self,
        simulation: Simulation,
        number: int,
        node_name: str,
        servers: Sequence[str],
        fault_state: FaultState | None = None,
    ) -> None:
        self.name = f"agent-{number}"
        self.node_name = node_name
        self.host = f"10.0.2.{number + 1}"
        self.address = f"{self.host}:{Ports().http}"
        self.disk = SimulatedDisk(f"{simulation.seed}/{self.name}")
        self.agent: ClientAgent | None = None
        """The running agent. It is None from the moment at which the agent is asked to stop."""
        self.start_count = 0
        self.on_failed: list[Undo] = []
        """The workload calls each of these once, when the catalog does not list this agent as healthy."""
        self._simulation = simulation
        self._servers = servers
        self._fault_state = fault_state
        self._random = Random(f"{simulation.seed}/{self.name}")
        self._file_revision = 0
        self._hold_count = 0

    @property
    def machine(self) -> Machine | None:
        return self._simulation.machines.get(self.host)

    @property
    def is_serving(self) -> bool:
        """Whether the agent runs, and is neither paused nor stopping."""
        machine = self.machine
        return self.agent is not None and machine is not None and machine.paused_until_s <= self._simulation.now_s

    def start(self) -> None:
        """Boot the machine, unless it is running or held down."""
        if self.machine is not None or self._hold_count:
            return
        self.start_count += 1
        machine = self._simulation.boot(self.host, self.name)
        machine.on_death = lambda: self.kill(power_loss=True)
        self.disk.attach(machine)
        if self._fault_state is not None:
            self._fault_state.apply_clock_faults(self.host)
        task = self._simulation.start(machine, self._run(machine), "agent")
        task.add_done_callback(lambda _: self._simulation.after(0.0, self._on_exit, machine, task))

    def kill(self, *, power_loss: bool = False) -> None:
        self.agent = None
        if self.machine is not None:
            self._simulation.kill(self.host, power_loss=power_loss)
        if power_loss:
            self.disk.lose_power(self._random)
        else:
            self.disk.detach()

    def stop(self, *, should_leave: bool) -> None:
        """Stop the agent as SIGTERM does."""
        agent, self.agent = self.agent, None
        if agent is not None and self.machine is not None:
            self.machine.loop.call_soon(lambda: agent.stop(should_leave=should_leave))

    def hold_down(self) -> Undo:
        """Keep the agent from starting. The returned function kills it if it still runs, and starts it again."""
        self._hold_count += 1

        def restart() -> None:
            self._hold_count -= 1
            self.kill()
            self.start()

        return restart

    def reload(self) -> None:
        """Change the node's metadata, change or replace the instance of `FILE_SERVICE`, and send SIGHUP."""
        self._file_revision += 1
        if self.agent is not None and self.machine is not None:
            self.machine.loop.call_soon(self.agent.reload)

    def load_config(self) -> AgentConfig:
        revision = self._file_revision
        settings = AgentSettings(
            node_name=self.node_name,
            node_meta={"revision": str(revision)},
            advertise_addr=self.host,
            client_addr=self.host,
            ports=Ports(dns=-1),
        )
        service = Service(self.node_name, f"{FILE_SERVICE}-{(revision + 1) // 2}", FILE_SERVICE, port=revision)
        return AgentConfig(settings, self._servers, [Registration(service, "", "services.hcl")])

    async def _run(self, machine: Machine) -> None:
        scheduler = Scheduler(machine.clock, machine.loop.call_soon, machine.loop.call_later)
        random = Random(self._random.getrandbits(64))
        self.agent = ClientAgent(self.load_config(), self.load_config, self.disk, random, machine.wall_ms, scheduler)
        await self.agent.run()

    def _on_exit(self, machine: Machine, task: asyncio.Task[None]) -> None:
        if not machine.alive:
            return
        if (error := task.exception()) is not None:
            self._simulation.stop(Violation("agent failed", format_error(error), self.name).caused_by(error))
        self.kill()
