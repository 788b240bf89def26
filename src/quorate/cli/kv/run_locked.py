"""Runs the command of `quorate lock` or `quorate elect` under a lock, with a watchdog that kills it before expiry."""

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

from quorate.cli.common.errors import CliError
from quorate.cli.kv.connect import (
    URL_ENV_VAR,
    Command,
    ConnectionConfig,
    exit_with_signal,
    require_nonempty,
    run_with_store,
)
from quorate.cli.kv.watchdog import Watchdog

if TYPE_CHECKING:
    from quorate.cli.kv.connect import KeyValueClient, Lock
    from quorate.client.concurrency.cancel_scope import CancelScope

EXIT_NOT_ACQUIRED: Final = 124
"""The same code as timeout(1) uses."""
EXIT_LOST: Final = 125
EXIT_CANNOT_RUN: Final = 126
EXIT_NOT_FOUND: Final = 127

EXIT_CODES_HELP: Final = """\b
Exits with the command's exit code (128 + N if signal N killed it), or:
  69   cluster unavailable; the command was not started
  124  not acquired within --timeout; the command was not started
  125  lock or leadership lost; the command was terminated
  126  the command cannot be executed
  127  the command was not found
"""
LOCK_LOSS_HELP: Final = """\
The lock or leadership is lost if no server responds for --ttl seconds. The command and its children receive SIGTERM
when 25% of that time remains and SIGKILL when 10% remains (after 7.5 and 9 seconds with --ttl 10). Only then can
another client take over. This also applies if the quorate process is killed or suspended.
"""
TIMEOUT_HELP: Final = "Give up after this many seconds. 0 tries once.  [default: wait forever]"
TTL_HELP: Final = "Seconds without contact with the cluster before another client can take over."


class NotAcquiredError(CliError):
    """The lock or leadership was not acquired within the timeout."""

    exit_code = EXIT_NOT_ACQUIRED


class LockLostError(CliError):
    """The lock or leadership was lost, and the command was terminated."""

    exit_code = EXIT_LOST


class CannotExecuteError(CliError):
    """The user's command could not be executed."""

    exit_code = EXIT_CANNOT_RUN


class CommandNotFoundError(CliError):
    """The user's command was not found."""

    exit_code = EXIT_NOT_FOUND


class SignalReceived(Exception):
    """Interrupts the wait for a lock when this process receives a termination signal."""

    def __init__(self, signum: int) -> None:
        super().__init__(signum)
        self.signum = signum


@dataclass(frozen=True, slots=True)
class LockedCommandExit:
    """The exit status of the child process that `quorate lock` or `quorate elect` ran."""

    code: int
    """The exit code, or -N if signal N killed the command."""
    shutdown_requested: bool
    """Whether this process received a termination signal while the command was running."""

    def exit(self) -> None:
        """Exit this process with the same status as the command."""
        if self.code == -signal.SIGINT:
            exit_with_signal(signal.SIGINT)
        raise SystemExit(self.code if self.code >= 0 else 128 - self.code)


@dataclass(frozen=True, slots=True)
class LockedCommand:
    """The command line that `quorate lock` or `quorate elect` is to run, with the lock's name, TTL and timeout."""

    name: str
    """The name of the lock or election."""
    command: tuple[str, ...]
    ttl_s: float
    timeout_s: float | None
    extra_env: Mapping[str, str]
    """Environment variables to add for the command."""


def task_options(name_env_var: str) -> Callable[[Command], Command]:
    """Return a decorator that adds the arguments of `lock` and `elect` to a command, which receives them as `task`.

    The child process receives the lock's name in the environment variable `name_env_var`.
    """

    def decorate(command: Command) -> Command:
        @click.argument("name", callback=require_nonempty)
        @click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
        @click.option("--timeout", type=click.FloatRange(0), metavar="SECONDS", help=TIMEOUT_HELP)
        @click.option(
            "--ttl", type=click.FloatRange(2), default=10, show_default=True, metavar="SECONDS", help=TTL_HELP
        )
        @functools.wraps(command)
        def with_task(name: str, timeout: float | None, ttl: float, **kwargs: Any) -> None:
            command(task=LockedCommand(name, kwargs.pop("command"), ttl, timeout, {name_env_var: name}), **kwargs)

        return with_task

    return decorate


