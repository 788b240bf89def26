"""A cluster on this machine, from its start until Ctrl-C: what `quorate up` and `quorate serve` do alike."""

from __future__ import annotations

import asyncio
import os
import shlex
import shutil
import signal
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from types import MappingProxyType

import click

from quorate.cli.common.admin_client import NoAnswer, NodeStatus
from quorate.cli.common.cluster_dir import (
    SECRET,
    ClusterMark,
    node_folder,
    note_formed,
    write_node_config,
    write_secrets,
)
from quorate.cli.common.cluster_status import Agreement, ClusterView, admins_of, view_members
from quorate.cli.common.credentials import Access
from quorate.cli.common.discovery import DATA, OBSERVERS, OPERATORS, tokens_in
from quorate.cli.common.errors import CommandError
from quorate.cli.common.ports import BasePorts
from quorate.cli.common.tables import render_table
from quorate.cli.ops.console import printed_link
from quorate.cli.run.supervisor import NodeCommand, Supervisor
from quorate.node.config.address import Address
from quorate.node.config.config import ConfigError, NodeConfig, SettingValue, make_config

LEADER_PATIENCE_S = 30.0
"""After this long without a leader, say where to look, and go on waiting."""

STRAGGLER_PATIENCE_S = 5.0
"""After this long a leader is enough; sooner, the table waits for every node to know it."""

POLL_FAST_S = 0.1
POLL_S = 1.0
"""Each look costs every node as much as a tenth of all that it does while nobody uses it."""

DEFAULTS: Mapping[str, SettingValue] = MappingProxyType({})

Advice = Callable[[Sequence[NodeConfig], int | None, Path], str]
"""What to try next: of the nodes' settings, the process of the leader, and the folder of the data."""


def node_config(
    data: Path, mark: ClusterMark, ports: BasePorts, node: int, settings: Mapping[str, SettingValue] = DEFAULTS
) -> NodeConfig:
    """The settings of one node of the cluster.  `settings`: what users set, by dotted names.  Raises CommandError."""
    own = {
        "cluster": mark.cluster,
        "node": node,
        "data": str((node_folder(data, node) / "data").absolute()),
        "protocol": mark.protocol,
        "services": [*mark.services],
        "join": mark.formed,
        "members": {str(member): str(ports.addresses(member)["peer"]) for member in range(mark.nodes)},
        "listen": {name: str(address) for name, address in ports.addresses(node).items()},
        "secret_file": str((data / SECRET).absolute()),
        "admin": {
            "operator_token_file": str((data / OPERATORS).absolute()),
            "observer_token_file": str((data / OBSERVERS).absolute()),
        },
    }
    try:
        return make_config(own, settings, source="--set")
    except ConfigError as error:
        raise CommandError(str(error)) from error


def _command(data: Path, config: NodeConfig, formation: Formation) -> NodeCommand:
    file = write_node_config(data, config)
    # -P: a module that lies in the current folder must not stand in for one of ours.
    arguments = (sys.executable, "-P", "-m", "quorate", "node", "--config", str(file.absolute()))
    return NodeCommand(config.node, arguments, file.with_name("node.log"), partial(formation.restore, config.node))


def say(line: str) -> None:
    """Print a line; where nobody reads any more (`| head`, a closed terminal), go on in silence."""
    try:
        click.echo(line)
    except OSError:
        # The cluster is worth more than its report.  Later lines, and the flush at exit, go nowhere.
        nowhere = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nowhere, sys.stdout.fileno())
        os.close(nowhere)


