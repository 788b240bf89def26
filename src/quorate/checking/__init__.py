"""Consistency checkers for recorded client histories: linearizability, serializability, etcd and ZooKeeper.

Read `linearizability` first. It checks a history (`history`, `jepsen`) against a sequential specification (`models`).
The `etcd` and `zookeeper` packages check the guarantees of those APIs, and `serializability` checks transactions. See
docs/guides/check-histories.md and docs/guides/simulate.md.
"""
