"""Runs `RepairWork` in a worker. Unlike a call, it also works on an object that the code cannot load."""

from __future__ import annotations

import copy
import traceback
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec

from quorate.objects.model.deferred_calls import validate_key
from quorate.objects.model.errors import is_user_file
from quorate.objects.model.json_values.encoder import check_unchanged
from quorate.objects.model.reflection import ObjectType, encode_input
from quorate.objects.model.stored_state import SchemaMismatchError, StateFormats
from quorate.objects.protocol.messages import BatchResult, CallBatch, CallResult
from quorate.objects.protocol.repair_messages import (
    ObjectRecord,
    RepairRefused,
    RepairResult,
    RepairWork,
    decode_exactly,
    state_checksum,
)
from quorate.objects.worker.repair import client_view, stored_view
from quorate.values import pydantic_json
from quorate.values.declared_types import UNDECLARED, DeclaredType, is_record


def run_repair(object_type: ObjectType[Any], formats: StateFormats, batch: CallBatch) -> BatchResult:
    """Run a batch whose only operation is a `Repair`. Raises `NewerSchema`."""
    if batch.revision and batch.state is None:
        return BatchResult(batch.work_id, (), needs_state=True)
    work = decode_exactly(batch.calls[0].arguments, RepairWork)
    target = _RepairedObject(object_type, formats, batch)
    current = target.load(work.stored)
    try:
        result = RepairResult(current, None if work.replacement is None else target.replace(work.replacement, current))
    except Exception as error:  # Validators are user code.
        result = RepairResult(current, refusal=_describe(error))
    return BatchResult(batch.work_id, (CallResult(msgspec.json.encode(result)),))


class _RepairedObject:
    """An object that may be missing or unreadable."""

    def __init__(self, object_type: ObjectType[Any], formats: StateFormats, batch: CallBatch) -> None:
        self._type = object_type
        self._formats = formats
        self._key, self._revision, self._stored = batch.target.key, batch.revision, batch.state
        self._instance: Any = None
        self._baseline: bytes | None = None
        """The state of `_instance` as this code would write it. Both are None unless the object has loaded."""

    def load(self, as_stored: bool) -> ObjectRecord | None:
        if self._stored is None:
            return None
        object_type, error_text, state = self._type, "", dict[str, Any]()
        stored_version = object_type.stored_version(self._stored)
        if not as_stored or stored_version >= object_type.version:  # The migration could hang, or end the process.
            try:
                instance = object_type.decode_state(self._key, self._revision, self._stored, self._formats)
                baseline = object_type.encode_state(instance, self._stored, self._formats)
                state = msgspec.json.decode(object_type.to_json(instance))
                self._instance, self._baseline = instance, baseline
            except Exception as error:
                error_text = _describe(error)
                as_stored = as_stored or not any(field.has_secrets for field in object_type.field_types.values())
        if as_stored:
            try:
                state = stored_view.to_json(object_type.plain_state(self._stored, self._formats).fields)
            except Exception as error:  # For example, the state has a reference cycle.
                error_text = _describe(error)
        return ObjectRecord(
            class_name=object_type.cls.__name__,
            key=self._key,
            revision=self._revision,
            version=stored_version if as_stored else object_type.version,
            checksum=state_checksum(state),
            stored=as_stored,
            error=error_text,
            state=state,
        )

    def replace(self, record: ObjectRecord, current: ObjectRecord | None) -> bytes | None:
        """Return the validated state that a record gives the object, or None if it has that state already."""
        object_type = self._type
        validate_key(object_type.cls, self._key)
        if record.version != object_type.version:
            instance = self._migrate(record)
        else:
            self._check_field_names(record)
            if record.stored:
                fields = stored_view.decode(object_type, self._formats, self._stored, record.state)
                instance = object_type.create(self._key, fields)
            else:
                is_stale = current is not None and (
                    record.revision != current.revision or record.checksum not in ("", current.checksum)
                )
                instance = client_view.apply(object_type, self._key, self._instance, record.state, is_stale)
        state = object_type.encode_state(instance, None, self._formats)
        if state == self._baseline:
            return None
        object_type.check_changes(instance, self._baseline, self._formats)
        _run_validators(vars(instance), {} if self._instance is None else vars(self._instance))
        # This also checks that clients can read the new state.
        result = msgspec.json.decode(object_type.to_json(object_type.decode_state(self._key, 0, state, self._formats)))
        if current is not None and current.version == record.version == object_type.version:
            if record.stored:
                result = stored_view.to_json(object_type.plain_state(state, self._formats).fields)
            for name, given in record.state.items():
                _check_omitted(given, result.get(name), [current.state.get(name)], name)
        return state

    def _check_field_names(self, record: ObjectRecord) -> None:
        types = self._type.field_types
        if unknown := record.state.keys() - types.keys():
            raise RepairRefused(f"there is no field `{min(unknown)}`; the fields are: {', '.join(types) or 'none'}")
        missing = [name for name in types if name not in record.state]
        if self._stored is None:
            missing = [name for name in missing if types[name].has_secrets]
        if missing and (record.stored or self._instance is None):
            advice = "" if record.stored or self._stored is None else "; the object cannot be loaded, so use --stored"
            raise RepairRefused(f"`{missing[0]}` is missing, and its default would replace the real value{advice}")

    def _migrate(self, record: ObjectRecord) -> Any:
        object_type, stored = self._type, self._stored
        if not record.stored or stored is None or record.version != object_type.stored_version(stored):
            raise RepairRefused(
                f"the state has version {record.version} of the class, and this node has version "
                f"{object_type.version}: convert the fields, and set `version`"
            )
        return object_type.decode_state(
            self._key, self._revision, stored, self._formats, lambda plain: stored_view.apply(plain, record.state)
        )