async def run_cluster(
    data: Path,
    mark: ClusterMark,
    ports: BasePorts,
    advise: Advice,
    *,
    settings: Mapping[str, SettingValue] = DEFAULTS,
    restart: bool = True,
) -> bool:
    """Start, introduce and supervise the nodes; True where they were asked to stop and all did."""
    write_secrets(data)
    configs = [node_config(data, mark, ports, node, settings) for node in range(mark.nodes)]
    formation = Formation(data, mark, ports, settings)
    supervisor = Supervisor([_command(data, config, formation) for config in configs], restart, say)
    loop = asyncio.get_running_loop()

    def stop(number: signal.Signals) -> None:
        supervisor.stop()
        say(f"\n{number.name}: stopping all nodes (once more to kill them) ...")

    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, stop, number)
    # nohup sets SIGHUP to "ignore", and installing a handler would undo that.
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:
        loop.add_signal_handler(signal.SIGHUP, stop, signal.SIGHUP)
    nodes = "1 node" if mark.nodes == 1 else f"{mark.nodes} nodes"
    say(f"Starting {nodes} of cluster {mark.cluster} ({mark.protocol}), data in {data} ...")
    introduction = asyncio.create_task(_introduce(data, formation, configs, supervisor, advise))
    running = asyncio.create_task(supervisor.run())
    await asyncio.wait({introduction, running}, return_when=asyncio.FIRST_COMPLETED)
    if introduction.done():
        introduction.result()  # It never ends by itself: this raises what broke it.
    introduction.cancel()
    clean = await running
    if clean:
        say("All nodes are stopped.")
    else:
        say(f"The cluster is down. The nodes' own words are in {data}/node-*/node.log")
    return clean


class Formation:
    """Whether the nodes have formed their cluster; once they have, none of them may ever form another."""

    def __init__(
        self, data: Path, mark: ClusterMark, ports: BasePorts, settings: Mapping[str, SettingValue] = DEFAULTS
    ) -> None:
        self.mark = mark
        self._settings = settings
        self._data = data
        self._ports = ports
        self._formed: set[int] = set()

    def heed(self, view: ClusterView) -> None:
        """Nodes that say the cluster's id have it on disk.  When all have said it, settings and mark say so."""
        if self.mark.formed:
            return
        self._formed |= {status.node for status in view.statuses() if status.cluster_id}
        if self._formed >= set(range(self.mark.nodes)):
            try:
                mark = note_formed(self._data, self.mark)
                for node in range(mark.nodes):
                    self._write(mark, node)
            except OSError:
                # A full disk, say: the cluster is worth more than the note, and the next look tries again.
                return
            self.mark = mark

    def restore(self, node: int) -> None:
        """People delete a node's folder to see it heal: its settings are in there, too.  Raises OSError."""
        if not (node_folder(self._data, node) / "node.toml").exists():
            self._write(self.mark, node)

    def _write(self, mark: ClusterMark, node: int) -> None:
        write_node_config(self._data, node_config(self._data, mark, self._ports, node, self._settings))


async def _introduce(
    data: Path, formation: Formation, configs: Sequence[NodeConfig], supervisor: Supervisor, advise: Advice
) -> None:
    """Wait for the first leader, print what there is, then report each later change of leader."""
    loop = asyncio.get_running_loop()
    mark = formation.mark
    admins: dict[int, Address | None] = {config.node: config.listen.admin for config in configs}
    access = Access.of_folder(data)
    started_s = loop.time()
    told_where_to_look = False
    view = await view_members(admins, access, mark.cluster)
    formation.heed(view)
    while not _is_worth_telling(view, configs[0].node, loop.time() - started_s):
        if not told_where_to_look and loop.time() - started_s > LEADER_PATIENCE_S:
            say(f"No leader after {LEADER_PATIENCE_S:g} s, still waiting. Look into {data}/node-*/node.log")
            if mark.formed and any(status.state == "joining" for status in view.statuses()):
                say("Nodes without their data wait to be let in by the others; --fresh begins anew.")
            told_where_to_look = True
        await asyncio.sleep(POLL_FAST_S)
        view = await view_members(admins, access, mark.cluster)
        formation.heed(view)
    known = view.leaders()
    say(f"{_who_leads(known)} after {loop.time() - started_s:.1f} s.\n")
    say(_introduction(data, configs, view, supervisor, advise))
    while True:
        await asyncio.sleep(POLL_S)
        view = await view_members(admins, access, mark.cluster)
        formation.heed(view)
        heed_members(view, admins, supervisor)
        leaders = {service: view.leaders().get(service) for service in known}
        for line in news(known, leaders):
            say(line)
        known = leaders


def heed_members(view: ClusterView, admins: dict[int, Address | None], supervisor: Supervisor) -> None:
    """Nodes may have been added, by hand, which count in the majority, and removed, which end for good."""
    statuses = [status for status in view.statuses() if status.membership.version]
    if not statuses:
        return
    newest = max(statuses, key=lambda status: status.membership.version)
    try:
        known = admins_of(newest)
    except NoAnswer:
        return
    admins.update({node: admin for node, admin in known.items() if node not in admins or admins[node] is None})
    for process in supervisor.nodes:
        if process.command.node not in known:
            supervisor.retire(process.command.node)


