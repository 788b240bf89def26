"""Runs a Django project's tasks and activities as background jobs (docs/guides/django.md).

`quorate.django.TaskBackend` is a backend for `django.tasks`, and `quorate worker quorate.django` loads the project. The
backend is imported on first use, because the worker also supports versions of Django that have no Tasks API.
"""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from quorate.django.backend import TaskBackend

__all__ = ["TaskBackend"]


def __getattr__(name: str) -> object:
    if name != "TaskBackend":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from quorate.django.backend import TaskBackend

    return TaskBackend


def __activities__() -> list[object]:
    """Set Django up, and return the contents of the apps' `tasks` modules, and an activity for each loaded task."""
    import django
    from django.apps import apps
    from django.utils.module_loading import autodiscover_modules

    if not apps.ready:
        sys.path.insert(0, os.getcwd())  # As for manage.py.
        django.setup()
    autodiscover_modules("tasks")
    modules = filter(None, [sys.modules.get(f"{app.name}.tasks") for app in apps.get_app_configs()])
    definitions = [value for module in modules for value in vars(module).values()]
    if django.VERSION >= (6,):
        from quorate.django.backend import task_activities

        definitions += task_activities()
    return definitions
