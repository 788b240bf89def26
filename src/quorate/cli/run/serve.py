"""`quorate serve`: a user's classes, served by a cluster on this machine, or by one node of a larger one."""

from __future__ import annotations

import asyncio
import json
import shlex
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Collection, Iterator, Sequence
from contextlib import closing
from pathlib import Path

import click
from click.core import ParameterSource

from quorate.cli.common.cluster_dir import known_classes, locked_folder, note_classes, open_cluster, remove_cluster
from quorate.cli.common.errors import EXIT_FAILURE, CommandError, WrongConfiguration
from quorate.cli.common.ports import BasePorts, check_ports
from quorate.cli.run.local_cluster import run_cluster, this_command, token_option
from quorate.cli.run.node import read_settings, run, watch_supervisor
from quorate.node.config.config import DEFAULT_OBJECTS, MAX_MEMBERS, NodeConfig, SettingValue
from quorate.objects.model.schema import Offer, changes, changes_types, read_offer
from quorate.objects.protocol.messages import ObjectName
from quorate.objects.worker.compatibility import write_objects

DEFAULT_NODES = 3
PEER_PORT_DISTANCE = 1000
ADMIN_PORT_DISTANCE = 2000
SERVICES = ("objects",)
LOAD_PATIENCE_S = 10
"""After this, say what a file may have that never ends."""

EPILOG = """\b
Examples:
  quorate serve shop.py                      three nodes here; data in ./shop-data, HTTP on ports 8000 to 8002
  quorate serve shop.py --port 8100          other ports
  quorate serve shop.py --fresh              forget the data of earlier runs
  quorate serve shop.py --config node.toml   one node of a cluster on several machines, with its settings

After a change of FILE, press Ctrl-C and start again: the data stays. Where fields of a class have changed so that
its stored objects do not fit any more, nothing starts, and you are told what to write.

docs/objects.md shows how such a file is written.
"""


@click.command(epilog=EPILOG)
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@click.option("--config", type=click.Path(path_type=Path), metavar="FILE", help="Run one node, with these settings.")
@click.option(
    "--nodes",
    type=click.IntRange(1, MAX_MEMBERS),
    metavar="N",
    help=f"How many nodes.  [default: {DEFAULT_NODES}, or as the data was made]",
)
@click.option(
    "--port",
    type=click.IntRange(1, 65535),
    default=DEFAULT_OBJECTS.port,
    show_default=True,
    metavar="PORT",
    help="Port of node 0 for HTTP. Node I has PORT + I.",
)
@click.option(
    "--peer-port",
    type=click.IntRange(1, 65535),
    metavar="PORT",
    help=f"Port of node 0 for the other nodes.  [default: --port + {PEER_PORT_DISTANCE}]",
)
@click.option(
    "--admin-port",
    type=click.IntRange(1, 65535),
    metavar="PORT",
    help=f"Port of node 0 for status and metrics.  [default: --port + {ADMIN_PORT_DISTANCE}]",
)
@click.option(
    "--data", type=click.Path(path_type=Path), metavar="DIR", help="Folder of the data.  [default: FILE's name + -data]"
)
@click.option("--fresh", is_flag=True, help="Delete the data of earlier runs and begin anew.")
@click.option("--stop-with-fd", type=int, hidden=True, help="Stop when the other end of this pipe is closed.")
def serve(
    file: Path,
    config: Path | None,
    nodes: int | None,
    port: int,
    peer_port: int | None,
    admin_port: int | None,
    data: Path | None,
    fresh: bool,
    stop_with_fd: int | None,
) -> None:
    """Serve the classes in FILE until Ctrl-C."""
    if config is not None:
        _check_alone(click.get_current_context(), config)
        if stop_with_fd is not None:
            watch_supervisor(stop_with_fd)
        run(_settings_with(file, config))
    offer = _look_at(file)
    data = data or Path(f"{file.stem}-data")
    ports = BasePorts(
        {"objects": port},
        peer_port if peer_port is not None else port + PEER_PORT_DISTANCE,
        admin_port if admin_port is not None else port + ADMIN_PORT_DISTANCE,
    )
    with locked_folder(data):
        if fresh:
            # First, because nodes that still run on these ports would lose their data.
            check_ports(ports, nodes or DEFAULT_NODES)
            remove_cluster(data)
        mark = open_cluster(
            data,
            nodes,
            None,
            SERVICES,
            default_nodes=DEFAULT_NODES,
            check=lambda mark: check_ports(ports, mark.nodes),
        )
        _check_fields(file, data, offer, "Or begin anew with --fresh, which deletes all of them.")

        def advise(configs: Sequence[NodeConfig], leader_process: int | None, folder: Path) -> str:
            return what_to_try(offer, configs, leader_process, folder)

        clean = asyncio.run(run_cluster(data, mark, ports, advise, settings={"objects.code": str(file.absolute())}))
    if not clean:
        sys.exit(EXIT_FAILURE)


def _check_alone(context: click.Context, config: Path) -> None:
    """Nobody shall believe that data was deleted, or a port changed."""
    for name in ("nodes", "port", "peer_port", "admin_port", "data", "fresh"):
        if context.get_parameter_source(name) is not ParameterSource.DEFAULT:
            option = f"--{name.replace('_', '-')}"
            raise click.UsageError(f"{option} is for nodes that all run here. With --config, {config} says it.")


