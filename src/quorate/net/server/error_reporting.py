"""Passes an internal error that closed one connection to the event loop's exception handler as a `ContainedError`."""

import asyncio

from quorate.net.server.errors import ContainedError


def report_contained_error(error: Exception) -> None:
    """Report an error that closed one connection, without interrupting the callback that serves the others."""
    contained = ContainedError(f"a connection was closed after an internal error: {error!r}")
    contained.__cause__ = error
    asyncio.get_running_loop().call_exception_handler({"message": str(contained), "exception": contained})
