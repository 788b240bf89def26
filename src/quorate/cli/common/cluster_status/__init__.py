"""Collects the statuses of a cluster's members and interprets them, for commands such as `quorate status`.

Start with `view`, whose `ClusterView` holds the statuses and finds the leaders and quorums. `queries` fetches a view,
`diagnosis` turns it into warnings, and `formatting` names its nodes and shards in messages.
"""
