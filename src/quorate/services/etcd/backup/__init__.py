"""Import and export of etcd's snapshot files."""
