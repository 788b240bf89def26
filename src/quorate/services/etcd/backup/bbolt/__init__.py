"""Files of bbolt, the database of etcd, written and read whole.

    writer = DatabaseWriter([Bucket(b"key", entries), ...])      # names in order, and keys in each
    for _ in writer.measure(): ...                               # then writer.size_bytes is known
    for pages in writer.write(): ...

    for key, value in read_bucket(open_database(data), b"key"): ...

A file is a row of pages of 4 KiB (`pages`).  Pages 0 and 1 are the *meta* pages: the valid one with the higher
transaction number says where the root bucket is.  A bucket is a B+ tree of branch and leaf pages; the root bucket's
entries are the other buckets.  A page whose entries do not fit goes on in those behind it, its *overflow*.

The meta pages come first and name what comes last.  So a file is written in two passes over the same entries: nothing
but the first key of each leaf is held between them.

Source: github.com/etcd-io/bbolt, `page.go`, `db.go`, `bucket.go`.
"""
