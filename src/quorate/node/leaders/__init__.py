"""Decides which nodes lead the consensus groups.

`placement` has the policy, and `core` finds the healthy core of a partly connected cluster.
"""
