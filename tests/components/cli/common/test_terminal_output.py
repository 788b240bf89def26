"""Tests for tables and progress displays on terminals and in pipes."""

from __future__ import annotations

import io
import os
import re
import subprocess
import sys
import threading
from collections import Counter
from contextlib import redirect_stdout
from functools import partial
from pathlib import Path

import click
import pytest

from quorate.cli.common.progress import ProgressDisplay, spinner
from quorate.cli.common.tables import render_table
from quorate.cli.main import SECTIONS
from tests.support.cli.runner import Terminal, cli_argv

HEADERS = ("node", "role", "lag", "admin", "note")
ROWS = (
    ("0", "leader", "0", "node-0.quorate.example.com:4181", "[bold]a[/b] :smile: \\[x]"),
    ("1", "unreachable", "1,000", "[::1]:4181", "a-long-word-" * 5),
)
COLOR = re.compile(r"\x1b\[(\d+;)*[39]\d[;m]")
HIDE_CURSOR, SHOW_CURSOR, ERASE_LINE = "\x1b[?25l", "\x1b[?25h", "\x1b[2K"


class FakeTerminal(io.StringIO):
    """An in-memory stream that claims to be a terminal."""

    def isatty(self) -> bool:
        return True


class FakeClock:
    """A clock whose time the test sets."""

    now = 1.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture(autouse=True)
def color_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "200")
    monkeypatch.delenv("NO_COLOR", raising=False)


def table_on(stream: io.StringIO) -> str:
    with redirect_stdout(stream):
        return render_table(HEADERS, ROWS, right_aligned=frozenset({"lag"}))


def test_table_is_plain_in_a_pipe_and_on_a_dumb_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "20")
    monkeypatch.setenv("FORCE_COLOR", "1")
    plain = table_on(io.StringIO())
    assert plain.splitlines() == [
        "node  role           lag  admin                            note",
        f"0     leader           0  node-0.quorate.example.com:4181  {ROWS[0][4]}",
        f"1     unreachable  1,000  [::1]:4181                       {ROWS[1][4]}",
    ]
    monkeypatch.setenv("TERM", "dumb")
    assert table_on(FakeTerminal()) == plain


def test_table_on_a_terminal_colors_states_and_prints_data_literally(monkeypatch: pytest.MonkeyPatch) -> None:
    table = table_on(FakeTerminal())
    assert "\x1b[1mnode" in table
    assert "\x1b[32mleader" in table
    assert "\x1b[31munreachable" in table
    header, _rule, *rows = (line.rstrip() for line in click.unstyle(table).splitlines())
    assert [header, *rows] == table_on(io.StringIO()).splitlines()
    monkeypatch.setenv("NO_COLOR", "1")
    assert COLOR.search(table)
    assert not COLOR.search(table_on(FakeTerminal()))


@pytest.mark.parametrize("width", [1, 10, 26, 40, 60, 80])
def test_table_loses_no_data_on_a_narrow_terminal(monkeypatch: pytest.MonkeyPatch, width: int) -> None:
    monkeypatch.setenv("COLUMNS", str(width))
    table = click.unstyle(table_on(FakeTerminal()))
    assert Counter("".join(table.split())) >= Counter("".join(table_on(io.StringIO()).split()))
    assert max(map(len, table.splitlines())) <= max(width, 26)
    assert width < 40 or ROWS[0][3] in table, "a value that fits is not broken"


def show_progress(stream: io.StringIO) -> str:
    clock, threads = FakeClock(), set(threading.enumerate())
    with ProgressDisplay(stream, clock) as progress:
        for done, (now, text) in enumerate(((1.0, "one"), (1.05, "two"), (3.0, "three"), (13.0, "[bold]four")), 1):
            clock.now = now
            progress.update(partial(str, text), done, 10)
        assert set(threading.enumerate()) <= threads
    return stream.getvalue()


def test_progress_is_logged_periodically_in_a_pipe_and_on_a_dumb_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    assert show_progress(io.StringIO()) == "[bold]four\n"
    monkeypatch.setenv("TERM", "dumb")
    assert show_progress(FakeTerminal()) == "[bold]four\n"


def test_progress_on_a_terminal_has_a_bar_and_is_erased() -> None:
    output = show_progress(FakeTerminal())
    text = click.unstyle(output)
    assert "two" not in text
    assert "[bold]four" in text
    assert re.search(r"4/10 0:00:12 elapsed 0:0\d:\d\d left", text)
    assert output.endswith(ERASE_LINE)


def test_spinner_is_shown_only_on_a_terminal_and_stops_after_an_error() -> None:
    pipe, terminal = io.StringIO(), FakeTerminal()
    for stream in (pipe, terminal):
        with pytest.raises(KeyboardInterrupt), spinner(stream, "verifying [red]"):
            raise KeyboardInterrupt
    assert pipe.getvalue() == ""
    assert "verifying [red]" in terminal.getvalue()
    assert terminal.getvalue().endswith(ERASE_LINE)


@pytest.mark.integration
@pytest.mark.processes
def test_ctrl_c_in_a_real_terminal_erases_the_bar_and_leaves_the_cursor_visible(tmp_path: Path) -> None:
    terminal = Terminal(cli_argv("simulate", "--seeds", "999", "--jobs", "1", "--output", str(tmp_path)), os.environ)
    terminal.wait_for("elapsed")
    terminal.type("\x03")
    assert terminal.wait() == 130
    assert terminal.output.rindex(SHOW_CURSOR) > terminal.output.rindex(HIDE_CURSOR)
    final_text = terminal.output.rpartition(ERASE_LINE)[2]
    assert "Interrupted after" in final_text
    assert "Traceback" not in terminal.output


@pytest.mark.integration
def test_library_node_and_data_commands_do_not_import_rich() -> None:
    modules = ["quorate.cli.run.node", "quorate.node.main", *(f"quorate.cli.kv.{n}" for n in SECTIONS["Use a cluster"])]
    program = (
        f"import sys, quorate, quorate.cli.main, {', '.join(modules)}; quorate.Client; print('rich' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", program], capture_output=True, text=True).stdout == "False\n"
