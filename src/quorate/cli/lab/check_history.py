"""`quorate check-history`: checks whether a recorded history of operations is linearizable."""

from __future__ import annotations

import io
import sys
import time
from collections.abc import Sequence
from contextlib import nullcontext
from functools import partial
from itertools import chain
from pathlib import Path
from types import MappingProxyType

import click

from quorate.checking.history import HistoryError, Operation, format_value, read_json_lines
from quorate.checking.jepsen import read_jepsen
from quorate.checking.linearizability import DEFAULT_MAX_STEPS, CheckResult, check
from quorate.checking.models import MODELS, Model
from quorate.cli.common.paths import UserPath
from quorate.cli.common.progress import ProgressDisplay
from quorate.cli.common.tables import render_table
from quorate.cli.common.terminal import echo
from quorate.common.docs_links import docs_help
from quorate.common.user_files import read_lines

EXIT_INVALID = 1
EXIT_UNREADABLE = 2
EXIT_UNDECIDED = 3
EXIT_INTERRUPTED = 130
VERDICT_EXIT_CODES = MappingProxyType({"valid": 0, "invalid": EXIT_INVALID, "undecided": EXIT_UNDECIDED})

MAX_HISTORY_BYTES = 1 << 30
DETECTION_BYTES = 64 << 10
"""The format is detected from the lines that start within this many bytes."""
MAX_OPERATIONS_SHOWN = 40
"""Only the last operations of a longer counterexample are shown."""
TIMELINE_WIDTH = 60
"""The target width of the timeline, in characters."""

EPILOG = """\b
Examples:
  quorate check-history history.jsonl --model kv
  quorate check-history store/latest/history.edn --model register --independent
  my-recorder | quorate check-history - --model lock && echo valid

\b
A JSON Lines history has one event per line, in chronological order:
  {"type": "invoke", "process": 0, "f": "put", "key": "x", "value": 1}
  {"type": "ok",     "process": 0, "f": "put", "key": "x", "value": 1}
  {"type": "invoke", "process": 1, "f": "get", "key": "x"}
  {"type": "ok",     "process": 1, "f": "get", "key": "x", "value": 1}
The type "fail" means that the operation had no effect, and "info" that its outcome is unknown.

\b
Models:
  register  read, write, cas                a single value, initially null
  kv        get, put, append, delete, cas   one value per key
  queue     enqueue, dequeue                FIFO; an empty queue returns null
  lock      acquire, release                held by one process at a time

\b
Exit codes:
  0    valid: some order of the operations explains every result
  1    invalid: no such order exists; a small counterexample is printed
  2    unreadable or malformed file, or invalid options
  3    undecided: the search reached --max-steps
  130  interrupted by Ctrl-C

To check object code against a running
cluster, use `quorate schema check`.
""" + docs_help("guides/check-histories.md")


@click.command("check-history", epilog=EPILOG)
@click.argument("file", metavar="FILE", type=UserPath(path_type=Path, allow_dash=True))
@click.option(
    "--model",
    "model_name",
    required=True,
    type=click.Choice(tuple(MODELS)),
    help="Data type that the operations act on.",
)
@click.option(
    "--format",
    "file_format",
    default="auto",
    show_default=True,
    type=click.Choice(["auto", "jsonl", "edn"]),
    help="JSON Lines, or Jepsen's history.edn. auto detects the format from the first characters.",
)
@click.option(
    "--independent", is_flag=True, help="Treat values in an EDN history as [key value] pairs (jepsen.independent)."
)
@click.option(
    "--max-steps",
    metavar="N",
    type=click.IntRange(min=1),
    default=DEFAULT_MAX_STEPS,
    show_default=True,
    help="Give up after this many search steps. 20 million steps take 5 to 26 seconds and up to 1 GB.",
)
def check_history(file: Path, model_name: str, file_format: str, independent: bool, max_steps: int) -> None:
    """Check whether a history of operations is linearizable.

    FILE contains the requests of clients and their responses. Use - to read standard input. A history is linearizable
    if each operation could have taken effect atomically at some point between its request and its response.
    """
    model = MODELS[model_name]
    started_s = time.monotonic()
    try:
        operations = _read_history(file, file_format, independent, model)
        with ProgressDisplay(sys.stderr) as progress:
            on_progress = partial(_show_progress, progress, len(operations)) if sys.stderr.isatty() else None
            result = check(operations, model, max_steps, on_progress)
    except HistoryError as error:
        raise _UnreadableHistoryError(f"{_display_name(file)}: {error}") from error
    except OSError as error:
        raise _UnreadableHistoryError(f"cannot read {_display_name(file)}: {error.strerror}") from error
    except KeyboardInterrupt:
        # Click would exit with code 1, which this command uses for an invalid history.
        echo("Interrupted before reaching a verdict.", err=True)
        sys.exit(EXIT_INTERRUPTED)
    except click.ClickException:
        raise
    except Exception as error:
        # An uncaught exception would exit with code 1, which this command uses for an invalid history.
        raise _UnreadableHistoryError(
            f"{_display_name(file)}: internal error while checking this history: {error!r:.200}"
        ) from error
    _print_result(result, model_name, time.monotonic() - started_s)
    sys.exit(VERDICT_EXIT_CODES[result.verdict.value])


class _UnreadableHistoryError(click.ClickException):
    """The history could not be read, parsed or checked."""

    exit_code = EXIT_UNREADABLE


