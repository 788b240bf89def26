"""Authentication for the etcd frontend: auth tokens, client certificates and passwords.

Start with `authenticator`, which identifies the user of a call. `tokens` and `jwt_tokens` implement the two token
types, and `passwords` runs bcrypt in worker threads.

Users, roles and permission checks are part of the replicated store (`store.auth_store`, `store.permissions`), so that a
command is authorized when it is applied. The Auth service's handlers are in `rpc.auth`.
"""
