"""The file system interface that the storage layer uses, and its implementations.

Start with `api`, which defines `Disk` and its durability guarantees. `posix` implements it on a real file system with
the system calls in `fsync`, and `memory` implements it without persistence.
"""
