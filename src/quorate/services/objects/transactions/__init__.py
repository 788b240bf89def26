"""Runs transactions on replicated objects, within one shard or across several. See section 13 of the design.

- `executor` runs a transaction's attempts until one commits, and `attempt` is one execution of the user's function.
- `prefetch` predicts the objects that an attempt will read, and `advisory_locks` orders attempts after a conflict.
- `coordinator` reads from other shards and runs two-phase commit. `participant` is the other side of those requests.
- `resolution` tells the participants the outcome, and recovers transactions whose coordinator has failed.

The replicated state of two-phase commit is in `store.two_phase`.
"""
