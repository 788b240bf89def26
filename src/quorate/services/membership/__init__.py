"""The cluster group's service, which replicates the list of members and tracks each group's progress toward it.

Read `store` first. Together with `commands`, it is the deterministic state machine. The node submits changes through
`frontend`, and `safety_check` evaluates a change before it is submitted.
"""
