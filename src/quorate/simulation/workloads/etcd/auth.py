"""Users and what they may: a right serves as soon as it is granted, and nothing more once it is revoked.

In runs with users, all clients are root, and users are switched on while they work.  Now and then a client invites a
guest, who may use one key for a while.
"""

from __future__ import annotations

import asyncio
from random import Random
from typing import Final

from quorate.checking.etcd.records import Finding
from quorate.client.etcd.client import EtcdClient, EtcdClientError, NotDone
from quorate.simulation.workloads.etcd.client import Client
from quorate.simulation.workloads.etcd.recorder import RecordedClient
from quorate.wire.etcd.errors import EtcdError
from quorate.wire.etcd.messages import PutRequest, RangeRequest, ResponseHeader, WatchCreateRequest
from quorate.wire.etcd.protobuf import Message, int64, message, octets, text, uint64

ROOT: Final = "root"
"""Its name, its password and its role."""
GUARDED: Final = b"rights/"
AGAIN_S: Final = 0.3
READWRITE: Final = 2
_THERE: Final = (EtcdError.USER_EXISTS, EtcdError.ROLE_EXISTS, EtcdError.AUTH_NOT_ENABLED)


class Named(Message):
    """AuthUserAddRequest, and with a name alone AuthRoleAddRequest."""

    name: str = text(1)
    password: str = text(2)


class RoleOfUser(Message):
    """AuthUserGrantRoleRequest and AuthUserRevokeRoleRequest."""

    user: str = text(1)
    role: str = text(2)


class Permission(Message):
    permType: int = int64(1)
    key: bytes = octets(2)


class Grant(Message):
    """AuthRoleGrantPermissionRequest."""

    name: str = text(1)
    perm: Permission = message(2, Permission)


class Done(Message):
    """Any response, AuthStatusResponse as well."""

    header: ResponseHeader = message(1, ResponseHeader)
    authRevision: int = uint64(3)


async def switch_on(client: Client) -> None:
    """However long it takes."""
    await _insist(client, "UserAdd", Named(name=ROOT, password=ROOT))
    await _insist(client, "UserGrantRole", RoleOfUser(user=ROOT, role=ROOT))
    await _insist(client, "AuthEnable", Named())
    client.world.users_are_on = True
    client.world.recorder.coverage["users switched on"] += 1


async def _insist(client: Client, method: str, request: Message) -> Done:
    """Until it is done; all of these may be done twice."""
    while True:
        try:
            return await client.etcd.etcd.call(f"Auth/{method}", request, Done)
        except NotDone as error:
            if error.error in _THERE:
                return Done()
        except EtcdClientError:
            pass
        await asyncio.sleep(AGAIN_S)


async def use_rights(client: Client) -> None:
    """Grant a guest a right, see that it serves, revoke it, and see that it serves no more.

    Key and role are new each time: of what was granted before, an attempt that was lost may be done only now.
    """
    if not client.world.users_are_on:
        return
    name, key = f"guest-{client.number}", GUARDED + client.new_value()
    role = key.decode()
    await _insist(client, "UserAdd", Named(name=name, password=name))
    await _insist(client, "RoleAdd", Named(name=role))
    await _insist(client, "RoleGrantPermission", Grant(name=role, perm=Permission(permType=READWRITE, key=key)))
    if not await _try(client, "UserGrantRole", name, role):
        return
    guest = RecordedClient(client.world.recorder, name, client.world.servers, Random(client.random.random()), user=name)
    told: list[int] = []
    listening = asyncio.ensure_future(_listen(guest.etcd, key, told))
    if (await guest.do(PutRequest(key=key, value=client.new_value()))).error is EtcdError.PERMISSION_DENIED:
        _blame(client, f"{name} may not use {key!r}, which was granted")
    before = await _insist(client, "AuthStatus", Named())
    if await _try(client, "UserRevokeRole", name, role):
        written = (await client.etcd.do(PutRequest(key=key, value=client.new_value()))).revision
        for request in (PutRequest(key=key, value=client.new_value()), RangeRequest(key=key)):
            if (await guest.do(request)).response is not None:
                _blame(client, f"{name} used {key!r} after that was revoked")
        if written and told and told[-1] >= written:
            _blame(client, f"{name} was told of {key!r} at revision {told[-1]}, after that was revoked")
        after = await _insist(client, "AuthStatus", Named())
        if after.authRevision <= before.authRevision:
            _blame(client, f"users changed, and their revision is {after.authRevision} still")
        client.world.recorder.coverage["rights revoked"] += 1
    listening.cancel()
    await asyncio.wait([listening])
    await guest.close()


async def _try(client: Client, method: str, user: str, role: str) -> bool:
    """False where nobody knows whether it was done, or will be."""
    try:
        await client.etcd.etcd.call(f"Auth/{method}", RoleOfUser(user=user, role=role), Done)
    except EtcdClientError:
        return False
    return True


async def _listen(guest: EtcdClient, key: bytes, told: list[int]) -> None:
    """Note of which revisions a watch is told."""
    async for response in guest.watch(WatchCreateRequest(key=key)):
        told += [event.kv.mod_revision for event in response.events]


def _blame(client: Client, what: str) -> None:
    client.world.recorder.late.append(Finding("rights", what, client.world.recorder.now_s(), client.name))
