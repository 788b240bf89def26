"""Client commands for keys, watches, locks, elections, job queues and two-phase commit.

Start with `connect`, which provides the connection options and error handling for all of them. `run_locked` implements
the part that `lock` and `elect` share.
"""
