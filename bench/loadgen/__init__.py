"""Load generators used by the benchmarks. Start with `h2load` for etcd, or `write_load` for ZooKeeper."""
