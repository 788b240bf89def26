"""Coordination recipes built on keys, leases and watches: locks, elections, barriers, counters and more.

Each recipe has its own module, whose docstring states its guarantees. Start with `lock`, and then read `lock_base` and
`wait_queue`, on which most of the other recipes are built.
"""
