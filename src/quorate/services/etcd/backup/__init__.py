"""Import and export of etcd's snapshot files, which are bbolt databases.

Start with `bbolt_export`, which maps the store to etcd's buckets. `bbolt_import` does the reverse, and the `bbolt`
package implements the file format.
"""
