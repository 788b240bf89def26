"""Runs a reader's code, and turns whatever goes wrong in it into an error that names the line.

An exception cannot end a loop that catches everything, or one inside a built-in function. The check therefore runs in a
child process, which a timer signal kills after `faulthandler` has written its stack. This is not a security boundary.
"""

from __future__ import annotations

import faulthandler
import gc
import inspect
import io
import multiprocessing
import os
import pickle
import re
import reprlib
import signal
import sys
import tempfile
import traceback
from collections.abc import Callable, Sequence
from functools import cached_property
from multiprocessing.connection import Connection
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, Final, NamedTuple, NoReturn

from quorate.common.user_files import read_bytes
from quorate.simulation.runtime.violation import Violation

CALL_CPU_LIMIT_S: Final = 2
CALL_LIMIT_S: Final = 15
"""Ends a call that sleeps or waits. It is generous because, unlike CPU time, it depends on the machine's load."""
CHECK_LIMIT_S: Final = 180
MAX_OUTPUT_LENGTH: Final = 2_000
MAX_INT_BITS: Final = 14_000
"""Python refuses to print an integer of more than 4,300 digits."""

_MODULE: Final = "quorate_solution"
_FILE: Final = "<solution>"


class SolutionError(Violation):
    """The reader's code cannot be run. As a violation, it ends a run, so the steps that led to it can be shown."""

    def __init__(self, text: str) -> None:
        super().__init__("error", _escape_surrogates(text))

    def __reduce__(self) -> tuple[type[SolutionError], tuple[str]]:
        return SolutionError, (self.text,)


class ReturnType(NamedTuple):
    """The values that a method may return."""

    description: str
    matches: Callable[[Any], bool]


def is_int(value: object) -> bool:
    """Return whether a value is an integer that is short enough to print. A bool does not count."""
    return type(value) is int and value.bit_length() <= MAX_INT_BITS


BOOL: Final = ReturnType("True or False", lambda value: isinstance(value, bool))
NOTHING: Final = ReturnType("nothing", lambda value: value is None)


def _escape_surrogates(text: str) -> str:
    """Return text from the reader's code in a form that can be encoded for the terminal and the player."""
    return text.encode(errors="backslashreplace").decode()


def _describe_exception(error: BaseException) -> str:
    return traceback.format_exception_only(error)[-1].strip()[:300]


class _Output(io.StringIO):
    """Keeps the beginning of what the reader's code prints."""

    def write(self, text: str) -> int:
        super().write(text[: MAX_OUTPUT_LENGTH - self.tell()])
        return len(text)

    def close(self) -> None:
        """Stay open, because later calls print here too."""


