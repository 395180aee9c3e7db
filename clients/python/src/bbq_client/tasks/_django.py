"""Does for a task what Django does around a request. Nothing here imports Django unless the application has.

Invariant: a task or a hook starts with database connections that have just answered, or with none.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar

Result = TypeVar("Result")


def set_up() -> None:
    """If DJANGO_SETTINGS_MODULE is set, loads the apps and imports the `tasks` module of each."""
    if os.environ.get("DJANGO_SETTINGS_MODULE"):
        import django
        from django.apps import apps
        from django.utils.module_loading import autodiscover_modules

        if not apps.ready:
            django.setup()
        autodiscover_modules("tasks")


def with_fresh_connections(function: Callable[..., Result], *arguments: Any) -> Result:
    if "django.db" not in sys.modules:
        return function(*arguments)
    close_stale_connections()
    try:
        return function(*arguments)
    finally:
        with suppress(Exception):
            sys.modules["django.db"].close_old_connections()


def close_stale_connections() -> None:
    """Closes this thread's connections that are too old or broken. Django reopens them on their next use."""
    db = sys.modules["django.db"]
    # An error here, such as missing settings, is the task's to meet if it uses the database.
    with suppress(Exception):
        # With DEBUG, each connection keeps its queries.
        db.reset_queries()
        db.close_old_connections()
        # Without CONN_HEALTH_CHECKS, Django learns of a database's restart only when a query fails.
        for connection in db.connections.all(initialized_only=True):
            if connection.connection is not None and not connection.is_usable():
                connection.close()
