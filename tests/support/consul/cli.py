"""Runs the `consul` command against a server."""

from __future__ import annotations

import subprocess
from dataclasses import dataclass

from tests.support.consul.servers import Agent
from tests.support.e2e.cluster import READY_TIMEOUT_S
from tests.support.programs import require_program


@dataclass
class Cli:
    agent: Agent
    token: str = ""

    def command(self, words: str, *arguments: object) -> list[str]:
        environment = [f"CONSUL_HTTP_ADDR={self.agent.address}", f"CONSUL_HTTP_TOKEN={self.token}"]
        return ["env", *environment, require_program("consul"), *words.split(), *map(str, arguments)]

    def __call__(self, words: str, *arguments: object, code: int = 0) -> str:
        """Run `consul WORDS ARGUMENTS`, check its exit code, and return its output."""
        command = self.command(words, *arguments)
        result = subprocess.run(command, input="", capture_output=True, text=True, timeout=READY_TIMEOUT_S, check=False)
        assert result.returncode == code, result.stdout + result.stderr
        return (result.stdout + result.stderr).strip()

    @property
    def node(self) -> str:
        return str(self.agent.get("agent/self")["Config"]["NodeName"])
