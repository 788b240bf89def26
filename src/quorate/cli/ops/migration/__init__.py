"""Loads the data of other systems for `quorate snapshot`.

Start with `etcd_snapshot`. `zookeeper_data_dir` does the same for ZooKeeper.
"""
