"""Import of a ZooKeeper 3.8 or 3.9 data directory, which holds snapshots and transaction logs.

Start with `data_dir`, which selects the files and checks that no transaction is missing. `snapshot_file` and `log_file`
decode them, `data_tree` replays the transactions, and `store_import` converts the result to Quorate's store.
"""
