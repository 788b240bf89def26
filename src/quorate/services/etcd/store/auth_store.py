"""The replicated users and roles of the etcd service, and the commands that change them.

The auth revision counts changes to users and roles, as in etcd. Each request carries the auth revision from its token,
or the one that its node had when the request arrived. If that revision is no longer current, the caller's permissions
may have changed. The request then fails with AUTH_REVISION_OLD, and the client must retry it.

Source for the semantics of each change: etcd's `server/auth/store.go`.
"""

from __future__ import annotations

from base64 import b64decode
from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Mapping, Sequence
from hashlib import sha256
from operator import attrgetter
from struct import error as struct_error
from typing import Any, Final, TypeAlias

import msgspec
from google.protobuf.message import Message

from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError, EtcdRequestError
from quorate.services.etcd.store import commands
from quorate.services.etcd.store.auth_records import (
    ROOT,
    Permission,
    Role,
    User,
    permission_bytes,
    role_grant_bytes,
    size_bytes,
)
from quorate.services.etcd.store.key_ranges import NO_END, KeyRangeSet
from quorate.services.etcd.store.permissions import ALL_KEYS, ANONYMOUS, NO_KEYS, UserPermissions

MAX_AUTH_STORE_BYTES: Final = 4 << 20
"""Limits the total size of all records, to roughly ten thousand users. The consistency check between nodes hashes all
of them in one call, which takes milliseconds at this size.
"""
_MAX_CACHE_ENTRIES: Final = 10_000
"""Limits each cache of computed permissions."""

ENABLE, DISABLE = b"e", b"d"
ADD_USER, DELETE_USER, CHANGE_PASSWORD = b"u", b"U", b"p"
GRANT_ROLE, REVOKE_ROLE = b"g", b"G"
ADD_ROLE, DELETE_ROLE = b"r", b"R"
GRANT_PERMISSION, REVOKE_PERMISSION = b"k", b"K"
"""The first byte of an auth change. The encoded request of the corresponding RPC follows it."""

_key: Final = attrgetter("key")
_range_end: Final = attrgetter("range_end")

ChangeHandler: TypeAlias = Callable[[Any], bool]
"""Applies a request, and returns whether to increment the auth revision. If it raises `EtcdRequestError`, it has
changed nothing.
"""


