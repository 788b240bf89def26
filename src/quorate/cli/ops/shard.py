"""`quorate shard`: lists the shards of the objects service, changes their number, moves and recovers them."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple, TypeAlias

import click
import msgspec

from quorate.cli.common.admin_client import AdminRequestError, Endpoints, fetch_shards
from quorate.cli.common.cluster_status.formatting import format_nodes, format_shards
from quorate.cli.common.cluster_status.queries import admin_addresses
from quorate.cli.common.endpoints import endpoint_option, find_node, format_command, timeout_option
from quorate.cli.common.errors import CliError, CommandInterruptedError
from quorate.cli.common.progress import ProgressDisplay
from quorate.cli.common.tables import format_bytes, render_table
from quorate.cli.common.terminal import echo
from quorate.cli.ops.member_change import check_change_response, submit_change
from quorate.common.docs_links import docs_help
from quorate.common.text import format_count, pluralize, split_list
from quorate.net.wire.admin import ChangeResponse, ShardList, ShardStatus
from quorate.node.config.config import DEFAULT_REVISION_BUMP, MAX_REVISION_BUMP
from quorate.services.common.shard_map import MAX_SHARDS, MoveObstacle

DEFAULT_TIMEOUT_S = 3600.0
LIST_TIMEOUT_S = 5.0
POLL_INTERVAL_S = 0.2
LOAD_SAMPLE_S = 0.5
"""The load of a shard is measured over this time."""

EPILOG = """\b
Examples:
  quorate shard list
  quorate shard reshard --shards 32       change the number of shards while clients keep running
  quorate shard reshard --cancel          stop a reshard after its current batch of slots
  quorate shard move 3 --from 1 --to 5    move one replica of shard 3
  quorate shard rebalance --dry-run       show the moves that would even out the nodes
  quorate shard recover 1 2 --dry-run     show how shards would recover from the loss of nodes 1 and 2

\b
Exit codes:
  0   the change has finished, or has started with --no-wait
  1   the change was rejected, or it has started but did not finish in time
  2   invalid arguments
  3   outcome unknown: check `quorate shard list`
  130 interrupted by Ctrl-C; a change that has started continues
""" + docs_help("operations/sharding.md")

json_option = click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")


def wait_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options of a command that waits for data to move, which receives them as `no_wait` and `timeout_s`."""
    no_wait = click.option("--no-wait", is_flag=True, help="Return once the change has started.")
    return no_wait(timeout_option(DEFAULT_TIMEOUT_S, "Time to wait for the change to finish.")(command))


class Remaining(NamedTuple):
    """The part of a change that has not finished, for the progress display."""

    text: str
    done: int = 0
    total: int | None = None


ProgressCheck: TypeAlias = Callable[[ShardList], Remaining | None]
"""Returns what a change is waiting for, or None once it has finished."""


