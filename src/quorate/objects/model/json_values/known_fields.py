"""Reports to a node which fields of a record the calling program knows, and which ones it has received but dropped.

The description travels in `quorate-class-versions`, under names that no class can have. Nodes pass that header to the
worker unchanged, and ignore the names that they do not know. `quorate.objects.worker.omitted_fields` reads it.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Mapping
from typing import Any, Final
from weakref import WeakKeyDictionary

from quorate.values.declared_types import DeclaredType, json_names
from quorate.values.layout import canonical_json
from quorate.values.models import DEFAULTED_MEMBER

KNOWN_FIELDS: Final = "$fields"
"""The name of an entry whose number is the `fingerprint` of the caller's parameters, or of a record among them."""
DROPPED_VALUE: Final = "$dropped"
"""The name of an entry whose number is the `member_hash` of a value that the caller has dropped from such a record."""
UNSET_FIELDS: Final = ("$unset", 1)
"""The entry with which a caller asks that each model in the result names its unset fields."""
MAX_ENTRIES: Final = 48
"""Keeps the header within its limit. A node treats a record without an entry like that of another release."""
_HASH_RANGE: Final = 10**9

_dropped: Final[WeakKeyDictionary[type, dict[str | int, frozenset[int]]]] = WeakKeyDictionary()
"""The hashes of each class's dropped members. They belong to the process, because a value can pass between clients."""


def json_keys(declared: DeclaredType) -> Mapping[str, str | int]:
    """Return the key or the position that each field of a record, a named tuple or a `TypedDict` has in JSON."""
    config = getattr(declared.cls, "__struct_config__", None)
    if issubclass(declared.cls, tuple) or (config is not None and config.array_like):
        start = int(config is not None and config.tag is not None)
        return {name: position for position, name in enumerate(declared.fields, start)}
    return json_names(declared.cls)


def fingerprint(keys: Iterable[str | int]) -> int:
    """Identify a record by its JSON keys. Its class may have another name in another release."""
    return _hash(sorted(map(str, keys)))


def member_hash(key: str | int, plain: Any) -> int:
    return _hash(key) * _HASH_RANGE + _hash(plain)


def has_other_value(dropped: Iterable[int], key: str | int, plain: Any) -> bool:
    """Return whether one of these member hashes stands for the same key with another value."""
    own = member_hash(key, plain)
    return any(each != own and each // _HASH_RANGE == own // _HASH_RANGE for each in dropped)


def _hash(plain: Any) -> int:
    return zlib.crc32(canonical_json(plain).encode()) % _HASH_RANGE


def note_dropped(cls: type, members: Mapping[Any, Any]) -> None:
    """Remember the members of a received record that its class lacks.

    Only the node knows a member's default. Two different values are enough to show it that one is not the default.
    """
    noted = _dropped.setdefault(cls, {})
    for key, plain in members.items():
        if len(hashes := noted.get(key, frozenset())) < 2:
            noted[key] = hashes | {member_hash(key, _without_unset_names(plain))}


def _without_unset_names(plain: Any) -> Any:
    if isinstance(plain, dict):
        return {key: _without_unset_names(item) for key, item in plain.items() if key != DEFAULTED_MEMBER}
    return [*map(_without_unset_names, plain)] if isinstance(plain, list) else plain


class KnownFields:
    """Describes one function's parameters, and the records among them, to a node."""

    def __init__(self, parameters: Iterable[str], records: Iterable[DeclaredType]) -> None:
        fingerprints = {record.cls: fingerprint(json_keys(record).values()) for record in records}
        self._classes = [*fingerprints]
        numbers = dict.fromkeys([fingerprint(parameters), *fingerprints.values()])
        self._known = tuple((KNOWN_FIELDS, each) for each in numbers)[:MAX_ENTRIES]

    def entries(self) -> tuple[tuple[str, int], ...]:
        if not _dropped:
            return self._known
        noted = [hashes for cls in self._classes for hashes in [*_dropped.get(cls, {}).values()]]
        dropped = [(DROPPED_VALUE, each) for hashes in noted for each in sorted(hashes)]
        return (*dropped[: MAX_ENTRIES - 1], *self._known)[:MAX_ENTRIES]
