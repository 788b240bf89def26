"""Maps object keys and requests to slots, the units in which objects are distributed over shards.

A key's slot is computed as in Redis Cluster: the CRC16 (XMODEM) of the key, modulo 16,384. If the key contains a *hash
tag* such as `{ann}`, only the tag is hashed, so that related objects can share a slot. The class is not hashed.

A transaction has a *primary slot*, whose shard decides it and caches its result. Every attempt of a request must find
the same one, so `primary_slot` depends only on the request id and on the JSON value of the arguments. A client or node
that generates the id can name a slot in it, which `PrimaryChooser` selects.
"""

from __future__ import annotations

from binascii import crc_hqx
from collections.abc import Callable, Collection, Iterator
from functools import cache
from itertools import chain, islice, product
from typing import Any, Final

import msgspec

from quorate.common.runtime.random_source import RandomSource
from quorate.objects.protocol.request_id import key_of, named_slot

SLOT_COUNT: Final = 16_384

MAX_PARSED_VALUES: Final = 10_000
"""A node does not parse arguments with more values. A megabyte of them would block its event loop for up to 80 ms."""
MAX_CANDIDATES: Final = 32
"""`PrimaryChooser` offers at most this many slots of hash tags, of other strings, and at random."""

_decode_object: Final = msgspec.json.Decoder(dict[str, Any]).decode


def hash_tag(key: str) -> str:
    """Return the text between the first `{` and the next `}`, or an empty string if there is none."""
    start = key.find("{")
    end = -1 if start < 0 else key.find("}", start)
    return "" if end < 0 else key[start + 1 : end]


def key_slot(key: str) -> int:
    """Return the slot of an object's key, or of a task's name."""
    return crc_hqx((hash_tag(key) or key).encode(), 0) % SLOT_COUNT


def primary_slot(arguments: bytes, request_id: str) -> int:
    """Return the slot whose shard decides a transaction and caches its result.

    It is the slot that the request id names, else that of a hash tag in the JSON arguments, else that of `key_of(id)`.
    Among the least deeply nested tags, the smallest counts, because a retry may list members and sets in another order.
    """
    if (slot := named_slot(request_id)) is not None:
        return slot % SLOT_COUNT
    if arguments.find(b"{", 1) > 0 or b"\\u007" in arguments:
        for strings in _strings_by_depth([*_parse_arguments(arguments).values()]):
            if tags := [tag for tag in map(hash_tag, strings) if tag]:
                return key_slot(min(tags))
    return key_slot(key_of(request_id))


class PrimaryChooser:
    """Chooses the primary slot that a generated request id names, preferably on a shard that the transaction uses.

    That saves a participant, and the transaction does not depend on an unrelated shard. Only running the transaction
    shows which objects it uses. The chooser therefore starts with the guess that any string argument may be a key, and
    learns from the results (`find_key_parameter`).
    """

    def __init__(self, random: RandomSource, range_of: Callable[[int], tuple[int, int]]) -> None:
        """`range_of` returns a half-open range around a slot, all of which belongs to that slot's shard."""
        self._random = random
        self._range_of = range_of
        self._key_parameters: dict[str, str] = {}

    def learn(self, transaction: str, key_parameter: str) -> None:
        self._key_parameters[transaction] = key_parameter

    def choose(self, transaction: str, arguments: bytes, is_available: Callable[[int], bool]) -> int:
        """Return the best slot that is available, or the best of all if none is."""
        candidates = self._candidates(transaction, arguments)
        best = next(candidates)
        return next(filter(is_available, chain([best], candidates)), best)

    def _candidates(self, transaction: str, arguments: bytes) -> Iterator[int]:
        values = _parse_arguments(arguments)
        strings = _strings([*values.values()])
        yield from map(key_slot, islice(filter(hash_tag, strings), MAX_CANDIDATES))
        if (parameter := self._key_parameters.get(transaction)) is not None:
            strings = _strings([values.get(parameter)])
        for key in strings[:MAX_CANDIDATES]:
            # Generated keys fall in the primary slot. If they all joined a popular key, no reshard could divide them.
            yield self._random.randrange(*self._range_of(key_slot(key)))
        for _ in range(MAX_CANDIDATES):
            yield self._random.randrange(0, SLOT_COUNT)


def find_key_parameter(arguments: bytes, keys: Collection[str]) -> str:
    """Return the first parameter whose first string is one of these object keys, or an empty string."""
    for name, value in _parse_arguments(arguments).items():
        if (strings := _strings([value])) and strings[0] in keys:
            return name
    return ""


def has_too_many_values(arguments: bytes) -> bool:
    """Return whether JSON text may exceed `MAX_PARSED_VALUES`. The answer does not depend on its order or formatting.

    The estimate counts commas and opening brackets, also in strings, where they may be escaped.
    """
    if len(arguments) <= MAX_PARSED_VALUES:
        return False
    count = len(arguments) - len(arguments.translate(None, b",[{"))
    if count <= MAX_PARSED_VALUES and b"\\u00" in arguments:
        count += sum(map(arguments.replace(b"\\\\", b"").lower().count, (b"\\u002c", b"\\u005b", b"\\u007b")))
    return count > MAX_PARSED_VALUES


def _parse_arguments(arguments: bytes) -> dict[str, Any]:
    try:
        return {} if has_too_many_values(arguments) else _decode_object(arguments)
    except msgspec.DecodeError, RecursionError:
        return {}  # The worker reports invalid arguments.


def _strings(values: list[Any]) -> list[str]:
    if {list, dict}.isdisjoint(map(type, values)):
        return [value for value in values if type(value) is str]
    return [*chain.from_iterable(_strings_by_depth(values))]


def _strings_by_depth(values: list[Any]) -> Iterator[list[str]]:
    """Yield the strings and member names at each depth."""
    while values:
        yield [value for value in values if type(value) is str]
        containers = [value for value in values if type(value) in (list, dict)]
        values = [child for each in containers for child in (each if type(each) is list else (*each, *each.values()))]


def extend_to_slot(prefix: str, slot: int) -> str:
    """Return `prefix`, which must have no hash tag, with four more letters or digits that put it in a slot.

    A CRC is linear, so the last two characters can be looked up once the first two are chosen.
    """
    pairs = _pairs_by_slot()
    for first in pairs.values():
        if (second := pairs.get(slot ^ key_slot(f"{prefix}{first}\0\0"))) is not None:
            return prefix + first + second
    raise AssertionError(f"no suffix leads to slot {slot}")


@cache
def _pairs_by_slot() -> dict[int, str]:
    return {key_slot(pair): pair for pair in map("".join, product("0123456789abcdefghijklmnopqrstuvwxyz", repeat=2))}
