"""The most recent user events. Consul spreads them by gossip and may lose them; here they go through the log.

ee NUMBER   an `Event`
el          the number of the last event
"""

from __future__ import annotations

from types import MappingProxyType
from typing import Final

import msgspec

from quorate.services.consul.store.state import Command, Handlers, State, encode

EVENTS: Final = b"ee"
LAST_KEY: Final = b"el"
MAX_EVENTS: Final = 256


class Event(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A user event, such as one from `consul event`."""

    id: str
    name: str
    payload: bytes = b""
    node_filter: str = ""
    service_filter: str = ""
    tag_filter: str = ""
    agents: tuple[str, ...] | None = None
    """The lowercase names of the agents that matched the filters when the event was fired, or None for all agents."""


class FireEvent(Command, frozen=True, tag=80):
    """Appends an event, and drops the oldest one if there are too many."""

    event: Event


decode_event: Final = msgspec.msgpack.Decoder(Event).decode


def fire_event(state: State, command: FireEvent) -> None:
    last = state.get(LAST_KEY)
    number = 1 if last is None else int(last[1]) + 1
    state.put(LAST_KEY, b"%d" % number)
    state.put(EVENTS + number.to_bytes(8), encode(command.event))
    if number > MAX_EVENTS:
        state.delete(EVENTS + (number - MAX_EVENTS).to_bytes(8))


def number_of(key: bytes) -> int:
    return int.from_bytes(key[len(EVENTS) :])


HANDLERS: Final[Handlers] = MappingProxyType({FireEvent: fire_event})
