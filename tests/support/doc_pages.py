"""Runs the examples in a documentation page from top to bottom, as a reader would.

    python -m tests.support.doc_pages docs/guides/locks.md

The page runs in an empty directory and a private network namespace, so its commands can use the default ports. A
single-node server listens on ports 2379 and 2181, unless the page starts its own cluster with `quorate up`, `serve` or
`node`, or with doc_cluster.sh, or runs only the laboratory's commands. The first line of a code block determines what
happens to it:

    # NAME.EXT      The block is written to that file. Files named `test_*.py` are run with pytest at the end.
                    JSON has no comments, so name such a file with `title="NAME.json"` in the opening fence.
    $ COMMAND       (`console` blocks) Each command runs in the page's shell and must succeed, unless `echo $?` follows.
                    The lines after it are its expected output, if there are any. `...` matches any text.
    anything else   (`python` blocks) The block runs in the page's namespace. A comment after `print(...)` is its
                    expected output.

A comment of the form `<!-- test: DIRECTIVE -->` changes this. These directives apply to the next block:

    background      The block's last command keeps running. The page continues once it has printed the expected output.
    fails           The block's last command exits with an error.
    numbers vary    Any number in the expected output matches any other, including hexadecimal ids.
    skip REASON     The block does not run. The reason names the test that covers it, or says why none can.

These directives stand alone:

    run COMMAND     Run a command that the reader does not need to see.
    needs PROGRAM   Skip the page if the program is not installed.
    database VARIABLE KIND
                    Create an empty `postgresql` or `mariadb` database, and put its URL in the environment variable.
"""

from __future__ import annotations

import contextlib
import fcntl
import gc
import os
import re
import socket
import struct
import subprocess
import sys
import tempfile
import textwrap
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import quorate
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually
from tests.support.paths import DOCS, ROOT

