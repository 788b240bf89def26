"""Predicts from a transaction's arguments which objects it will read, to save round trips to the worker.

For example, `transfer(source="a", target="b")` reads the accounts "a" and "b". After one such execution, later ones
receive the accounts named by `source` and `target` in advance. A prefetched object that is not read does not join the
read set, and the pattern that predicted it is dropped.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

import msgspec

from quorate.objects.protocol.messages import ObjectName

MAX_PATTERNS: Final = 16

_decode_object: Final = msgspec.json.Decoder(dict[str, Any]).decode


class ReadSetPredictor:
    """Learns which arguments of each transaction are object keys, so that those objects can be prefetched."""

    def __init__(self) -> None:
        self._patterns: dict[str, dict[tuple[str, str], None]] = {}
        """Maps a transaction name to its patterns: pairs of a class and the argument that holds a key of that class."""

    def predict(self, transaction: str, arguments: bytes) -> list[ObjectName]:
        """Return the objects that the transaction will probably read with these arguments."""
        patterns = self._patterns.get(transaction)
        if not patterns:
            return []
        values = _parse_arguments(arguments)
        targets = [
            ObjectName(type_name, values[name]) for type_name, name in patterns if isinstance(values.get(name), str)
        ]
        return [*dict.fromkeys(targets)]

    def learn(
        self, transaction: str, arguments: bytes, missed: Iterable[ObjectName], unused: Iterable[ObjectName]
    ) -> None:
        """Add patterns for the objects that an execution had to request, and drop those for unused prefetches."""
        patterns, values = self._patterns.setdefault(transaction, {}), _parse_arguments(arguments)
        for target in missed:
            name = next((name for name, value in values.items() if value == target.key), None)
            if name is not None and len(patterns) < MAX_PATTERNS:
                patterns[target.type_name, name] = None
        for target in unused:
            for type_name, name in [*patterns]:
                if (type_name, values.get(name)) == (target.type_name, target.key):
                    del patterns[type_name, name]


def _parse_arguments(arguments: bytes) -> dict[str, Any]:
    """Decode the arguments, or return an empty dict if they are invalid. The worker reports that error."""
    try:
        return _decode_object(arguments)
    except msgspec.DecodeError, RecursionError:
        return {}
