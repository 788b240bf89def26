"""Formats the results of `quorate compare` as report sections, each with a table and an explanation."""

from __future__ import annotations

import textwrap
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from quorate.cli.common.tables import render_table
from quorate.cli.lab.compare_processes import RealBenchmarkResults
from quorate.common.text import format_count
from quorate.lab.comparison.commits import CommitBenchmarkResult, Latencies
from quorate.lab.comparison.crashes import MAX_FAILOVER_S, CrashType, FailoverResult, mean
from quorate.lab.comparison.jobs import ComparisonOptions, ComparisonResults
from quorate.lab.comparison.objects import LEVELS, WRITE_DURATION_S, WRITE_TIMEOUT_S, LevelResult, ObjectsResult
from quorate.lab.comparison.partitions import PartitionResult, SideResult
from quorate.lab.comparison.profiles import PROFILES, STEPS, parse_variant

WIDTH = 118
STEP_ROUND_TRIP_MS = 2000 * STEPS.same_site_s[0]


@dataclass(frozen=True, slots=True)
class ReportSection:
    """One section of the protocol benchmark report of `quorate compare`: a title, a description and a table."""

    title: str
    description: str
    headers: tuple[str, ...]
    rows: Sequence[tuple[str, ...]]
    left_aligned: frozenset[str] = field(default_factory=lambda: frozenset({"protocol", "network"}))
    """The headers of text columns, which are left-aligned. All other columns are numeric."""

    def render(self) -> str:
        table = render_table(self.headers, self.rows, right_aligned=frozenset(self.headers) - self.left_aligned)
        description = "\n".join(textwrap.fill(line, WIDTH) for line in self.description.splitlines())
        return f"{self.title}\n{description}\n\n{table}"


def build_sections(
    options: ComparisonOptions, simulated: ComparisonResults, real: Sequence[RealBenchmarkResults]
) -> list[ReportSection]:
    """Return all sections of the report, in display order."""
    title = variant_titles(options)
    sections = [_steps_section(simulated.steps, title), *_latency_sections(simulated.commits, title)]
    sections += [
        _failover_section(simulated.crashes, title, options.crashes),
        _failed_elections_section(simulated.crashes, title),
    ]
    sections.append(_partitions_section(simulated.partitions, title))
    sections.append(_objects_section(simulated.objects, title(options.variants[0])))
    if real:
        sections += [_real_load_section(real), _real_failover_section(real)]
    return sections


def variant_titles(options: ComparisonOptions) -> Callable[[str], str]:
    """Return a function that maps a protocol variant to its display name."""
    return lambda variant: parse_variant(variant).title(options.nodes)


def format_introduction(options: ComparisonOptions) -> str:
    lines = [f"{options.nodes} nodes, seed {options.seed}. Node 0 is the leader unless stated otherwise."]
    for variant in options.variants:
        sizes = parse_variant(variant).sizes(options.nodes)
        if sizes is not None:
            name = parse_variant(variant).title(options.nodes)
            lines.append(
                f"{name}: Paxos with an election quorum of {sizes[0]} and a write quorum of {sizes[1]}. Plain "
                "protocols use majorities."
            )
    return "\n".join(lines)


def _steps_section(steps: Mapping[str, CommitBenchmarkResult], title: Callable[[str], str]) -> ReportSection:
    rows = [
        (
            title(variant),
            *(
                f"{times.p50_ms / STEP_ROUND_TRIP_MS:.2f}"
                for times in (
                    results.write_at_leader,
                    results.write_at_follower,
                    results.read_at_leader,
                    results.read_at_follower,
                    results.stale_read,
                )
            ),
            f"{results.messages:.1f}",
            f"{results.message_bytes:.0f}",
            f"{results.loaded_messages:.1f}",
            f"{results.idle_messages_per_s:.0f}",
        )
        for variant, results in steps.items()
    ]
    return ReportSection(
        "Steps: round trips and messages per request",
        "Every message takes 50 ms one way and disks take no time, so only the protocol's cost remains. Messages and "
        "bytes are the traffic between nodes per 100-byte write, excluding heartbeats, with one writer and with 64 "
        "concurrent writers (among 64). In the columns named elsewhere, the client is next to a follower.",
        (
            "protocol",
            "write at leader",
            "elsewhere",
            "read at leader",
            "elsewhere",
            "stale read",
            "messages",
            "bytes",
            "among 64",
            "idle msg/s",
        ),
        rows,
    )


def _format_ms(milliseconds: float) -> str:
    if milliseconds < 10:
        return f"{milliseconds:.2f}"
    return f"{milliseconds:.1f}" if milliseconds < 100 else f"{milliseconds:.0f}"


def _format_percentiles(times: Latencies) -> str:
    return f"{_format_ms(times.p50_ms)} {_format_ms(times.p99_ms):>5}"


