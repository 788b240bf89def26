"""Reads and writes whole files in the format of bbolt, etcd's embedded database.

```python
writer = DatabaseWriter([Bucket(b"key", entries), ...])  # sorted by name, each with sorted keys
for _ in writer.measure(): ...  # sets writer.size_bytes
for pages in writer.write(): ...

for key, value in read_bucket(open_database(data), b"key"): ...
```

Start with `pages`, which defines the layout. A file is a sequence of 4 KiB pages. Pages 0 and 1 are the *meta* pages,
and the valid one with the higher transaction ID points to the root bucket. A bucket is a B+ tree of branch and leaf
pages, and the root bucket's entries are the other buckets. A page whose entries do not fit continues in the *overflow*
pages that follow it.

The meta pages come first in the file but point to the root, which is written last. The writer therefore makes two
passes over the same entries. Between them, it keeps only the first key and the size of each leaf, and the branch pages.

Source: github.com/etcd-io/bbolt, `page.go`, `db.go`, `bucket.go`.
"""