def _check_omitted(given: Any, result: Any, replaced: list[Any], path: str) -> None:
    """Refuse JSON that omits a member, if the member's default would replace another value.

    Args:
        given: The operator's JSON.
        result: The JSON of the value that would be stored.
        replaced: The JSON of each stored value that `given` may stand for. In a list, that is any item that is gone.
        path: The location, for the message.
    """
    members, old_members = _members(given), [*map(_members, replaced)]
    kept = {*map(repr, given)} if isinstance(given, list) else set()
    removed = [item for old in replaced if isinstance(old, list) for item in old if repr(item) not in kept]
    for name, value in _members(result).items():
        location = f"{path}[{name}]" if isinstance(name, int) else f"{path}.{name}"
        previous = [old[name] for old in old_members if name in old]
        if name not in members:
            if any(old != value for old in previous):
                raise RepairRefused(f"`{location}` is missing, and its default would replace the real value")
        elif members[name] != value:
            _check_omitted(members[name], value, removed if isinstance(given, list) else previous, location)


def _members(plain: Any) -> dict[Any, Any]:
    if isinstance(plain, list):
        return dict(enumerate(plain))
    return plain if isinstance(plain, dict) else {}


def _run_validators(fields: Mapping[str, Any], old_fields: Mapping[str, Any]) -> None:
    """Run the checks that a method would have run by constructing the changed records."""
    for name, value in fields.items():
        if name not in old_fields or value != old_fields[name]:
            kept = {*map(id, _walk(old_fields.get(name)))}
            for part in _walk(value):
                if id(part) in kept:
                    continue
                if pydantic_json.needs_pydantic(type(part)):
                    plain = msgspec.json.decode(encode_input(part, DeclaredType(type(part))))
                    check_unchanged(part, pydantic_json.decode_argument(type(part), plain, is_task=True))
                elif is_record(part.__class__) and hasattr(part, "__post_init__"):
                    copy.deepcopy(part).__post_init__()


def _walk(value: Any) -> Iterator[Any]:
    """Yield a value and its parts, except those inside a model, which pydantic validates as a whole."""
    yield value
    if not pydantic_json.needs_pydantic(type(value)):
        for _, part, _ in UNDECLARED.parts(value):
            yield from _walk(part)


def _describe(error: Exception) -> str:
    """Return an error's message, with the line of user code that caused it."""
    cause = error.__cause__ if isinstance(error, SchemaMismatchError) and error.__cause__ else error
    frames = [frame for frame in traceback.extract_tb(cause.__traceback__) if is_user_file(frame.filename)]
    location = f" ({frames[-1].filename}, line {frames[-1].lineno})" if frames else ""
    return f"{str(error)[:2_000] or type(error).__name__}{location}".encode(errors="replace").decode()
