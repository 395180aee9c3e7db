"""Ends a run that hangs after its last test, with the stacks of all threads.

`faulthandler_timeout` in pyproject.toml covers only the tests themselves.
"""

import faulthandler

import pytest

EXIT_TIMEOUT = 120


@pytest.hookimpl(trylast=True)
def pytest_unconfigure() -> None:
    faulthandler.dump_traceback_later(EXIT_TIMEOUT, exit=True)
