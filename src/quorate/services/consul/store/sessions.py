"""The sessions of the Consul store, and the locks that they hold on keys.

A session is *invalidated* when a client destroys it, its TTL expires, its node or one of its checks is deregistered, or
one of its checks turns critical. Its keys are then released or deleted, and cannot be locked during its *lock delay*.
The delay gives the previous holder time to notice that it has lost the lock.

Neither the TTL nor the lock delay is compared with a timestamp, because a new leader's clock may be ahead of its
predecessor's. Each is a `Timer` row, which the leader times on its monotonic clock (`session_timers`) and ends through
the log. A new leader starts every timer again, so an election can lengthen a delay but never shorten it.

ss ID                  a `Session`
sb NODE CHECK ID       the session is bound to this check or, if CHECK is empty, to the node
st TIMER               a `Timer`
sd KEY                 the key is in a lock delay
sk ID KEY              the same, by the session that caused it
si                     the row's index is that of the last change to any session
"""

from __future__ import annotations

import re
from types import MappingProxyType
from typing import ClassVar, Final

import msgspec

from quorate.common.runtime.steps import Steps
from quorate.services.consul.store import catalog_rows, kv_rows
from quorate.services.consul.store.kv_rows import Entry
from quorate.services.consul.store.state import ROW_WORK, Command, Failure, Handlers, State, encode

SESSIONS: Final = b"ss"
TIMERS: Final = b"st"
INDEX_KEY: Final = b"si"
BINDINGS: Final = b"sb"
_DELAYS: Final = b"sd"
_DELAYS_BY_SESSION: Final = b"sk"

TTL_MULTIPLIER: Final = 2
"""Consul expires a session after twice its TTL, and clients such as Patroni halve their own TTL accordingly."""
MAX_LOCK_DELAY_MS: Final = 60_000
NEGLIGIBLE_LOCK_DELAY_MS: Final = 1
"""Clients ask for this delay to get none, because their libraries omit 0. A timer would stretch it to a whole tick."""
_ID_CHARS: Final = 36
_UUID: Final = re.compile(r"[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}|[0-9a-fA-F]{36}")
"""Consul also accepts 36 digits without hyphens, which match no session."""


