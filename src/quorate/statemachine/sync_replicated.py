"""Defines `Replicated`, a blocking wrapper that runs an `AsyncReplicated` node in a background thread."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable, Coroutine, Mapping
from types import TracebackType
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeVar

from quorate.common.duration import Duration, to_seconds
from quorate.common.forks import FORKED_MESSAGE
from quorate.common.runtime.loop_thread import LoopThread
from quorate.errors import NodeStopped
from quorate.statemachine.base import StateMachine
from quorate.statemachine.replicated import AsyncReplicated

M = TypeVar("M", bound=StateMachine)
R = TypeVar("R")
T = TypeVar("T")
P = ParamSpec("P")


class Replicated(Generic[M]):
    """One node of a cluster that replicates a user-defined `StateMachine`, with a blocking API.

    Any thread may call `submit` and `query`. The state machine's methods run in the node's own thread. The arguments
    are those of `AsyncReplicated`.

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

    def __init__(
        self,
        factory: Callable[[], M],
        *,
        node: int,
        members: Mapping[int, str],
        data_dir: str | os.PathLike[str],
        protocol: str = "raft",
        name: str = "",
        join: bool = False,
        admin: str | None = None,
        ca: str | os.PathLike[str] | None = None,
        cert: str | os.PathLike[str] | None = None,
        key: str | os.PathLike[str] | None = None,
        secret_file: str | os.PathLike[str] | None = None,
        insecure: bool = False,
        election_timeout: Duration = 0.3,
        max_command_bytes: int = 1 << 20,
        snapshot_threshold_bytes: int = 64 << 20,
    ) -> None:
        self._node = AsyncReplicated(
            factory,
            node=node,
            members=members,
            data_dir=data_dir,
            protocol=protocol,
            name=name,
            join=join,
            admin=admin,
            ca=ca,
            cert=cert,
            key=key,
            secret_file=secret_file,
            insecure=insecure,
            election_timeout=election_timeout,
            max_command_bytes=max_command_bytes,
            snapshot_threshold_bytes=snapshot_threshold_bytes,
        )
        self._thread: LoopThread | None = None
        """This is `None` while the node does not accept calls."""
        self._thread_lock = threading.Lock()

    def start(self) -> None:
        """Start the background thread and the node. Ctrl-C aborts the start and stops the node.

        Raises the same errors as `AsyncReplicated.start`.
        """
        self._node._check_process()
        if self._thread is not None:
            raise RuntimeError("the node is already running")
        self._thread = LoopThread("quorate")
        try:
            self._run_blocking(self._node.start())
        except BaseException:
            self.stop()
            raise

    def stop(self) -> None:
        """Stop the node like `AsyncReplicated.stop`, and then stop the background thread."""
        if (thread := self._thread) is not None and not thread.is_inherited:
            try:
                self._run_blocking(self._node.stop())
            finally:
                with self._thread_lock:
                    is_first, self._thread = self._thread is thread, None
                # Let pending calls from other threads fail with `NodeStopped` first. On a stopped loop, they would
                # block forever.
                if is_first:
                    thread.close(_wait_for_other_tasks())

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

    def wait_ready(self, timeout: Duration | None = None) -> None:
        """Block until the cluster has formed and this node knows the leader.

        Args:
            timeout: The number of seconds to wait. `None` waits forever.

        Raises:
            TimeoutError: The node was not ready in time.
            NodeStopped: The node is not running.
        """
        self._node._check_process()
        self._run_blocking(asyncio.wait_for(self._node.wait_ready(), to_seconds(timeout)))

    @property
    def leader(self) -> int | None:
        """The ID of the leader as seen by this node, or `None` if no leader is known."""
        return self._node.leader

    def _run_blocking(self, coroutine: Coroutine[Any, Any, T]) -> T:
        # This precedes the lock, which another thread may have held during the fork.
        if (thread := self._thread) is not None and thread.is_inherited:
            coroutine.close()
            raise NodeStopped(FORKED_MESSAGE)
        with self._thread_lock:
            if self._thread is None:
                coroutine.close()
                raise NodeStopped("this node is not running")
            future = self._thread.submit(coroutine)
        return future.result()


async def _wait_for_other_tasks() -> None:
    while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
        await asyncio.wait(tasks)
