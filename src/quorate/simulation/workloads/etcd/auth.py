"""Workload activity that checks that granting or revoking an etcd permission takes effect immediately.

In runs with authentication, all clients log in as root, and one of them enables authentication while the others are
working. Occasionally a client creates a guest user and gives it temporary access to one key.
"""

from __future__ import annotations

import asyncio
from random import Random
from typing import Final

from google.protobuf.message import Message

from quorate.client.etcd.client import EtcdClient, EtcdClientError, NotExecuted
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.simulation.workloads.etcd.client import WorkloadClient
from quorate.simulation.workloads.etcd.recorder import RecordedClient

ROOT: Final = "root"
"""The root user's name, password and role."""
PROTECTED_PREFIX: Final = b"rights/"
RETRY_DELAY_S: Final = 0.3
_IGNORED_ERRORS: Final = (EtcdError.USER_EXISTS, EtcdError.ROLE_EXISTS, EtcdError.AUTH_NOT_ENABLED)


async def enable_auth(client: WorkloadClient) -> None:
    """Create the root user and enable authentication, retrying until it succeeds."""
    await _call_with_retries(client, "UserAdd", pb.AuthUserAddRequest(name=ROOT, password=ROOT))
    await _call_with_retries(client, "UserGrantRole", pb.AuthUserGrantRoleRequest(user=ROOT, role=ROOT))
    await _call_with_retries(client, "AuthEnable", pb.AuthEnableRequest())
    client.shared.auth_enabled = True
    client.shared.recorder.coverage["auth enabled"] += 1


async def _call_with_retries(client: WorkloadClient, method: str, request: Message) -> pb.AuthStatusResponse:
    """Call an auth method until it succeeds. The request must be safe to repeat.

    Every response is decoded as that of `AuthStatus`, because the others consist only of the same header field.
    """
    while True:
        try:
            return await client.etcd.raw.call(f"Auth/{method}", request, pb.AuthStatusResponse)
        except NotExecuted as error:
            if error.error in _IGNORED_ERRORS:
                return pb.AuthStatusResponse()
        except EtcdClientError:
            pass
        await asyncio.sleep(RETRY_DELAY_S)


async def grant_and_revoke_role(client: WorkloadClient) -> None:
    """Grant a guest access to a key and check that it works, then revoke it and check that it is denied.

    The key and the role are new each time, because a delayed retry of an earlier grant could still be applied.
    """
    if not client.shared.auth_enabled:
        return
    name, key = f"guest-{client.number}", PROTECTED_PREFIX + client.new_value()
    role = key.decode()
    await _call_with_retries(client, "UserAdd", pb.AuthUserAddRequest(name=name, password=name))
    await _call_with_retries(client, "RoleAdd", pb.AuthRoleAddRequest(name=role))
    permission = pb.Permission(permType=pb.Permission.READWRITE, key=key)
    await _call_with_retries(
        client, "RoleGrantPermission", pb.AuthRoleGrantPermissionRequest(name=role, perm=permission)
    )
    if not await _try_role_change(client, "UserGrantRole", name, role):
        return
    guest = RecordedClient(
        client.shared.recorder, name, client.shared.workload.servers, Random(client.random.random()), user=name
    )
    event_revisions: list[int] = []
    watch_task = asyncio.ensure_future(_collect_revisions(guest.raw, key, event_revisions))
    if (await guest.call(pb.PutRequest(key=key, value=client.new_value()))).error is EtcdError.PERMISSION_DENIED:
        _report_violation(client, f"{name} was denied access to {key!r} after the permission was granted")
    status_before = await _call_with_retries(client, "AuthStatus", pb.AuthStatusRequest())
    if await _try_role_change(client, "UserRevokeRole", name, role):
        write_revision = (await client.etcd.call(pb.PutRequest(key=key, value=client.new_value()))).revision
        for request in (pb.PutRequest(key=key, value=client.new_value()), pb.RangeRequest(key=key)):
            if (await guest.call(request)).response is not None:
                _report_violation(client, f"{name} accessed {key!r} after the permission was revoked")
        if write_revision and event_revisions and event_revisions[-1] >= write_revision:
            _report_violation(
                client,
                f"{name} received an event for {key!r} at revision {event_revisions[-1]} after the permission was "
                "revoked",
            )
        status_after = await _call_with_retries(client, "AuthStatus", pb.AuthStatusRequest())
        if status_after.authRevision <= status_before.authRevision:
            _report_violation(client, f"a role was revoked, but the auth revision is still {status_after.authRevision}")
        client.shared.recorder.coverage["permissions revoked"] += 1
    watch_task.cancel()
    await asyncio.wait([watch_task])
    await guest.close()


async def _try_role_change(client: WorkloadClient, method: str, user: str, role: str) -> bool:
    """Make one attempt to grant or revoke a role. Return false if it failed or its outcome is unknown."""
    request = pb.AuthUserGrantRoleRequest(user=user, role=role)  # A revocation has the same encoding.
    try:
        await client.etcd.raw.call(f"Auth/{method}", request, pb.AuthStatusResponse)
    except EtcdClientError:
        return False
    return True


async def _collect_revisions(guest: EtcdClient, key: bytes, event_revisions: list[int]) -> None:
    """Watch `key` and append the revision of each event to `event_revisions`."""
    async for response in guest.watch(pb.WatchCreateRequest(key=key)):
        event_revisions += [event.kv.mod_revision for event in response.events]


def _report_violation(client: WorkloadClient, text: str) -> None:
    client.shared.recorder.report_violation("permissions", text, client.name)
