"""Network protocols and the infrastructure that Quorate's servers share.

`peer` carries messages and snapshots between nodes. `http1`, `http2` and `grpc` implement the client-facing protocols.
`server` accepts connections and divides time and memory fairly among them, `tls` provides encryption, and `framing`
splits a byte stream into length-prefixed frames.

Start with `peer.transport` for traffic between nodes, or with `grpc.api` for client traffic.
"""
