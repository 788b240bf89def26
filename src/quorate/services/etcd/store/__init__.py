"""The deterministic, replicated state machine of the etcd service.

Start with `store`, which applies `commands` to the MVCC keyspace and serves reads. `txn` evaluates transactions,
`auth_store` holds users and roles, and `snapshot` saves and restores the state. Only the node that responds to the
client builds a large response (`lazy_response`, `pinned_read`).
"""
