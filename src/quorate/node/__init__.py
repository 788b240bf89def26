"""The Quorate server: one event loop that hosts a consensus group for each service.

Each group consists of a consensus replica, the service's store (its state machine) and the service's frontend (its
client protocol handler). One more group, the cluster group, replicates the membership.

Start with `node`, which starts and stops the components that `stages` builds. Then read `replication.driver`,
the only place where effects are executed (persist, then send, then apply), and `replication.group`, which connects a
replica to its service. `main` runs a node as an operating system process.
"""
