"""Tracks which node and cluster a data directory belongs to, and replaces its files atomically.

Start with `metadata`, which manages the identity file. `atomic_rename` moves several files as one crash-safe operation,
and `quarantine` uses it to move corrupt state out of the way.
"""
