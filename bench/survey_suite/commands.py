"""The rows for the `quorate` command, against etcdctl. Each call starts a process."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

from harness.cluster import ADMIN_PORT_OFFSET, BenchmarkError, MissingSoftwareError
from survey_suite.clients import backlog
from survey_suite.etcd_api import STORED_KEYS, data_set, get_value, rpc
from survey_suite.measurement import Input, Operation, Row, moved, on_server, stored
from survey_suite.replicated_objects import store_orders
from survey_suite.servers import Server

START_UP_LIMIT = 10
KEYS, BYTES = moved(100, 20_000, "keys"), moved(100, 1_000_000, "bytes")


def _command_line(server: Server, arguments: str) -> tuple[list[str], dict[str, str]]:
    """Return the command line and the environment of the command that belongs to a server."""
    if server.name == "etcd":
        if not shutil.which("etcdctl"):
            raise MissingSoftwareError("etcdctl is not installed: scripts/install-peers.sh installs it")
        return ["etcdctl", *arguments.split()], {**os.environ, "ETCDCTL_ENDPOINTS": server.endpoint}
    host, _, port = server.endpoint.rpartition(":")
    addresses = {
        "QUORATE_URL": server.endpoint,
        "QUORATE_OBJECTS_URL": f"http://{server.endpoint}",
        "QUORATE_ADMIN_ENDPOINTS": f"{host}:{int(port) + ADMIN_PORT_OFFSET}",
    }
    return [str(Path(sys.executable).with_name("quorate")), *arguments.split()], {**os.environ, **addresses}


def _run(server: Server, arguments: str, stdin: bytes = b"") -> bytes:
    command, environment = _command_line(server, arguments)
    process = subprocess.run(command, input=stdin, capture_output=True, env=environment, check=False, timeout=60)
    if process.returncode != 0:
        raise BenchmarkError(f"{command} exited with code {process.returncode}: {process.stderr.decode()}")
    return process.stdout


def on_keys(arguments: str, expected: str, server: Server, count: int, is_per_key: bool = False) -> Operation:
    """Run a command whose output contains `expected`, or contains it once for each key."""
    prefix, _ = data_set(server, count)
    text = expected.format(prefix=prefix).encode()
    return Operation(
        lambda: _run(server, arguments.format(prefix=prefix)),
        lambda output: output.count(text) == count if is_per_key else text in output,
    )


def get(server: Server, size: int) -> Operation:
    get_value(server, size)
    return Operation(lambda: _run(server, "get value"), lambda output: b"v" * size in output)


def put(arguments: str, server: Server, size: int) -> Operation:
    return Operation(
        lambda: _run(server, arguments, b"w" * size),
        lambda _: rpc(server, "Range", key=b"value").kvs[0].value == b"w" * size,
    )


def watch(arguments: str, server: Server, count: int) -> Operation:
    prefix, revision = data_set(server, count)
    command, environment = _command_line(server, arguments.format(prefix=prefix, revision=revision))

    def call() -> bool:
        with subprocess.Popen(command, stdout=subprocess.PIPE, env=environment, text=True) as process:
            assert process.stdout is not None
            # Searching whole blocks keeps this process's share of the cost small.
            last_key, tail = f"{prefix}{count - 1:05}".encode(), b""
            while last_key not in tail and (block := os.read(process.stdout.fileno(), 1 << 16)):
                tail = tail[-len(last_key) :] + block
            process.kill()
        return last_key in tail

    return Operation(call, bool)


def list_queues(server: Server, count: int) -> Operation:
    name = backlog(server, count)
    return Operation(lambda: _run(server, f"queue list {name} --json"), lambda output: b": %d" % count in output)


def export(server: Server, count: int) -> Operation:
    store_orders(server, count)
    return Operation(lambda: _run(server, "export Order"), lambda output: output.count(b'"cents"') >= count)


def row(
    feature: str,
    input: Input,
    ours: Callable[[Server, int], Operation],
    theirs: Callable[[Server, int], Operation],
    node: str = "Quorate etcd",
) -> Row:
    sides = on_server(node, ours), "etcdctl", on_server("etcd", theirs)
    return Row("command", feature, input, *sides, start_up_limit=START_UP_LIMIT)


def listing(arguments: str) -> Callable[[Server, int], Operation]:
    return partial(on_keys, arguments, "{prefix}", is_per_key=True)


GET, GET_PREFIX = partial(on_keys, "get {prefix}00007", "vvv"), listing("get --prefix {prefix}")
LOCK = partial(on_keys, "lock name -- echo held", "held")
COUNT = partial(on_keys, "get --prefix {prefix} --limit=1 --write-out=fields", "Count")
ROWS = [
    row(
        "--help",
        stored(10, 100, "keys"),
        partial(on_keys, "--help", "snapshot"),
        partial(on_keys, "--help", "snapshot"),
    ),
    row("get", STORED_KEYS, GET, GET),
    row("get a value", BYTES, get, get),
    row("put", BYTES, partial(put, "put value -"), partial(put, "put value")),
    row("ls", KEYS, listing("ls {prefix}"), listing("get --prefix {prefix} --keys-only")),
    row("ls --long", KEYS, listing("ls --long {prefix}"), GET_PREFIX),
    row("ls --json", KEYS, listing("ls --json {prefix}"), GET_PREFIX),
    row(
        "watch",
        KEYS,
        partial(watch, "watch {prefix} --revision={revision}"),
        partial(watch, "watch --prefix {prefix} --rev={revision}"),
    ),
    row("lock", STORED_KEYS, LOCK, LOCK),
    row("status", STORED_KEYS, partial(on_keys, "status", "leader"), partial(on_keys, "endpoint status", "true")),
    row("queue list", stored(1000, 20_000, "jobs"), list_queues, COUNT),
    row("export", moved(100, 10_000, "objects"), export, GET_PREFIX, "Quorate objects"),
]
