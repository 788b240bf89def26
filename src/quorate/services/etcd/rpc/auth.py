"""The calls of the Auth service."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final, TypeAlias

from google.protobuf.message import Message

from quorate.net.grpc.api import Call
from quorate.services.etcd.auth.authenticator import Callers
from quorate.services.etcd.auth.passwords import Passwords
from quorate.services.etcd.auth.tokens import Tokens
from quorate.services.etcd.common.response_header import HeaderWriter
from quorate.services.etcd.pipeline.decode import UnaryHandler, decode
from quorate.services.etcd.pipeline.proposer import Proposer
from quorate.services.etcd.pipeline.read_queue import Reads
from quorate.services.etcd.store import auth_store as change
from quorate.services.etcd.store import commands
from quorate.services.etcd.store.auth_records import permission_message
from quorate.services.etcd.store.permissions import Rights
from quorate.services.etcd.store.result import Result
from quorate.services.etcd.store.store import Store
from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd.errors import EtcdError, Refusal
from quorate.wire.etcd.fast_encode import bytes_field

_SERVICE: Final = "/etcdserverpb.Auth/"

Answer: TypeAlias = Callable[[Rights | None, Any], Message]
"""(what the caller may do; None where that is everything, request) -> response without its header.  Raises Refusal."""


class AuthCalls:
    """Changes go through the log as they come, but for passwords, which are hashed before.

    Reads, and whatever needs a password, wait for a barrier first: so strangers have nothing hashed, and nobody is
    judged by what was true before.
    """

    def __init__(
        self,
        store: Store,
        callers: Callers,
        tokens: Tokens,
        passwords: Passwords,
        proposer: Proposer,
        reads: Reads,
        header: HeaderWriter,
    ) -> None:
        self._store = store
        self._accounts = store.accounts
        self._callers = callers
        self._tokens = tokens
        self._passwords = passwords
        self._proposer = proposer
        self._reads = reads
        self._header = header

    def methods(self) -> Mapping[str, UnaryHandler]:
        changes: Mapping[str, tuple[bytes, type[Message]]] = {
            "AuthEnable": (change.ENABLE, pb.AuthEnableRequest),
            "AuthDisable": (change.DISABLE, pb.AuthDisableRequest),
            "UserDelete": (change.DELETE_USER, pb.AuthUserDeleteRequest),
            "UserGrantRole": (change.GRANT_ROLE, pb.AuthUserGrantRoleRequest),
            "UserRevokeRole": (change.REVOKE_ROLE, pb.AuthUserRevokeRoleRequest),
            "RoleAdd": (change.ADD_ROLE, pb.AuthRoleAddRequest),
            "RoleDelete": (change.DELETE_ROLE, pb.AuthRoleDeleteRequest),
            "RoleGrantPermission": (change.GRANT_PERMISSION, pb.AuthRoleGrantPermissionRequest),
            "RoleRevokePermission": (change.REVOKE_PERMISSION, pb.AuthRoleRevokePermissionRequest),
        }
        reads: Mapping[str, tuple[type[Message], Answer]] = {
            "AuthStatus": (pb.AuthStatusRequest, self._status),
            "UserGet": (pb.AuthUserGetRequest, self._get_user),
            "UserList": (pb.AuthUserListRequest, self._list_users),
            "RoleGet": (pb.AuthRoleGetRequest, self._get_role),
            "RoleList": (pb.AuthRoleListRequest, self._list_roles),
        }
        return {
            **{_SERVICE + name: partial(self._change, *which) for name, which in changes.items()},
            **{_SERVICE + name: partial(self._read, *which) for name, which in reads.items()},
            _SERVICE + "UserAdd": partial(self._behind_barrier, pb.AuthUserAddRequest, self._add_user),
            _SERVICE + "UserChangePassword": partial(
                self._behind_barrier, pb.AuthUserChangePasswordRequest, self._change_password
            ),
            _SERVICE + "Authenticate": partial(self._behind_barrier, pb.AuthenticateRequest, self._log_in),
        }

    def _behind_barrier(
        self, kind: type[Message], then: Callable[[tuple[Call, Any]], Result | None], call: Call, message: bytes
    ) -> None:
        request = decode(kind, call, message)
        if request is not None:
            self._reads.add(call, (call, request), then, len(message))

    # --- changes -------------------------------------------------------------------------------

    def _change(self, which: bytes, kind: type[Message], call: Call, message: bytes) -> None:
        if decode(kind, call, message) is not None:
            self._proposer.propose(commands.ACCOUNTS + which + message, call)

    def _add_user(self, asked: tuple[Call, pb.AuthUserAddRequest]) -> None:
        request = asked[1]
        # etcd hashes the empty password rather than take a hash that was given.
        is_hashed = request.options.no_password or (request.hashedPassword and not request.password)
        self._hash(change.ADD_USER, *asked, is_hashed=bool(is_hashed))

    def _change_password(self, asked: tuple[Call, pb.AuthUserChangePasswordRequest]) -> None:
        self._hash(change.CHANGE_PASSWORD, *asked, is_hashed=not asked[1].password)

    def _hash(
        self,
        which: bytes,
        call: Call,
        request: pb.AuthUserAddRequest | pb.AuthUserChangePasswordRequest,
        *,
        is_hashed: bool,
    ) -> None:
        """Raises Refusal."""
        limits = self._callers.limits(call)
        if limits is not None:
            limits.check_root()

        def propose(hashed: str) -> None:
            request.hashedPassword, request.password = hashed, ""
            self._proposer.propose(commands.ACCOUNTS + which + request.SerializeToString(), call)

        if is_hashed:
            propose(request.hashedPassword)
        else:
            self._passwords.hash(request.password, call, lambda hashed: propose(b64encode(hashed).decode()))

    # --- logging in ----------------------------------------------------------------------------

    def _log_in(self, asked: tuple[Call, pb.AuthenticateRequest]) -> None:
        """Raises Refusal."""
        call, request = asked
        if not self._accounts.enabled:
            raise Refusal(EtcdError.AUTH_NOT_ENABLED)
        user = self._accounts.users.get(request.name)
        if user is None:
            raise Refusal(EtcdError.AUTH_FAILED)
        if not user.has_password:
            raise Refusal(EtcdError.USER_WITHOUT_PASSWORD)
        self._passwords.check(request.password, user.password, call, partial(self._checked, asked, user.password))

    def _checked(self, asked: tuple[Call, pb.AuthenticateRequest], hashed: bytes, is_right: bool) -> None:
        call, request = asked
        user = self._accounts.users.get(request.name)
        try:
            if not self._accounts.enabled or user is None or user.password != hashed:
                self._log_in(asked)  # It was changed meanwhile.
            elif not is_right:
                raise Refusal(EtcdError.AUTH_FAILED)
            else:
                token = self._tokens.issue(user, self._callers.cluster_ms)
                call.reply(self._header.write(self._store.revision) + bytes_field(2, token.encode()))
        except Refusal as refusal:
            call.fail(*refusal.error.value)

    # --- reads ---------------------------------------------------------------------------------

    def _read(self, kind: type[Message], answer: Answer, call: Call, message: bytes) -> None:
        def read(asked: tuple[Call, Message]) -> Result:
            response = answer(self._callers.limits(asked[0]), asked[1])
            return Result(self._store.revision, response.SerializeToString())

        self._behind_barrier(kind, read, call, message)

    def _status(self, limits: Rights | None, _: pb.AuthStatusRequest) -> pb.AuthStatusResponse:
        if limits is not None:
            limits.check_root()
        return pb.AuthStatusResponse(enabled=self._accounts.enabled, authRevision=self._accounts.revision)

    def _get_user(self, limits: Rights | None, request: pb.AuthUserGetRequest) -> pb.AuthUserGetResponse:
        """Everybody may know about himself."""
        if limits is not None and limits.name != request.name:
            limits.check_root()
        user = self._accounts.users.get(request.name)
        if user is None:
            raise Refusal(EtcdError.USER_NOT_FOUND)
        return pb.AuthUserGetResponse(roles=user.roles)

    def _list_users(self, limits: Rights | None, _: pb.AuthUserListRequest) -> pb.AuthUserListResponse:
        if limits is not None:
            limits.check_root()
        return pb.AuthUserListResponse(users=sorted(self._accounts.users))

    def _get_role(self, limits: Rights | None, request: pb.AuthRoleGetRequest) -> pb.AuthRoleGetResponse:
        """And about the roles that he has."""
        if limits is not None:
            user = self._accounts.users.get(limits.name)
            if user is None or request.role not in user.roles:
                limits.check_root()
        role = self._accounts.roles.get(request.role)
        if role is None:
            raise Refusal(EtcdError.ROLE_NOT_FOUND)
        return pb.AuthRoleGetResponse(perm=map(permission_message, role.permissions))

    def _list_roles(self, limits: Rights | None, _: pb.AuthRoleListRequest) -> pb.AuthRoleListResponse:
        if limits is not None:
            limits.check_root()
        return pb.AuthRoleListResponse(roles=sorted(self._accounts.roles))
