"""Atomic transactions across PostgreSQL, MySQL and MariaDB databases, with the decisions in a Quorate or etcd cluster.

SQL databases need the extra `quorate-cluster[sql]` and a driver.
"""

from quorate.client.twophase.in_doubt import InDoubt
from quorate.client.twophase.manager import (
    AsyncGlobalTransaction,
    AsyncTransactionManager,
    GlobalTransaction,
    TransactionManager,
)
from quorate.client.twophase.participant import Branch, Participant
from quorate.client.twophase.protocol import Outcome, TransactionAborted
from quorate.client.twophase.schema import create_table, create_table_sql

__all__ = [
    "AsyncGlobalTransaction",
    "AsyncTransactionManager",
    "Branch",
    "GlobalTransaction",
    "InDoubt",
    "Outcome",
    "Participant",
    "TransactionAborted",
    "TransactionManager",
    "create_table",
    "create_table_sql",
]
