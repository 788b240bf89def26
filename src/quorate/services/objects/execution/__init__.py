"""Schedules and commits method calls and transactions.

Start with `call_queues`, which runs method calls on the leader after `routing` has sent them there.
`transactions` and `read_only_calls` handle the other kinds of work. The remaining modules support these three.
"""