def _ready(view: ClusterView) -> bool:
    """Every service can be used."""
    return view.is_led() and all(led is not None and led.ready for led in view.leaders().values())


def _is_worth_telling(view: ClusterView, first: int, waited_s: float) -> bool:
    """Every node serves clients and knows by whom each service is led, or has had its time.

    The `first` node's address is the one that people are told to try, so it has more time.
    """
    if not _ready(view):
        return False
    known_by = {
        (status.node, group.service): group.leader
        for status in view.statuses()
        for group in status.groups
        if group.serving and group.frontend.get("code_hash") != 0  # of objects, which is not loaded yet
    }
    nodes = {node.node for node in view.nodes}
    if waited_s > STRAGGLER_PATIENCE_S:
        nodes = {first} if waited_s <= LEADER_PATIENCE_S else set()
    return all(
        led is not None and known_by.get((node, service)) == led.leader
        for service, led in view.leaders().items()
        for node in nodes
    )


def _who_leads(leaders: Mapping[str, Agreement | None]) -> str:
    """As the beginning of a sentence."""
    by_service = {service: led.leader for service, led in leaders.items() if led is not None}
    if len(set(by_service.values())) == 1:
        return f"Node {next(iter(by_service.values()))} leads"
    clauses = ", ".join(f"node {node} leads {service}" for service, node in by_service.items())
    return f"{clauses[0].upper()}{clauses[1:]},"


def news(before: Mapping[str, Agreement | None], now: Mapping[str, Agreement | None]) -> Iterator[str]:
    """What has changed of who leads, a line each."""
    for service, led in now.items():
        was, what = before[service], f" {service}" if len(now) > 1 else ""
        if led is None:
            if was is not None:
                yield f"no leader{what and f' of{what}'} is followed by a quorum of the voters"
        elif was is None or (was.leader, was.generation) != (led.leader, led.generation):
            yield f"node {led.leader} leads{what} now ({' '.join(led.term)})"


def _introduction(
    data: Path, configs: Sequence[NodeConfig], view: ClusterView, supervisor: Supervisor, advise: Advice
) -> str:
    """The table of nodes and what to try next."""
    leaders = {service: led.leader for service, led in view.leaders().items() if led is not None}
    roles = {status.node: _role(status, leaders) for status in view.statuses()}
    rows = []
    for config in configs:
        process_id = supervisor.process_id(config.node)
        rows.append(
            [
                str(config.node),
                roles.get(config.node, "starting"),
                str(process_id) if process_id is not None else "-",
                *(str(address) for address in config.clients().values()),
                str(config.listen.admin),
                str(node_folder(data, config.node)),
            ]
        )
    table = render_table(["node", "role", "process", *configs[0].services, "admin", "data"], rows)
    # Locks of `quorate.Client` stand on etcd's service.
    leader_process = supervisor.process_id(leaders["etcd" if "etcd" in leaders else configs[0].services[0]])
    _, token = tokens_in(data)
    console = printed_link(configs[0].listen.admin, token)
    return f"{table}\n\nThe cluster, live in a browser:\n\n  {console}\n\n{advise(configs, leader_process, data)}"


def _role(status: NodeStatus, leaders: Mapping[str, int]) -> str:
    """A node may lead some services, and follow in others."""
    led = [service for service, leader in leaders.items() if leader == status.node]
    return f"leads {' and '.join(led)}" if 0 < len(led) < len(leaders) else status.role


def token_option(data: Path) -> str:
    """With which `quorate status` and its like get in, from the current folder."""
    return "" if data == DATA else f" --token-file {shlex.quote(str(data / OBSERVERS))}"


def this_command() -> str:
    """How to call this program from the same shell again."""
    here = Path(sys.argv[0])
    if here.name != "quorate":
        return f"{sys.executable} -m quorate"
    on_path = shutil.which("quorate")
    if on_path is not None and os.path.samefile(on_path, here):
        return "quorate"
    return str(here)
