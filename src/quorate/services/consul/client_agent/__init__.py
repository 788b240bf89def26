"""The client agent (`quorate agent`), which serves the Consul API to the applications of one host.

An agent is a client of the cluster, not a member. It owns one catalog node. It keeps that node's services and checks in
a `ConsulStore` of its own (`local_state`), on which it runs the servers' check code and `/v1/agent` handlers.
`anti_entropy` copies them to the catalog and sends the heartbeats. `routes` forwards all other requests through
`servers`. Start reading at `agent`, which connects these parts.
"""
