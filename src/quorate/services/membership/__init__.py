"""The cluster group's service, which replicates the membership and tracks which version of it each group has adopted.

Read `store` first. Together with `commands`, it is the deterministic state machine. The node submits changes through
`frontend`, and `safety_check` evaluates a change before it is submitted. `group_registry` adds the groups to the store
and `sharding` the shards. `placement` and `leader_balance` plan where their replicas and leaders go.
"""