class Solution:
    """A reader's file. Its code may only be run inside `supervise`."""

    def __init__(self, path: Path) -> None:
        self.path: Final = path
        self.source: Final = read_bytes(path)
        self._output = _Output()

    @cached_property
    def _code(self) -> CodeType:
        try:
            return compile(self.source, _FILE, "exec", dont_inherit=True)
        except SyntaxError as error:
            raise self.error(f"{type(error).__name__}: {error.msg}", [error.lineno or 0]) from error
        except ValueError as error:
            raise self.error(f"this is not a Python file: {error}") from error

    def load(self) -> ModuleType:
        """Run the file as a new module, so that global variables neither reach other nodes nor survive a crash."""
        module, code = ModuleType(_MODULE), self._code
        vars(module).update(__file__=str(self.path), input=_refuse_input, breakpoint=_refuse_input)
        self.run(module, lambda: exec(code, vars(module)), lambda: "loading the file")
        return module

    def run[T](self, module: ModuleType, call: Callable[[], T], describe: Callable[[], str], line: int = 0) -> T:
        """Make a call under the time limits. An error refers to `line` if it has no line of its own."""
        sys.modules[_MODULE] = module  # pickle and dataclasses look classes up there.
        streams, sys.stdout, sys.stderr = (sys.stdout, sys.stderr), self._output, self._output
        signal.setitimer(signal.ITIMER_PROF, CALL_CPU_LIMIT_S)
        signal.setitimer(signal.ITIMER_REAL, CALL_LIMIT_S)
        try:
            return call()
        except BaseException as error:
            lines = [at for frame, at in traceback.walk_tb(error.__traceback__) if frame.f_code.co_filename == _FILE]
            problem = f"raised {_describe_exception(error)}"
            if isinstance(error, SystemExit):
                problem = "called sys.exit(), but it must return"
            raise self.error(f"{describe()} {problem}", lines[::-1] or [line]) from error
        finally:
            signal.setitimer(signal.ITIMER_PROF, 0)
            signal.setitimer(signal.ITIMER_REAL, 0)
            sys.stdout, sys.stderr = streams

    def take_output(self) -> str:
        """Return what the code has printed since the last call."""
        text = self._output.getvalue()
        self._output.truncate(self._output.seek(0))
        return _escape_surrogates(text)

    def error(self, problem: str, lines: Sequence[int] = ()) -> SolutionError:
        """Return an error that quotes the lines of a stack, starting with the innermost."""
        source = self.source.splitlines()
        lines = [line for line in dict.fromkeys(lines) if 0 < line <= len(source)][:5]
        quotes = [f"\n{line:6} | {source[line - 1].decode(errors='replace').strip()[:200]}" for line in lines]
        return SolutionError(f"{self.path}{f', line {lines[0]}' if lines else ''}: {problem}{''.join(quotes)}")

    def supervise[T](self, work: Callable[[], T]) -> T:
        """Return the result of `work`, which runs in a child process. Raises `SolutionError`."""
        context = multiprocessing.get_context("fork")
        receiver, sender = context.Pipe(duplex=False)
        with receiver, sender, tempfile.TemporaryFile() as stack:
            child = context.Process(target=self._work, args=(work, sender, stack.fileno()))
            # The child inherits the mask, so only this process sees Ctrl-C.
            mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
            child.start()
            try:
                signal.pthread_sigmask(signal.SIG_SETMASK, mask)
                sender.close()
                if not receiver.poll(CHECK_LIMIT_S):
                    raise self.error(f"the check did not finish in {CHECK_LIMIT_S} seconds. Does your code sleep?")
                result: T | SolutionError = receiver.recv()
            except EOFError:
                child.join(CALL_LIMIT_S)
                stack.seek(0)
                result = self._explain_exit(child.exitcode, stack.read().decode())
            finally:
                child.kill()
                child.join()
        if isinstance(result, SolutionError):
            raise result
        return result

    def _work(self, work: Callable[[], object], sender: Connection, stack_fd: int) -> None:
        gc.freeze()  # Scanning the inherited objects must not count as the time of a call.
        sys.path.append(os.path.abspath(self.path.parent))
        faulthandler.enable(stack_fd, all_threads=False)
        for number in (signal.SIGPROF, signal.SIGALRM):
            signal.signal(number, signal.SIG_DFL)
            faulthandler.register(number, stack_fd, all_threads=False, chain=True)
        try:
            sender.send(work())
        except SolutionError as error:
            sender.send(error)
        except Exception as error:
            # The protocols trust their own parts, so a result of the right type can still make them raise.
            sender.send(self.error(f"the check cannot continue with your code's results: {_describe_exception(error)}"))

    def _explain_exit(self, exit_code: int | None, stack: str) -> SolutionError:
        problem = f"the process that ran your code ended with exit code {exit_code} before the check was complete"
        if exit_code == -signal.SIGPROF:
            problem = f"your code did not return within {CALL_CPU_LIMIT_S} seconds. Is this an endless loop?"
        elif exit_code == -signal.SIGALRM:
            problem = f"your code did not return within {CALL_LIMIT_S} seconds. It must not sleep or wait in a loop."
        return self.error(problem, [*map(int, re.findall(rf'File "{_FILE}", line (\d+)', stack))])


def _refuse_input(*_: object) -> NoReturn:
    raise RuntimeError("input() and breakpoint() cannot read from the terminal during a check; use print() to debug")


class Instance:
    """One node's instance of a class of the reader, with the dictionary `disk` that survives the node's crashes."""

    def __init__(self, solution: Solution, class_name: str, has_disk: bool = True) -> None:
        self._solution, self._class_name, self._has_disk = solution, class_name, has_disk
        self.saved_disk = pickle.dumps({})

    def start(self) -> None:
        """Create the instance, or replace it after a crash."""
        self._module = self._solution.load()
        self._disk = self._solution.run(self._module, lambda: pickle.loads(self.saved_disk), lambda: "reading the disk")
        if not isinstance(class_ := vars(self._module).get(self._class_name), type):
            raise self._solution.error(f"the file must define the class {self._class_name}, as the starter does")
        arguments = (self._disk,) if self._has_disk else ()
        self._object = self._invoke(self._class_name, class_, arguments, ReturnType("", lambda _: True))

    def call(self, name: str, *arguments: object, returns: ReturnType) -> Any:
        method = self._solution.run(self._module, lambda: getattr(self._object, name, None), lambda: name)
        if not callable(method):
            raise self._solution.error(f"{self._class_name} must have the method {name}, and no attribute of that name")
        return self._invoke(name, method, arguments, returns)

    def _invoke(self, name: str, function: Any, arguments: Sequence[object], returns: ReturnType) -> Any:
        def describe() -> str:
            return f"{name}({', '.join(map(repr, arguments))})"

        code = getattr(function.__init__ if inspect.isclass(function) else function, "__code__", None)
        line = code.co_firstlineno if code and code.co_filename == _FILE else 0
        run, module = self._solution.run, self._module
        result = run(module, lambda: function(*arguments), describe, line)
        if not returns.matches(result):
            if inspect.iscoroutine(result):
                result.close()
            shown = run(module, lambda: reprlib.repr(result), lambda: f"printing the result of {describe()}", line)
            raise self._solution.error(f"{describe()} must return {returns.description}, not {shown}", [line])
        if self._has_disk:
            self.saved_disk = run(
                module, lambda: pickle.dumps(self._disk), lambda: f"saving the disk after {name}", line
            )
        return result
