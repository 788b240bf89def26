"""Runs `quorate agent` as a real process, with a configuration directory of its own."""

from __future__ import annotations

import contextlib
import json
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from quorate.net.port_reservation import PortReservation
from tests.support.consul.servers import Agent
from tests.support.e2e.cluster import Process


class AgentProcess(Process):
    """One client agent, which can be killed and started again."""

    def __init__(self, directory: Path, servers: Sequence[str], ports: Sequence[int]) -> None:
        super().__init__(directory / "agent.log")
        self.api = Agent(f"127.0.0.1:{ports[0]}", ports[1])
        self.config_dir, self.data_dir = directory / "conf", directory / "data"
        self.config_dir.mkdir(parents=True)
        self.command = [
            sys.executable, "-m", "quorate", "agent", "--join", ",".join(servers),
            "--config-dir", str(self.config_dir), "--data-dir", str(self.data_dir),
            "--http-port", str(ports[0]), "--dns-port", str(ports[1]),
        ]  # fmt: skip

    def write(self, name: str, content: str | dict[str, Any]) -> None:
        (self.config_dir / name).write_text(content if isinstance(content, str) else json.dumps(content))

    def start(self) -> None:
        """Start the process, and wait until it serves requests. It may not have joined yet."""
        self.log_path.write_bytes(b"")
        self.spawn(self.command)
        self.wait_for_log("serving HTTP")

    def wait_until_joined(self) -> None:
        self.wait_for_log("joined the cluster")


@contextlib.contextmanager
def client_agent(directory: Path, servers: Sequence[str], **settings: Any) -> Iterator[AgentProcess]:
    """Run an agent with these settings. Its node has the name of `directory`, unless they say otherwise."""
    reservation = PortReservation()
    agent = AgentProcess(directory, servers, reservation.take(2))
    agent.write("agent.json", {"node_name": directory.name, **settings})
    try:
        agent.start()
        yield agent
        assert "Traceback" not in agent.log_text()
    finally:
        agent.close()
        reservation.release()
