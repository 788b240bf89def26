"""Runs a campaign's tasks on a Dask cluster, with the same interface as `ProcessPool`.

Each thread of each Dask worker is one *slot*, which runs one task at a time. The thread does not run the simulation
itself, because a run changes the state of its whole process, and because a hung thread cannot be stopped. It passes the
task to a `ProcessPool` with one child process, which enforces the time limit. Tasks and results cross the cluster as
pickled bytes, so only that child imports the simulator.

Dask moves the task of a lost worker to another one. Workers may join at any time.

`distributed` is an optional dependency, so it is imported only when it is needed.
"""

from __future__ import annotations

import logging
import multiprocessing
import pickle
import queue
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import astuple, dataclass
from functools import cache, partial
from typing import Any, Generic, TypeVar

from quorate.common.compilation.finder import use_compiled_for_simulator
from quorate.simulation.runner.code_identity import code_identity
from quorate.simulation.runner.process_pool import DIED, ProcessPool, TaskFailure

T = TypeVar("T")
R = TypeVar("R")

CONNECT_TIMEOUT_S = 10.0
POLL_INTERVAL_S = 1.0
"""The interval at which the client lists the workers, and at which a worker checks whether its task was cancelled."""
IDLE_PROCESS_TIMEOUT_S = 30.0
"""How long a slot keeps its child process for the next task. Starting a process takes as long as a short run."""


class ClusterError(Exception):
    """A Dask cluster cannot run the campaign: Dask is missing, the scheduler is unreachable, or a worker differs."""


class DaskPool(Generic[T, R]):
    """Runs simulations on the workers of a Dask cluster. All methods except `close` can raise `ClusterError`."""

    def __init__(self, address: str, on_resize: Callable[[int], None], function: Callable[[T], R]) -> None:
        """Connect to a scheduler.

        Args:
            address: The scheduler's address, such as `tcp://10.0.0.1:8786`.
            on_resize: Called with the number of worker threads in the cluster, at first and whenever it changes.
            function: Runs one task. As for `ProcessPool`, it must be picklable.
        """
        try:
            import distributed
        except ImportError as error:
            raise ClusterError("Dask is not installed: pip install 'quorate-cluster[dask]'") from error
        # Dask logs a traceback for each error that it also raises.
        for name in ("distributed", "distributed.client"):
            logging.getLogger(name).setLevel(logging.CRITICAL)
        self._address = address
        self._on_resize = on_resize
        self._function = function
        self._campaign_id = uuid.uuid4().hex
        self._slot_numbers: dict[tuple[str, int], int] = {}
        """Maps (worker address, thread number) to its slot, for every thread that the cluster has had."""
        self._workers: dict[int, str] = {}
        """Maps each slot that currently exists to the address of its worker."""
        self._next_poll_s = 0.0
        self._running: dict[int, tuple[T, Any]] = {}
        """Maps each busy slot to its task and Dask future."""
        self._finished_slots: queue.SimpleQueue[int] = queue.SimpleQueue()
        dask: Any = distributed
        self._killed_worker_error: type[Exception] = dask.KilledWorker
        # Dask leaves a client open if its address is malformed, and its destructor then hangs when Python exits. Keep
        # a reference from before the constructor, in order to close it.
        self._client = dask.Client.__new__(dask.Client)
        try:
            with self._convert_errors():
                self._client.__init__(address, timeout=CONNECT_TIMEOUT_S, set_as_default=False, name="quorate")
        except ClusterError:
            self.close()
            raise

    @property
    def idle(self) -> list[int]:
        self._poll_workers()
        # Without workers, one task waits at the scheduler. That keeps the campaign going until a worker joins.
        slots = self._workers if self._workers or self._running else [-1]
        return [slot for slot in slots if slot not in self._running]

    @property
    def busy(self) -> list[int]:
        return list(self._running)

    def submit(self, worker: int, task: T, limit_s: float) -> None:
        """Give a task to the idle slot `worker`, with a limit of `limit_s` seconds of CPU time."""
        assert worker not in self._running, f"slot {worker} is busy"
        call = pickle.dumps(partial(self._function, task))
        address = self._workers.get(worker)
        placement = {} if address is None else {"workers": [address], "allow_other_workers": True}
        worker_call = _WorkerCall(f"{self._campaign_id}/{worker}", code_identity(), call, limit_s)
        with self._convert_errors():
            future = self._client.submit(pickle.loads, pickle.dumps(worker_call), pure=False, **placement)
        self._running[worker] = task, future
        future.add_done_callback(lambda _: self._finished_slots.put(worker))

    def wait(self, timeout_s: float) -> list[tuple[int, T, R | TaskFailure]]:
        """Wait up to `timeout_s` for a task to finish, and return its (slot, task, result) if one did."""
        try:
            slot = self._finished_slots.get(timeout=timeout_s)
        except queue.Empty:
            return []
        task, future = self._running[slot]
        with self._convert_errors():
            try:
                result = future.result(timeout=POLL_INTERVAL_S)
            except self._killed_worker_error:
                result = TaskFailure(DIED, "several Dask workers died while they ran this seed")
            except TimeoutError:
                # The worker was lost before it delivered the result, so Dask is running the task again.
                self._finished_slots.put(slot)
                return []
        del self._running[slot]
        return [(slot, task, result if isinstance(result, TaskFailure) else pickle.loads(result))]

    def _poll_workers(self) -> None:
        if time.monotonic() < self._next_poll_s:
            return
        with self._convert_errors():
            if self._client.status != "running":
                raise ConnectionError("the connection was lost")
            thread_counts = self._client.nthreads(callback_timeout=CONNECT_TIMEOUT_S)
        workers = {
            self._slot_numbers.setdefault((address, thread), len(self._slot_numbers)): address
            for address, count in thread_counts.items()
            for thread in range(count)
        }
        if len(workers) != len(self._workers) or not self._next_poll_s:
            self._on_resize(len(workers))
        self._workers, self._next_poll_s = workers, time.monotonic() + POLL_INTERVAL_S

    @contextmanager
    def _convert_errors(self) -> Iterator[None]:
        try:
            yield
        except ClusterError:
            raise
        except Exception as error:  # Dask's errors have no common base class.
            raise ClusterError(
                f"cannot use the Dask scheduler at {self._address}: {str(error) or type(error).__name__}. Check that "
                "it is running, and that Quorate is installed there and on every worker."
            ) from error

    def close(self) -> None:
        """Disconnect, which cancels the running tasks."""
        with suppress(OSError):
            self._client.close(timeout=CONNECT_TIMEOUT_S)


