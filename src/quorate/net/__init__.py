"""Network protocols and the infrastructure that Quorate's servers share.
`port_reservation` reserves free ports for temporary servers.

`peer` carries messages and snapshots between nodes. `http1`, `http2` and `grpc` implement the client-facing protocols.
`listener` accepts connections, `server` divides time and memory fairly among them, and `tls` provides encryption.
`resolver` connects by host name, and `failover` chooses the node that a client uses, with the help of
`upload_progress`. `wire` defines the etcd and ZooKeeper messages that clients and servers share.

Start with `peer.transport` for traffic between nodes, or with `grpc.api` for client traffic.
"""
