"""The deterministic state machine of the ZooKeeper service: the znode tree and the session table.

Start with `store`, which applies the commands that `commands` defines. `tree` implements the operations on znodes,
`multi` implements transactions, and `snapshot` saves and restores the state. `acls` validates ACLs, `permissions`
evaluates them, and `subtree_quotas` enforces the quotas that clients set.
"""
