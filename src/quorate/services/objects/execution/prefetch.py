"""Which objects a transaction will read, as far as its arguments tell: the worker need not ask for each of them then.

`transfer(source="a", target="b")` reads the accounts "a" and "b".  Once one has done so, the next one is given the
accounts that it names.  What it is given in vain counts for nothing, and is not guessed again.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

import msgspec

from quorate.objects.protocol.messages import ObjectName

MAX_PLACES: Final = 16


class Foresight:
    """Of one node."""

    def __init__(self) -> None:
        self._places: dict[str, dict[tuple[str, str], None]] = {}
        """Transaction -> (class, argument that is the object's key)."""

    def guess(self, transaction: str, arguments: bytes) -> list[ObjectName]:
        places = self._places.get(transaction)
        if not places:
            return []
        given = _read(arguments)
        found = [ObjectName(kind, given[name]) for kind, name in places if isinstance(given.get(name), str)]
        return [*dict.fromkeys(found)]

    def learn(
        self, transaction: str, arguments: bytes, read: Iterable[ObjectName], unread: Iterable[ObjectName]
    ) -> None:
        """What a run had to ask for, and what it was given in vain."""
        places, given = self._places.setdefault(transaction, {}), _read(arguments)
        for target in read:
            name = next((name for name, value in given.items() if value == target.key), None)
            if name is not None and len(places) < MAX_PLACES:
                places[target.kind, name] = None
        for target in unread:
            for kind, name in [*places]:
                if (kind, given.get(name)) == (target.kind, target.key):
                    del places[kind, name]


def _read(arguments: bytes) -> dict[str, Any]:
    """Empty where they are none: the worker will say so."""
    try:
        return msgspec.json.decode(arguments, type=dict[str, Any])
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return {}
