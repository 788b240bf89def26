"""Runs a Django project's tasks and activities as background jobs (docs/guides/django.md).

`quorate.django.TaskBackend` is a backend for `django.tasks`, and `quorate worker quorate.django` loads the project.
"""

from __future__ import annotations

import os
import sys

import django
from django.apps import apps
from django.utils.module_loading import autodiscover_modules

from quorate.django.backend import TaskBackend, task_activities

__all__ = ["TaskBackend"]


def __activities__() -> list[object]:
    """Set Django up, and return the contents of the apps' `tasks` modules, and an activity for each loaded task."""
    if not apps.ready:
        sys.path.insert(0, os.getcwd())  # As for manage.py.
        django.setup()
    autodiscover_modules("tasks")
    modules = filter(None, [sys.modules.get(f"{app.name}.tasks") for app in apps.get_app_configs()])
    return [*(value for module in modules for value in vars(module).values()), *task_activities()]
