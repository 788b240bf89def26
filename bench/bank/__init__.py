"""The bank account workload that `bench/objects.py` runs against Quorate and PostgreSQL.

- `cases`: the request types and latency statistics. Start here.
- `classes`: the accounts as Quorate objects.
- `eventual_classes`: the strongly and eventually consistent classes of `bench/eventual.py`.
- `workflows`: a payment workflow in Quorate and DBOS. `workflow_classes` has its Quorate objects.
- `raw_clients`: minimal clients that use as little CPU as possible.
- `library_clients`: the clients that applications use, `quorate.AsyncObjects` and asyncpg.
"""
