"""Generates the tables of the benchmark page and the READMEs. They are committed, so that they show in a checkout."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

import msgspec

from scripts.benchmarks.catalog import (
    GET,
    MEMORY,
    PER_SECOND,
    RESTART,
    ROUNDS,
    SEQUENTIAL_PUT,
    STEPS,
    TXN,
    Row,
    Section,
)
from scripts.benchmarks.results import ROOT, Build, Measurement, Results

START, END = "<!-- Start of the output of make bench. -->\n", "<!-- End of the output of make bench. -->\n"
PAGE = ROOT / "docs" / "reference" / "benchmarks.md"
PAGE_COLUMNS = ("Peer and case", "Quorate (p99)", "Peer (p99)", "Ratio (range), result", "Uncompiled (ratio)")
README_ROWS = (TXN, GET, SEQUENTIAL_PUT, RESTART, MEMORY)
README_LABELS = {
    "README.md": (
        ("Range of three rounds", "Quorate, compiled", "Ratio"),
        (
            "Kubernetes-style transactions",
            "Linearizable reads",
            "Puts of one sequential client",
            RESTART.title,
            MEMORY.title,
        ),
    ),
    "README.zh-CN.md": (
        ("三轮测量的范围", "Quorate（已编译）", "比值"),
        ("Kubernetes 式事务", "线性一致读", "单个客户端串行写入", "重启全部节点", "每个节点的匿名内存"),
    ),
}
"""The titles of the columns, except etcd's, and of the rows."""


def median_value(samples: Sequence[Measurement]) -> float:
    return median(sample.value for sample in samples)


def format_number(value: float) -> str:
    """Round to three significant digits, and to at most one decimal place."""
    return f"{float(f'{value:.3g}'):,.0f}" if value >= 100 else f"{value:.1f}"


def format_rounds(count: int) -> str:
    return "1 round" if count == 1 else f"{count} rounds"


def format_range(values: Sequence[float], format_value: Callable[[float], str]) -> str:
    return "–".join(dict.fromkeys(map(format_value, (min(values), max(values)))))


def format_ratio(ratio: float) -> str:
    if ratio != 1 and round(ratio, 2) == 1:
        return f"{ratio:.4f}"  # The verdict depends on which side of 1 it is.
    return f"{ratio:.2f}" if ratio < 2 else format_number(ratio)


def table_line(*cells: str) -> str:
    return f"| {' | '.join(cells)} |"


class Comparison(NamedTuple):
    """The measurements of one row in each round, for one build of Quorate and for the peer."""

    unit: str
    quorate: Sequence[Measurement]
    peer: Sequence[Measurement]

    def round_ratios(self) -> list[float]:
        return [ours.value / theirs.value for ours, theirs in zip(self.quorate, self.peer, strict=False)]

    def verdict(self) -> str:
        ratios = self.round_ratios()
        if len(ratios) < ROUNDS:
            return "no verdict"
        if min(ratios) <= 1 <= max(ratios):
            return "tie"
        return "win" if (min(ratios) > 1) == (self.unit == PER_SECOND) else "**loss**"

    def value_cell(self, samples: Sequence[Measurement], as_range: bool = False) -> str:
        values = [sample.value for sample in samples]
        text = format_range(values, format_number) if as_range else format_number(median(values))
        text += self.unit if self.unit == PER_SECOND else f" {self.unit}"
        failed = sum(sample.failed_requests for sample in samples)
        return f"{text}, **{failed:,} failed**" if failed else text

    def value_and_latency_cell(self, samples: Sequence[Measurement]) -> str:
        latencies_ms = [sample.p99_ms for sample in samples if sample.p99_ms is not None]
        return self.value_cell(samples) + (f" ({format_number(median(latencies_ms))} ms)" if latencies_ms else "")

    def ratio_cell(self) -> str:
        ratios = self.round_ratios()
        text = format_ratio(median_value(self.quorate) / median_value(self.peer))
        return f"{text} ({format_range(ratios, format_ratio)})" if len(ratios) > 1 else text

    def page_cells(self) -> list[str]:
        if not self.quorate:
            return ["", "", "not measured"]
        values = map(self.value_and_latency_cell, (self.quorate, self.peer))
        return [*values, f"{self.ratio_cell()}, {self.verdict()}"]

    def summary_cell(self) -> str:
        return f"{self.value_cell(self.quorate)} ({format_range(self.round_ratios(), format_ratio)}), {self.verdict()}"

    def readme_cells(self) -> list[str]:
        values = [self.value_cell(samples, as_range=True) for samples in (self.quorate, self.peer)]
        return [*values, format_range(self.round_ratios(), format_ratio)]


def compare(results: Results, step: str, section: Section, row: Row, build: Build = "compiled") -> Comparison:
    quorate = results.samples(step, section.system, row.case, build)
    return Comparison(row.unit, quorate, results.samples(step, section.peer, row.case))


def page_table(results: Results) -> Iterator[str]:
    """Yield the lines of the table. A line omits the empty cells at its end, which Markdown supplies."""
    yield table_line(*PAGE_COLUMNS)
    yield table_line(*["---"] * len(PAGE_COLUMNS))
    for name, step in STEPS.items():
        note = "not measured"
        if record := results.steps.get(name):
            note = f"{format_rounds(len(results.rounds_of(name, 'compiled')))}, `{record.setup.commit[:9]}`"
        for section in step.sections:
            yield table_line(f"**{section.title}** ({note})")
            for row in section.rows:
                title = row.title if row.unit == PER_SECOND else f"{row.title} ↓"
                cells = [title, *compare(results, name, section, row).page_cells()]
                if (uncompiled := compare(results, name, section, row, "uncompiled")).quorate:
                    cells.append(uncompiled.summary_cell())
                yield table_line(*cells)


def setup_list(results: Results) -> Iterator[str]:
    """Yield a list item for each setup, with the versions of the programs that its steps used."""
    steps_by_setup: dict[tuple[str, bytes], list[str]] = {}
    for name in STEPS:
        if record := results.steps.get(name):
            steps_by_setup.setdefault((record.date, msgspec.json.encode(record.setup)), []).append(name)
    for (date, _), names in steps_by_setup.items():
        setup = results.steps[names[0]].setup
        used = {"Python"}.union(*(STEPS[name].programs for name in names))
        versions = ", ".join(f"{program} {version}" for program, version in setup.versions.items() if program in used)
        yield f"- Commit `{setup.commit[:9]}`, {date} ({setup.machine}): {versions}."


def readme_table(results: Results, columns: Sequence[str], titles: Sequence[str]) -> Iterator[str]:
    if record := results.steps.get("etcd"):
        yield table_line(*columns[:2], f"etcd {record.setup.versions['etcd']}", columns[2])
        yield table_line(*["---"] * 4)
        for row, title in zip(README_ROWS, titles, strict=True):
            yield table_line(title, *compare(results, "etcd", STEPS["etcd"].sections[0], row).readme_cells())


def updated_pages(results: Results) -> dict[Path, str]:
    """Return the text of each page, with the table for `results` between its markers."""
    tables = {ROOT / name: list(readme_table(results, *labels)) for name, labels in README_LABELS.items()}
    tables[PAGE] = [*page_table(results), "", *setup_list(results)]
    pages = {}
    for path, lines in tables.items():
        before, rest = path.read_text(encoding="utf-8").split(START)
        _, after = rest.split(END)
        pages[path] = before + "\n".join([START, *lines, "", END]) + after
    return pages