DIRECTIVE_OR_BLOCK: Final = re.compile(
    r"^ *<!-- test: (?P<directive>[^\n]*) -->$"
    r"|^(?P<indent> *)```(?P<language>\w*)(?P<options>[^\n]*)\n(?P<code>.*?)^(?P=indent)```$",
    re.MULTILINE | re.DOTALL,
)
FILE_NAME: Final = re.compile(r"# ((?:[\w.-]+/)*[\w-]+\.\w+)\n")
JSON_TITLE: Final = re.compile(r'title="([\w-]+\.json)"')
COMMAND: Final = re.compile(r"^\$ ((?:.*\\\n)*.*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
PRINT_WITH_OUTPUT: Final = re.compile(r"^\s*print\(.*\) +# (.*)$")
STARTS_CLUSTER: Final = re.compile(r"quorate (up|serve|node)\b|doc_cluster\.sh")
LABORATORY_COMMAND: Final = re.compile(r"quorate (lab|demo|exercise|simulate|check|compare|availability)\b")
UNUSED_PYTEST_PLUGINS: Final = ("anyio", "hypothesispytest", "pytest_cov", "schemathesis", "xdist", "xdist.looponfail")
"""The plugins in this project's environment that a reader does not need. Importing them takes seconds."""
NUMBER: Final = re.compile(r"\b[0-9a-f]{8,}\b|\d+(?:[.,]\d+)*")
BLOCK_DIRECTIVES: Final = ("background", "fails", "numbers vary", "skip")
SQL_TUTORIAL: Final = DOCS / "getting-started" / "two-databases.md"
WHEEL_PAGES: Final = (ROOT / "README.md", *sorted({*(DOCS / "getting-started").glob("*.md")} - {SQL_TUTORIAL}))
"""The pages that tests/project/installation/test_wheel.py runs, with only a wheel installed."""
NEW_NAMESPACES: Final = ("unshare", "--user", "--map-root-user", "--net", "--pid", "--kill-child", "--mount-proc")
"""Runs a command with its own loopback interface, and kills all of its descendants when it exits."""


@dataclass(frozen=True, slots=True)
class Block:
    """A fenced code block in a documentation page, or the hidden command of a `run` directive."""

    language: str
    code: str
    line: int
    """The zero-based number of the first line of code."""
    directives: frozenset[str] = frozenset()
    options: str = ""
    """The text that follows the language in the opening fence."""

    @property
    def file(self) -> str | None:
        """The name of the file that the block defines, if any."""
        match = FILE_NAME.match(self.code) or JSON_TITLE.search(self.options)
        return match[1] if match else None

    @property
    def is_runnable(self) -> bool:
        return "skip" not in self.directives and (self.language in ("python", "console") or self.file is not None)

    def commands(self) -> list[tuple[str, str]]:
        """Return each command of a `console` block with its expected output."""
        return COMMAND.findall(self.code) if self.language == "console" else []


class Page:
    """The code blocks and test directives of a Markdown file."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.text = path.read_text(encoding="utf-8")
        self.blocks: list[Block] = []
        self.required_programs = re.findall(r"<!-- test: needs (\S+) -->", self.text)
        self.databases: dict[str, str] = dict(re.findall(r"<!-- test: database (\w+) (\w+) -->", self.text))
        pending: set[str] = set()
        for match in DIRECTIVE_OR_BLOCK.finditer(self.text):
            line = self.text.count("\n", 0, match.start())
            directive = match["directive"]
            if directive is not None and directive.startswith(("needs ", "database ")):
                continue
            if directive is None:
                code = textwrap.dedent(match["code"])
                block = Block(match["language"], code, line + 1, frozenset(pending), match["options"])
            elif directive.startswith("run "):
                block = Block("console", f"$ {directive.removeprefix('run ')}\n", line, frozenset(pending))
            else:
                name = "skip" if directive.startswith("skip ") else directive
                assert name in BLOCK_DIRECTIVES and directive != "skip", f"{path}:{line + 1}: invalid directive"
                pending.add(name)
                continue
            self.blocks.append(block)
            pending = set()

    @property
    def needs_server(self) -> bool:
        """Whether the examples may expect a server that the page does not start."""
        blocks = [block for block in self.blocks if block.is_runnable]
        commands = [command for block in blocks for command, _ in block.commands()]
        if any(map(STARTS_CLUSTER.search, commands)):
            return False
        return any(block.language == "python" for block in blocks) or not all(map(LABORATORY_COMMAND.match, commands))


def output_matches(expected: str, actual: str, *, numbers_vary: bool = False) -> bool:
    """Return whether `actual` is the documented output. Whitespace is ignored, and `...` matches any text."""

    def normalize(text: str) -> str:
        return "".join((NUMBER.sub("0", text) if numbers_vary else text).split())

    pattern = ".*".join(re.escape(normalize(part)) for part in expected.split("..."))
    return not pattern or re.fullmatch(pattern, normalize(actual)) is not None


class PageRunner:
    """Runs the blocks of one page in the current directory, with one shell and one Python namespace."""

    def __init__(self, page: Page) -> None:
        self._page = page
        self._lines = page.text.splitlines()
        self._namespace: dict[str, Any] = {"__name__": "__main__", "print": self._print}
        self._printed_lines: set[int] = set()
        self._shell = subprocess.Popen(
            ["bash"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        self._execute("set -m")  # Without job control, background commands would ignore SIGINT.

    def run(self) -> None:
        for block in self._page.blocks:
            if not block.is_runnable:
                continue
            if block.file is not None:
                Path(block.file).parent.mkdir(parents=True, exist_ok=True)
                Path(block.file).write_text(block.code, encoding="utf-8")
            elif block.language == "python":
                self._run_python(block)
            else:
                self._run_console(block)
        if any(Path().glob("test_*.py")):
            output, exit_code = self._execute("pytest -q -p no:cacheprovider test_*.py")
            assert exit_code == 0, output

    def _run_python(self, block: Block) -> None:
        # Pad with empty lines, so that tracebacks and `_print` see the page's line numbers.
        exec(compile("\n" * block.line + block.code, str(self._page.path), "exec", dont_inherit=True), self._namespace)
        for line in range(block.line, block.line + block.code.count("\n")):
            is_missing = PRINT_WITH_OUTPUT.match(self._lines[line]) and line not in self._printed_lines
            assert not is_missing, f"{self._page.path}:{line + 1}: printed nothing"

    def _print(self, *values: object, **_: object) -> None:
        line, printed = sys._getframe(1).f_lineno - 1, " ".join(map(str, values))
        match = PRINT_WITH_OUTPUT.match(self._lines[line])
        assert not match or output_matches(match[1], printed), f"{self._page.path}:{line + 1}: printed {printed!r}"
        self._printed_lines.add(line)

    def _run_console(self, block: Block) -> None:
        commands = block.commands()
        numbers_vary = "numbers vary" in block.directives
        for index, (command, expected) in enumerate(commands):
            place = f"{self._page.path}:{block.line}: `{command}`"
            is_last = index == len(commands) - 1
            if is_last and "background" in block.directives:
                self._start_in_background(command, expected, numbers_vary, place)
                continue
            output, exit_code = self._execute(command)
            if is_last or commands[index + 1][0] != "echo $?":
                should_fail = is_last and "fails" in block.directives
                assert bool(exit_code) == should_fail, f"{place} exited with {exit_code}:\n{output}"
            assert output_matches(expected, output, numbers_vary=numbers_vary), f"{place} printed:\n{output}"

    def _start_in_background(self, command: str, expected: str, numbers_vary: bool, place: str) -> None:
        log = Path(tempfile.mkstemp(dir=".", prefix=".output-")[1]).absolute()
        self._execute(f"{{ {command}\n}} >{log} 2>&1 &")

        def has_printed() -> bool:
            return output_matches(f"{expected}...", log.read_text(encoding="utf-8"), numbers_vary=numbers_vary)

        try:
            eventually(has_printed, "the command prints the documented output")
        except BaseException as error:
            error.add_note(f"{place} printed:\n{log.read_text(encoding='utf-8')}")
            raise

    def _execute(self, command: str) -> tuple[str, int]:
        """Run a command in the page's shell, and return its output and exit code."""
        assert self._shell.stdin is not None and self._shell.stdout is not None
        # The marker line carries the exit code, which is then restored for a following `echo $?`.
        self._shell.stdin.write(f"{{ {command}\n}} </dev/null; code=$?; printf '\\0%s\\n' $code; (exit $code)\n")
        self._shell.stdin.flush()
        output = ""
        while "\0" not in output:
            line = self._shell.stdout.readline()
            assert line, f"the shell exited while running `{command}`:\n{output}"
            output += line
        text, _, exit_code = output.rpartition("\0")
        return text, int(exit_code)


def enable_loopback() -> None:
    """Bring up the loopback interface, which is down in a new network namespace. See netdevice(7)."""
    set_flags, up = 0x8914, 0x1
    with socket.socket() as control:
        fcntl.ioctl(control, set_flags, struct.pack("16sH22x", b"lo", up))


def start_databases(page: Page, directory: Path) -> None:
    """Create the page's databases. Their servers end with the namespace, and their files with the directory."""
    from tests.support.databases import MariaDbServer, PostgreSqlServer  # A wheel's environment has no SQLAlchemy.

    tempfile.tempdir = str(directory)
    classes = {"postgresql": PostgreSqlServer, "mariadb": MariaDbServer}
    servers = {kind: classes[kind]().__enter__() for kind in set(page.databases.values())}
    for variable, kind in page.databases.items():
        os.environ[variable] = servers[kind].create_database().render_as_string(hide_password=False)


def run_page(page: Page, directory: Path) -> None:
    """Run the page in `directory`. The caller must be in its own network namespace."""
    enable_loopback()
    os.chdir(directory)
    sys.path.insert(0, str(directory))
    if page.path not in WHEEL_PAGES:  # Their readers may have no clone.
        for name in ("deploy", "examples"):
            (directory / name).symlink_to(ROOT / name)
    os.environ.update(PATH=f"{Path(sys.executable).parent}:{os.environ['PATH']}", PYTHONUNBUFFERED="1", LANGUAGE="en")
    os.environ["RETRY_TIMEOUT_S"] = f"{scaled(60):.0f}"
    # On a busy machine, a login can take longer than the default of 2 s.
    os.environ["ETCDCTL_DIAL_TIMEOUT"] = f"{scaled(20):.0f}s"
    # Quorate has a pytest plugin, so pytest would rewrite the assertions of all its modules.
    os.environ["PYTEST_ADDOPTS"] = " ".join(["--assert=plain", *(f"-p no:{name}" for name in UNUSED_PYTEST_PLUGINS)])
    gc.set_threshold(25_000)  # as in a node
    if page.databases:
        start_databases(page, directory)
    if page.needs_server:
        quorate.Server(port=2379, zookeeper_port=2181).start()
    PageRunner(page).run()


def run_isolated(path: Path, python: str | Path = sys.executable) -> subprocess.CompletedProcess[str]:
    """Run the page in new namespaces and a temporary directory, with the Quorate of the interpreter `python`."""
    with tempfile.TemporaryDirectory(prefix="quorate-page-") as directory:
        # The shell is process 1 of the namespace. It reaps orphaned processes, and Python keeps its normal signals.
        # It also ends and reaps the page's servers. If the kernel did that, their CPU time would not be recorded.
        init = ["sh", "-c", '"$@"; code=$?; [ $$ = 1 ] && kill -KILL -1 2>/dev/null && sleep 0.1; exit $code', "sh"]
        command = [*NEW_NAMESPACES, *init, python, "-m", __spec__.name, str(path.absolute()), directory]
        return subprocess.run(
            command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=scaled(240)
        )


def can_isolate() -> bool:
    """Return whether this system lets an ordinary user create the namespaces that a page runs in."""
    with contextlib.suppress(OSError):
        return subprocess.run([*NEW_NAMESPACES, "true"], capture_output=True).returncode == 0
    return False


def main(path: str, directory: str | None = None) -> None:
    if directory is None:
        result = run_isolated(Path(path))
        print(result.stdout or "The examples ran as documented.")
        sys.exit(result.returncode)
    # Exit at once, because examples can leave threads running. The namespace's other processes are killed too.
    try:
        run_page(Page(Path(path)), Path(directory))
    except BaseException:
        sys.excepthook(*sys.exc_info())
        os._exit(1)
    os._exit(0)


if __name__ == "__main__":
    main(*sys.argv[1:])