def _settings_with(file: Path, config: Path) -> NodeConfig:
    """Of one node, once its code is seen to fit.  Raises WrongConfiguration: a supervisor need not try again."""
    settings = read_settings(config, _overrides(config, file))
    try:
        offer = _look_at(file)
        settings.data.mkdir(0o700, parents=True, exist_ok=True)
        _check_fields(file, settings.data, offer, "Or serve the code of before.")
    except CommandError as error:
        raise WrongConfiguration(error.message) from error
    return settings


def _overrides(config: Path, file: Path) -> dict[str, SettingValue]:
    """What is said here, beside what the file says.  A file that cannot be read is told of later."""
    settings: dict[str, SettingValue] = {"objects.code": str(file.absolute())}
    try:
        names_services = "services" in tomllib.loads(config.read_text(encoding="utf-8"))
    except (OSError, ValueError):
        names_services = True
    return settings if names_services else {"services": ",".join(SERVICES), **settings}


def _look_at(file: Path) -> Offer:
    """In a process of its own: the code may do anything.  Raises CommandError."""
    command = [sys.executable, "-P", "-m", "quorate.objects.worker.main", str(file.absolute())]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe, text=True) as process:
        try:
            said, complaints = process.communicate(timeout=LOAD_PATIENCE_S)
        except subprocess.TimeoutExpired:
            # It may have much to import.
            hint = "what runs for ever belongs under `if __name__ == '__main__':`"
            click.echo(f"{file} has not ended after {LOAD_PATIENCE_S} s, still waiting: {hint}", err=True)
            said, complaints = process.communicate()
    if process.returncode == 0 and said:
        return read_offer(said)
    # What the file itself has printed is the user's, too.
    raise CommandError(complaints.strip() or f"{file} ended its process with exit code {process.returncode}")


def _check_fields(file: Path, data: Path, offer: Offer, otherwise: str) -> None:
    """Against those with which the objects were written.  Raises CommandError, which ends with `otherwise`."""
    known = known_classes(data)
    if known is not None:
        before = read_offer(known)
        problems = dict(changes(before, offer))
        # The declarations say only what may have been written. A release that wrote nothing can be rolled back.
        suspects = {kind for kind in problems if not changes_types(before.classes[kind], offer.classes[kind])}
        if suspects and (reasons := _unreadable(file, data, suspects)) is not None:
            for kind in suspects - reasons.keys():
                del problems[kind]
            for kind, reason in reasons.items():
                problems[kind] = f"{problems[kind].rstrip()}\n  For example: {reason}\n"
        if problems:
            lines = [f"{file} does not fit the objects in {data}:", *problems.values(), otherwise]
            raise CommandError("\n".join(lines))
        if gone := [shape.name for name, shape in before.classes.items() if name not in offer.classes]:
            click.echo(f"{file} has no class {' and '.join(gone)} any more: its objects stay, out of reach.", err=True)
        offer = offer.after(before)
    note_classes(data, offer.as_text())


def _unreadable(file: Path, data: Path, kinds: Collection[str]) -> dict[str, str] | None:
    """Return which of these classes cannot read a stored object, and why. None: that could not be checked."""
    objects = _newest_objects(data)
    if objects is None:
        return None
    with tempfile.TemporaryFile(dir=data) as frames:
        write_objects((each for each in objects if each[0].kind in kinds), frames)
        frames.seek(0)
        command = [sys.executable, "-P", "-m", "quorate.objects.worker.compatibility", str(file.absolute())]
        process = subprocess.run(command, stdin=frames, capture_output=True, text=True, check=False)
    if process.returncode or not process.stdout:
        click.echo(f"{file} failed while reading the stored objects:\n{process.stderr.strip()}", err=True)
        return None
    reasons: dict[str, str] = json.loads(process.stdout)
    return reasons


def _newest_objects(data: Path) -> Iterator[tuple[ObjectName, bytes]] | None:
    """Return the objects of the most up-to-date node in a node's or a cluster's directory, or None if none loads."""
    from quorate.node.main import stored_objects
    from quorate.storage.datadir.metadata import FILE_NAME
    from quorate.storage.disk.posix import RealDisk

    newest_revision, newest = -1, None
    for identity in [*data.glob(FILE_NAME), *sorted(data.glob(f"node-*/data/{FILE_NAME}"))]:
        try:
            with closing(RealDisk(identity.parent)) as disk:
                revision, objects = stored_objects(disk)
        except Exception as error:  # the node itself reports and repairs whatever is wrong with its directory
            click.echo(f"The objects in {identity.parent} could not be checked: {error}", err=True)
            continue
        if revision > newest_revision:
            newest_revision, newest = revision, objects
    return newest


def what_to_try(offer: Offer, configs: Sequence[NodeConfig], leader_process: int | None, data: Path) -> str:
    """Addresses and commands that work as they stand."""
    address = configs[0].listen.objects
    url = f"http://localhost:{address.port}"
    served = ", ".join([*(shape.name for shape in offer.classes.values()), *offer.transactions])
    example, kill = "", "Kill"
    if offer.example is not None:
        path, arguments = offer.example
        command = f"curl localhost:{address.port}{path} -H 'content-type: application/json' -d {shlex.quote(arguments)}"
        example, kill = f"Try, in another terminal:\n\n  {command}\n\n", "then kill"
    status = f"{this_command()} status --endpoint {configs[0].listen.admin}{token_option(data)}"
    return f"""\
Serving {served}.

  {url}                 to see and try them in a browser
  {url}/openapi.json    their description
  {status}

{example}{kill} the leader, and see everything go on:

  kill -9 {leader_process}

Ctrl-C stops all nodes; the data stays in {data} (--fresh deletes it).
"""
