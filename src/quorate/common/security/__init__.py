"""Issues TLS certificates and identifies the clients and peers that present them.

Start with `ca`, the cluster's certificate authority. `certificate_identity` defines how a certificate names its holder.
`outbound_policy` decides where a node may connect on behalf of a client.
"""