class Session(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A Consul session. It never changes after its creation."""

    id: str
    node: str
    name: str = ""
    lock_delay_ns: int = 0
    deletes_keys: bool = False
    """Consul's behavior `delete`, as opposed to `release`."""
    ttl: str = ""
    """The TTL as the client wrote it."""
    ttl_ms: int = 0
    """0 means that the session does not expire."""
    node_checks: tuple[str, ...] = ()
    service_checks: tuple[str, ...] | None = None
    create_index: int = 0
    """This is also the ID of the timer for the TTL. The ID of the timer for the lock delay is its negative."""

    @property
    def checks(self) -> tuple[str, ...]:
        return self.node_checks + (self.service_checks or ())


class Timer(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The TTL of a session, or the lock delay that follows its invalidation."""

    session: str
    timeout_ms: int


class CreateSession(Command, frozen=True, tag=20):
    """Creates a session, if its node and checks exist and none of the checks is critical."""

    adds_data: ClassVar[bool] = True
    session: Session


class DestroySession(Command, frozen=True, tag=21):
    """Invalidates a session, if it exists."""

    id: str


class ExpireTimers(Command, frozen=True, tag=22):
    """Ends the sessions and lock delays whose timers have run out."""

    timer_ids: tuple[int, ...]
    min_index: int
    """The store's `min_index` when the timers ran out. A restore changes it, and may give their IDs to other timers."""


class AcquireLock(Command, frozen=True, tag=23):
    """Writes a key and locks it, unless another session holds it or it is in a lock delay."""

    adds_data: ClassVar[bool] = True
    key: str
    value: bytes
    flags: int
    session: str


class ReleaseLock(Command, frozen=True, tag=24):
    """Writes a key and unlocks it, if the session holds it. No lock delay follows."""

    key: str
    value: bytes
    flags: int
    session: str


decode_session: Final = msgspec.msgpack.Decoder(Session).decode
decode_timer: Final = msgspec.msgpack.Decoder(Timer).decode

# --- Reads ---------------------------------------------------------------------------------------


def check_id(session_id: str) -> Failure | None:
    """Return Consul's error for a malformed session ID, or None if it is a UUID."""
    if _UUID.fullmatch(session_id):
        return None
    problem = "Invalid UUID" if len(session_id) == _ID_CHARS else f"UUID must be {_ID_CHARS} characters"
    return Failure(500, f"failed session lookup: index error: {problem}")


def session_key(session_id: str) -> bytes:
    return SESSIONS + session_id.lower().encode()


def get_session(state: State, session_id: str) -> Session | None:
    row = state.get(session_key(session_id))
    return None if row is None else decode_session(row[1])


def timer_key(timer_id: int) -> bytes:
    return TIMERS + b"%d" % timer_id


def timer_id_of(key: bytes) -> int:
    return int(key[len(TIMERS) :])


def get_timer(state: State, timer_id: int) -> Timer | None:
    row = state.get(timer_key(timer_id))
    return None if row is None else decode_timer(row[1])


def is_in_lock_delay(state: State, key: str) -> bool:
    return state.get(_DELAYS + key.encode()) is not None


def _binding_keys(session: Session) -> list[bytes]:
    return [catalog_rows.make_key(BINDINGS, session.node, check, session.id) for check in ("", *session.checks)]


# --- Sessions ------------------------------------------------------------------------------------


def create_session(state: State, command: CreateSession) -> Steps[Failure | None]:
    session = msgspec.structs.replace(command.session, create_index=state.next_index)
    if get_session(state, session.id) is not None:
        return Failure(500, f"session {session.id} already exists")
    if catalog_rows.get_node(state.table, session.node) is None:
        return Failure(500, "Missing node registration")
    for name in session.checks:
        check = catalog_rows.get_check(state.table, session.node, name)
        if check is None:
            return Failure(500, f"Missing check '{name}' registration")
        if check.status == catalog_rows.CRITICAL:
            return Failure(500, f"Check '{name}' is in critical state")
        yield 2 * ROW_WORK
    state.put(session_key(session.id), encode(session))
    state.put(INDEX_KEY)
    for key in _binding_keys(session):
        state.put(key, session.id.encode())
    if session.ttl_ms:
        state.put(timer_key(session.create_index), encode(Timer(session.id, TTL_MULTIPLIER * session.ttl_ms)))
    return None


def destroy_session(state: State, command: DestroySession) -> Steps[bool]:
    yield from _invalidate(state, command.id)
    return True


def invalidate_node(state: State, node: str) -> Steps[None]:
    """Invalidate the sessions of a node that is being deregistered."""
    yield from invalidate_check(state, node, "")


def invalidate_check(state: State, node: str, check: str) -> Steps[None]:
    """Invalidate the sessions that are bound to a check that turns critical or is being deregistered."""
    for _, _, session_id in state.scan(catalog_rows.make_key(BINDINGS, node, check)):
        yield from _invalidate(state, session_id.decode())


def _invalidate(state: State, session_id: str) -> Steps[None]:
    session = get_session(state, session_id)
    if session is None:
        return
    state.put(INDEX_KEY)
    for row_key in (session_key(session.id), timer_key(session.create_index), *_binding_keys(session)):
        state.delete(row_key)
        yield ROW_WORK
    delay_ms = min(-(-session.lock_delay_ns // 1_000_000), MAX_LOCK_DELAY_MS)
    has_delayed_keys = False
    for key in kv_rows.keys_held_by(state, session.id):
        old = kv_rows.get_entry(state, key)
        assert old is not None
        if session.deletes_keys:
            kv_rows.delete_entry(state, key)
        else:
            kv_rows.put_entry(state, key, msgspec.structs.replace(old, session=""), old)
        if delay_ms > NEGLIGIBLE_LOCK_DELAY_MS:
            state.put(_DELAYS + key.encode())
            state.put(_DELAYS_BY_SESSION + (session.id + key).encode())
            has_delayed_keys = True
        yield kv_rows.DELETE_WORK + 2 * ROW_WORK
    if has_delayed_keys:
        state.put(timer_key(-session.create_index), encode(Timer(session.id, delay_ms)))


def expire_timers(state: State, command: ExpireTimers) -> Steps[None]:
    if command.min_index != state.min_index:
        return
    for timer_id in command.timer_ids:
        timer = get_timer(state, timer_id)
        if timer is not None and timer_id > 0:
            yield from _invalidate(state, timer.session)
        elif timer is not None:
            state.delete(timer_key(timer_id))
            yield from _end_lock_delay(state, timer.session)


def _end_lock_delay(state: State, session_id: str) -> Steps[None]:
    # No session can lock a key during its delay, so the key has no second delay that this would cut short.
    prefix = _DELAYS_BY_SESSION + session_id.encode()
    for key, _, _ in state.scan(prefix):
        state.delete(key)
        state.delete(_DELAYS + key[len(prefix) :])
        yield 2 * ROW_WORK


# --- Locks ---------------------------------------------------------------------------------------


def acquire_lock(state: State, command: AcquireLock) -> bool | Failure:
    if is_in_lock_delay(state, command.key):
        return False
    if not command.session:
        return Failure(500, "missing session")
    session = get_session(state, command.session)
    if session is None:
        return check_id(command.session) or Failure(500, f'invalid session "{command.session}"')
    old = kv_rows.get_entry(state, command.key)
    if old is None:
        create_index, lock_index = state.next_index, 1
    elif old.session in ("", session.id):
        create_index, lock_index = old.create_index, old.lock_index + (not old.session)
    else:
        return False
    kv_rows.put_entry(
        state, command.key, Entry(command.value, command.flags, create_index, lock_index, session.id), old
    )
    return True


def release_lock(state: State, command: ReleaseLock) -> bool | Failure:
    if not command.session:
        return Failure(500, "missing session")
    old = kv_rows.get_entry(state, command.key)
    if old is None or old.session != command.session.lower():
        return False
    kv_rows.put_entry(state, command.key, Entry(command.value, command.flags, old.create_index, old.lock_index), old)
    return True


HANDLERS: Final[Handlers] = MappingProxyType(
    {
        CreateSession: create_session,
        DestroySession: destroy_session,
        ExpireTimers: expire_timers,
        AcquireLock: acquire_lock,
        ReleaseLock: release_lock,
    }
)
