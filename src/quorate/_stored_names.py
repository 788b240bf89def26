"""Keeps the name that one of Quorate's own classes has in stored data after the class was renamed or moved.

Recorded errors, schemas and serialized values name their classes. Any other class appears under its Python name.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

_NAME_ATTR: Final = "_quorate_stored_name"
_MODULE_ATTR: Final = "_quorate_stored_module"


def stored_as[C: type](name: str, *, module: str | None = None) -> Callable[[C], C]:
    """Return a decorator that fixes the stored name of a class, but not of its subclasses.

    The arguments are part of the format, so never change them. Only records and enums need `module`.
    """

    def decorate(cls: C) -> C:
        setattr(cls, _NAME_ATTR, name)
        setattr(cls, _MODULE_ATTR, module)
        return cls

    return decorate


def stored_name(cls: type) -> str:
    """Return the name of a class in schemas and serialized values."""
    return vars(cls).get(_NAME_ATTR) or cls.__qualname__


def stored_module(cls: type) -> str:
    """Return the name of a class's module in schemas."""
    return vars(cls).get(_MODULE_ATTR) or cls.__module__


def error_name(cls: type[BaseException]) -> str:
    """Return the name of an exception in responses, recorded results and dead letters."""
    return vars(cls).get(_NAME_ATTR) or cls.__name__
