"""Objects beside PostgreSQL, each under the same load in turn: `python bench/objects.py --help`.

Quorate runs three nodes, PostgreSQL a primary and one synchronous standby, all on loopback with their defaults; so
both have a change on two disks before they answer.  An object's method that adds to a number stands against `UPDATE ...
RETURNING` as a prepared statement, and a transfer between two objects against a transaction with two such statements.

Each connection has one request under way.  The load's process competes with the servers for the machine's cores, so
each case runs twice: with bare clients, which show what the servers can do, and with the libraries that programs use
(`quorate.AsyncObjects` and asyncpg).

Exit code: 0 all ratios are as wanted; 1 one is lower; 2 PostgreSQL is not installed.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import urllib.request
from pathlib import Path

import uvloop

from bank import classes, library_clients, raw_clients
from bank.cases import ACCOUNTS, CASES, Tally
from harness.cluster import ADMIN_DISTANCE, BenchmarkError, QuorateNodes, reported_errors
from harness.postgres import PostgresPair

CLIENTS = {
    "bare": (raw_clients.load_quorate, raw_clients.load_postgres),
    "libraries": (library_clients.load_quorate, library_clients.load_postgres),
}
LEAST_RATIOS = {"one": 2.0, "all": 2.0, "transfer": 1.0, "transfer from one": 1.0}
WARMING_S = 1.0


def mode_of(endpoint: str) -> str | None:
    """Of a node in the group of objects; None while it does not serve."""
    host, _, port = endpoint.rpartition(":")
    try:
        with urllib.request.urlopen(f"http://{host}:{int(port) + ADMIN_DISTANCE}/status", timeout=5) as answer:
            groups = json.load(answer)["groups"]
    except OSError:
        return None
    group = next((group for group in groups if group["service"] == "objects"), None)
    return group["role"] if group is not None and group["serving"] else None


def measure(
    case: str, clients: str, nodes: QuorateNodes, postgres: PostgresPair, options: argparse.Namespace
) -> tuple[Tally, Tally]:
    """Quorate's answers, and PostgreSQL's."""
    load_quorate, load_postgres = CLIENTS[clients]
    modes = {int(endpoint.rpartition(":")[2]): mode for endpoint, mode in nodes.modes().items()}
    asked = [port for port, mode in modes.items() if options.spread or mode == "leader"]
    may_be_old = case.startswith("read") and case != "read strong"
    asked_too = [postgres.port, postgres.port + 1] if options.spread and may_be_old else [postgres.port]
    uvloop.run(raw_clients.load_quorate("all", asked, options.connections, WARMING_S))
    ours = uvloop.run(load_quorate(case, asked, options.connections, options.seconds))
    return ours, uvloop.run(load_postgres(case, asked_too, options.connections, options.seconds))


def compare(options: argparse.Namespace, folder: Path) -> bool:
    """Print a row for each case and kind of client.  Returns whether the ratios are as wanted."""
    good = True
    settings = f'[objects]\ncode = "{classes.__file__}"\n'
    with (
        PostgresPair(folder) as postgres,
        QuorateNodes(folder, service="objects", ask=mode_of, settings=lambda _: settings) as nodes,
    ):
        postgres.ask("CREATE TABLE account (key text PRIMARY KEY, money bigint NOT NULL)")
        postgres.ask(f"INSERT INTO account SELECT 'a' || number, 0 FROM generate_series(0, {ACCOUNTS - 1}) number")
        print(f"{'case':17} {'clients':9} {'Quorate':>11}{'':32}{'PostgreSQL':>12}{'':33}ratio")
        for case in options.only:
            for clients in options.clients:
                ours, theirs = measure(case, clients, nodes, postgres, options)
                ratio = ours.per_second() / theirs.per_second()
                wanted = LEAST_RATIOS.get(case, 0.0)
                good = good and ratio >= wanted
                verdict = f", wanted {wanted:g}" if wanted else ""
                print(f"{case:17} {clients:9} {ours} {theirs} {ratio:5.2f}{verdict}", flush=True)
    return good


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--connections", type=int, default=64)
    parser.add_argument("--seconds", type=float, default=5.0, help="for each case and server")
    parser.add_argument("--spread", action="store_true", help="ask all nodes, as far as they can answer; not one alone")
    parser.add_argument("--only", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--clients", nargs="+", choices=CLIENTS, default=CLIENTS)
    options = parser.parse_args()
    with reported_errors(), tempfile.TemporaryDirectory(prefix="quorate-objects-") as folder:
        if not compare(options, Path(folder)):
            raise BenchmarkError("a ratio is lower than it should be")


if __name__ == "__main__":
    main()
