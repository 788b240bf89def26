"""Exceptions that the servers report to their event loop."""


class ContainedError(Exception):
    """A bug was hit while serving one connection or call, which has been closed.  `__cause__` is the original error.

    A node logs this and keeps running.  Any other exception that escapes from a callback stops the node.
    """