def run_with_lock(
    cluster: ConnectionConfig,
    task: LockedCommand,
    create_lock: Callable[[KeyValueClient], Lock],
    report_waiting: Callable[[Lock], Coroutine[Any, Any, None]],
) -> LockedCommandExit:
    """Acquire the lock returned by `create_lock`, run the command, and release the lock.

    `report_waiting` runs concurrently while the lock is being acquired, to show progress. The errors of
    `run_with_store` can be raised too.

    Raises:
        NotAcquiredError: The timeout expired.
        LockLostError: The lock was lost while the command was running.
        CannotExecuteError: The command could not be started.
        CommandNotFoundError: The command does not exist.
    """
    program = task.command[0]
    if shutil.which(program) is None:
        if os.sep in program and os.path.exists(program):
            raise CannotExecuteError(f"{program} is not executable")
        raise CommandNotFoundError(f"command not found: {program}")
    environment = {**os.environ, **task.extra_env}
    if cluster.url is not None:
        environment[URL_ENV_VAR] = cluster.url

    async def acquire_and_run(store: KeyValueClient) -> LockedCommandExit:
        lock = create_lock(store)
        await _acquire(task, lock, report_waiting)
        return await _run_and_release(task, lock, environment, watchdog)

    # The watchdog forks, so it must be created before the event loop and its threads.
    watchdog = Watchdog()
    try:
        return run_with_store(cluster, acquire_and_run, recipes=True)
    except SignalReceived as error:
        exit_with_signal(error.signum)
    finally:
        watchdog.close()


async def _acquire(
    task: LockedCommand, lock: Lock, report_waiting: Callable[[Lock], Coroutine[Any, Any, None]]
) -> None:
    import asyncio

    from quorate import errors

    report_task = asyncio.ensure_future(report_waiting(lock))
    # The task only prints progress, so its errors are ignored.
    report_task.add_done_callback(lambda finished: finished.cancelled() or finished.exception())
    try:
        with _interrupt_on_signal():
            await lock.acquire()
    except errors.NotAcquired as error:
        when = f"after {task.timeout_s:g} seconds" if task.timeout_s else "now"
        raise NotAcquiredError(f"another client holds {task.name} {when}.") from error
    finally:
        report_task.cancel()


async def _run_and_release(
    task: LockedCommand, lock: Lock, environment: Mapping[str, str], watchdog: Watchdog
) -> LockedCommandExit:
    """Run the command under the watchdog, and then release the lock, which must already be held."""
    import asyncio

    from quorate import errors
    from quorate.cli.kv.child_process import ChildProcess, WatchdogFeeder

    feeder = WatchdogFeeder(lock, task.ttl_s, watchdog)
    feeder_task = asyncio.ensure_future(feeder.run())
    has_exited = False
    try:
        child = ChildProcess(watchdog, task.command, {**environment, "QUORATE_FENCING_TOKEN": str(lock.token)})
        code = await child.wait()
        has_exited = True
    except OSError as error:
        raise CannotExecuteError(f"{task.command[0]}: {error.strerror}") from error
    finally:
        feeder_task.cancel()
        lost = feeder.is_lost()
        if lost or not has_exited:
            # The command may have exited on SIGTERM while one of its children did not. Kill them all before another
            # client can acquire the lock.
            watchdog.kill()
        with contextlib.suppress(errors.QuorateError):
            await lock.release()
    if lost:
        cause = "the cluster was unreachable, the lease was revoked, or an operator released it"
        if feeder.stalled_s:
            cause = f"this process stalled for {feeder.stalled_s:.1f} s (it was paused) and did not renew its lease"
        raise LockLostError(f"lost {task.name} and terminated the command: {cause}.")
    return LockedCommandExit(code, child.shutdown_requested)


def _interrupt_on_signal() -> CancelScope:
    """Return a scope that raises `SignalReceived` on a termination signal, so that the client leaves the wait queue."""
    import asyncio

    from quorate.client.concurrency.cancel_scope import CancelScope

    received: list[int] = []
    scope = CancelScope(lambda: SignalReceived(received[0]))

    def on_signal(signum: int) -> None:
        received.append(signum)
        scope.interrupt()

    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(signum) != signal.SIG_IGN:
            asyncio.get_running_loop().add_signal_handler(signum, on_signal, signum)
    return scope
