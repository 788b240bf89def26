"""The process beside a node in which the user's code runs.

python -m quorate.objects.worker.main FILE SOCKET MARK LIMIT_S MEMORY_BYTES LOG_LEVEL LOG_FORMAT NODE
    is started by the node; input: what FILE has
python -m quorate.objects.worker.main FILE
    says what the file offers, as JSON
"""

from __future__ import annotations

import asyncio
import logging
import os
import resource
import select
import signal
import socket
import sys
import threading
import traceback
from pathlib import Path
from typing import Final, NoReturn, Protocol

from quorate.objects.model.loader import CannotLoad, Code, load
from quorate.objects.model.schema import offer_of
from quorate.objects.protocol.messages import FromWorker, ToWorker
from quorate.objects.protocol.pipe import Pipe
from quorate.objects.protocol.progress_marker import EXIT_ANEW, Mark
from quorate.objects.worker.environment import real_world
from quorate.objects.worker.executor import Runner, World
from quorate.runtime.log_config import LogConfig, set_up_logging

_log = logging.getLogger(__name__)

EXIT_CANNOT_LOAD: Final = 78
BEATS_IN_LIMIT: Final = 8


def main() -> None:
    file, *more = sys.argv[1:]
    # What the user's code prints is no message of ours.
    said = os.dup(1)
    os.dup2(2, 1)
    if more:
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the node, which ends this process
        descriptor, mark, limit_s, memory_bytes = int(more[0]), int(more[1]), float(more[2]), int(more[3])
        set_up_logging(LogConfig(more[4], more[5]), int(more[6]))
        threading.Thread(target=_end_with, args=(descriptor,), name="node-watch", daemon=True).start()
        _, most = resource.getrlimit(resource.RLIMIT_DATA)
        if most == resource.RLIM_INFINITY or most > memory_bytes:
            resource.setrlimit(resource.RLIMIT_DATA, (memory_bytes, memory_bytes))
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    try:
        code = load(Path(file), sys.stdin.buffer.read() if more else None)
    except CannotLoad as error:
        if more:
            _log.error("%s", error, exc_info=error.__cause__)
        else:
            print(error, file=sys.stderr)
        _end(EXIT_CANNOT_LOAD)
    if not more:
        with open(said, "wb") as output:
            output.write(offer_of(code).as_text().encode())
        _end(0)
    with asyncio.Runner(loop_factory=_loop_factory()) as runner:
        try:
            shared = Mark(mark)
            runner.run(serve(code, real_world(shared.at_work), shared, limit_s, _RealSystem(descriptor)))
        finally:
            # A task of the user's has ended the loop.  The runner would cancel all transactions, as if they had failed.
            _fail()


def _end(code: int) -> NoReturn:
    """Without waiting for threads that the file has started."""
    sys.stderr.flush()
    os._exit(code)


def _end_with(descriptor: int) -> None:
    """The node has gone, or wants this process to end, whatever the code is doing, and what the code has started."""
    watch = select.poll()
    watch.register(descriptor, 0)  # an end of the connection is told without being asked for
    watch.poll()
    os.killpg(0, signal.SIGKILL)


def _loop_factory() -> type[asyncio.AbstractEventLoop] | None:
    try:
        import uvloop
    except ImportError:
        return None
    loop_type: type[asyncio.AbstractEventLoop] = uvloop.Loop
    return loop_type


class System(Protocol):
    """The operating system services that `serve` uses.  The simulator has its own implementation."""

    async def connect(self, pipe: Pipe) -> None:
        """Connect the pipe to the node."""
        ...

    def exit(self, code: int) -> None:
        """End the process immediately."""
        ...

    def fail(self, error: BaseException) -> None:
        """Report an exception that escaped from the runner, and end the process."""
        ...

    def exit_if_forked(self) -> None:
        """End the process if it is a child that user code created with `os.fork()`."""
        ...

    def has_memory(self) -> bool:
        """Return whether enough memory is left for other calls.  User code can keep memory, in a global for example."""
        ...


class _RealSystem:
    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._process_id = os.getpid()

    async def connect(self, pipe: Pipe) -> None:
        await asyncio.get_running_loop().create_connection(lambda: pipe, sock=socket.socket(fileno=self._descriptor))

    def exit(self, code: int) -> None:
        os._exit(code)

    def fail(self, error: BaseException) -> None:
        _fail()

    def exit_if_forked(self) -> None:
        if os.getpid() != self._process_id:
            os._exit(0)

    def has_memory(self) -> bool:
        try:
            bytes(resource.getrlimit(resource.RLIMIT_DATA)[0] // 4)  # none of its pages is touched
        except MemoryError:
            return False
        return True


async def serve(code: Code, world: World, mark: Mark, limit_s: float, system: System) -> None:
    """Run the main loop of a worker process: execute the node's requests, and write heartbeats to the mark."""

    def take(message: ToWorker) -> None:
        try:
            runner.take(message)
        except BaseException as error:
            system.fail(error)  # rather than leave the node without an answer

    pipe = Pipe(ToWorker, take, lambda: system.exit(EXIT_ANEW))

    def tell(message: FromWorker) -> None:
        system.exit_if_forked()
        pipe.send(message)

    runner = Runner(code, world, tell)
    await system.connect(pipe)
    tell(code.catalogue)
    while True:
        mark.beat()
        if runner.was_short_of_memory and not system.has_memory():
            pipe.close()  # once all answers are told, this process ends
        runner.was_short_of_memory = False
        await asyncio.sleep(limit_s / BEATS_IN_LIMIT)


def _fail() -> NoReturn:
    """The node sees what this process was at."""
    try:
        traceback.print_exc()
    finally:
        os._exit(1)


if __name__ == "__main__":
    main()
