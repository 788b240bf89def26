"""The table that the transaction manager needs in each database. It holds the database's id and the markers."""

from __future__ import annotations

from types import MappingProxyType
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from sqlalchemy import Connection, Engine

TABLE: Final = "quorate_twophase"
_POSTGRESQL: Final = (
    f'CREATE TABLE IF NOT EXISTS {TABLE} (id varchar(100) COLLATE "C" PRIMARY KEY, value varchar(32))',
    f"INSERT INTO {TABLE} VALUES ('database', replace(gen_random_uuid()::text, '-', '')) ON CONFLICT DO NOTHING",
)
_MYSQL: Final = (
    f"CREATE TABLE IF NOT EXISTS {TABLE} (id varchar(100) PRIMARY KEY, value varchar(32)) ENGINE=InnoDB CHARSET=ascii",
    f"INSERT IGNORE INTO {TABLE} VALUES ('database', LEFT(SHA2(CONCAT(UUID(), RAND()), 256), 32))",
)
_STATEMENTS: Final = MappingProxyType({"postgresql": _POSTGRESQL, "mysql": _MYSQL, "mariadb": _MYSQL})


def create_table_sql(dialect: str) -> str:
    """Return the SQL that `create_table` runs, for a migration. Each line is one statement.

    Args:
        dialect: `postgresql`, `mysql` or `mariadb`.

    Raises:
        ValueError: The dialect is not supported.
    """
    if dialect not in _STATEMENTS:
        raise ValueError(f"two-phase commit supports {', '.join(_STATEMENTS)}, but not {dialect}")
    return "".join(f"{statement};\n" for statement in _STATEMENTS[dialect])


def create_table(bind: Engine | Connection) -> None:
    """Create the manager's table `quorate_twophase` in a database, unless it exists.

    Args:
        bind: An engine, or a connection that the caller commits. With asyncio, use
            `await connection.run_sync(create_table)`. With Alembic, use `create_table(op.get_bind())`.

    Raises:
        ValueError: The kind of database is not supported.
        TypeError: `bind` is neither a blocking engine nor a blocking connection.
    """
    from sqlalchemy import Connection, Engine

    if isinstance(bind, Engine):
        with bind.begin() as connection:
            create_table(connection)
    elif isinstance(bind, Connection):
        if bind.dialect.name == "postgresql":  # Despite IF NOT EXISTS, concurrent creations can fail.
            bind.exec_driver_sql(f"SELECT pg_advisory_xact_lock(hashtext('{TABLE}'))")
        for statement in create_table_sql(bind.dialect.name).splitlines():
            bind.exec_driver_sql(statement)
    else:
        raise TypeError(
            f"expected an Engine or a Connection, not {type(bind).__name__}; with asyncio, run "
            "`await connection.run_sync(create_table)` inside `async with engine.begin() as connection`, and for an "
            "offline migration, use `create_table_sql`"
        )
