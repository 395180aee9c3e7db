"""A backend for Django's Tasks framework, and the command `manage.py bbq_worker`. See docs/guides/django.md.

It needs Django 6. The rest of `bbq_client` does not import this package.
"""

from .backend import BbqBackend
from .results import TaskAborted

__all__ = ["BbqBackend", "TaskAborted"]
