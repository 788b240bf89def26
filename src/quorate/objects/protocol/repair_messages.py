"""The JSON form of an object in exports and repairs, and the messages with which an operator reads and changes it."""

from __future__ import annotations

import hashlib
import json
from typing import Annotated, Any, Final, Literal, TypeAlias

import msgspec

from quorate.objects.protocol.messages import Repair, SetSchemas

MAX_WRITE_BYTES: Final = 8 << 20
"""The limit on the body of a `WriteRequest`. JSON can need six times the size of the largest stored state."""
MAX_WRITE_OBJECTS: Final = 50
MAX_WRITE_NAME_CHARS: Final = 8_000
"""The limit on all the class names and keys of a `WriteRequest`, so that its audit record can list every object."""
WriteMode: TypeAlias = Literal["edit", "import", "overwrite"]
"""An edit needs the record's revision. An import also creates a missing object. `overwrite` accepts any revision."""
Outcome: TypeAlias = Literal["created", "updated", "deleted", "unchanged", "conflict", "invalid", "unknown"]


class ObjectRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """One line of an export, and the document of `quorate object show` and `edit`."""

    class_name: str
    key: str
    revision: Annotated[int, msgspec.Meta(ge=0)]
    version: Annotated[int, msgspec.Meta(ge=1)]
    """The version of the class whose fields `state` has."""
    checksum: str = ""
    """The `state_checksum` at `revision`. Another cluster may have the same revision with a different state."""
    stored: bool = False
    """Whether `state` has the plain values that a migration sees, instead of the JSON that clients see."""
    error: str = ""
    """Why the code cannot read the object."""
    state: dict[str, Any]

    def to_line(self) -> bytes:
        """Return the JSON for files and terminals, in which `class_name` is called `class`."""
        return b'{"class"' + msgspec.json.encode(self).removeprefix(b'{"class_name"')

    @staticmethod
    def from_line(data: bytes) -> ObjectRecord:
        """Parse the result of `to_line`. Raises `msgspec.DecodeError`."""
        members = decode_exactly(data, dict[str, Any])
        members.pop("tasks", None)  # `quorate object show` adds them.
        if not isinstance(name := members.pop("class", None), str):
            raise msgspec.ValidationError("Object missing required string `class`")
        # The exports of format 15 have no version. A class that has another one than 1 refuses the record.
        return msgspec.convert({"version": 1, **members, "class_name": name}, ObjectRecord)


def names_fit_audit_record(records: list[ObjectRecord]) -> bool:
    return sum(len(each.class_name) + len(each.key) for each in records) <= MAX_WRITE_NAME_CHARS


def decode_exactly(data: bytes | str, hint: Any = Any) -> Any:
    """Decode JSON. An untyped number that a float would change stays `msgspec.Raw`, because it may be a `Decimal`."""

    def parse(text: str) -> object:
        number = msgspec.json.decode(text, type=float)
        return number if msgspec.json.encode(number).decode() == text else msgspec.Raw(text)

    return msgspec.json.Decoder(hint, float_hook=parse).decode(data)


def state_checksum(state: object) -> str:
    """Return a hash of parsed JSON that ignores order, because processes may list the items of a set differently."""
    return hashlib.sha256(_unordered_text(state).encode()).hexdigest()[:16]


def _unordered_text(value: object) -> str:
    if isinstance(value, dict):
        return (
            "{" + ",".join(sorted([f"{json.dumps(key)}:{_unordered_text(item)}" for key, item in value.items()])) + "}"
        )
    return "[" + ",".join(sorted(map(_unordered_text, value))) + "]" if isinstance(value, list) else json.dumps(value)


class RepairWork(msgspec.Struct, frozen=True):
    """Asks a worker for an object's `ObjectRecord`, and for the state that `replacement` would give the object."""

    stored: bool = False
    replacement: ObjectRecord | None = None

    def as_operation(self) -> Repair:
        return Repair(msgspec.json.encode(self))


class RepairResult(msgspec.Struct, frozen=True):
    """A worker's response to `RepairWork`."""

    current: ObjectRecord | None
    """None if the object does not exist."""
    state: bytes | None = None
    """The state to store, or None if the replacement changes nothing or is refused."""
    refusal: str = ""


class ShowRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /objects/show`, which returns an `ObjectRecord`."""

    class_name: str
    key: str
    stored: bool = False


class WriteRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /objects/write`, which returns a `WriteResponse`. Each object is committed separately."""

    objects: Annotated[list[ObjectRecord], msgspec.Meta(max_length=MAX_WRITE_OBJECTS)]
    mode: WriteMode = "edit"


class DeleteRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /objects/delete`, which returns a `WriteResponse`."""

    class_name: str
    key: str
    revision: int | None = None


class WriteResult(msgspec.Struct, frozen=True):
    """The effect of a request on one object."""

    outcome: Outcome
    revision: int = 0
    problem: str = ""


class WriteResponse(msgspec.Struct, frozen=True):
    """One result for each object of a request, in order."""

    results: list[WriteResult]


class ScanRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /objects/scan`, which returns a `StoredPage`. The class has its name from URLs."""

    class_name: str
    after: str = ""


class StoredPage(msgspec.Struct, frozen=True):
    """The revisions and encoded states of some objects by key, and the key after which the next page starts."""

    rows: dict[str, tuple[int, bytes]]
    next: str | None
    schemas: SetSchemas | None
    """The schemas with which to decode the states. Only the first page has them."""


class RepairRefused(Exception):
    """An operator's request is invalid, and has changed nothing."""


class RepairUnavailable(Exception):
    """The cluster cannot serve an operator's request now. A change may have been made."""
