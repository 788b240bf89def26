"""The services that a node hosts: etcd, ZooKeeper, Consul, replicated objects and cluster membership.

Each service consists of a store, which is a deterministic state machine, and a frontend, which speaks a client
protocol. Read `api` first. It defines the interface between a node and its services, and `cluster_admin` adds
membership changes to it. `registry` lists the services that a cluster can provide, and `web` holds the static files of
the web interfaces.
"""
