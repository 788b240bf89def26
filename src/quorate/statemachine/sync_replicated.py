"""Defines `Replicated`, a blocking wrapper that runs an `AsyncReplicated` node in a background thread."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from types import TracebackType
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeVar

from quorate.errors import NodeStopped
from quorate.runtime.background_loop import new_background_loop
from quorate.statemachine.base import StateMachine
from quorate.statemachine.replicated import AsyncReplicated

M = TypeVar("M", bound=StateMachine)
R = TypeVar("R")
T = TypeVar("T")
P = ParamSpec("P")


class Replicated(Generic[M]):
    """One node of a cluster that replicates a user-defined `StateMachine`, with a blocking API.

    Any thread may call `submit` and `query`. The state machine's methods run in the node's own thread.

    Args:
        factory: Creates an instance of the state machine. This is usually the class itself.
        **settings: The keyword arguments of `AsyncReplicated`. `node`, `members` and `data_dir` are required.

    Raises:
        TypeError: The class cannot be replicated.
        CannotStart: A setting is invalid.

    Example:
        ```python
        members = {0: "127.0.0.1:7000", 1: "127.0.0.1:7001", 2: "127.0.0.1:7002"}
        with quorate.Replicated(Stock, node=0, members=members, data_dir="data") as stock:
            stock.wait_ready()  # blocks until the other nodes have been started too
            stock.submit(Stock.add, "apples", 3)
            print(stock.query(Stock.count, "apples"))
        ```
    """

    def __init__(self, factory: Callable[[], M], **settings: Any) -> None:
        self._node = AsyncReplicated(factory, **settings)
        self._loop: asyncio.AbstractEventLoop | None = None
        """This is `None` while the node does not accept calls."""
        self._loop_lock = threading.Lock()
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Start the background thread and the node. Ctrl-C aborts the start and stops the node.

        Raises the same errors as `AsyncReplicated.start`.
        """
        if self._thread is not None:
            raise RuntimeError("the node is already running")
        loop = self._loop = new_background_loop()
        self._thread = threading.Thread(target=loop.run_forever, name="quorate", daemon=True)
        self._thread.start()
        try:
            self._run_blocking(self._node.start())
        except BaseException:
            self.stop()
            raise

    def stop(self) -> None:
        """Stop the node like `AsyncReplicated.stop`, and then stop the background thread."""
        if self._thread is not None:
            try:
                self._run_blocking(self._node.stop())
            finally:
                self._shut_down_loop()

    def _shut_down_loop(self) -> None:
        assert self._loop is not None and self._thread is not None
        with self._loop_lock:
            loop, self._loop = self._loop, None
        # Let pending calls from other threads fail with `NodeStopped` first. On a stopped loop, they would block
        # forever.
        asyncio.run_coroutine_threadsafe(_wait_for_other_tasks(), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        self._thread.join()
        loop.close()
        self._thread = None

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.stop()

    def submit(self, command: Callable[Concatenate[M, P], R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Replicate a command, block until it has been applied, and return its result.

        See `AsyncReplicated.submit` for the arguments and errors.
        """
        return self._run_blocking(self._node.submit(command, *args, **kwargs))

    def query(self, function: Callable[Concatenate[M, P], R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run a linearizable read on this node's state machine, and return its result.

        See `AsyncReplicated.query` for the arguments and errors.
        """
        return self._run_blocking(self._node.query(function, *args, **kwargs))

    def wait_ready(self, timeout: float | None = None) -> None:
        """Block until the cluster has formed and this node knows the leader.

        Args:
            timeout: The number of seconds to wait. `None` waits forever.

        Raises:
            TimeoutError: The node was not ready in time.
            NodeStopped: The node is not running.
        """
        self._run_blocking(asyncio.wait_for(self._node.wait_ready(), timeout))

    @property
    def leader(self) -> int | None:
        """The ID of the leader as seen by this node, or `None` if no leader is known."""
        return self._node.leader

    def _run_blocking(self, coroutine: Coroutine[Any, Any, T]) -> T:
        with self._loop_lock:
            if self._loop is None:
                coroutine.close()
                raise NodeStopped("this node is not running")
            future = asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        return future.result()


async def _wait_for_other_tasks() -> None:
    while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
        await asyncio.wait(tasks)