def _format_round_trips(results: CommitBenchmarkResult) -> str:
    """Format the write latency in quorum round trips, or "-" if the leader alone is a quorum."""
    if not results.quorum_round_trip_ms:
        return "-"
    return f"{results.write_at_leader.p50_ms / results.quorum_round_trip_ms:.1f}"


def _latency_sections(
    commits: Mapping[str, Mapping[str, CommitBenchmarkResult]], title: Callable[[str], str]
) -> Iterator[ReportSection]:
    rows = [
        (
            PROFILES[profile].title,
            title(variant),
            _format_ms(results.quorum_round_trip_ms),
            _format_percentiles(results.write_at_leader),
            _format_round_trips(results),
            _format_percentiles(results.write_at_follower),
            _format_percentiles(results.read_at_leader),
            _format_percentiles(results.read_at_follower),
            _format_ms(results.stale_read.p50_ms),
            f"{results.writes_per_s:,.0f}",
        )
        for profile, by_variant in commits.items()
        for variant, results in by_variant.items()
    ]
    yield ReportSection(
        "Latency: milliseconds per request on an otherwise idle cluster, p50 and p99",
        "\n".join(
            [
                *(f"{PROFILES[profile].title}: {PROFILES[profile].description}." for profile in commits),
                "quorum: round-trip time to the node that completes the leader's quorum. trips: write latency in "
                "units of that time. write/s: throughput of 64 writers next to the leader.",
            ]
        ),
        (
            "network",
            "protocol",
            "quorum",
            "write at leader",
            "trips",
            "write far away",
            "read at leader",
            "read far away",
            "stale read",
            "write/s",
        ),
        rows,
    )


CrashTable = Mapping[str, Mapping[str, Mapping[str, FailoverResult]]]


def _format_seconds(seconds: float) -> str:
    if seconds >= MAX_FAILOVER_S:
        return f"> {MAX_FAILOVER_S:.0f}"
    return f"{seconds:.3f}" if seconds < 10 else f"{seconds:.1f}"


def _failover_section(crashes: CrashTable, title: Callable[[str], str], trials: int) -> ReportSection:
    kinds = (CrashType.PROCESS.value, CrashType.POWER_LOSS.value)
    rows = [
        (
            PROFILES[profile].title,
            title(variant),
            *(
                cell
                for kind in kinds
                for cell in (
                    _format_seconds(by_kind[kind][variant].median_s),
                    _format_seconds(by_kind[kind][variant].worst_s),
                    _format_election_messages(by_kind[kind][variant]),
                )
            ),
        )
        for profile, by_kind in crashes.items()
        for variant in by_kind[kinds[0]]
    ]
    return ReportSection(
        "Without a leader: seconds from the leader's failure until its successor accepts writes",
        f"Median and worst of {trials} failures. When a process is killed, the kernel closes its connections and the "
        "other nodes notice immediately. When a machine loses power, they wait for an election timeout (0.3 s to 0.6 "
        "s, or longer on slow networks). The messages are those sent to elect the next leader.",
        (
            "network",
            "protocol",
            "killed: median",
            "worst",
            "messages",
            "power lost: median",
            "worst",
            "messages",
        ),
        rows,
    )


def _format_election_messages(results: FailoverResult) -> str:
    return f"{mean(results.election_messages):.0f}"


def _failed_elections_section(crashes: CrashTable, title: Callable[[str], str]) -> ReportSection:
    kind = CrashType.POWER_LOSS_NARROW_TIMEOUTS.value
    rows = []
    for profile, by_kind in crashes.items():
        for variant, results in by_kind[kind].items():
            baseline = by_kind[CrashType.POWER_LOSS.value][variant]
            rows.append(
                (
                    PROFILES[profile].title,
                    title(variant),
                    f"{mean(baseline.failed_elections):.1f}",
                    str(max(baseline.failed_elections)),
                    f"{mean(results.failed_elections):.1f}",
                    str(max(results.failed_elections)),
                    _format_seconds(results.median_s),
                    _format_seconds(results.worst_s),
                    _format_election_messages(results),
                )
            )
    return ReportSection(
        "Duels: failed elections per power loss",
        "The mean (lost) and maximum (most) number of campaigns that did not win, counted once for each node and "
        "term (Raft), ballot (Paxos) or epoch (ZAB). The first two columns use normal election timeouts. The others "
        "(alike) use timeouts within 1% of each other, so that all nodes campaign at the same time, and also show "
        "the seconds without a leader and the messages sent. On slow links, Raft's pre-votes break such ties.",
        (
            "network",
            "protocol",
            "lost",
            "most",
            "alike: lost",
            "most",
            "seconds: median",
            "worst",
            "messages",
        ),
        rows,
    )


# --- Partitions ------------------------------------------------------------------------------------


def describe_side(side: SideResult) -> tuple[str, str, str]:
    """Return table cells that say whether writes, linearizable reads and serializable reads work on one side."""
    serializable = _format_share(side.serializable_reads, side.nodes)
    if side.stale_reads:
        serializable = "stale" if side.stale_reads == side.serializable_reads else "some stale"
    return _format_share(side.writes, side.nodes), _format_share(side.linearizable_reads, side.nodes), serializable


