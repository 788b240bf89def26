"""Decides which nodes lead the consensus groups.

Read `policy` first. `placement` connects it to a node, `core` finds the healthy core of a partly connected cluster, and
`transfer` moves a leader.
"""
