"""Deliberate bugs in a node's membership, rejoin, replication and storage code."""
