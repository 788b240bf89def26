"""Users and roles as replicated state.  Source of what each change does: etcd's `server/auth/store.go`.

The *revision* counts changes, as etcd's does.  A call rests on the revision that its token or this node had when it
came; where that is not the present one any more, nobody knows what the caller may do, and it has to come again.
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

from quorate.services.etcd.store import commands as command
from quorate.services.etcd.store.auth_records import (
    ROOT,
    Permission,
    Role,
    User,
    permission_bytes,
    role_bytes,
    size_bytes,
)
from quorate.services.etcd.store.key_ranges import NO_END, Ranges
from quorate.services.etcd.store.permissions import EVERYTHING, NOBODY, NOTHING, Rights
from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd.errors import EtcdError, Refusal

MAX_BYTES: Final = 4 << 20
"""Of all records: some ten thousand users.  They are compared between nodes at once, which takes milliseconds."""
_REMEMBERED: Final = 10_000
"""Rights that are not worked out anew."""

ENABLE, DISABLE = b"e", b"d"
ADD_USER, DELETE_USER, CHANGE_PASSWORD = b"u", b"U", b"p"
GRANT_ROLE, REVOKE_ROLE = b"g", b"G"
ADD_ROLE, DELETE_ROLE = b"r", b"R"
GRANT_PERMISSION, REVOKE_PERMISSION = b"k", b"K"
"""Changes; what comes with them is the request of that call."""

_key: Final = attrgetter("key")
_range_end: Final = attrgetter("range_end")

Change: TypeAlias = Callable[[Any], bool]
"""(request) -> whether anything has changed.  Raises Refusal before it changes anything."""


class Switch(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """What there is beside the records."""

    enabled: bool = False
    revision: int = 1
    enabled_revision: int = 0
    """When it was switched on last.  Tokens of an earlier time are void."""


class Accounts:
    """Of one store."""

    def __init__(self) -> None:
        self.enabled = False
        """False: everybody may do everything."""
        self.switch = Switch()
        self.users: dict[str, User] = {}
        self.roles: dict[str, Role] = {}
        self.changes = 0
        """Grows whenever anybody's rights may have changed."""
        self.held_bytes = 0
        """By all records, as `records.size_bytes` counts."""
        self._rights: dict[str, Rights] = {}
        """By name, and those of `_heads`: as of the last change."""
        self._heads: dict[bytes, Rights] = {}
        self._last: tuple[bytes, Rights] | None = None
        """The head that was opened last: many come in a row."""
        self._changes: Final[Mapping[bytes, tuple[type[Message], Change]]] = {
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
        return self.switch.revision

    # --- who may do what ---

    def open(self, entry: bytes) -> tuple[Rights | None, bytes]:
        """Whose command this is, and the command.  None: it is the cluster's own."""
        if self._last is not None and entry.startswith(self._last[0]):
            # A head says how long it is, so none is the beginning of another.
            return self._last[1], entry[len(self._last[0]) :]
        if entry[:1] != command.AS:
            return (None if entry[:1] == command.EXPIRE else NOBODY), entry
        end = int.from_bytes(entry[1:3])
        head = entry[:end]
        rights = self._heads.get(head)
        if rights is None:
            try:
                rights = self.rights(*command.user_of(head))
            except (struct_error, UnicodeDecodeError):
                return NOBODY, b""  # which is no command
            if len(self._heads) >= _REMEMBERED:
                self._heads.clear()
            self._heads[head] = rights
        self._last = head, rights
        return rights, entry[end:]

    def rights(self, name: str, revision: int) -> Rights:
        """Of a user whose call rests on that revision."""
        if not name:
            return NOBODY
        rights = self._rights.get(name)
        if rights is None:
            if len(self._rights) >= _REMEMBERED:
                self._rights.clear()
            self._rights[name] = rights = self._rights_of(name)
        if revision < self.revision:
            return Rights(name, NOTHING, NOTHING, EtcdError.AUTH_REVISION_OLD, rights.root_error)
        return rights

    def _rights_of(self, name: str) -> Rights:
        user = self.users.get(name)
        if user is None:
            return Rights(name, NOTHING, NOTHING, EtcdError.PERMISSION_DENIED, EtcdError.USER_NOT_FOUND)
        if ROOT in user.roles:
            return Rights(name, EVERYTHING, EVERYTHING, EtcdError.PERMISSION_DENIED, None)
        permissions = [each for role in user.roles if role in self.roles for each in self.roles[role].permissions]
        reads, writes = (
            Ranges((each.key, each.range_end) for each in permissions if each.kind in (kind, pb.Permission.READWRITE))
            for kind in (pb.Permission.READ, pb.Permission.WRITE)
        )
        return Rights(name, reads, writes, EtcdError.PERMISSION_DENIED, EtcdError.PERMISSION_DENIED)

    # --- state as a whole ---

    def load(self, switch: Switch, users: Sequence[User], roles: Sequence[Role]) -> None:
        """In place of all that is known.  Raises ValueError where that cannot be."""
        self.users = {user.name: user for user in users}
        self.roles = {role.name: role for role in roles}
        if len(self.users) < len(users) or len(self.roles) < len(roles):
            raise ValueError("snapshot: two users or two roles of one name")
        self.held_bytes = sum(map(size_bytes, users)) + sum(map(size_bytes, roles))
        self._turn(switch)

    def digest(self) -> bytes:
        """Equal accounts have equal digests."""
        return sha256(msgspec.msgpack.encode((self.switch, [*self.users.values()], [*self.roles.values()]))).digest()

    # --- changes ---

    def is_known_change(self, kind: bytes) -> bool:
        """Return whether `apply` supports a change that starts with this byte."""
        return kind in self._changes

    def apply(self, change: bytes) -> EtcdError | None:
        """One byte that says which, and the request.  Raises DecodeError."""
        known = self._changes.get(change[:1])
        if known is None:
            return EtcdError.MALFORMED
        kind, make = known
        try:
            if make(kind.FromString(change[1:])):
                self._turn(msgspec.structs.replace(self.switch, revision=self.revision + 1))
        except Refusal as refusal:
            return refusal.error
        return None

    def _turn(self, switch: Switch) -> None:
        self.switch = switch
        self.enabled = switch.enabled
        self.changes += 1
        self._rights.clear()
        self._heads.clear()
        self._last = None

    def _enable(self, _: pb.AuthEnableRequest) -> bool:
        if not self.enabled:
            root = self.users.get(ROOT)
            if root is None:
                raise Refusal(EtcdError.NO_ROOT_USER)
            if ROOT not in root.roles:
                raise Refusal(EtcdError.NO_ROOT_ROLE)
            self._turn(msgspec.structs.replace(self.switch, enabled=True, enabled_revision=self.revision))
        return False

    def _disable(self, _: pb.AuthDisableRequest) -> bool:
        was_enabled = self.enabled
        self.switch = msgspec.structs.replace(self.switch, enabled=False)
        return was_enabled

    def _user(self, name: str) -> User:
        user = self.users.get(name)
        if user is None:
            raise Refusal(EtcdError.USER_NOT_FOUND)
        return user

    def _role(self, name: str) -> Role:
        role = self.roles.get(name)
        if role is None:
            raise Refusal(EtcdError.ROLE_NOT_FOUND)
        return role

    def _put(self, record: User | Role, more_bytes: int) -> bool:
        """`more_bytes`: how much the record grows.  Measuring a large record would take long."""
        table: dict[str, Any] = self.users if isinstance(record, User) else self.roles
        if more_bytes > 0 and self.held_bytes + more_bytes > MAX_BYTES:
            raise Refusal(EtcdError.NO_SPACE)
        self.held_bytes += more_bytes
        table[record.name] = record
        return True

    def _add_user(self, request: pb.AuthUserAddRequest) -> bool:
        if not request.name:
            raise Refusal(EtcdError.NO_USER)
        if request.name in self.users:
            raise Refusal(EtcdError.USER_EXISTS)
        if len(request.name.encode()) > command.MAX_NAME_BYTES:
            raise Refusal(EtcdError.REQUEST_TOO_LARGE)
        has_password = not request.options.no_password
        user = User(request.name, has_password, _password(request) if has_password else b"")
        return self._put(user, size_bytes(user))

    def _delete_user(self, request: pb.AuthUserDeleteRequest) -> bool:
        if self.enabled and request.name == ROOT:
            raise Refusal(EtcdError.INVALID_AUTH_MANAGEMENT)
        self.held_bytes -= size_bytes(self._user(request.name))
        del self.users[request.name]
        return True

    def _change_password(self, request: pb.AuthUserChangePasswordRequest) -> bool:
        user = self._user(request.name)
        password = _password(request) if user.has_password else b""
        return self._put(msgspec.structs.replace(user, password=password), len(password) - len(user.password))

    def _grant_role(self, request: pb.AuthUserGrantRoleRequest) -> bool:
        user = self._user(request.user)
        if request.role != ROOT:
            self._role(request.role)
        if request.role in user.roles:
            return False
        roles = [*user.roles]
        insort(roles, request.role)
        return self._put(msgspec.structs.replace(user, roles=tuple(roles)), role_bytes(request.role))

    def _revoke_role(self, request: pb.AuthUserRevokeRoleRequest) -> bool:
        if self.enabled and request.name == request.role == ROOT:
            raise Refusal(EtcdError.INVALID_AUTH_MANAGEMENT)
        user = self._user(request.name)
        if request.role not in user.roles:
            raise Refusal(EtcdError.ROLE_NOT_GRANTED)
        return self._put(_without(user, request.role), -role_bytes(request.role))

    def _add_role(self, request: pb.AuthRoleAddRequest) -> bool:
        if not request.name:
            raise Refusal(EtcdError.NO_ROLE)
        if request.name in self.roles:
            raise Refusal(EtcdError.ROLE_EXISTS)
        role = Role(request.name)
        return self._put(role, size_bytes(role))

    def _delete_role(self, request: pb.AuthRoleDeleteRequest) -> bool:
        if self.enabled and request.role == ROOT:
            raise Refusal(EtcdError.INVALID_AUTH_MANAGEMENT)
        self.held_bytes -= size_bytes(self._role(request.role))
        del self.roles[request.role]
        for user in [user for user in self.users.values() if request.role in user.roles]:
            self._put(_without(user, request.role), -role_bytes(request.role))
        return True

    def _grant_permission(self, request: pb.AuthRoleGrantPermissionRequest) -> bool:
        if not request.HasField("perm"):
            raise Refusal(EtcdError.NO_PERMISSION)
        granted = Permission(request.perm.permType, request.perm.key, request.perm.range_end)
        if not granted.key or (granted.range_end not in (b"", NO_END) and granted.key >= granted.range_end):
            raise Refusal(EtcdError.INVALID_AUTH_MANAGEMENT)
        role = self._role(request.name)
        place = _place(role, granted)
        if place is not None:
            before, behind, more_bytes = role.permissions[:place], role.permissions[place + 1 :], 0
        else:
            place = bisect_right(role.permissions, granted.key, key=_key)
            before, behind = role.permissions[:place], role.permissions[place:]
            more_bytes = permission_bytes(granted)
        return self._put(Role(role.name, (*before, granted, *behind)), more_bytes)

    def _revoke_permission(self, request: pb.AuthRoleRevokePermissionRequest) -> bool:
        role = self._role(request.role)
        place = _place(role, request)
        if place is None:
            raise Refusal(EtcdError.PERMISSION_NOT_GRANTED)
        kept = role.permissions[:place] + role.permissions[place + 1 :]
        return self._put(Role(role.name, kept), -permission_bytes(role.permissions[place]))


def _password(request: pb.AuthUserAddRequest | pb.AuthUserChangePasswordRequest) -> bytes:
    """Its hash.  The words for one that is no base64 are etcd's."""
    try:
        return b64decode(request.hashedPassword, validate=True)
    except ValueError:
        raise Refusal(EtcdError.USER_WITHOUT_PASSWORD) from None


def _place(role: Role, keys: Permission | pb.AuthRoleRevokePermissionRequest) -> int | None:
    """Of the permission for the same keys, of which there is one at most."""
    first = bisect_left(role.permissions, keys.key, key=_key)
    last = bisect_right(role.permissions, keys.key, first, key=_key)
    ends = [*map(_range_end, role.permissions[first:last])]
    return first + ends.index(keys.range_end) if keys.range_end in ends else None


def _without(user: User, role: str) -> User:
    return msgspec.structs.replace(user, roles=tuple(each for each in user.roles if each != role))
