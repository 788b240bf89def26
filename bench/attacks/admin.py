"""Attacks on the admin port by a client with operator permissions."""

from __future__ import annotations

import threading
from itertools import count

from attacks.connections import ConnectionSet
from attacks.http1 import constant_request, get, run_clients
from attacks.target import AttackTarget


def request_without_reading(target: AttackTarget, clients: int, path: str) -> None:
    """Every second, open `clients` connections that request `path` and never read the response."""
    target.wait_for_start()
    while True:
        connections = ConnectionSet(target, clients, target.admin_port)
        connections.broadcast(get(path))
        threading.Event().wait(1.0)


def pages_of_metrics(target: AttackTarget) -> None:
    """Request the metrics repeatedly from 150 clients."""
    run_clients(target, 150, constant_request(get("/metrics")), target.admin_port)


def searches(target: AttackTarget) -> None:
    """Run console searches over all data from 150 clients, each time for a different string that does not occur."""
    numbers = count()
    run_clients(
        target,
        150,
        lambda _: lambda response: get(f"/-/data?service=objects&view=entries&search=none{next(numbers)}"),
        target.admin_port,
    )


def console_not_read(target: AttackTarget) -> None:
    """Open as many console event streams as possible, and never read them."""
    request_without_reading(target, 190, "/-/stream")


def silent_admin_connections(target: AttackTarget) -> None:
    """Open 12,000 idle connections to the admin port."""
    target.wait_for_start()
    _connections = ConnectionSet(target, 12_000, target.admin_port)
    threading.Event().wait()


def backups(target: AttackTarget) -> None:
    """Request backups repeatedly from 20 clients, and never read them."""
    request_without_reading(target, 20, "/backup")


ATTACKS = (pages_of_metrics, searches, console_not_read, silent_admin_connections, backups)
