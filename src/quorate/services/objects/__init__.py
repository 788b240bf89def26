"""The objects service, which replicates instances of user-defined classes and runs their methods and transactions.

User code need not be deterministic, because it never runs in the state machine. A worker process executes it, and only
the result is replicated, together with the revisions that it read. The store rejects the result if one of those
revisions has changed. See sections 11 and 13 of docs/internals/design.md.

Start with `router`, which runs once on every node, and `shard`, which runs once for each replica. They connect these
parts:

- `http` parses client requests, and `browse` serves the console's data browser.
- `routing` finds the shard and the node for each request, and follows watched objects.
- `execution` batches, retries and commits calls, and serves reads.
- `transactions` runs transactions, with two-phase commit if they span several shards.
- `tasks` runs scheduled calls, transactions and HTTP requests.
- `resharding` moves slots to other shards.
- `schemas` registers the schema of the code, and refuses code that cannot read the stored data.
- `workers` starts and supervises the worker processes, and sends them work.
- `store` is the deterministic state machine. It holds objects, cached results and tasks.
- `service` registers the service with a node, and `monitoring` declares its conditions and metrics.

A call such as `POST /stock/apples/take` takes this path:

1. `http.listener.HttpListener` parses the request and passes it to `router.ObjectsRouter.submit_call`.
2. `routing.leader_forwarder` assigns a request id if there is none, and sends the call to its shard's leader.
3. On the leader, `execution.call_queues` batches it with other waiting calls to the same object.
4. `workers.client` sends the batch to a worker process, where `quorate.objects.worker.executor` runs the method.
5. The leader proposes the new state and the results as one `Commit`, through `execution.commits`.
6. Every replica applies the commit in `store.store`. The leader then responds, through the node that received the call.
"""
