"""The programming model and the worker process for replicated objects.

An object is an instance of a user-defined class. It is identified by its class and a key, replicated across the
cluster, and can take part in transactions. A node never runs user code itself. It sends calls to a *worker*, a separate
process on the same machine, and replicates the resulting state.

- `model` defines the API that user code is written against. Start with `model.object`.
- `protocol` defines the messages between a node and its worker.
- `worker` is the process that loads and runs user code.
- `supervision` starts such processes, for a node or for `quorate worker`.
- `debugging` connects a test server with the clients in its process.

The node's side is in `quorate.services.objects`. See section 11 of docs/internals/design.md.
"""
