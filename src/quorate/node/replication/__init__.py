"""Runs a node's consensus groups: proposes, persists, sends and applies entries.

Read `driver` first, for the order in which these steps happen. Then read `group`, which connects a replica to a
service, and `proposals`, which follows a command from submission to its result.
"""
