"""Checks client histories against etcd's API guarantees for keys, transactions, watches, leases and locks.

The checks rely on revisions. Every change to the keyspace has its own revision, without gaps, and every response header
reports the revision that the responding member had applied. A response therefore describes the state at one known
revision and can be verified without a search.

The sequence of changes is reconstructed from what the clients observed. An acknowledged write reports its revision, and
a watch on the whole keyspace supplies the events of all other revisions. Each of those must have exactly one cause:
either a write with an unknown outcome, identified by its unique values, or the end of a lease, which deletes all of its
keys. Every response is then compared, field by field, with a simple reference model (`model`) at its revision.

All times are the simulator's true time, so client clocks do not matter. Read `check` first: `find_violations` runs all
the checks.
"""
