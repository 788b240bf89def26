"""A ZooKeeper-compatible service that serves the ZooKeeper 3.8 protocol from a replicated store.

Start with `frontend`, which connects the parts. `store` is the deterministic state machine, `server` handles
connections, sessions and watches, and `admin` implements the four-letter commands and the data browser. `auth`
authenticates clients, and `reconfig` changes the membership. `backup` imports a ZooKeeper data directory.
The wire format is in `quorate.net.wire.zookeeper`.
"""
