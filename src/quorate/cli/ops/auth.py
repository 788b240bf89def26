"""`quorate auth`: creates the etcd users and roles that limit each application to its own keys and recipes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Final

import click
from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import Message

from quorate.cli.common.errors import CliError, UnavailableError
from quorate.cli.common.paths import split_arguments
from quorate.cli.common.terminal import echo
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
@click.argument("applications", metavar="[APPLICATION]...", nargs=-1, callback=split_arguments)
@click.option("--keep-existing", is_flag=True, help="Trust the users and roles that exist already.")
@cluster_options
def enable(cluster: ConnectionConfig, applications: tuple[str, ...], keep_existing: bool) -> None:
    """Enable authentication in the etcd API.

    This needs an operator's certificate, whose name gets the root role. Each APPLICATION is added first, as by
    `quorate auth add`. Clients without a user lose their access.
    """

    async def run(editor: AuthEditor) -> None:
        cert = cluster.options.get("cert")
        operator = describe_certificate(Path(cert)).identity if cert else None
        if operator is None or operator.kind != "operator":
            raise CliError("pass an operator's certificate with --cert or QUORATE_CERT: its name gets full access.")
        for name in applications:
            check_application_name(name, operator.name)
        await editor.enable(operator.name, applications, keep_existing=keep_existing)
        echo("authentication is enabled")

    _run(cluster, run)


@auth.command()
@click.argument("name")
@click.option("--root", "is_root", is_flag=True, help="Grant full access, for an operator.")
@cluster_options
def add(cluster: ConnectionConfig, name: str, is_root: bool) -> None:
    """Add the etcd user and role of an application.

    The user may use the keys, locks, elections, queues and other recipes whose names start with NAME/.
    """

    async def run(editor: AuthEditor) -> None:
        await (editor.add_operator if is_root else editor.add_application)(name)
        if not (await editor.status()).enabled:
            echo("Warning: users and roles have no effect until `quorate auth enable --keep-existing`.", err=True)

    _run(cluster, run)


class AuthEditor:
    """Adds users and roles. Each step is idempotent, so that an interrupted command can be repeated."""

    def __init__(self, etcd: EtcdClient) -> None:
        self._etcd = etcd
        self._changes: set[tuple[str, bytes]] = set()
        """The distinct requests that succeeded. Each has raised the auth revision by one, if no user existed before."""

    async def status(self) -> pb.AuthStatusResponse:
        return await self._call("AuthStatus", Empty(), pb.AuthStatusResponse)

    async def enable(self, operator: str, applications: Sequence[str], *, keep_existing: bool) -> None:
        """Add the users and enable authentication. Until then, any client can make itself root, so check for that."""
        before = await self.status()
        if await self._etcd.current_user(asyncio.get_running_loop().time() + TIMEOUT_S) != operator:
            raise CliError(
                f"the cluster does not identify you as {operator}, so authentication could lock out every client. "
                "Set tls.client_ca on all nodes, and do not pass --user."
            )
        if not keep_existing:  # Also if authentication is on, because any client could have enabled it.
            await self._refuse_existing_users("was already on" if before.enabled else "is still off")
        await self._add_user(ROOT, ROOT)  # etcd's API requires this user.
        await self.add_operator(operator)
        for name in dict.fromkeys(applications):
            await self.add_application(name)
        await self._call("AuthEnable", Empty(), Empty)
        if not keep_existing and (await self.status()).authRevision != before.authRevision + len(self._changes):
            raise CliError(
                "another client may have changed users or roles during this command, and gained full access. Stop "
                "all clients. With etcdctl, disable authentication and delete all users and roles. Then try again."
            )

    async def add_operator(self, name: str) -> None:
        await self._add_user(name, ROOT)
        echo(f"{name} has full access")

    async def add_application(self, name: str) -> None:
        check_application_name(name)
        await self._change("UserAdd", _user_without_password(name))
        if ROOT in (await self._call("UserGet", pb.AuthUserGetRequest(name=name), pb.AuthUserGetResponse)).roles:
            raise CliError(f"the user {name} already has full access: give the application another name.")
        await self._add_user(name, name)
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
            await self._change("RoleGrantPermission", pb.AuthRoleGrantPermissionRequest(name=name, perm=permission))
        echo(f"{name} may use the keys, locks and other recipes whose names start with {name}/")

    async def _refuse_existing_users(self, state: str) -> None:
        users = [*(await self._call("UserList", Empty(), pb.AuthUserListResponse)).users]
        roles = [*(await self._call("RoleList", Empty(), pb.AuthRoleListResponse)).roles]
        if users or roles:
            raise CliError(
                f"authentication {state}: the users {users} and roles {roles} exist, and any client could have "
                "created them. Delete them with etcdctl, or pass --keep-existing if they are yours."
            )

    async def _add_user(self, name: str, role: str) -> None:
        await self._change("UserAdd", _user_without_password(name))
        await self._change("RoleAdd", pb.AuthRoleAddRequest(name=role))
        await self._change("UserGrantRole", pb.AuthUserGrantRoleRequest(user=name, role=role))

    async def _change(self, method: str, request: Message) -> None:
        try:
            await self._call(method, request, Empty)
            self._changes.add((method, request.SerializeToString()))
        except EtcdClientError as error:
            if error.error not in (EtcdError.USER_EXISTS, EtcdError.ROLE_EXISTS):
                raise

    async def _call[M: Message](self, method: str, request: Message, response_type: type[M]) -> M:
        """Send an idempotent request, which can be retried like a read."""
        return await self._etcd.read(lambda each: self._etcd.call(f"Auth/{method}", each, response_type), request)


def _user_without_password(name: str) -> pb.AuthUserAddRequest:
    return pb.AuthUserAddRequest(name=name, options=pb.UserAddOptions(no_password=True))


def _run(cluster: ConnectionConfig, operation: Callable[[AuthEditor], Awaitable[None]]) -> None:
    try:
        settings = make_settings(cluster.url, cluster.options)
    except (ValueError, OSError) as error:
        raise click.UsageError(str(error)) from error

    async def connect_and_run() -> None:
        credentials = settings.tls, settings.user, settings.password
        async with EtcdClient(settings.endpoints, settings.random, TIMEOUT_S, *credentials) as etcd:
            await operation(AuthEditor(etcd))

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
