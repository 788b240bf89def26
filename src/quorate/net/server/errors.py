"""Defines `ContainedError`, which reports an internal error in one connection so that the node keeps running."""


class ContainedError(Exception):
    """An internal error that affected only one connection or call, which has been closed.

    `__cause__` is the original error. A node logs this exception and keeps running, whereas any other exception that
    escapes from a callback stops the node.
    """
