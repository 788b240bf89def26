"""The write-ahead log (WAL), which durably stores the entries and hard state of all groups on a node.

Start with `log`, the writer. `format` defines the bytes on disk, `recovery` reads them at startup, and `retention`
tracks which segments are still needed.
"""
