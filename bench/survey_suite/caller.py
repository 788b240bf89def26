"""Lets one coroutine describe an operation for both the blocking and the asyncio client."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

import quorate
from survey_suite.measurement import Operation, Side, on_server
from survey_suite.servers import Server

INTERFACES = {"blocking": False, "asyncio": True}
"""Whether each kind of client is asynchronous."""


class Caller:
    """A client that is open for one row. With the blocking client, coroutines never suspend and need no event loop."""

    def __init__(self, server: Server, is_async: bool) -> None:
        self.server = server
        self._loop = server.row_resources.enter_context(asyncio.Runner()).get_loop() if is_async else None
        if server.name == "Quorate objects":
            client_class: Any = quorate.AsyncObjects if is_async else quorate.Objects
            self.client = self.keep_open(client_class(f"http://{server.endpoint}", timeout=60))
        else:
            client_class = quorate.AsyncClient if is_async else quorate.Client
            self.client = self.keep_open(client_class(server.endpoint, timeout=60))

    def run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        if self._loop:
            return self._loop.run_until_complete(coroutine)
        try:
            coroutine.send(None)
        except StopIteration as stop:
            return stop.value
        raise AssertionError("a coroutine of the blocking client suspended")

    async def wait(self, result: Any) -> Any:
        """Return the result of a call of the client."""
        return await result if self._loop else result

    def finish(self, result: Any) -> Any:
        """Return the result of a call of the client, from outside a coroutine."""
        return self.run(self.wait(result))

    @contextlib.asynccontextmanager
    async def enter(self, manager: Any) -> AsyncIterator[Any]:
        if self._loop:
            async with manager as entered:
                yield entered
        else:
            with manager as entered:
                yield entered

    def keep_open(self, manager: Any) -> Any:
        """Enter a context manager until the row ends."""
        stack = contextlib.AsyncExitStack()
        self.server.row_resources.callback(lambda: self.run(stack.aclose()))
        return self.run(stack.enter_async_context(self.enter(manager)))

    async def take(self, items: Any, count: int | None = None) -> list[Any]:
        """Return the first `count` items of one of the client's iterators, or all of them."""
        if not self._loop:
            return list(itertools.islice(items, count))
        taken = []
        async for item in items:
            taken.append(item)
            if len(taken) == count:
                break
        return taken

    def operation(self, call: Callable[[], Coroutine[Any, Any, Any]], check: Callable[[Any], object]) -> Operation:
        return Operation(lambda: self.run(call()), check)


def with_caller(server_name: str, is_async: bool, build: Callable[[Caller, int], Operation]) -> Side:
    return on_server(server_name, lambda server, size: build(Caller(server, is_async), size))
