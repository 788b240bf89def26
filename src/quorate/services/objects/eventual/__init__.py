"""Replicates eventually consistent objects without consensus. See section 14 of docs/internals/design.md.

Every replica accepts writes, and the replicas converge because the objects are CRDTs (`quorate.crdt`). A call such as
`POST /cart/ann/add` takes this path:

1. `coordinator` forwards it if this node has no replica. For a quorum or a session, it first merges remote states.
2. `call_queues` batches it with other calls to the same object, and runs them in a worker process.
3. `writer` assigns dots to the changes, and `table` merges and logs the resulting delta.
4. Once the delta is durable, `writer` pushes it to the other replicas, and the client gets its response.

Deltas may be lost, and `placement` may move slots to other nodes. The package `repair` then finds the differing objects
with the `merkle` tree, and copies them. `views` says when a new replica starts to count toward `quorums`.

One rule protects the dots: no state leaves the node before it is durable. Otherwise a crash could make the node assign
a dot again that a peer or a client already knows with another meaning.
"""
