"""Task, cancellation and thread helpers behind the asynchronous and blocking clients.

Start with `sync_wrapper`, which derives the blocking classes from the asynchronous ones.
"""
