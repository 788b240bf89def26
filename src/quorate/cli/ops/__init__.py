"""Commands that administer a cluster: status, membership, leadership, backups, recovery and certificates.

Start with `status`, the simplest user of the admin API, and then read `member`. Some commands, such as `wal` and
`recover`, work on the files of a stopped node instead.
"""