class AuthState(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The replicated record of whether etcd authentication is enabled, and of the current auth revision."""

    enabled: bool = False
    revision: int = 1
    enabled_revision: int = 0
    """The auth revision at which authentication was last enabled. Simple tokens issued before that are invalid."""


class AuthStore:
    """Stores etcd's users and roles, applies changes to them, and computes each user's permissions."""

    def __init__(self) -> None:
        self.enabled = False
        """Whether authentication is enabled. If it is not, every request is permitted."""
        self.state = AuthState()
        self.users: dict[str, User] = {}
        self.roles: dict[str, Role] = {}
        self.change_count = 0
        """Incremented whenever any user's permissions may have changed, so that caches can detect stale entries."""
        self.total_bytes = 0
        """The total size of all records, as computed by `auth_records.size_bytes`."""
        self._permissions_by_user: dict[str, UserPermissions] = {}
        """This cache and the next one are cleared on every change."""
        self._permissions_by_prefix: dict[bytes, UserPermissions] = {}
        self._last_prefix: tuple[bytes, UserPermissions] | None = None
        """The most recently parsed user prefix, since consecutive commands often come from the same user."""
        self._handlers: Final[Mapping[bytes, tuple[type[Message], ChangeHandler]]] = {
            ENABLE: (pb.AuthEnableRequest, self._enable),
            DISABLE: (pb.AuthDisableRequest, self._disable),
            ADD_USER: (pb.AuthUserAddRequest, self._add_user),
            DELETE_USER: (pb.AuthUserDeleteRequest, self._delete_user),
            CHANGE_PASSWORD: (pb.AuthUserChangePasswordRequest, self._change_password),
            GRANT_ROLE: (pb.AuthUserGrantRoleRequest, self._grant_role),
            REVOKE_ROLE: (pb.AuthUserRevokeRoleRequest, self._revoke_role),
            ADD_ROLE: (pb.AuthRoleAddRequest, self._add_role),
            DELETE_ROLE: (pb.AuthRoleDeleteRequest, self._delete_role),
            GRANT_PERMISSION: (pb.AuthRoleGrantPermissionRequest, self._grant_permission),
            REVOKE_PERMISSION: (pb.AuthRoleRevokePermissionRequest, self._revoke_permission),
        }

    @property
    def revision(self) -> int:
        return self.state.revision

    # --- permissions -------------

    def unwrap_command(self, raw_command: bytes) -> tuple[UserPermissions | None, bytes]:
        """Split a command into its user's permissions and the command without the user prefix.

        The permissions are None for a lease expiry, which the leader proposes itself and which needs no check.
        """
        if self._last_prefix is not None and raw_command.startswith(self._last_prefix[0]):
            # A user prefix contains its own length, so it cannot be the start of a different one.
            return self._last_prefix[1], raw_command[len(self._last_prefix[0]) :]
        if raw_command[:1] != commands.AS_USER:
            return (None if raw_command[:1] == commands.EXPIRE else ANONYMOUS), raw_command
        end = int.from_bytes(raw_command[1:3])
        prefix = raw_command[:end]
        permissions = self._permissions_by_prefix.get(prefix)
        if permissions is None:
            try:
                permissions = self.permissions_for(*commands.decode_user_prefix(prefix))
            except struct_error, UnicodeDecodeError:
                return ANONYMOUS, b""  # the empty command does not decode either
            if len(self._permissions_by_prefix) >= _MAX_CACHE_ENTRIES:
                self._permissions_by_prefix.clear()
            self._permissions_by_prefix[prefix] = permissions
        self._last_prefix = prefix, permissions
        return permissions, raw_command[end:]

    def permissions_for(self, name: str, revision: int) -> UserPermissions:
        """Return the permissions of the user `name` for a request made at auth revision `revision`."""
        if not name:
            return ANONYMOUS
        permissions = self._permissions_by_user.get(name)
        if permissions is None:
            if len(self._permissions_by_user) >= _MAX_CACHE_ENTRIES:
                self._permissions_by_user.clear()
            self._permissions_by_user[name] = permissions = self._compute_permissions(name)
        if revision < self.revision:
            return UserPermissions(name, NO_KEYS, NO_KEYS, EtcdError.AUTH_REVISION_OLD, permissions.root_error)
        return permissions

    def _compute_permissions(self, name: str) -> UserPermissions:
        user = self.users.get(name)
        if user is None:
            return UserPermissions(name, NO_KEYS, NO_KEYS, EtcdError.PERMISSION_DENIED, EtcdError.USER_NOT_FOUND)
        if ROOT in user.roles:
            return UserPermissions(name, ALL_KEYS, ALL_KEYS, EtcdError.PERMISSION_DENIED, None)
        grants = [item for role in user.roles if role in self.roles for item in self.roles[role].permissions]
        readable, writable = (
            KeyRangeSet((item.key, item.range_end) for item in grants if item.kind in (kind, pb.Permission.READWRITE))
            for kind in (pb.Permission.READ, pb.Permission.WRITE)
        )
        return UserPermissions(name, readable, writable, EtcdError.PERMISSION_DENIED, EtcdError.PERMISSION_DENIED)

    # --- snapshots -------------

    def load(self, state: AuthState, users: Sequence[User], roles: Sequence[Role]) -> None:
        """Replace all users, roles and auth state. Raise ValueError if a name occurs twice."""
        self.users = {user.name: user for user in users}
        self.roles = {role.name: role for role in roles}
        if len(self.users) < len(users) or len(self.roles) < len(roles):
            raise ValueError("snapshot: duplicate user or role name")
        self.total_bytes = sum(map(size_bytes, users)) + sum(map(size_bytes, roles))
        self._set_state(state)

    def digest(self) -> bytes:
        """Return a SHA-256 digest of the auth state, users and roles, for comparison between replicas."""
        return sha256(msgspec.msgpack.encode((self.state, [*self.users.values()], [*self.roles.values()]))).digest()

    # --- changes ---

    def is_known_change(self, kind: bytes) -> bool:
        """Return whether `apply` supports a change that starts with this byte."""
        return kind in self._handlers

    def apply(self, change: bytes) -> EtcdError | None:
        """Apply a change, which is a kind byte followed by an encoded request. Return the error if it is rejected.

        Raises:
            DecodeError: The request is malformed.
        """
        request_type, handler = self._handlers[change[:1]]
        try:
            if handler(request_type.FromString(change[1:])):
                self._set_state(msgspec.structs.replace(self.state, revision=self.revision + 1))
        except EtcdRequestError as rejection:
            return rejection.error
        return None

    def _set_state(self, state: AuthState) -> None:
        self.state = state
        self.enabled = state.enabled
        self.change_count += 1
        self._permissions_by_user.clear()
        self._permissions_by_prefix.clear()
        self._last_prefix = None

    def _enable(self, _: pb.AuthEnableRequest) -> bool:
        if not self.enabled:
            root = self.users.get(ROOT)
            if root is None:
                raise EtcdRequestError(EtcdError.NO_ROOT_USER)
            if ROOT not in root.roles:
                raise EtcdRequestError(EtcdError.NO_ROOT_ROLE)
            self._set_state(msgspec.structs.replace(self.state, enabled=True, enabled_revision=self.revision))
        return False

    def _disable(self, _: pb.AuthDisableRequest) -> bool:
        was_enabled = self.enabled
        self.state = msgspec.structs.replace(self.state, enabled=False)
        return was_enabled

    def _get_user(self, name: str) -> User:
        user = self.users.get(name)
        if user is None:
            raise EtcdRequestError(EtcdError.USER_NOT_FOUND)
        return user

    def _get_role(self, name: str) -> Role:
        role = self.roles.get(name)
        if role is None:
            raise EtcdRequestError(EtcdError.ROLE_NOT_FOUND)
        return role

    def _put_record(self, record: User | Role, added_bytes: int) -> bool:
        """Store a record that grew by `added_bytes`, and return True so that a `ChangeHandler` can return the result.

        The caller computes the growth, because measuring a large record is slow. Raises `EtcdRequestError` if the
        records would exceed `MAX_AUTH_STORE_BYTES`.
        """
        table: dict[str, Any] = self.users if isinstance(record, User) else self.roles
        if added_bytes > 0 and self.total_bytes + added_bytes > MAX_AUTH_STORE_BYTES:
            raise EtcdRequestError(EtcdError.NO_SPACE)
        self.total_bytes += added_bytes
        table[record.name] = record
        return True

    def _add_user(self, request: pb.AuthUserAddRequest) -> bool:
        if not request.name:
            raise EtcdRequestError(EtcdError.NO_USER)
        if request.name in self.users:
            raise EtcdRequestError(EtcdError.USER_EXISTS)
        if len(request.name.encode()) > commands.MAX_NAME_BYTES:
            raise EtcdRequestError(EtcdError.REQUEST_TOO_LARGE)
        has_password = not request.options.no_password
        user = User(request.name, has_password, _decode_password_hash(request) if has_password else b"")
        return self._put_record(user, size_bytes(user))

    def _delete_user(self, request: pb.AuthUserDeleteRequest) -> bool:
        if self.enabled and request.name == ROOT:
            raise EtcdRequestError(EtcdError.INVALID_AUTH_MANAGEMENT)
        self.total_bytes -= size_bytes(self._get_user(request.name))
        del self.users[request.name]
        return True

    def _change_password(self, request: pb.AuthUserChangePasswordRequest) -> bool:
        user = self._get_user(request.name)
        password = _decode_password_hash(request) if user.has_password else b""
        return self._put_record(msgspec.structs.replace(user, password=password), len(password) - len(user.password))

    def _grant_role(self, request: pb.AuthUserGrantRoleRequest) -> bool:
        user = self._get_user(request.user)
        if request.role != ROOT:
            self._get_role(request.role)
        if request.role in user.roles:
            return False
        roles = [*user.roles]
        insort(roles, request.role)
        return self._put_record(msgspec.structs.replace(user, roles=tuple(roles)), role_grant_bytes(request.role))

    def _revoke_role(self, request: pb.AuthUserRevokeRoleRequest) -> bool:
        if self.enabled and request.name == request.role == ROOT:
            raise EtcdRequestError(EtcdError.INVALID_AUTH_MANAGEMENT)
        user = self._get_user(request.name)
        if request.role not in user.roles:
            raise EtcdRequestError(EtcdError.ROLE_NOT_GRANTED)
        return self._put_record(_without_role(user, request.role), -role_grant_bytes(request.role))

    def _add_role(self, request: pb.AuthRoleAddRequest) -> bool:
        if not request.name:
            raise EtcdRequestError(EtcdError.EMPTY_ROLE_NAME)
        if request.name in self.roles:
            raise EtcdRequestError(EtcdError.ROLE_EXISTS)
        role = Role(request.name)
        return self._put_record(role, size_bytes(role))

    def _delete_role(self, request: pb.AuthRoleDeleteRequest) -> bool:
        if self.enabled and request.role == ROOT:
            raise EtcdRequestError(EtcdError.INVALID_AUTH_MANAGEMENT)
        self.total_bytes -= size_bytes(self._get_role(request.role))
        del self.roles[request.role]
        for user in [user for user in self.users.values() if request.role in user.roles]:
            self._put_record(_without_role(user, request.role), -role_grant_bytes(request.role))
        return True

    def _grant_permission(self, request: pb.AuthRoleGrantPermissionRequest) -> bool:
        if not request.HasField("perm"):
            raise EtcdRequestError(EtcdError.PERMISSION_NOT_GIVEN)
        granted = Permission(request.perm.permType, request.perm.key, request.perm.range_end)
        if not granted.key or (granted.range_end not in (b"", NO_END) and granted.key >= granted.range_end):
            raise EtcdRequestError(EtcdError.INVALID_AUTH_MANAGEMENT)
        role = self._get_role(request.name)
        index = _find_permission(role, granted)
        if index is not None:
            before, after, added_bytes = role.permissions[:index], role.permissions[index + 1 :], 0
        else:
            index = bisect_right(role.permissions, granted.key, key=_key)
            before, after = role.permissions[:index], role.permissions[index:]
            added_bytes = permission_bytes(granted)
        return self._put_record(Role(role.name, (*before, granted, *after)), added_bytes)

    def _revoke_permission(self, request: pb.AuthRoleRevokePermissionRequest) -> bool:
        role = self._get_role(request.role)
        index = _find_permission(role, request)
        if index is None:
            raise EtcdRequestError(EtcdError.PERMISSION_NOT_GRANTED)
        remaining = role.permissions[:index] + role.permissions[index + 1 :]
        return self._put_record(Role(role.name, remaining), -permission_bytes(role.permissions[index]))


def _decode_password_hash(request: pb.AuthUserAddRequest | pb.AuthUserChangePasswordRequest) -> bytes:
    """Return the password hash in `request`. Invalid base64 is rejected with the same error as in etcd."""
    try:
        return b64decode(request.hashedPassword, validate=True)
    except ValueError:
        raise EtcdRequestError(EtcdError.USER_WITHOUT_PASSWORD) from None


def _find_permission(role: Role, key_range: Permission | pb.AuthRoleRevokePermissionRequest) -> int | None:
    """Return the index of the role's permission for exactly this key range, or None. There is at most one."""
    first = bisect_left(role.permissions, key_range.key, key=_key)
    last = bisect_right(role.permissions, key_range.key, first, key=_key)
    range_ends = [*map(_range_end, role.permissions[first:last])]
    return first + range_ends.index(key_range.range_end) if key_range.range_end in range_ends else None


def _without_role(user: User, role: str) -> User:
    return msgspec.structs.replace(user, roles=tuple(item for item in user.roles if item != role))
