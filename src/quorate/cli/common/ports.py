"""The ports of a cluster on one machine: node i listens on each base port + i."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from quorate.cli.common.errors import CommandError
from quorate.node.config.address import Address
from quorate.node.host.port_check import address_problem

HOST = "127.0.0.1"


@dataclass(frozen=True, slots=True)
class BasePorts:
    """The ports of node 0."""

    clients: Mapping[str, int]
    """Service -> port, of those that are served."""
    peer: int
    admin: int

    def addresses(self, node: int) -> dict[str, Address]:
        """Listener -> address of one node."""
        bases = {**self.clients, "peer": self.peer, "admin": self.admin}
        return {listener: Address(HOST, port + node) for listener, port in bases.items()}


def check_ports(ports: BasePorts, nodes: int) -> None:
    """Raise CommandError, naming the option to change, unless all ports are distinct, valid and free."""
    owners: dict[int, str] = {}
    problems: list[str] = []
    for node in range(nodes):
        for listener, address in ports.addresses(node).items():
            use = f"port {address.port} ({_option(listener)}, node {node})"
            if not 1 <= address.port <= 65535:
                problems.append(f"{use} does not exist: ports go from 1 to 65535")
            elif address.port in owners:
                problems.append(f"{use} is wanted by {owners[address.port]} too")
            else:
                owners[address.port] = f"{_option(listener)} of node {node}"
                problem = address_problem(address)
                if problem:
                    problems.append(f"{use} {problem}")
    if problems:
        raise CommandError(
            "\n  ".join(["the ports cannot be used; choose others with the option that is named:", *problems])
        )


def _option(listener: str) -> str:
    """`quorate serve` has clients of one kind."""
    return "--port" if listener == "objects" else f"--{listener}-port"
