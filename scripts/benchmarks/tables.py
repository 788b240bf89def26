"""Generates the tables of the benchmark page and the READMEs. They are committed, so that they show in a checkout."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

from scripts.benchmarks.catalog import GET, MEMORY, PER_SECOND, RESTART, SEQUENTIAL_PUT, STEPS, TXN, Row, Section
from scripts.benchmarks.results import ROOT, Measurement, Results

START, END = "<!-- Start of the output of make bench. -->\n", "<!-- End of the output of make bench. -->\n"
TIE_MARGIN = 0.05
README_ROWS = (TXN, GET, SEQUENTIAL_PUT, RESTART, MEMORY)
README_LABELS = {
    "README.md": (
        ("Ratio (range)", "Uncompiled (ratio)"),
        (
            "Kubernetes-style transactions",
            "Linearizable reads",
            "Puts of one sequential client",
            RESTART.title,
            MEMORY.title,
        ),
    ),
    "README.zh-CN.md": (
        ("比值（范围）", "未编译（比值）"),
        ("Kubernetes 式事务", "线性一致读", "单个客户端串行写入", "重启全部节点", "每个节点的匿名内存"),
    ),
}
"""The titles of the last two columns and of the rows."""


def median_value(samples: Sequence[Measurement]) -> float:
    return median(sample.value for sample in samples)


def format_number(value: float) -> str:
    """Round to three significant digits, and to at most one decimal place."""
    return f"{float(f'{value:.3g}'):,.0f}" if value >= 100 else f"{value:.1f}"


def format_ratio(ratio: float) -> str:
    return f"{ratio:.2f}" if ratio < 2 else format_number(ratio)


def table_line(*cells: str) -> str:
    return f"| {' | '.join(cells)} |"


class Comparison(NamedTuple):
    """The measurements of one row. `compiled` and `peer` have one for each round."""

    unit: str
    compiled: Sequence[Measurement]
    peer: Sequence[Measurement]
    uncompiled: Sequence[Measurement] = ()

    def ratio(self, samples: Sequence[Measurement]) -> float:
        return median_value(samples) / median_value(self.peer)

    def round_ratios(self) -> list[float]:
        return [ours.value / theirs.value for ours, theirs in zip(self.compiled, self.peer, strict=True)]

    def verdict(self, ratio: float) -> str:
        if 1 - TIE_MARGIN <= round(ratio, 2) <= 1 + TIE_MARGIN:
            return "tie"
        return "win" if (ratio > 1) == (self.unit == PER_SECOND) else "**loss**"

    def value_cell(self, samples: Sequence[Measurement]) -> str:
        text = format_number(median_value(samples)) + (self.unit if self.unit == PER_SECOND else f" {self.unit}")
        failed = sum(sample.failed_requests for sample in samples)
        return f"{text}, **{failed:,} failed**" if failed else text

    def value_and_latency_cell(self, samples: Sequence[Measurement]) -> str:
        latencies_ms = [sample.p99_ms for sample in samples if sample.p99_ms is not None]
        return self.value_cell(samples) + (f" ({format_number(median(latencies_ms))} ms)" if latencies_ms else "")

    def ratio_cell(self) -> str:
        text, ratios = format_ratio(self.ratio(self.compiled)), self.round_ratios()
        return f"{text} ({format_ratio(min(ratios))}–{format_ratio(max(ratios))})" if len(ratios) > 1 else text

    def verdict_cell(self) -> str:
        rounds_disagree = len({self.verdict(ratio) for ratio in self.round_ratios()}) > 1
        return self.verdict(self.ratio(self.compiled)) + (", varies" if rounds_disagree else "")

    def page_cells(self) -> list[str]:
        uncompiled = ""
        if self.uncompiled:
            ratio = self.ratio(self.uncompiled)
            uncompiled = f"{self.value_cell(self.uncompiled)} ({format_ratio(ratio)}, {self.verdict(ratio)})"
        values = map(self.value_and_latency_cell, (self.compiled, self.peer))
        return [*values, self.ratio_cell(), self.verdict_cell(), uncompiled]

    def readme_cells(self) -> list[str]:
        uncompiled = ""
        if self.uncompiled:
            uncompiled = f"{self.value_cell(self.uncompiled)} ({format_ratio(self.ratio(self.uncompiled))})"
        return [self.value_cell(self.compiled), self.value_cell(self.peer), self.ratio_cell(), uncompiled]


def compare(results: Results, step: str, section: Section, row: Row) -> Comparison:
    return Comparison(
        row.unit,
        results.samples(step, section.system, row.case),
        results.samples(step, section.peer, row.case),
        results.samples(step, section.system, row.case, "uncompiled"),
    )


def page_table(results: Results) -> Iterator[str]:
    setup = results.setup
    yield f"One run of `make bench` measured commit `{setup.commit[:9]}` on {results.date} ({setup.machine})."
    yield ""
    yield table_line("Peer and case", "Quorate (p99)", "Peer (p99)", "Ratio (range)", "Result", "Uncompiled (ratio)")
    yield table_line(*["---"] * 6)
    for name, step in STEPS.items():
        rounds = len(results.rounds_of(name, "compiled"))
        note = {0: "not measured", 1: "1 round"}.get(rounds, f"{rounds} rounds")
        for section in step.sections:
            yield table_line(f"**{section.title}** ({note})", *[""] * 5)
            if rounds:
                for row in section.rows:
                    title = row.title if row.unit == PER_SECOND else f"{row.title} ↓"
                    yield table_line(title, *compare(results, name, section, row).page_cells())
    yield ""
    yield f"Versions: {', '.join(f'{program} {version}' for program, version in setup.versions.items())}."


def readme_table(results: Results, columns: Sequence[str], titles: Sequence[str]) -> Iterator[str]:
    yield table_line("", "Quorate", f"etcd {results.setup.versions['etcd']}", *columns)
    yield table_line(*["---"] * 5)
    if results.rounds_of("etcd", "compiled"):
        for row, title in zip(README_ROWS, titles, strict=True):
            yield table_line(title, *compare(results, "etcd", STEPS["etcd"].sections[0], row).readme_cells())


def updated_pages(results: Results) -> dict[Path, str]:
    """Return the text of each page, with the table for `results` between its markers."""
    tables = {ROOT / name: readme_table(results, *labels) for name, labels in README_LABELS.items()}
    tables[ROOT / "docs" / "reference" / "benchmarks.md"] = page_table(results)
    warning = ["**These figures are from a trial run with tiny sizes.**", ""] if results.setup.is_trial else []
    pages = {}
    for path, lines in tables.items():
        before, rest = path.read_text(encoding="utf-8").split(START)
        _, after = rest.split(END)
        pages[path] = before + "\n".join([START, *warning, *lines, "", END]) + after
    return pages
