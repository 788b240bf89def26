"""Decides which nodes lead the consensus groups.

`placement` has the policy, `core` finds the healthy core of a partly connected cluster, and `transfer` moves
a leader.
"""
