"""Definitions that `Object`, `Transaction`, class reflection and task scheduling share.

`Object` uses reflection (`kinds`) and task scheduling (`asking`), so those modules know only its base class.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import ClassVar, Final

from quorate.objects.protocol.messages import Later as Asking

TRANSACTION_MARK: Final = "_quorate_transaction"
"""The attribute that `@quorate.transaction` sets on a function."""

OWNER: Final = "_quorate_owner"
"""Attribute of each method: the class of which it is taken, as `Stock` of `Stock.take`."""

RESERVED: Final = frozenset({"key", "revision", "later", "upgrade"})


def name_in_urls(name: str) -> str:
    """`GiftCard` -> `gift_card`."""
    return re.sub(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])", "_", name).lower()


class RevisionNotAssigned(BaseException):
    """Abandons a method or transaction that reads a `PendingRevision`.  Callers never see this exception."""


class PendingRevision:
    """Placeholder for the revision of a state that is not committed yet.

    The store assigns a revision when it applies a commit, but batching and pipelining run code before that.  Code that
    reads the placeholder is abandoned, and runs again after the commit.  Other code keeps the benefit of batching.
    """

    __slots__ = ("was_read",)

    def __init__(self) -> None:
        self.was_read = False
        """Checked by the worker, because user code can catch `RevisionNotAssigned`."""

    def __deepcopy__(self, memo: object) -> PendingRevision:
        return self


@dataclass(slots=True)
class Asked:
    """What is to be done, so long after the method has run."""

    after_s: float
    what: Asking


class ObjectBase:
    """The bookkeeping attributes of a replicated object.  `quorate.Object` is the only direct subclass."""

    __slots__ = ("__dict__", "__weakref__", "_asked", "_key", "_revision")

    _key: str
    _revision: int | PendingRevision
    _asked: list[Asked]
    _quorate_version: ClassVar[int] = 1
    _quorate_disabled: ClassVar[frozenset[str]] = frozenset()
    """Which of "read", "list" and "delete" callers may not use."""


def public_base(cls: type[ObjectBase]) -> type:
    """Return `quorate.Object`, given that class or one of its subclasses."""
    return next(base for base in cls.__mro__ if ObjectBase in base.__bases__)


def put(target: ObjectBase, key: str, revision: int) -> None:
    """What is no state."""
    target._key = key
    target._revision = revision
    target._asked = []


def asked_by(target: ObjectBase) -> list[Asked]:
    """What its methods have asked for since this was called last."""
    asked = target._asked
    if asked:
        target._asked = []
    return asked


def is_transaction(function: object) -> bool:
    return hasattr(function, TRANSACTION_MARK)