def _format_share(count: int, nodes: int) -> str:
    return "yes" if count == nodes else "no" if count == 0 else f"{count} of {nodes}"


def group_equivalent_variants(partitions: Mapping[str, Mapping[str, PartitionResult]]) -> list[tuple[str, ...]]:
    """Group the variants that give clients the same results in every partition."""
    groups: dict[tuple[PartitionResult, ...], list[str]] = {}
    for variant in next(iter(partitions.values())):
        groups.setdefault(tuple(by_variant[variant] for by_variant in partitions.values()), []).append(variant)
    return [tuple(group) for group in groups.values()]


def _partitions_section(
    partitions: Mapping[str, Mapping[str, PartitionResult]], title: Callable[[str], str]
) -> ReportSection:
    groups = group_equivalent_variants(partitions)
    rows = []
    for partition, by_variant in partitions.items():
        for number, side in enumerate(by_variant[groups[0][0]].sides):
            cells = [cell for group in groups for cell in describe_side(by_variant[group[0]].sides[number])]
            nodes = format_count(side.nodes, "node")
            rows.append((partition if number == 0 else "", f"{side.side} ({nodes})", *cells))
    headers = ["partition", "at"]
    for group in groups:
        headers += [f"{', '.join(map(title, group))}: write", "linearizable", "serializable"]
    return ReportSection(
        "Partitions: which nodes can serve writes and reads",
        "A client next to each node sends requests 15 s after the links are cut. A linearizable read either sees "
        "every acknowledged write or fails. A serializable read returns the node's local state, and is stale if it "
        "misses an acknowledged write.",
        tuple(headers),
        rows,
        left_aligned=frozenset(headers),
    )


# --- Strong and eventually consistent objects ------------------------------------------------------


def _format_level(result: LevelResult) -> str:
    latency = "-" if result.latency is None else _format_ms(result.latency.p50_ms)
    return f"{result.acknowledged / result.sent:.0%} {latency:>5}"


def _objects_section(objects: Mapping[str, Mapping[str, ObjectsResult]], protocol: str) -> ReportSection:
    rows = [
        (
            PROFILES[profile].title if number == 0 else "",
            result.partition if number == 0 else "",
            side.side,
            *(_format_level(side.levels[level]) for level in LEVELS),
            *(
                "" if number or seconds is None else f"{seconds:.2f}"
                for seconds in (result.strong_converged_s, result.eventual_converged_s)
            ),
        )
        for profile, by_partition in objects.items()
        for result in by_partition.values()
        for number, side in enumerate(result.sides)
    ]
    return ReportSection(
        "Objects: writes that succeed, and their median latency in milliseconds",
        f"One node on each side writes for {WRITE_DURATION_S:g} s from the moment the links are cut, with a timeout of "
        f"{WRITE_TIMEOUT_S:g} s. strong: an Object, replicated by {protocol}. one, quorum, all: an EventualObject at "
        "that level. Quorum and all take two round trips, because they read the replicas before they write. converge: "
        "seconds from healing until all replicas agree, for strong and for eventual objects.",
        ("network", "partition", "at", *LEVELS, "converge: strong", "eventual"),
        rows,
        left_aligned=frozenset({"network", "partition", "at"}),
    )


# --- Real processes --------------------------------------------------------------------------------


def _real_load_section(real: Sequence[RealBenchmarkResults]) -> ReportSection:
    rows = [
        (
            results.protocol,
            f"{results.writes_per_s:,.0f}",
            results.format_ratios(results.writes_ratios),
            _format_ms(results.sequential_write.p50_ms),
            _format_ms(results.sequential_write.p99_ms),
            results.format_ratios(results.sequential_write_ratios),
            _format_ms(results.sequential_read.p50_ms),
        )
        for results in real
    ]
    return ReportSection(
        "This machine: three real nodes per protocol, loaded one cluster at a time",
        "100-byte writes through the leader's etcd API. The Python client competes with the nodes for CPU, so "
        f"compare the ratios to {real[0].reference} (median, minimum and maximum over the rounds) rather than the "
        "absolute rates.",
        ("protocol", "write/s, 64 writers", "ratio", "one write ms: p50", "p99", "ratio", "one read ms: p50"),
        rows,
    )


def _real_failover_section(real: Sequence[RealBenchmarkResults]) -> ReportSection:
    rows = [
        (
            results.protocol,
            str(len(results.without_leader_s)),
            _format_seconds(results.median_without_leader_s),
            _format_seconds(results.without_leader_s[-1]),
        )
        for results in real
        if results.without_leader_s
    ]
    return ReportSection(
        "This machine: seconds without writes after kill -9 of the leader",
        "Measured at a follower, from the signal until the first write sent after it succeeds.",
        ("protocol", "kills", "median", "worst"),
        rows,
    )
