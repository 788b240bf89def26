"""Builds the code of each release that `harness.release_operator` deploys, by changing the class of the cells.

The requests of the workload therefore meet older and newer data, and all of its checks apply during a rollout.
"""

from __future__ import annotations

import dataclasses
import types
from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final

from quorate.objects.model.loader import UserCode
from quorate.objects.model.object import Object
from quorate.objects.model.transaction import Transaction, transaction
from quorate.simulation.harness.cluster import SimulatedCluster
from quorate.simulation.harness.release_operator import (
    ADDED_FIELD,
    INCOMPATIBLE,
    NEW_METHOD,
    RENAMED_ARGUMENT,
    RENAMED_FIELD,
    UNSET_FIELD,
    has_toggled_index,
)
from quorate.simulation.workloads.objects.fixtures import DEFINITIONS, LOG_FIELD, CellBase, FollowUp, get_cell
from quorate.simulation.workloads.objects.workflows.fixtures import define_release

REMINDER_DELAY_S: Final = 1e9
"""Longer than any run, so that each cell has a pending task."""


def new_methods(release: tuple[str, ...]) -> list[str]:
    """Return the names of the methods that the release has added. They behave like `touch`."""
    return _names(release, "touch", NEW_METHOD)


@lru_cache(maxsize=64)
def load_release(release: tuple[str, ...], *other_classes: type) -> UserCode:
    """Return the code that results from these changes, each of which is a kind and a serial number."""
    log_fields = [LOG_FIELD, *_names(release, LOG_FIELD, RENAMED_FIELD)]
    log_field = [*log_fields, *_names(release, LOG_FIELD, INCOMPATIBLE)][-1]
    added_fields = [*_names(release, "length", ADDED_FIELD), *_names(release, "unset", UNSET_FIELD)]

    def upgrade(cls: type, state: dict[str, Any], version: int) -> None:
        state[log_fields[-1]] = state.pop(log_fields[version - 1])

    versioned_method, *versioned_definitions = _make_versioned(len(log_fields))
    namespace = {
        "__module__": __name__,
        "__annotations__": {log_field: list[str], **dict.fromkeys(added_fields, int)},
        log_field: [],
        "touch_versioned": versioned_method,
        **dict.fromkeys(added_fields, 0),
        **{name: _make_method(name) for name in new_methods(release)},
        **_make_reminder(["amount", *_names(release, "amount", RENAMED_ARGUMENT)][-1]),
        **({"__upgrade__": classmethod(upgrade)} if len(log_fields) > 1 else {}),
    }
    options = {"version": len(log_fields), "indexes": ["size", "parity"] if has_toggled_index(release) else ["size"]}
    cell = types.new_class("Cell", (CellBase,), options, lambda body: body.update(namespace))
    added = [function for name in new_methods(release) for function in define_release(f"_{name}")]
    return UserCode([cell, *versioned_definitions, *DEFINITIONS, *added, *other_classes])


def migrated_cell(cluster: SimulatedCluster) -> type[CellBase]:
    """Return the cells' class with all migrations deployed so far. A client needs it to decode their states."""
    migrations = [
        tuple(each for each in release if each.startswith(RENAMED_FIELD)) for release in cluster.releases.values()
    ]
    return load_release(max(migrations, key=len, default=())).object_types["cell"].cls


def _names(release: tuple[str, ...], prefix: str, kind: str) -> list[str]:
    return [f"{prefix}_{change.split()[-1]}" for change in release if change.startswith(kind)]


def _make_reminder(field: str) -> dict[str, Callable[..., None]]:
    """Return the methods that schedule and run a task whose argument has this field, which has a default."""
    reminder_type = dataclasses.make_dataclass("Reminder", [(field, int, 0)])

    def _schedule_reminder(self: Any) -> None:
        self.later(REMINDER_DELAY_S).call(type(self)._remind, self.key, reminder_type(1))

    def _remind(self: CellBase, reminder: Any) -> None:
        raise AssertionError("a reminder is never due")

    _remind.__annotations__["reminder"] = reminder_type
    return {"_schedule_reminder": _schedule_reminder, "_remind": _remind}


def _make_versioned(version: int) -> tuple[Callable[..., Any], ...]:
    """Return a method and a transaction that touch a cell and report `version`, and a class in their return type.

    That class has no fields. If it were the cell's own, every release would change the return type.
    """

    class Versioned(Object, version=version, allow_delete=True):
        pass

    def touch_versioned(self: CellBase, id: str) -> Any:
        return self.touch(id), version, []

    async def run_versioned(t: Transaction, key: str, id: str) -> Any:
        return touch_versioned(await get_cell(t, key), id)

    for function in (touch_versioned, run_versioned):
        function.__annotations__["return"] = tuple[int, int, list[Versioned]]
    return touch_versioned, transaction(run_versioned), Versioned


def _make_method(name: str) -> Callable[..., int]:
    def method(self: CellBase, id: str, then: FollowUp | None = None) -> int:
        if then is not None:
            self.later(then.after_s).call(getattr(type(self), name), then.key, then.id)
        return self.touch(id)

    method.__name__ = name
    return method
