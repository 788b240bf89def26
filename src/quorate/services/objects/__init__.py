"""The objects service, which replicates instances of user-defined classes and runs their methods and transactions.

User code need not be deterministic, because it never runs in the state machine. A worker process executes it, and only
the result is replicated, together with the revisions that it read. The store rejects the result if one of those
revisions has changed. docs/internals/objects.md follows a call and a transaction through these modules.

Start with `router`, which runs once on every node, and `shard`, which runs once for each replica. They connect these
parts:

- `http` parses client requests, and `browse` serves the console's data browser.
- `routing` finds the shard and the node for each request, and follows watched objects.
- `execution` batches, retries and commits calls, and serves reads.
- `transactions` runs transactions, with two-phase commit if they span several shards.
- `tasks` runs scheduled calls, transactions and HTTP requests.
- `resharding` moves slots to other shards.
- `schemas` registers the schema of the code, and refuses code that cannot read the stored data.
- `repair` lets operators show and change objects, and tracks failed migrations.
- `workers` starts and supervises the worker processes, and sends them work.
- `store` is the deterministic state machine. It holds objects, cached results and tasks.
- `service` registers the service with a node, and `monitoring` declares its conditions and metrics.
"""
