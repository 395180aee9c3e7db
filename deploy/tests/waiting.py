"""Waiting for something that another process does."""

import time

PATIENCE = 60


def until(what, look):
    """Returns the first truthy result of `look`."""
    end = time.monotonic() + PATIENCE
    while not (found := look()):
        assert time.monotonic() < end, f"waited {PATIENCE} s for {what}"
        time.sleep(0.1)
    return found
