"""Benchmarks that compare Raft, Multi-Paxos, ZAB and Flexible Paxos on simulated networks.

Each benchmark runs complete nodes in `quorate.simulation`, and all but `objects` use the etcd frontend and etcd
clients. Read `profiles` first.

- `profiles`: the network profiles and the protocol variants
- `recorder`: records the messages and leaderships of the replicas
- `testbed`: one simulated cluster on one network, with clients next to its nodes
- `commits`: measures the messages, bytes and latency of writes and reads
- `crashes`: measures failover time and failed elections after a leader crash
- `partitions`: measures which nodes can serve writes and reads during a partition
- `objects`: compares strong and eventually consistent objects under the same partitions
- `jobs`: runs all benchmarks of a comparison in worker processes
- `availability`: compares the predicted availability of a network with that of a simulated cluster

The results are determined by the seed. `quorate compare` prints them, together with measurements of real processes.
"""
