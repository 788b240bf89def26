"""A transaction manager that commits atomically across the application's own databases.

Read `protocol` first: it holds every safety rule, and does no I/O. `decision_log` stores its records in the cluster,
and `participant` is its interface to a database, which `sql` and `dialects` implement. `runtime` runs recovery in the
background, `in_doubt` serves operators, and `manager` is the public API.
"""
