"""Loads the data of other systems for `quorate snapshot`, and exports objects for other systems.

Start with `etcd_snapshot`. `zookeeper_data_dir` does the same for ZooKeeper. `export` is `quorate export`.
"""
