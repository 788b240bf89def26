"""The entry point of the worker process, which runs user code on behalf of a node or of `quorate worker`.

A node starts a worker with this command, and passes the content of FILE on standard input:

    python -m quorate.objects.worker.main FILE SOCKET_FD MARKER_FD STOP_FD LIMIT_S MAX_BYTES \\
        LOG_LEVEL LOG_FORMAT NODE RELAY_KEY [JOB_MODULE ...]

With job modules, the process ignores FILE and runs their activities as jobs.
With FILE as its only argument, the process prints the file's `Schema` as JSON and exits.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import socket
import sys
import threading
import traceback
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final, NoReturn, Protocol

from quorate.common.platforms import IS_POSIX
from quorate.common.runtime.background_loop import loop_factory
from quorate.common.runtime.log_config import LogConfig, configure_logging
from quorate.objects.model.activity import IS_METHOD_WORKER
from quorate.objects.model.loader import LoadError, UserCode, load, load_activities
from quorate.objects.protocol.messages import FromWorker, ToWorker
from quorate.objects.protocol.pipe import WorkerPipe
from quorate.objects.protocol.progress_marker import EXIT_CANNOT_LOAD, EXIT_RESTART, ProgressMarker
from quorate.objects.worker.environment import real_environment
from quorate.objects.worker.executor import (
    MAX_CACHED_BYTES,
    MEMORY_PER_CACHED_BYTE,
    UserCodeExecutor,
    WorkerEnvironment,
)
from quorate.objects.worker.memory_limit import MemoryLimit, limit_library_threads
from quorate.objects.worker.threads import ActivityThreads
from quorate.objects.worker.tracing import start_export

if IS_POSIX:  # The simulator imports this module on every system.
    import fcntl
    import resource

_log = logging.getLogger(__name__)

HEARTBEATS_PER_TIME_LIMIT: Final = 8
JOB_STACK_BYTES: Final = 8 << 20
"""Jobs have no memory limit, so their threads get the usual stack. The worker's concurrency bounds their number."""


def main() -> None:
    file, *args = sys.argv[1:]
    # Redirect stdout to stderr, so that prints in user code do not mix with our output.
    stdout_fd = os.dup(1)
    os.dup2(2, 1)
    sys.stdout = sys.stderr  # It is flushed after each line. A worker ends by SIGKILL, which would lose a buffer.
    if not (job_modules := args[9:]):
        limit_library_threads()
    if args:
        _run_worker(Path(file), args, job_modules)
    try:
        code = load(Path(file))
    except LoadError as error:
        print(error, file=sys.stderr)
        _exit_now(EXIT_CANNOT_LOAD)
    with open(stdout_fd, "wb") as output:
        output.write(code.catalogue.schema.encode())
    _exit_now(0)


def _run_worker(file: Path, args: list[str], job_modules: list[str]) -> NoReturn:
    if job_modules:
        _ignore_stop_signals()
    else:
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # the node handles Ctrl-C, and then stops this process
    socket_fd, marker_fd, stop_fd = map(int, args[:3])
    time_limit_s, memory_bytes, node = float(args[3]), int(args[4]), "worker" if job_modules else int(args[7])
    configure_logging(LogConfig(args[5], args[6]), node, relay_key=args[8])
    _request_kill_on_close(stop_fd)
    threading.Thread(target=_exit_with_node, args=(stop_fd,), name="node-watch", daemon=True).start()
    memory = MemoryLimit(memory_bytes)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    try:
        code = load_activities(job_modules) if job_modules else load(file, sys.stdin.buffer.read())
    except LoadError as error:
        _log.error("%s", error, exc_info=error.__cause__)
        _exit_now(EXIT_CANNOT_LOAD)
    if not job_modules:
        IS_METHOD_WORKER.set()
    start_export(node)
    memory.exit_if_exceeded()
    marker = ProgressMarker(marker_fd)

    def check_and_set_work(work_id: int, call_index: int) -> None:
        memory.exit_if_exceeded()  # The marker still names the call that has used the memory.
        marker.set_current_work(work_id, call_index)

    with asyncio.Runner(loop_factory=loop_factory()) as runner:
        try:
            on_progress = marker.set_current_work if memory.is_enforced_by_kernel else check_and_set_work
            max_cached_bytes = min(MAX_CACHED_BYTES, memory_bytes // MEMORY_PER_CACHED_BYTE)
            environment = replace(real_environment(on_progress), max_cached_bytes=max_cached_bytes)
            if job_modules:
                environment = replace(environment, threads=ActivityThreads(JOB_STACK_BYTES, max_idle=sys.maxsize))
            runner.run(serve(code, environment, marker, time_limit_s, _RealSystem(socket_fd, memory)))
        finally:
            # A task started by user code has stopped the loop. Exit before `asyncio.Runner` cancels all transactions,
            # which would report them as failed.
            _crash()


def _exit_now(code: int) -> NoReturn:
    """Exit without waiting for threads that user code has started."""
    logging.shutdown()
    sys.stderr.flush()
    os._exit(code)


def _ignore_stop_signals() -> None:
    """Leave SIGTERM and SIGINT to the parent. Unlike `SIG_IGN`, a handler does not pass to programs that jobs start."""
    numbers, previous = (signal.SIGTERM, signal.SIGINT), threading.local()

    def ignore(number: int, frame: object) -> None:
        pass

    def block() -> None:  # Otherwise, a fork would lose a signal that arrives before `restore` has run.
        previous.mask = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)

    def unblock() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous.mask)

    def restore() -> None:
        for number in numbers:
            if signal.getsignal(number) is ignore:
                signal.signal(number, signal.SIG_DFL)
        unblock()

    for number in numbers:
        signal.signal(number, ignore)
        signal.siginterrupt(number, False)
    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=restore)