def _show_progress(progress: ProgressDisplay, total: int, done: int, steps: int) -> None:
    progress.update(lambda: f"{done:,} of {total:,} operations checked, {steps:,} steps", done, total)


def _display_name(file: Path) -> str:
    return "standard input" if str(file) == "-" else str(file)


def _read_history(file: Path, file_format: str, independent: bool, model: Model) -> list[Operation]:
    """Read a history from a file or standard input.

    Raises:
        HistoryError: The history is malformed.
        OSError: The file cannot be read.
        click.UsageError: The options do not apply to the file's format.
    """
    with nullcontext(sys.stdin.buffer) if str(file) == "-" else file.open("rb") as stream:
        lines = read_lines(stream, MAX_HISTORY_BYTES)
        start = bytearray()
        for line in lines:
            start += line
            if len(start) > DETECTION_BYTES:
                break
        lines = chain(io.BytesIO(start), lines)
        if file_format == "jsonl" or (file_format == "auto" and _looks_like_json(bytes(start))):
            if independent:
                raise click.UsageError('--independent only applies to EDN; in JSON Lines, use the field "key"')
            return read_json_lines(lines, model.action)
        text = io.StringIO()
        for number, line in enumerate(lines, 1):
            try:
                text.write(line.decode())
            except UnicodeDecodeError as error:
                raise HistoryError(number, f"not UTF-8: {error.reason}") from error
    return read_jepsen(text.getvalue(), independent, model.action)


def _looks_like_json(content: bytes) -> bool:
    """Return whether `content` starts like JSON rather than EDN.

    In JSON the opening brace is followed by a quote, and in EDN by a colon. An array of objects counts as JSON too,
    because the JSON Lines reader rejects it with a clearer message.
    """
    prefix = content.lstrip()[:100]
    if prefix[:1] == b"[":
        prefix = prefix[1:].lstrip()
        return prefix[:1] == b"{" and prefix[1:].lstrip()[:1] == b'"'
    return not prefix or (prefix[:1] == b"{" and prefix[1:].lstrip()[:1] in (b'"', b"}", b""))


def _print_result(result: CheckResult, model_name: str, elapsed_s: float) -> None:
    keys = f" on {result.keys:,} keys" if result.keys > 1 else ""
    echo(
        f"{result.verdict.value}: {result.operations:,} operations{keys} of a {model_name}, "
        f"{result.steps:,} steps, {elapsed_s:.1f} s"
    )
    key_suffix = "" if result.key is None else f" on key {format_value(result.key)}"
    if result.verdict.value == "undecided":
        echo(
            f"The search reached the step limit{key_suffix}. The history may or may not be valid; try a higher "
            "--max-steps."
        )
    elif result.verdict.value == "invalid":
        _print_counterexample(result, key_suffix)


def _print_counterexample(result: CheckResult, key_suffix: str) -> None:
    count = len(result.counterexample)
    subject = "This operation" if count == 1 else f"These {count} operations"
    echo(f"\n{subject}{key_suffix} cannot be linearized, regardless of the other operations:\n")
    shown = result.counterexample[-MAX_OPERATIONS_SHOWN:]
    if len(shown) < count:
        echo(f"({count - len(shown)} earlier operations omitted)")
    lines = _render_timelines(shown)
    rows = [
        [str(op.line), format_value(op.process), _format_operation(op), line]
        for op, line in zip(shown, lines, strict=True)
    ]
    echo(render_table(["line", "process", "operation", "time"], rows, right_aligned=frozenset({"line", "process"})))
    if result.stuck or result.order:
        echo("\nLongest valid order found:\n")
        first = max(0, len(result.order) - MAX_OPERATIONS_SHOWN)
        if first:
            echo(f"  ... {first} operations")
        for number, operation in enumerate(result.order[first:], first + 1):
            echo(f"  {number}. {_format_operation(operation)} (line {operation.line})")
        echo(f"  Then {result.state}.")
        for operation in result.stuck[:MAX_OPERATIONS_SHOWN]:
            echo(f"  {_format_operation(operation)} (line {operation.line}) cannot follow.")


def _render_timelines(operations: Sequence[Operation]) -> list[str]:
    """Draw each operation as a bar from its invocation to its return.

    The bars show only the order of events, not their durations.
    """
    timestamps = sorted(
        {op.invoked_at for op in operations} | {op.returned_at for op in operations if op.returned_at is not None}
    )
    step = max(1, min(6, TIMELINE_WIDTH // max(1, len(timestamps))))
    column = {timestamp: number * step for number, timestamp in enumerate(timestamps)}
    end = len(timestamps) * step
    lines = []
    for op in operations:
        start = column[op.invoked_at]
        if op.returned_at is None:
            lines.append(" " * start + "|" + "-" * (end - start - 1) + "?")
        else:
            lines.append(" " * start + "|" + "-" * (column[op.returned_at] - start - 1) + "|")
    return lines


def _format_operation(operation: Operation) -> str:
    """Format an operation, such as `get -> 3`, `put 3`, `cas [1,2] -> false` or `put 4 (outcome unknown)`."""
    text = operation.f if operation.argument is None else f"{operation.f} {format_value(operation.argument)}"
    if operation.returned_at is None:
        return f"{text} (outcome unknown)"
    has_result = operation.f in ("read", "get", "dequeue") or isinstance(operation.result, bool)
    return f"{text} -> {format_value(operation.result)}" if has_result else text