class ShardAdmin:
    """Requests changes to the shards and follows them, through whichever member responds."""

    def __init__(self, endpoints: Endpoints) -> None:
        self._endpoints = endpoints
        self._addresses = [*endpoints.addresses]
        self._list_command = format_command("shard list", endpoints)

    async def connect(self) -> ShardList:
        """Find the members and return the current listing. Raises `CliError`."""
        await self.find_members()
        return await self.fetch()

    async def find_members(self) -> None:
        """Learn the members' addresses from the first node that responds. Raises `CliError`."""
        address, status = await find_node(self._endpoints)
        others = [other for other in admin_addresses(status).values() if other is not None]
        self._addresses = [*dict.fromkeys([address, *self._addresses, *others])]

    async def fetch(self) -> ShardList:
        """Return the listing of the first member that has one, and prefer that member next time.

        Raises:
            CliError: No member responded with a listing.
        """
        problems = []
        for address in [*self._addresses]:
            try:
                listing = await fetch_shards(address, self._endpoints.credentials, LIST_TIMEOUT_S)
            except AdminRequestError as error:
                problems.append(f"{address}: {error}")
            else:
                self._addresses.sort(key=lambda other: other != address)
                return listing
        raise CliError(f"cannot list the shards: {problems[0]}.")

    async def request(self, change: str, body: Mapping[str, object]) -> None:
        """Start a change. Raises `CliError` if it is rejected, or if its outcome is unknown."""
        address, credentials = self._addresses[0], self._endpoints.credentials
        response = await submit_change(address, credentials, f"/shards/{change}", body, self._list_command)
        check_change_response(
            response, dry_run=bool(body.get("dry_run")), force=False, status_command=self._list_command
        )

    async def request_recovery(self, nodes: Sequence[int], revision_bump: int, *, force: bool) -> ChangeResponse:
        """Start a recovery or, without `force`, print its plan. Raises `CliError` like `request`."""
        body = {"nodes": nodes, "force": force, "bump_revision": revision_bump}
        response = await submit_change(
            self._addresses[0], self._endpoints.credentials, "/shards/recover", body, self._list_command, is_quiet=force
        )
        if response.problem is not None:
            check_change_response(response, dry_run=False, force=force, status_command=self._list_command)
        return response

    async def wait(self, check: ProgressCheck, timeout_s: float) -> ShardList:
        """Show the progress of a change until it has finished. Raises `CliError` on timeout."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + timeout_s
        with ProgressDisplay(sys.stderr) as progress:
            while True:
                try:
                    listing = await self.fetch()
                except CliError as error:
                    remaining = Remaining(error.message.rstrip("."))
                else:
                    if (unfinished := check(listing)) is None:
                        return listing
                    remaining = unfinished._replace(text="; ".join([unfinished.text, *_obstacles(listing)]))
                if loop.time() >= deadline_s:
                    raise CliError(
                        f"the change has not finished after {timeout_s:g} s: {remaining.text}. It continues in the "
                        f"background. Follow it with `{self._list_command}`."
                    )
                progress.update(remaining.text.__str__, remaining.done, remaining.total)
                await asyncio.sleep(POLL_INTERVAL_S)

    async def start_reshard(self, listing: ShardList, shard_count: int, replica_count: int | None = None) -> None:
        """Start a reshard, unless the same one is running or has finished."""

        def is_started(listing: ShardList) -> bool:
            return _leads_to(listing, shard_count) and replica_count in (None, listing.replica_count)

        if not is_started(listing):
            try:
                await self.request("reshard", {"shards": shard_count, "replicas": replica_count})
                return
            except CliError:
                # Another command may have started the same reshard since `listing` was fetched.
                with suppress(CliError):
                    listing = await self.fetch()
                if not is_started(listing):
                    raise
        if listing.reshard is not None:
            echo(f"a reshard to {format_count(shard_count, 'shard')} is already in progress")


def _leads_to(listing: ShardList, shard_count: int) -> bool:
    """Return whether the slots are, or will be, spread evenly over this number of shards."""
    if listing.reshard is not None:
        return listing.reshard.shard_count == shard_count and not listing.reshard.is_cancelled
    counts = [shard.slot_count for shard in listing.shards]
    return len(counts) == shard_count and max(counts) - min(counts) <= 1


def reshard_progress(listing: ShardList) -> Remaining | None:
    """Return what a reshard is waiting for, or None once all slots and replicas are in place and have leaders."""
    if (reshard := listing.reshard) is not None:
        text = f"moving slots: {reshard.moved_slots} of {reshard.total_slots}"
        return Remaining(text, reshard.moved_slots, reshard.total_slots)
    if any(shard.leader is None for shard in listing.shards):
        return Remaining("waiting for leaders")
    return _replica_progress(listing)


def _replica_progress(listing: ShardList) -> Remaining | None:
    changing = [shard for shard in listing.shards if shard.adding or shard.removing or shard.needs_repair]
    if not changing:
        return None
    text = f"moving replicas of {_name_shards(changing)}"
    return Remaining(text, len(listing.shards) - len(changing), len(listing.shards))


def _obstacles(listing: ShardList) -> list[str]:
    """Describe the failures that can keep a change from finishing."""
    obstacles = _node_obstacles(listing)
    if leaderless := [shard for shard in listing.shards if shard.leader is None]:
        obstacles.append(f"no leader for {_name_shards(leaderless)} is reachable")
    return obstacles + [
        obstacle.describe(shard.shard, shard.stats["move_obstacle_shard"])
        for shard in listing.shards
        for obstacle in MoveObstacle
        if obstacle.name.lower() == shard.move_obstacle
    ]


def _node_obstacles(listing: ShardList) -> list[str]:
    return [
        f"node {node.node} {node.obstacle if node.is_reachable else 'does not respond'}"
        for node in listing.nodes
        if not node.is_reachable or (node.obstacle and not node.is_draining)
    ]


def _name_shards(shards: Sequence[ShardStatus]) -> str:
    return f"{pluralize(len(shards), 'shard')} {', '.join(str(shard.shard) for shard in shards)}"


def _run_change(
    endpoints: Endpoints,
    start: Callable[[ShardAdmin, ShardList], Awaitable[None]],
    check: ProgressCheck,
    describe: Callable[[ShardList], str],
    timeout_s: float | None,
) -> None:
    """Await `start`, wait for the change unless `timeout_s` is None, and print the result."""
    list_command = format_command("shard list", endpoints)

    async def run() -> str:
        admin = ShardAdmin(endpoints)
        listing = await admin.connect()
        try:
            await start(admin, listing)
            if timeout_s is None:
                return f"started; follow it with `{list_command}`"
            return describe(await admin.wait(check, timeout_s))
        except asyncio.CancelledError:
            # `asyncio.run` cancels this task on Ctrl-C.
            raise CommandInterruptedError(
                f"interrupted: a change that has started continues in the background. Check `{list_command}`."
            ) from None

    echo(asyncio.run(run()))


@click.group(epilog=EPILOG)
def shard() -> None:
    """List the shards of replicated objects, reshard, move replicas, and recover shards."""


@shard.command("list", epilog="\b\nExamples:\n  quorate shard list\n  quorate shard list --json")
@endpoint_option
@json_option
def list_shards(endpoints: Endpoints, as_json: bool) -> None:
    """Show the slots, replicas, leader, size and load of each shard.

    In the replicas column, +N is a node that is receiving a replica, and -N is one that is giving it up.
    """

    async def sample() -> tuple[ShardList, dict[int, int]]:
        loop, admin = asyncio.get_running_loop(), ShardAdmin(endpoints)
        first, started_s = await admin.connect(), loop.time()
        await asyncio.sleep(LOAD_SAMPLE_S)
        second = await admin.fetch()
        return second, _calls_per_second(first, second, loop.time() - started_s)

    listing, load = asyncio.run(sample())
    if as_json:
        document = msgspec.to_builtins(listing)
        for entry in document["shards"]:
            entry["calls_per_s"] = load.get(entry["shard"])
        echo(json.dumps(document, indent=2))
        return
    echo(f"{_shard_table(listing, load)}\n\n{_node_table(listing)}")
    fewest = min(len(shard.replicas) - len(shard.adding) + len(shard.removing) for shard in listing.shards)
    failures = format_count((fewest - 1) // 2, "failure")
    notes = [f"replication factor {listing.replica_count}; every shard tolerates {failures}"]
    notes += [f"leaders are kept in the zone {listing.leader_zone}"] if listing.leader_zone else []
    if (reshard := listing.reshard) is not None:
        target = format_count(reshard.shard_count, "shard")
        notes.append(f"resharding to {target}: {reshard.moved_slots} of {reshard.total_slots} slots have moved")
        notes += ["the reshard is cancelled, and ends after its current batch"] * reshard.is_cancelled
    if (recovery := listing.recovery) is not None and not recovery.is_finished:
        notes.append("a recovery of shards is in progress")
    echo("\n" + "\n".join(notes + _obstacles(listing)))


def _calls_per_second(first: ShardList, second: ShardList, interval_s: float) -> dict[int, int]:
    """Return the load of each shard that had the same leader in both listings."""
    before = {(shard.shard, shard.leader): shard.stats.get("calls", 0) for shard in first.shards}
    return {
        shard.shard: round(max(shard.stats.get("calls", 0) - before[shard.shard, shard.leader], 0) / interval_s)
        for shard in second.shards
        if shard.leader is not None and (shard.shard, shard.leader) in before
    }


def _shard_table(listing: ShardList, load: Mapping[int, int]) -> str:
    def row(shard: ShardStatus) -> list[str]:
        replicas = [f"+{node}" if node in shard.adding else str(node) for node in shard.replicas]
        replicas += [f"-{node}" for node in shard.removing]
        size = ["-", "-"]
        if shard.leader is not None:
            size = [f"{shard.stats.get('objects', 0):,}", format_bytes(shard.stats.get("size_bytes", 0))]
        leader = "none" if shard.leader is None else str(shard.leader)
        calls = f"{load[shard.shard]:,}/s" if shard.shard in load else "-"
        return [str(shard.shard), str(shard.slot_count), ",".join(replicas), leader, *size, calls]

    headers = ["shard", "slots", "replicas", "leader", "objects", "size", "load"]
    right_aligned = frozenset({"slots", "objects", "size", "load"})
    return render_table(headers, [*map(row, listing.shards)], right_aligned=right_aligned)


def _node_table(listing: ShardList) -> str:
    rows = [
        [
            str(node.node),
            node.host or "-",
            node.zone or "-",
            str(node.replica_count),
            str(sum(shard.leader == node.node for shard in listing.shards)),
            ("up" if node.is_reachable else "unreachable") + ", drained" * node.is_draining,
        ]
        for node in listing.nodes
    ]
    headers = ["node", "host", "zone", "replicas", "leaders", "state"]
    return render_table(headers, rows, right_aligned=frozenset({"replicas", "leaders"}))


@shard.command(epilog="\b\nExamples:\n  quorate shard reshard --shards 32\n  quorate shard reshard --replicas 5")
@click.option(
    "--shards", type=click.IntRange(1, MAX_SHARDS), metavar="N", help="Number of shards.  [default: the current number]"
)
@click.option(
    "--replicas",
    type=click.IntRange(min=1),
    metavar="N",
    help="Replication factor: 3 replicas of each shard tolerate one failure, and 5 tolerate two.  "
    "[default: the current number, which is 3 at first]",
)
@click.option("--cancel", is_flag=True, help="Stop the reshard in progress after its current batch of slots.")
@wait_options
@endpoint_option
def reshard(
    shards: int | None, replicas: int | None, cancel: bool, no_wait: bool, timeout_s: float, endpoints: Endpoints
) -> None:
    """Change the number of shards, or of their replicas, while clients keep running.

    The cluster does the work, and continues after a restart. Run the same command again to follow it.
    """
    if cancel:
        if shards is not None or replicas is not None:
            raise click.UsageError("--cancel cannot be combined with --shards or --replicas")
        _run_change(
            endpoints,
            lambda admin, _: admin.request("reshard", {"cancel": True}),
            lambda now: Remaining("finishing the current batch") if now.reshard and now.reshard.is_cancelled else None,
            lambda now: f"the reshard was cancelled; the cluster has {format_count(len(now.shards), 'shard')}",
            None if no_wait else timeout_s,
        )
        return
    if shards is None and replicas is None:
        raise click.UsageError("pass --shards, --replicas or both")
    if replicas is not None and replicas < 3:
        risk = "loses its data with one disk" if replicas == 1 else "needs both for a quorum"
        echo(
            f"warning: a shard with {format_count(replicas, 'replica')} {risk}, and is unavailable during a restart. "
            "Use --replicas 3 to tolerate one failure.",
            err=True,
        )

    def describe(listing: ShardList) -> str:
        lines = [f"the cluster has {format_count(len(listing.shards), 'shard')}"]
        if shards is not None and not _leads_to(listing, shards):
            raise CliError(f"the reshard was cancelled, or another one followed it; {lines[0]}.")
        if short := [shard for shard in listing.shards if len(shard.replicas) < (replicas or 0)]:
            lines.append(f"{_name_shards(short)} will reach {replicas} replicas once enough nodes can take one")
            lines += _node_obstacles(listing)
        return "\n".join(lines)

    _run_change(
        endpoints,
        lambda admin, listing: admin.start_reshard(listing, shards or listing.final_shard_count(), replicas),
        reshard_progress,
        describe,
        None if no_wait else timeout_s,
    )


@shard.command(epilog="\b\nExample:\n  quorate shard move 3 --from 1 --to 5")
@click.argument("number", metavar="SHARD", type=click.IntRange(min=0))
@click.option("--from", "source", type=int, required=True, metavar="NODE", help="Node that gives up its replica.")
@click.option("--to", "target", type=int, required=True, metavar="NODE", help="Node that receives the replica.")
@wait_options
@endpoint_option
def move(number: int, source: int, target: int, no_wait: bool, timeout_s: float, endpoints: Endpoints) -> None:
    """Move one replica of a shard to another node.

    The new replica catches up before the old one is deleted. It stays there until `quorate shard rebalance`.
    """

    def check(listing: ShardList) -> Remaining | None:
        moved = next((shard for shard in listing.shards if shard.shard == number), None)
        if moved is None or target not in moved.replicas:
            obstacle = next((node.obstacle for node in listing.nodes if node.node == target), None)
            reason = obstacle or "failed or was full, or another change replaced the move: check its log and try again"
            raise CliError(f"the move was abandoned, because node {target} {reason}.")
        return Remaining(f"copying shard {number} to node {target}") if moved.adding or moved.removing else None

    _run_change(
        endpoints,
        lambda admin, _: admin.request("move", {"shard": number, "source": source, "target": target}),
        check,
        lambda _: f"shard {number} has moved from node {source} to node {target}",
        None if no_wait else timeout_s,
    )


@shard.command(epilog="\b\nExamples:\n  quorate shard rebalance --dry-run\n  quorate shard rebalance")
@click.option("--dry-run", is_flag=True, help="Show the moves without making them.")
@wait_options
@endpoint_option
def rebalance(dry_run: bool, no_wait: bool, timeout_s: float, endpoints: Endpoints) -> None:
    """Move replicas until the nodes hold equal numbers of them."""

    async def show_plan() -> None:
        admin = ShardAdmin(endpoints)
        await admin.connect()
        await admin.request("rebalance", {"dry_run": True})

    def check(listing: ShardList) -> Remaining | None:
        waiting = any(not node.obstacle and not node.is_balanced for node in listing.nodes)
        return _replica_progress(listing) or (Remaining("planning the next moves") if waiting else None)

    def describe(listing: ShardList) -> str:
        return "\n".join([_node_table(listing), *_node_obstacles(listing)])

    if dry_run:
        asyncio.run(show_plan())
        return
    timeout = None if no_wait else timeout_s
    _run_change(endpoints, lambda admin, _: admin.request("rebalance", {}), check, describe, timeout)


@shard.command(epilog="\b\nExamples:\n  quorate shard drain 4\n  quorate shard drain 4 --cancel")
@click.argument("node", metavar="NODE", type=click.IntRange(min=0))
@click.option("--cancel", is_flag=True, help="Give a drained node its share of the replicas again.")
@wait_options
@endpoint_option
def drain(node: int, cancel: bool, no_wait: bool, timeout_s: float, endpoints: Endpoints) -> None:
    """Move all replicas off a node, which stays a member.

    `quorate member remove` does this by itself.
    """

    def check(listing: ShardList) -> Remaining | None:
        member = next((member for member in listing.nodes if member.node == node), None)
        if cancel or member is None:
            return None
        if member.replica_count:
            return Remaining(f"node {node} still holds {format_count(member.replica_count, 'replica')}")
        if member.running_attempts:
            attempts = format_count(member.running_attempts, "activity attempt")
            return Remaining(f"node {node} is still running {attempts}")
        return Remaining(f"node {node} is handing off eventually consistent objects") if member.is_handing_off else None

    def describe(listing: ShardList) -> str:
        if cancel:
            return f"node {node} receives replicas again"
        is_unreachable = any(member.node == node and not member.is_reachable for member in listing.nodes)
        if is_unreachable and listing.has_eventual_objects:
            return (
                f"node {node} holds no replicas, but it does not respond and may still hold the only copy of writes "
                "to eventually consistent objects. It hands them off when it returns"
            )
        return f"node {node} holds no replicas"

    _run_change(
        endpoints,
        lambda admin, _: admin.request("drain", {"node": node, "cancel": cancel}),
        check,
        describe,
        None if no_wait else timeout_s,
    )


def _parse_nodes(context: click.Context, parameter: click.Parameter, values: Sequence[str]) -> list[int]:
    parts = [part for value in values for part in split_list(value) or [value]]
    if invalid := [part for part in parts if not (part.isascii() and part.isdecimal() and len(part) < 10)]:
        raise click.BadParameter(f"expected node IDs such as 1 2, not {invalid[0]!r}")
    return sorted({*map(int, parts)})


@shard.command(
    epilog="\b\nExamples:\n  quorate shard recover 1 2 --dry-run\n  quorate shard recover 1 2\n"
    + docs_help("operations/shard-recovery.md")
)
@click.argument("nodes", metavar="LOST_NODE...", nargs=-1, required=True, callback=_parse_nodes)
@click.option("--dry-run", is_flag=True, help="Show the plan and what is at risk, and change nothing.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@click.option(
    "--bump-revision",
    "revision_bump",
    type=click.IntRange(1, MAX_REVISION_BUMP),
    default=DEFAULT_REVISION_BUMP,
    show_default="to the time in microseconds",
    metavar="N",
    help="Advance the revisions of the recovered shards by N, which must exceed the number of lost writes.",
)
@wait_options
@endpoint_option
def recover(
    nodes: list[int],
    dry_run: bool,
    yes: bool,
    revision_bump: int,
    no_wait: bool,
    timeout_s: float,
    endpoints: Endpoints,
) -> None:
    """Rebuild the shards that have lost their quorum for good, from their surviving replicas.

    Name the nodes whose data is lost. They must be stopped, or run with empty data directories. Acknowledged writes to
    the rebuilt shards can be lost. The other shards keep serving. Run the same command again to follow a recovery.
    """

    async def show_plan() -> tuple[ChangeResponse, ShardList]:
        admin = ShardAdmin(endpoints)
        listing = await admin.connect()
        return await admin.request_recovery(nodes, revision_bump, force=False), listing

    async def start(admin: ShardAdmin, listing: ShardList) -> None:
        if plan.danger is not None:
            await admin.request_recovery(nodes, revision_bump, force=True)

    plan, listing = asyncio.run(show_plan())
    if plan.danger is not None:
        echo(f"At risk: {plan.danger}. The lost nodes must never run with their old data again.")
    if dry_run:
        echo("dry run: nothing was changed")
        return
    if plan.danger is None and (listing.recovery is None or {*nodes}.isdisjoint(listing.recovery.lost_nodes)):
        return
    if plan.danger is not None and not yes:
        click.confirm(f"Declare {format_nodes(nodes)} lost for good, and recover the shards?", abort=True)
    _run_change(endpoints, start, _recovery_progress, _describe_recovery, None if no_wait else timeout_s)


def _recovery_progress(listing: ShardList) -> Remaining | None:
    if listing.recovery is None or not listing.recovery.is_finished:
        return Remaining("recovering the shards")
    if any(shard.leader is None for shard in listing.shards):
        return Remaining("waiting for leaders")
    return _replica_progress(listing)


def _describe_recovery(listing: ShardList) -> str:
    recovery = listing.recovery
    assert recovery is not None
    if not recovery.shards:
        return "no shard had to be rebuilt"
    lines = [f"{format_shards(recovery.shards)} {'was' if len(recovery.shards) == 1 else 'were'} recovered"]
    lines.append(f"revisions have jumped to {recovery.revision}")
    if recovery.lost_slots:
        spans = ", ".join(f"{first}-{last}" for first, last in recovery.lost_slots)
        lines.append(f"THE CONTENTS OF THESE SLOTS WERE LOST: {spans}")
    if absent := [node.node for node in listing.nodes if node.node in recovery.lost_nodes and not node.is_reachable]:
        advice = "a lost node rejoins once it runs with an empty data directory; otherwise use `quorate member remove`"
        lines.append(f"not back yet: {format_nodes(absent)}; {advice}")
    lines.append("check your application's invariants, and then run `quorate task resume-outbound`")
    return "\n".join(lines)


@shard.command(
    "leader-zone", epilog="\b\nExamples:\n  quorate shard leader-zone eu-1\n  quorate shard leader-zone --none"
)
@click.argument("zone", metavar="[ZONE]", default="")
@click.option("--none", "is_cleared", is_flag=True, help="Allow leaders in all zones again.")
@endpoint_option
def leader_zone(zone: str, is_cleared: bool, endpoints: Endpoints) -> None:
    """Keep the leaders of all services and shards in one zone, while it is available.

    The cluster does not need to be sharded.
    """
    if bool(zone) == is_cleared:
        raise click.UsageError("pass either a zone or --none")

    async def request() -> None:
        admin = ShardAdmin(endpoints)
        await admin.find_members()
        await admin.request("leader-zone", {"zone": zone})

    asyncio.run(request())
    echo(f"leaders are moving to the zone {zone}" if zone else "leaders may now be in any zone")
