"""The Consul API: a key-value store, sessions, and service discovery with health checks.

`store` is the replicated state machine. `api` has the HTTP endpoints, which reach the store through `backend`.
`frontend` connects them to the node, together with the components that run in the background.
"""
