"""Formats the results of a mutation run as a text or Markdown table."""

from __future__ import annotations

from collections.abc import Sequence

from tests.mutation.catalog import MUTANTS
from tests.mutation.runner import Target

Row = tuple[str, str, str]


def result_rows(targets: Sequence[Target]) -> list[Row]:
    """Return one row per mutant: its name, the number of seeds needed, and the check that caught it."""
    table: list[Row] = []
    for target in targets:
        if target.worker_error is not None:
            table.append((target.name, "-", "worker failed"))
        elif target.finding is None:
            table.append((target.name, f"> {target.runs}", "survived"))
        else:
            table.append((target.name, str(target.finding.seed + 1), target.finding.check))
    return table


def text_table(targets: Sequence[Target]) -> str:
    table = [("mutant", "seeds", "caught by"), *result_rows(targets)]
    name_width = max(len(name) for name, _, _ in table)
    return "\n".join(f"{name:<{name_width}}  {seeds:>6}  {check}" for name, seeds, check in table)


def markdown_table(targets: Sequence[Target]) -> str:
    lines = ["| mutant | what it breaks | seeds | caught by |", "| --- | --- | ---: | --- |"]
    lines += [
        f"| `{name}` | {MUTANTS[name].description} | {seeds} | {check} |" for name, seeds, check in result_rows(targets)
    ]
    return "\n".join(lines)
