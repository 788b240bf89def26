"""Assigns and checks the ports of a local cluster, in which node i listens on each base port plus i."""

from __future__ import annotations

import socket
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass

from quorate.cli.common.errors import CliError
from quorate.node.config.address import Address
from quorate.node.host.port_check import address_problem
from quorate.services.registry import SERVICES

HOST = "127.0.0.1"
PORT_SEARCH_OFFSETS = range(0, 500, 10)
"""Each step leaves room for the largest number of core nodes."""


@dataclass(frozen=True, slots=True)
class BasePorts:
    """The ports of node 0 in a local cluster, from which the ports of the other nodes are derived."""

    clients: Mapping[str, int]
    """Maps each listener of the services to its port."""
    peer: int
    admin: int

    def addresses(self, node: int) -> dict[str, Address]:
        """Return the address of each of a node's listeners."""
        base_ports = {**self.clients, "peer": self.peer, "admin": self.admin}
        return {listener: Address(HOST, port + node) for listener, port in base_ports.items()}


def check_ports(ports: BasePorts, nodes: int) -> None:
    """Raise `CliError`, naming the option to change, unless all ports are distinct, valid and free."""
    owners: dict[int, str] = {}
    problems: list[str] = []
    for node in range(nodes):
        for listener, address in ports.addresses(node).items():
            description = f"port {address.port} (--{listener}-port, node {node})"
            if not 1 <= address.port <= 65535:
                problems.append(f"{description} is out of range: ports must be between 1 and 65535")
            elif address.port in owners:
                problems.append(f"{description} conflicts with {owners[address.port]}")
            else:
                owners[address.port] = f"--{listener}-port of node {node}"
                problem = address_problem(address, listener)
                if problem:
                    problems.append(f"{description} {problem}")
    if problems:
        raise CliError("\n  ".join(["cannot use these ports; choose others with the options shown:", *problems]))


@contextmanager
def reserve_base_port(listener: str, other_ports: BasePorts, nodes: int) -> Iterator[int]:
    """Yield a service's default port if it is free for all nodes, or else a later one. Raises `CliError`.

    The nodes bind their ports later, and release them during a reload. Holding the UDP port with the same number keeps
    another local cluster from making the same choice meanwhile.
    """
    used = {address for node in range(nodes) for address in other_ports.addresses(node).values()}
    for port in (SERVICES[listener].port + offset for offset in PORT_SEARCH_OFFSETS):
        with socket.socket(type=socket.SOCK_DGRAM) as reservation:
            try:
                reservation.bind((HOST, port))
            except OSError:
                continue
            addresses = [Address(HOST, port + node) for node in range(nodes)]
            if not any(address in used or address_problem(address, listener) for address in addresses):
                yield port
                return
    raise CliError(f"found no free ports for {listener}; choose them with --{listener}-port")
