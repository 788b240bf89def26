"""Schedules and commits method calls, transactions and scheduled tasks.

Start with `call_queues`, which runs method calls on the leader after `routing` has sent them there.
`transactions`, `read_only_calls` and `task_scheduler` handle the other kinds of work. The remaining modules support
these four.
"""
