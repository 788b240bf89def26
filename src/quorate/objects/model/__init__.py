"""The programming model for user-defined objects and transactions.

The public API is in `object` (read it first), `transaction` and `deferred_calls`. The other modules turn user code into
something that a worker can serve: `loader` imports the file, `reflection` inspects its classes with the checks in
`declarations`, `openapi` and `schema` describe them, and `errors` converts exceptions into responses. `json_values`
handles the JSON, and `stored_state` defines the stored form. `undo` discards the changes of a method whose exception is
caught, with `savepoint`. `read_analysis` recognizes the calls that only read, and `references` inspects the parts of a
state.
"""
