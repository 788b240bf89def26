"""The ZooKeeper wire protocol, shared by the server and the client.

Start with `protocol`, which defines the operation codes and records. `jute` implements their binary encoding, and
`errors` lists the error codes.
"""
