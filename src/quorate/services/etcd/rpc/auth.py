"""The handlers of etcd's Auth service: users, roles, permissions and login."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final, TypeAlias

from google.protobuf.message import Message

from quorate.net.grpc.api import Call
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError, EtcdRequestError
from quorate.net.wire.etcd.fast_encode import bytes_field
from quorate.services.etcd.auth.authenticator import Authenticator
from quorate.services.etcd.auth.passwords import PasswordHasher
from quorate.services.etcd.auth.tokens import TokenProvider
from quorate.services.etcd.common.response_header import HeaderWriter
from quorate.services.etcd.pipeline.decode import UnaryHandler, decode
from quorate.services.etcd.pipeline.proposer import Proposer
from quorate.services.etcd.pipeline.read_queue import ReadQueue
from quorate.services.etcd.store import auth_store, commands
from quorate.services.etcd.store.auth_records import permission_message
from quorate.services.etcd.store.permissions import UserPermissions
from quorate.services.etcd.store.result import Result
from quorate.services.etcd.store.store import EtcdStore

_SERVICE: Final = "/etcdserverpb.Auth/"

AuthQuery: TypeAlias = Callable[[UserPermissions | None, Any], Message]
"""Takes the caller's permissions (None if unrestricted) and the request, and returns the response without a header. May
raise `EtcdRequestError`.
"""


class AuthServer:
    """Serves etcd's Auth RPCs, which manage users and roles and exchange passwords for tokens.

    Changes go through the log unmodified, except that passwords are hashed first. Every request waits for a read index.
    This keeps unauthorized clients from triggering expensive hashing, and ensures that a node that lags does not accept
    the token of a replaced password.
    """

    def __init__(
        self,
        store: EtcdStore,
        authenticator: Authenticator,
        tokens: TokenProvider,
        passwords: PasswordHasher,
        proposer: Proposer,
        read_queue: ReadQueue,
        header: HeaderWriter,
    ) -> None:
        self._store = store
        self._auth_store = store.auth_store
        self._authenticator = authenticator
        self._tokens = tokens
        self._passwords = passwords
        self._proposer = proposer
        self._read_queue = read_queue
        self._header = header

    def methods(self) -> Mapping[str, UnaryHandler]:
        changes: Mapping[str, tuple[bytes, type[Message]]] = {
            "AuthEnable": (auth_store.ENABLE, pb.AuthEnableRequest),
            "AuthDisable": (auth_store.DISABLE, pb.AuthDisableRequest),
            "UserDelete": (auth_store.DELETE_USER, pb.AuthUserDeleteRequest),
            "UserGrantRole": (auth_store.GRANT_ROLE, pb.AuthUserGrantRoleRequest),
            "UserRevokeRole": (auth_store.REVOKE_ROLE, pb.AuthUserRevokeRoleRequest),
            "RoleAdd": (auth_store.ADD_ROLE, pb.AuthRoleAddRequest),
            "RoleDelete": (auth_store.DELETE_ROLE, pb.AuthRoleDeleteRequest),
            "RoleGrantPermission": (auth_store.GRANT_PERMISSION, pb.AuthRoleGrantPermissionRequest),
            "RoleRevokePermission": (auth_store.REVOKE_PERMISSION, pb.AuthRoleRevokePermissionRequest),
        }
        queries: Mapping[str, tuple[type[Message], AuthQuery]] = {
            "AuthStatus": (pb.AuthStatusRequest, self._status),
            "UserGet": (pb.AuthUserGetRequest, self._get_user),
            "UserList": (pb.AuthUserListRequest, self._list_users),
            "RoleGet": (pb.AuthRoleGetRequest, self._get_role),
            "RoleList": (pb.AuthRoleListRequest, self._list_roles),
        }
        return {
            **{_SERVICE + name: partial(self._propose_change, *args) for name, args in changes.items()},
            **{_SERVICE + name: partial(self._serve_query, *args) for name, args in queries.items()},
            _SERVICE + "UserAdd": partial(self._after_read_index, pb.AuthUserAddRequest, self._add_user),
            _SERVICE + "UserChangePassword": partial(
                self._after_read_index, pb.AuthUserChangePasswordRequest, self._change_password
            ),
            _SERVICE + "Authenticate": partial(self._after_read_index, pb.AuthenticateRequest, self._authenticate),
        }

    def _after_read_index(
        self,
        request_type: type[Message],
        handler: Callable[[tuple[Call, Any]], Result | None],
        call: Call,
        message: bytes,
    ) -> None:
        request = decode(request_type, call, message)
        if request is not None:
            self._read_queue.add_linearizable(call, (call, request), handler, len(message))

    # --- changes -------------------------------------------------------------------------------

    def _propose_change(self, opcode: bytes, request_type: type[Message], call: Call, message: bytes) -> None:
        command = commands.AUTH + opcode + message
        self._after_read_index(request_type, lambda _: self._proposer.propose(command, call), call, message)

    def _add_user(self, pending: tuple[Call, pb.AuthUserAddRequest]) -> None:
        request = pending[1]
        # If the password is empty and a hash is supplied, the hash is used. etcd hashes the empty password instead.
        is_hashed = request.options.no_password or (request.hashedPassword and not request.password)
        self._hash_and_propose(auth_store.ADD_USER, *pending, is_hashed=bool(is_hashed))

    def _change_password(self, pending: tuple[Call, pb.AuthUserChangePasswordRequest]) -> None:
        self._hash_and_propose(auth_store.CHANGE_PASSWORD, *pending, is_hashed=not pending[1].password)

    def _hash_and_propose(
        self,
        opcode: bytes,
        call: Call,
        request: pb.AuthUserAddRequest | pb.AuthUserChangePasswordRequest,
        *,
        is_hashed: bool,
    ) -> None:
        """Propose `request` with its password replaced by a hash.

        Raises `EtcdRequestError` unless the caller is root.
        """
        permissions = self._authenticator.permissions_if_enabled(call)
        if permissions is not None:
            permissions.check_root()

        def propose(hashed: str) -> None:
            request.hashedPassword, request.password = hashed, ""
            self._proposer.propose(commands.AUTH + opcode + request.SerializeToString(), call)

        if is_hashed:
            propose(request.hashedPassword)
        else:
            self._passwords.hash(request.password, call, lambda hashed: propose(b64encode(hashed).decode()))

    # --- login ---------------------------------------------------------------------------------

    def _authenticate(self, pending: tuple[Call, pb.AuthenticateRequest]) -> None:
        """Start verifying the user's password. Raises `EtcdRequestError` if the user cannot log in with one."""
        call, request = pending
        if not self._auth_store.enabled:
            raise EtcdRequestError(EtcdError.AUTH_NOT_ENABLED)
        user = self._auth_store.users.get(request.name)
        if user is None:
            raise EtcdRequestError(EtcdError.AUTH_FAILED)
        if not user.has_password:
            raise EtcdRequestError(EtcdError.USER_WITHOUT_PASSWORD)
        self._passwords.check(
            request.password, user.password, call, partial(self._on_password_checked, pending, user.password)
        )

    def _on_password_checked(self, pending: tuple[Call, pb.AuthenticateRequest], hashed: bytes, matches: bool) -> None:
        call, request = pending
        user = self._auth_store.users.get(request.name)
        try:
            if not self._auth_store.enabled or user is None or user.password != hashed:
                self._authenticate(pending)  # The user or the auth state changed during the check, so start over.
            elif not matches:
                raise EtcdRequestError(EtcdError.AUTH_FAILED)
            else:
                token = self._tokens.issue(user, self._authenticator.cluster_time_ms)
                self._authenticator.identify(call.peer, user.name)
                call.reply(self._header.write(self._store.revision) + bytes_field(2, token.encode()))
        except EtcdRequestError as rejection:
            call.fail(*rejection.error.value)

    # --- reads ---------------------------------------------------------------------------------

    def _serve_query(self, request_type: type[Message], query: AuthQuery, call: Call, message: bytes) -> None:
        def read(pending: tuple[Call, Message]) -> Result:
            response = query(self._authenticator.permissions_if_enabled(pending[0]), pending[1])
            return Result(self._store.revision, response.SerializeToString())

        self._after_read_index(request_type, read, call, message)

    def _status(self, permissions: UserPermissions | None, _: pb.AuthStatusRequest) -> pb.AuthStatusResponse:
        if permissions is not None:
            permissions.check_root()
        return pb.AuthStatusResponse(enabled=self._auth_store.enabled, authRevision=self._auth_store.revision)

    def _get_user(self, permissions: UserPermissions | None, request: pb.AuthUserGetRequest) -> pb.AuthUserGetResponse:
        """Return a user's roles. Users may query themselves; querying others requires root."""
        if permissions is not None and permissions.name != request.name:
            permissions.check_root()
        user = self._auth_store.users.get(request.name)
        if user is None:
            raise EtcdRequestError(EtcdError.USER_NOT_FOUND)
        return pb.AuthUserGetResponse(roles=user.roles)

    def _list_users(self, permissions: UserPermissions | None, _: pb.AuthUserListRequest) -> pb.AuthUserListResponse:
        if permissions is not None:
            permissions.check_root()
        return pb.AuthUserListResponse(users=sorted(self._auth_store.users))

    def _get_role(self, permissions: UserPermissions | None, request: pb.AuthRoleGetRequest) -> pb.AuthRoleGetResponse:
        """Return a role's permissions. Users may query their own roles; querying others requires root."""
        if permissions is not None:
            user = self._auth_store.users.get(permissions.name)
            if user is None or request.role not in user.roles:
                permissions.check_root()
        role = self._auth_store.roles.get(request.role)
        if role is None:
            raise EtcdRequestError(EtcdError.ROLE_NOT_FOUND)
        return pb.AuthRoleGetResponse(perm=map(permission_message, role.permissions))

    def _list_roles(self, permissions: UserPermissions | None, _: pb.AuthRoleListRequest) -> pb.AuthRoleListResponse:
        if permissions is not None:
            permissions.check_root()
        return pb.AuthRoleListResponse(roles=sorted(self._auth_store.roles))
