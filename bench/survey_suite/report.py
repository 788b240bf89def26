"""Judges the results of the survey, and formats them for the terminal and for docs/reference/survey.md."""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from statistics import median

import msgspec

ROOT = Path(__file__).parents[2]
RECORD_FILE = ROOT / "bench" / "results" / "survey.json"
PAGE = ROOT / "docs" / "reference" / "survey.md"
START, END = "<!-- Start of the output of make survey. -->\n", "<!-- End of the output of make survey. -->\n"
GROWTH_TOLERANCE = 2
"""A cost may grow this many times as much as its result, because of noise, CPU caches and the depth of trees."""
COLUMNS = ("Row", "Input", "Quorate, ms", "Reference", "Ratio", "Limit", "Cost grows", "Result grows", "Mark")
VARIANT = re.compile(r"^(blocking|asyncio) |, (dict|dataclasses|pydantic)$")
"""The parts of a row's name in which the variants of one operation differ."""


class Result(msgspec.Struct, frozen=True, omit_defaults=True):
    """The CPU time of one call of a row. Each pair has the figures for the small and the large input."""

    name: str
    sizes: tuple[int, int]
    unit: str
    does_result_grow: bool
    quorate_us: tuple[float, float]
    reference: str
    reference_us: tuple[float, float]
    counted: str
    limit: float
    start_up_limit: float | None = None

    def ratios(self) -> list[float]:
        return [ours / theirs for ours, theirs in zip(self.quorate_us, self.reference_us, strict=True)]

    def limits(self) -> list[float]:
        if self.start_up_limit is None:
            return [self.limit, self.limit]
        start_up_share = min(1, self.reference_us[0] / self.reference_us[1]) if self.does_result_grow else 1
        return [self.start_up_limit, self.start_up_limit * start_up_share + self.limit * (1 - start_up_share)]

    def cost_growth(self) -> float:
        return self.quorate_us[1] / self.quorate_us[0]

    def result_growth(self) -> float:
        return self.sizes[1] / self.sizes[0] if self.does_result_grow else 1

    def marks(self) -> list[str]:
        is_slow = any(ratio > limit for ratio, limit in zip(self.ratios(), self.limits(), strict=True))
        does_outgrow = self.cost_growth() > GROWTH_TOLERANCE * self.result_growth()
        return ["slow"] * is_slow + ["grows"] * does_outgrow

    def cells(self) -> list[str]:
        return [
            self.name,
            f"{_join(self.sizes)} {self.unit}",
            _join(cost_us / 1000 for cost_us in self.quorate_us),
            self.reference,
            _join(self.ratios()),
            _join(dict.fromkeys(self.limits())),
            f"{self.cost_growth():.1f}×",
            f"{self.result_growth():.0f}×",
            ", ".join(self.marks()),
        ]


class Record(msgspec.Struct, frozen=True):
    """A complete run, with a sentence that says where it ran."""

    setup: str
    results: list[Result]

    @classmethod
    def load(cls) -> Record:
        return msgspec.json.decode(RECORD_FILE.read_bytes(), type=cls)

    def save(self) -> None:
        """Write the record with one line for each row, and update the page."""
        rows = b",\n".join(map(msgspec.json.encode, self.results))
        RECORD_FILE.write_bytes(b'{"setup":%b,"results":[\n%b\n]}\n' % (msgspec.json.encode(self.setup), rows))
        PAGE.write_text(updated_page(self), encoding="utf-8")


def _join(numbers: Iterable[float]) -> str:
    return " → ".join(f"{number:,.0f}" if number >= 10 else f"{number:.2g}" for number in numbers)


def worst_first(results: Iterable[Result]) -> list[Result]:
    return sorted(results, key=lambda result: (not result.marks(), -max(result.ratios())))


def terminal_table(results: Iterable[Result]) -> str:
    lines = [COLUMNS, *(result.cells() for result in worst_first(results))]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return "\n".join("  ".join(map(str.ljust, line, widths, strict=True)).rstrip() for line in lines)


def _markdown_table(titles: Sequence[str], lines: Iterable[Sequence[str]]) -> str:
    return "".join(f"| {' | '.join(cells)} |\n" for cells in (titles, ["---"] * len(titles), *lines))


def marked_operations(results: Iterable[Result]) -> Iterator[list[str]]:
    """Yield the cells of each operation that has a marked variant, with the highest ratio and growth among those."""
    by_operation: dict[tuple[str, str], list[Result]] = {}
    for result in worst_first(results):
        if result.marks():
            by_operation.setdefault((VARIANT.sub("", result.name), result.reference), []).append(result)
    for (operation, reference), variants in by_operation.items():
        worst = variants[0]
        ratio = _join([max(worst.ratios())])
        if growths := [result.cost_growth() for result in variants if "grows" in result.marks()]:
            ratio += f", grows {max(growths):.0f}×"
        yield [operation, f"{_join(worst.sizes)} {worst.unit}", reference, ratio]


def updated_page(record: Record) -> str:
    """Return the text of the page, with a summary of each interface and the marked operations between its markers."""
    by_interface: dict[str, list[Result]] = {}
    for result in record.results:
        by_interface.setdefault(result.name.partition(":")[0], []).append(result)
    summary = []
    for interface, results in by_interface.items():
        median_ratio = median(max(result.ratios()) for result in results)
        marked_count = sum(bool(result.marks()) for result in results)
        summary.append([interface, _join([median_ratio]), f"{marked_count}/{len(results)}"])
    parts = [
        _markdown_table(("Interface", "Median ratio", "Marked rows"), summary),
        _markdown_table(("Marked operation", "Input", "Reference", "Worst ratio"), marked_operations(record.results)),
        f"{record.setup}\n",
    ]
    before, rest = PAGE.read_text(encoding="utf-8").split(START)
    return before + "\n".join([START, *parts, END]) + rest.split(END)[1]


def unexplained_rows(results: Iterable[Result]) -> list[str]:
    """Return the marked rows that match no pattern in the first column of the page's table of limits."""
    first_cells = re.findall(r"(?m)^\|([^|]*)\|", PAGE.read_text(encoding="utf-8").split(END)[1])
    patterns = re.findall("`(.*?)`", "".join(first_cells))
    marked = [result.name for result in results if result.marks()]
    return [name for name in marked if not any(fnmatch.fnmatchcase(name, pattern) for pattern in patterns)]