# --- on a Dask worker ------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _WorkerCall:
    """The arguments of `_run_on_worker`. Unpickling this object calls that function and returns its result.

    A Dask worker exits if it cannot import the function of a task. With `pickle.loads` as that function, a worker
    without Quorate only fails the task.
    """

    slot: str
    identity: str
    call: bytes
    limit_s: float

    def __reduce__(self) -> tuple[Callable[..., object], tuple[object, ...]]:
        return _run_on_worker, astuple(self)


@cache
def _idle_processes() -> dict[str, tuple[ProcessPool[tuple[str, bytes], bytes | str], threading.Timer]]:
    """Return this worker's child processes that are between tasks, by slot, each with the timer that will end it."""
    return {}


def _run_on_worker(slot: str, identity: str, call: bytes, limit_s: float) -> bytes | TaskFailure:
    """Run a pickled call in the child process of `slot`, and return its pickled result."""
    import distributed

    worker: Any = distributed.get_worker()
    state = worker.state.tasks[worker.get_current_task()]
    # A daemonic process, as Dask's workers are, may not have children because they could outlive it. Ours exit with it.
    multiprocessing.current_process().daemon = False
    pool, timer = _idle_processes().pop(slot, None) or (ProcessPool(1, _run_in_child), None)
    if timer is not None:
        timer.cancel()
    pool.submit(0, (identity, call), limit_s)
    while not (finished := pool.wait(POLL_INTERVAL_S)):
        if state.state == "cancelled" or worker.status.name in ("closing", "closed"):
            pool.close()
            return TaskFailure(DIED, "the Dask worker cancelled the run")
    _, _, result = finished[0]
    timer = threading.Timer(IDLE_PROCESS_TIMEOUT_S, _end_idle_process, [slot])
    timer.daemon = True
    _idle_processes()[slot] = pool, timer
    timer.start()
    if isinstance(result, str):
        raise ClusterError(
            f"the Dask worker at {worker.address} {result}. Install the same versions there or stop that worker."
        )
    return result


def _end_idle_process(slot: str) -> None:
    if (entry := _idle_processes().pop(slot, None)) is not None:
        entry[0].close()


@cache
def _load_compiled_modules() -> None:
    """Use this machine's compiled modules, if any. They do not change a run, so workers may differ in that respect."""
    use_compiled_for_simulator()


def _run_in_child(task: tuple[str, bytes]) -> bytes | str:
    """Return the pickled result of a call, or a text that says why this worker must not run it."""
    identity, call = task
    if identity != code_identity():
        return f"runs {code_identity()}, but this command runs {identity}"
    _load_compiled_modules()
    try:
        function = pickle.loads(call)
    except Exception as error:  # This is a defect of the installation, so it must not count as a violation.
        return f"cannot import the simulator: {type(error).__name__}: {error}"
    return pickle.dumps(function())
