"""Decides whether a node may run its user code, from the schemas that the cluster has registered.

Every stored state and task names a *part* of a schema: a class, a method or a transaction. Code is accepted if it can
read every part that is not retired. A node whose code cannot read some parts tries to retire them:

1. It scans all shards. If one of the parts has data, the code is refused, and the node records that it runs no schema.
2. It records a `Retirement` in the cluster group, which keeps other nodes from changing the registry.
3. Every shard logs that it rejects commits with these parts, and is scanned again.
4. If there is still no data, one command retires the parts and registers the schema. Otherwise the node cancels the
   attempt, and the shards accept the parts again. If the node fails, the others cancel the attempt after a timeout.

Tightened access rules take the same steps, so every shard enforces them before the code that declares them runs.

A rollback registers an earlier schema again under a new number. If no member runs a later schema, parts with data do
not prevent it. They are *stranded*: requests for their data fail until the newer code returns.

A recovery can bring back the data of retired parts. The running code then fails on those values instead of misreading
them, and any code that starts afterwards must be able to read the parts, or must retire them again.

Start with `release_policy`, whose plans `registrar` carries out. `scan` finds the parts that have data. `code_routes`
decides which nodes may run a function, and `newer_code` hands work to them. `backfill` builds and drops indexes. The
replicated state is in `services.common.schema_registry`, and the comparison of two schemas in `objects.model.schema`.
`client_report` predicts the effect of a release on clients.
"""
