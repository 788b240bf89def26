"""The lowest layer: four independent packages that every other package may import.

- `runtime` has format versions, scheduling, memory limits and logging.
- `security` has certificates and the identities of clients.
- `serialization` encodes the values of user-defined classes.
- `compilation` builds and loads the optional mypyc extensions.
"""
