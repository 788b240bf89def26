"""The gRPC handlers and interceptors of the etcd API, like etcd's `api/v3rpc`. Start with `kv`.

`kv`, `auth`, `cluster`, `maintenance`, `lock_election` and `health` implement the gRPC services. The Lease and Watch
services have their own packages. `require_leader` and the `*_interceptor` modules wrap the handlers, in the order that
`quorate.services.etcd.frontend` sets up.

`local_client` lets one handler call others, and `member_info` describes cluster members in etcd's terms.
`auto_compaction` runs on the frontend's tick, and `revision_times` after each applied batch.
"""
