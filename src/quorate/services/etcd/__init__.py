"""The etcd v3 service: a replicated multi-version key-value store, and the server that etcd clients connect to.

Start with `frontend`, which connects the components. docs/reference/etcd.md lists the differences from etcd, and
docs/internals/index.md describes the design.

The replicated state machine is deterministic and runs identically on every node:

- `store` applies commands, including transactions and changes to users, and takes snapshots.
- `mvcc` holds the versions of the keys, the revision history and the lease table.

The server around it is local to each node:

- `rpc` has the gRPC handlers and interceptors, like etcd's `api/v3rpc`.
- `pipeline` validates requests and batches them into the write queue and the read queue.
- `watch` delivers changes to watchers, like etcd's watchable store.
- `lease` renews and expires leases, like etcd's lessor.
- `auth` checks passwords and tokens to identify the caller.
- `gateway` serves the same API as JSON over HTTP, along with health checks and metrics.
- `backup` reads and writes etcd's bbolt snapshot files.
- `common` has the options, the conditions and the response header.
- `queue_metrics` measures the job queues for Prometheus.
- `browse` presents the data in the web console, and `service` is the entry point for the node.

One put takes this path:

1. The gRPC server passes the request through the interceptors to `rpc.kv.KvServer.put`. The handler validates the
   request, and turns it into a command by prefixing an opcode.
2. `pipeline.write_queue.WriteQueue` checks the quota, collects the commands of one event loop iteration, and submits
   them to the consensus group as a batch. A follower's group forwards the batch to the leader.
3. Once a quorum has the batch in its log, every node calls `store.store.EtcdStore.apply`, which adds a version of the
key
   to the `mvcc` keyspace at the next revision.
4. The group calls `EtcdFrontend.on_applied`. On the node that received the request, the write queue responds to the
   client with the new revision.
5. In the same call, on every node, `watch.manager.WatchManager` sends the event to the synced watchers of the key.

A linearizable read does not go through the log. It waits in `pipeline.read_queue` for a read index, and then reads the
local store.
"""
