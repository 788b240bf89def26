"""Keeps the classes of the decimals, times, UUIDs and enums in an `ObjectError`, whose values need no annotations.

Their names travel beside the JSON, in a tree of the same shape. An enum is looked up among the classes that the client
has loaded, so a response never causes an import.
"""

from __future__ import annotations

import enum
import sys
from collections.abc import Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from types import MappingProxyType
from typing import Any, Final
from uuid import UUID

import msgspec

from quorate.objects.model.json_values.decoder import OutputDecoder
from quorate.values.type_codecs import walk_subclasses

_TEXT_CLASSES: Final[Mapping[str, type]] = MappingProxyType(
    {cls.__name__: cls for cls in (Decimal, UUID, datetime, date, time, timedelta, bytes)}
)


def describe_classes(value: Any) -> Any:
    """Return the name of a value's class, a list for the items of a container, or None if JSON keeps them all."""
    cls = type(value)
    if isinstance(value, enum.Enum):
        return f"{cls.__module__}:{cls.__qualname__}"
    if isinstance(value, list | tuple | dict) or (isinstance(value, set | frozenset) and len({*map(type, value)}) == 1):
        items = [*map(describe_classes, value.values() if isinstance(value, dict) else value)]
        return items if any(items) else None
    return cls.__name__ if cls in _TEXT_CLASSES.values() else None


def restore_classes(plain: Any, classes: Any, module: str) -> Any:
    """Apply the result of `describe_classes` to the parsed JSON of the same value.

    The node may import the application under another name, so an enum is also searched in `module`.

    Raises:
        ValueError: This program lacks an enum or its member.
    """
    if isinstance(classes, list):
        pairs = zip(plain.values() if isinstance(plain, dict) else plain, classes, strict=True)
        items = [restore_classes(item, each, module) for item, each in pairs]
        return dict(zip(plain, items, strict=True)) if isinstance(plain, dict) else items
    if classes is None:
        return plain
    cls = _TEXT_CLASSES.get(classes) or _find_enum(classes, module)
    return OutputDecoder(cls, None).decode(msgspec.json.encode(plain))


def _find_enum(path: str, error_module: str) -> type:
    module, _, name = path.partition(":")
    found = {cls for cls in walk_subclasses(enum.Enum) if cls.__qualname__ == name}
    imported = getattr(sys.modules.get(error_module), name, None)
    matches = (
        [cls for cls in found if cls.__module__ == module]
        or [cls for cls in found if cls is imported or cls.__module__ == error_module]
        or [cls for cls in found if cls.__module__.endswith(f".{module}")]
    )
    if len(matches) != 1:
        raise ValueError(f"this program has not imported the enum {module}.{name}")
    return matches[0]