def _request_kill_on_close(stop_fd: int) -> None:
    """Make Linux do the work of `_exit_with_node`, which cannot run while user code holds the GIL.

    `PR_SET_PDEATHSIG` would kill only this process, and leave the programs that it has started running.
    """
    if sys.platform == "linux":
        with suppress(OSError, AttributeError):
            fcntl.fcntl(stop_fd, fcntl.F_SETOWN, -os.getpgrp())
            fcntl.fcntl(stop_fd, fcntl.F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(stop_fd, fcntl.F_SETFL, os.O_ASYNC)


def _exit_with_node(stop_fd: int) -> None:
    """Wait until the node closes the pipe or dies, then kill this process and every process that it started."""
    # The socket cannot replace this pipe, because macOS cannot wait for a hang-up without also waiting for data.
    os.read(stop_fd, 1)
    os.killpg(0, signal.SIGKILL)


class WorkerSystem(Protocol):
    """The operating system services that a worker process uses. The simulator has its own implementation."""

    async def connect(self, pipe: WorkerPipe) -> None:
        """Connect the pipe to the node."""
        ...

    def exit(self, code: int) -> None:
        """End the process immediately."""
        ...

    def fail(self, error: BaseException) -> None:
        """Report an exception that escaped from the executor, and end the process."""
        ...

    def exit_if_forked(self) -> None:
        """End the process if it is a child that user code created with `os.fork()`."""
        ...

    def has_memory(self) -> bool:
        """Return whether enough memory is left for other calls.  User code can keep memory, in a global for example."""
        ...


class _RealSystem:
    """Connects a worker process to its node, checks its memory and exits it, using the real operating system."""

    def __init__(self, socket_fd: int, memory: MemoryLimit) -> None:
        self._socket_fd = socket_fd
        self._memory = memory
        self._process_id = os.getpid()

    async def connect(self, pipe: WorkerPipe) -> None:
        await asyncio.get_running_loop().create_connection(lambda: pipe, sock=socket.socket(fileno=self._socket_fd))

    def exit(self, code: int) -> None:
        os._exit(code)

    def fail(self, error: BaseException) -> None:
        _crash()

    def exit_if_forked(self) -> None:
        if os.getpid() != self._process_id:
            os._exit(0)

    def has_memory(self) -> bool:
        return self._memory.has_headroom()


async def serve(
    code: UserCode, environment: WorkerEnvironment, marker: ProgressMarker, time_limit_s: float, system: WorkerSystem
) -> None:
    """Run the main loop of a worker process: execute the node's requests, and write heartbeats to the marker."""

    def on_message(message: ToWorker) -> None:
        try:
            executor.handle(message)
        except BaseException as error:
            system.fail(error)  # exit, or the node would wait for a response forever

    pipe = WorkerPipe(ToWorker, on_message, lambda: system.exit(EXIT_RESTART))

    def send(message: FromWorker) -> None:
        system.exit_if_forked()
        pipe.send(message)

    executor = UserCodeExecutor(code, environment, send)
    await system.connect(pipe)
    send(code.catalogue)
    while True:
        marker.heartbeat()
        if executor.had_memory_error and not system.has_memory():
            pipe.close()  # the process exits once the buffered responses are sent
        executor.had_memory_error = False
        await asyncio.sleep(time_limit_s / HEARTBEATS_PER_TIME_LIMIT)


def _crash() -> NoReturn:
    """Print the current exception and exit. The progress marker tells the node which work was running."""
    try:
        traceback.print_exc()
    finally:
        os._exit(1)


if __name__ == "__main__":
    main()
