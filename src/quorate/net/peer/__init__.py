"""Authenticated connections between the nodes of a cluster, for consensus messages and snapshots.

Start with `transport`, which maintains an outgoing connection to every peer. `listener` accepts the incoming ones,
`handshake` decides which nodes may connect, and `snapshot_transfer` sends snapshots on separate connections. Nodes
authenticate each other with TLS certificates or a shared secret (`shared_secret_auth`). `requests` matches responses to
the requests that other packages send over these connections.
"""
