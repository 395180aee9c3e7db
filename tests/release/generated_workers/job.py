"""Runs a job of test_generated_workers.py. The body is `NAME ACTION ARGUMENT [PADDING]`, or empty for `0 sleep 0`."""

import os
import time


def job(body):
    name, action, argument = (body.decode() or "0 sleep 0").split()[:3]
    # One write, because workers share their log.
    os.write(1, f"start {name}\n".encode())
    if action == "fail":
        raise ValueError(argument)
    if action == "sleep":
        time.sleep(float(argument))
    if action == "compute":
        end = time.monotonic() + float(argument)
        while time.monotonic() < end:
            pass
    while action == "await" and not os.path.exists(argument):
        time.sleep(0.05)
    os.write(1, f"end {name}\n".encode())
