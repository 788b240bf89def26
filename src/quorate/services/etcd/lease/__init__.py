"""The Lease service: granting leases, keeping them alive and expiring them. Start with `lessor`.

Leases and their keys are replicated state (`quorate.services.etcd.mvcc.lease_table`). Their deadlines are not
replicated: only the leader's expiry manager tracks them. `keepalive` and `time_to_live` serve the two RPCs that have to
consult the leader, and `ttl_messages` encodes a follower's query for the remaining time.
"""

from quorate.services.etcd.lease.lessor import Lessor

__all__ = ["Lessor"]
