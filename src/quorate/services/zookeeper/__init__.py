"""A ZooKeeper-compatible service that serves the ZooKeeper 3.8 protocol from a replicated store.

Start with `frontend`, which connects the parts. `store` is the deterministic state machine, `server` handles
connections, sessions and watches, and `admin` implements the four-letter commands and the data browser. `backup`
imports ZooKeeper's own files. The wire format is in `quorate.wire.zookeeper`.
"""
