"""`quorate auth`: creates the etcd users and roles that limit each application to its own keys and recipes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final, TypeVar

import click
from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import Message

from quorate.cli.common.errors import CliError, UnavailableError
from quorate.cli.kv.connect import ConnectionConfig, cluster_options
from quorate.client.etcd.client import EtcdClient
from quorate.client.etcd.errors import EtcdClientError
from quorate.client.recipes.wait_queue import RECIPE_KINDS, recipe_key
from quorate.client.shared.config import make_settings
from quorate.client.shared.session import SESSIONS_PREFIX, session_id_prefix
from quorate.client.shared.values import prefix_range_end
from quorate.common.docs_links import docs_help
from quorate.common.security.ca import CertificateError, check_application_name, describe_certificate
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError

M = TypeVar("M", bound=Message)

ROOT: Final = "root"
TIMEOUT_S: Final = 30.0
"""Long enough for nodes that have just been started to form their cluster."""

EPILOG = """\b
Examples:
  quorate auth enable shop     require users, and add yourself and shop
  quorate auth add billing     add another application
  quorate auth add bob --root  add another operator

The users have no password: the name in a certificate is its user name. Use etcdctl for other changes to users and
roles.
""" + docs_help("operations/access-control.md")


@click.group(epilog=EPILOG)
def auth() -> None:
    """Limit each application to its own keys, locks and queues."""


@auth.command()
@click.argument("applications", metavar="[APPLICATION]...", nargs=-1)
@click.option("--keep-existing", is_flag=True, help="Trust the users and roles that exist already.")
@cluster_options
def enable(cluster: ConnectionConfig, applications: tuple[str, ...], keep_existing: bool) -> None:
    """Enable authentication in the etcd API.

    This needs an operator's certificate, whose name gets the root role. Each APPLICATION is added first, as by
    `quorate auth add`. Clients without a user lose their access.
    """

    async def run(etcd: EtcdClient) -> None:
        cert = cluster.options.get("cert")
        operator = describe_certificate(Path(cert)).identity if cert else None
        if operator is None or operator.kind != "operator":
            raise CliError("pass an operator's certificate with --cert or QUORATE_CERT: its name gets full access.")
        for name in applications:
            check_application_name(name, operator.name)
        if not keep_existing:
            await _refuse_untrusted_users(etcd)
        await _add_user(etcd, ROOT, ROOT)  # etcd's API requires this user.
        await _add_operator(etcd, operator.name)
        for name in applications:
            await _add_application(etcd, name)
        await _change(etcd, "AuthEnable", pb.AuthEnableRequest())
        click.echo("authentication is enabled")

    _run(cluster, run)


@auth.command()
@click.argument("name")
@click.option("--root", "is_root", is_flag=True, help="Grant full access, for an operator.")
@cluster_options
def add(cluster: ConnectionConfig, name: str, is_root: bool) -> None:
    """Add the etcd user and role of an application.

    The user may use the keys, locks, elections, queues and other recipes whose names start with NAME/.
    """

    async def run(etcd: EtcdClient) -> None:
        await (_add_operator if is_root else _add_application)(etcd, name)
        if not (await etcd.call("Auth/AuthStatus", pb.AuthStatusRequest(), pb.AuthStatusResponse)).enabled:
            click.echo(
                "Warning: every client has full access until you run `quorate auth enable --keep-existing`.", err=True
            )

    _run(cluster, run)


async def _refuse_untrusted_users(etcd: EtcdClient) -> None:
    """Raise `CliError` if users or roles exist while authentication is off, when any client can create them."""

    async def read(method: str, response_type: type[M]) -> M:
        return await etcd.read(lambda message: etcd.call(f"Auth/{method}", message, response_type), Empty())

    if (await read("AuthStatus", pb.AuthStatusResponse)).enabled:
        return
    users = [*(await read("UserList", pb.AuthUserListResponse)).users]
    roles = [*(await read("RoleList", pb.AuthRoleListResponse)).roles]
    if users or roles:
        raise CliError(
            f"authentication is still off: the users {users} and roles {roles} exist, and any client could have "
            "created them. Delete them with etcdctl, or pass --keep-existing if they are yours."
        )


async def _add_operator(etcd: EtcdClient, name: str) -> None:
    await _add_user(etcd, name, ROOT)
    click.echo(f"{name} has full access")


async def _add_application(etcd: EtcdClient, name: str) -> None:
    check_application_name(name)
    await _change(etcd, "UserAdd", _user_without_password(name))
    if ROOT in (await etcd.call("Auth/UserGet", pb.AuthUserGetRequest(name=name), pb.AuthUserGetResponse)).roles:
        raise CliError(f"the user {name} already has full access: give the application another name.")
    await _add_user(etcd, name, name)
    own_prefixes = [
        f"{name}/".encode(),
        *(recipe_key(kind, f"{name}/") for kind in RECIPE_KINDS),
        recipe_key("elections", f"celery-beat:{name}/"),
        SESSIONS_PREFIX + session_id_prefix(name),
    ]
    # A worker checks whether the sessions of a queue's other workers have ended, and those may have another user.
    grants = {SESSIONS_PREFIX: pb.Permission.READ, **dict.fromkeys(own_prefixes, pb.Permission.READWRITE)}
    for prefix, access in grants.items():
        permission = pb.Permission(permType=access, key=prefix, range_end=prefix_range_end(prefix))
        await _change(etcd, "RoleGrantPermission", pb.AuthRoleGrantPermissionRequest(name=name, perm=permission))
    click.echo(f"{name} may use the keys, locks and other recipes whose names start with {name}/")


async def _add_user(etcd: EtcdClient, name: str, role: str) -> None:
    await _change(etcd, "UserAdd", _user_without_password(name))
    await _change(etcd, "RoleAdd", pb.AuthRoleAddRequest(name=role))
    await _change(etcd, "UserGrantRole", pb.AuthUserGrantRoleRequest(user=name, role=role))


def _user_without_password(name: str) -> pb.AuthUserAddRequest:
    return pb.AuthUserAddRequest(name=name, options=pb.UserAddOptions(no_password=True))


async def _change(etcd: EtcdClient, method: str, request: Message) -> None:
    """Make a change unless it has been made before. It is idempotent, and can therefore be retried like a read."""
    try:
        await etcd.read(lambda message: etcd.call(f"Auth/{method}", message, Empty), request)
    except EtcdClientError as error:
        if error.error not in (EtcdError.USER_EXISTS, EtcdError.ROLE_EXISTS):
            raise


def _run(cluster: ConnectionConfig, operation: Callable[[EtcdClient], Awaitable[None]]) -> None:
    try:
        settings = make_settings(cluster.url, cluster.options)
    except (ValueError, OSError) as error:
        raise click.UsageError(str(error)) from error

    async def connect_and_run() -> None:
        credentials = settings.tls, settings.user, settings.password
        async with EtcdClient(settings.endpoints, settings.random, TIMEOUT_S, *credentials) as etcd:
            await operation(etcd)

    try:
        asyncio.run(connect_and_run())
    except CertificateError as error:
        raise CliError(str(error)) from error
    except EtcdClientError as error:
        if error.is_transient:
            raise UnavailableError(
                f"the cluster did not respond ({error}). Run `quorate doctor`, and then repeat this command."
            ) from error
        raise CliError(f"the cluster rejected the request ({error}). Only the root role can manage users.") from error
