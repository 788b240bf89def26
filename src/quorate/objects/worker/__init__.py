"""The worker process, which loads and runs user code for a node.

Start with `executor`, which runs calls and transactions. `main` is the entry point of the process, and `inline` runs an
executor in the node's own event loop for tests.
"""
