"""What `quorate lock` and `quorate elect` have in common: wait, run a command while it is held, give it back."""

from __future__ import annotations

import contextlib
import functools
import os
import shutil
import signal
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import click

from quorate.cli.common.errors import CommandError
from quorate.cli.kv.connect import ENVIRONMENT, Cluster, Command, end_by, not_empty, on_cluster
from quorate.cli.kv.watchdog import Guard

if TYPE_CHECKING:
    from quorate.cli.kv.connect import Held, Store
    from quorate.client.concurrency.cancel_scope import Interruptible

EXIT_NOT_ACQUIRED: Final = 124
"""As timeout(1) has it."""
EXIT_LOST: Final = 125
EXIT_CANNOT_RUN: Final = 126
EXIT_NOT_FOUND: Final = 127

EXIT_CODES: Final = """\b
Exit codes: that of the command, 128 + N if signal N ended it; or
  69   the cluster is unavailable; the command was not started
  124  not acquired within --timeout; the command was not started
  125  lost; the command was ended
  126, 127  the command cannot be run, or was not found
"""
PROMISE: Final = """\
It is lost if no server of the cluster is heard for --ttl seconds.  The command and its children get SIGTERM when a
quarter of that time is left, and SIGKILL when a tenth is left: with --ttl 10 after 7.5 and 9 seconds.  Only then can
another client have it.  That holds also if this process is killed or stopped.
"""
TIMEOUT_HELP: Final = "Give up after so many seconds; with 0, unless it is free now.  [default: wait]"
TTL_HELP: Final = "Seconds without a word from the cluster after which others can have it."


class NotAcquired(CommandError):
    exit_code = EXIT_NOT_ACQUIRED


class Lost(CommandError):
    exit_code = EXIT_LOST


class CannotRun(CommandError):
    exit_code = EXIT_CANNOT_RUN


class NotFound(CommandError):
    exit_code = EXIT_NOT_FOUND


class Signalled(Exception):
    """This process was asked to end while it waited."""

    def __init__(self, number: int) -> None:
        super().__init__(number)
        self.number = number


@dataclass(frozen=True, slots=True)
class Ended:
    """How a command has ended."""

    code: int
    """Its exit code, negative for the signal that ended it."""
    told_to_end: bool
    """Because somebody asked this process to end."""

    def leave(self) -> None:
        """End this process the same way."""
        if self.code == -signal.SIGINT:
            end_by(signal.SIGINT)
        raise SystemExit(self.code if self.code >= 0 else 128 - self.code)


@dataclass(frozen=True, slots=True)
class Task:
    """A command, and what must be held while it runs."""

    name: str
    """Of the lock or the election."""
    command: tuple[str, ...]
    ttl_s: float
    timeout_s: float | None
    variables: Mapping[str, str]
    """For the command's environment."""


def task_options(variable: str) -> Callable[[Command], Command]:
    """Gives a command the argument `task`.  The task's command finds the name in the environment's `variable`."""

    def decorate(command: Command) -> Command:
        @click.argument("name", callback=not_empty)
        @click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
        @click.option("--timeout", type=click.FloatRange(0), metavar="SECONDS", help=TIMEOUT_HELP)
        @click.option(
            "--ttl", type=click.FloatRange(2), default=10, show_default=True, metavar="SECONDS", help=TTL_HELP
        )
        @functools.wraps(command)
        def with_task(name: str, timeout: float | None, ttl: float, **rest: Any) -> None:
            command(task=Task(name, rest.pop("command"), ttl, timeout, {variable: name}), **rest)

        return with_task

    return decorate


def run_while_held(
    cluster: Cluster, task: Task, make: Callable[[Store], Held], wait: Callable[[Held], Coroutine[Any, Any, None]]
) -> Ended:
    """Acquire what `make` gives, run the command, and release it.  `wait` says meanwhile what is waited for.

    Raises NotAcquired, Lost, CannotRun, NotFound, and what `on_cluster` raises.
    """
    program = task.command[0]
    if shutil.which(program) is None:
        if os.sep in program and os.path.exists(program):
            raise CannotRun(f"{program} is not executable")
        raise NotFound(f"command not found: {program}")
    environment = {**os.environ, **task.variables}
    if cluster.url is not None:
        environment[ENVIRONMENT] = cluster.url

    async def work(store: Store) -> Ended:
        held = make(store)
        await _acquire(task, held, wait)
        return await _run(task, held, environment, guard)

    # A fork, so before there are an event loop and its threads.
    guard = Guard()
    try:
        return on_cluster(cluster, work, recipes=True)
    except Signalled as error:
        end_by(error.number)
    finally:
        guard.dismiss()


async def _acquire(task: Task, held: Held, wait: Callable[[Held], Coroutine[Any, Any, None]]) -> None:
    import asyncio

    from quorate import errors

    saying = asyncio.ensure_future(wait(held))
    # It only tells news: where it fails, the lock is still waited for.
    saying.add_done_callback(lambda ended: ended.cancelled() or ended.exception())
    try:
        with _until_signalled():
            await held.acquire()
    except errors.NotAcquired as error:
        after = f"after {task.timeout_s:g} seconds" if task.timeout_s else "now"
        raise NotAcquired(f"another client has {task.name} {after}.") from error
    finally:
        saying.cancel()


async def _run(task: Task, held: Held, environment: Mapping[str, str], guard: Guard) -> Ended:
    import asyncio

    from quorate import errors
    from quorate.cli.kv.child_process import HeldCommand, Keeper

    keeper = Keeper(held, task.ttl_s, guard)
    keeping = asyncio.ensure_future(keeper.keep())
    has_ended = False
    try:
        running = HeldCommand(guard, task.command, {**environment, "QUORATE_FENCING_TOKEN": str(held.token)})
        code = await running.wait()
        has_ended = True
    except OSError as error:
        raise CannotRun(f"{task.command[0]}: {error.strerror}") from error
    finally:
        keeping.cancel()
        lost = keeper.is_lost()
        if lost or not has_ended:
            # The command may have obeyed SIGTERM, and a child of it not.  Nobody else may have the lock before it ends.
            guard.kill()
        with contextlib.suppress(errors.QuorateError):
            await held.release()
    if lost:
        raise Lost(
            f"{task.name} is lost, and the command was ended: the cluster was unreachable, the lease was revoked, "
            "or an operator released it."
        )
    return Ended(code, running.is_told_to_end)


def _until_signalled() -> Interruptible:
    """The block ends with Signalled when this process is asked to end: so its place in the line is given up."""
    import asyncio

    from quorate.client.concurrency.cancel_scope import Interruptible

    received: list[int] = []
    block = Interruptible(lambda: Signalled(received[0]))

    def on_signal(number: int) -> None:
        received.append(number)
        block.interrupt()

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:
            asyncio.get_running_loop().add_signal_handler(number, on_signal, number)
    return block
