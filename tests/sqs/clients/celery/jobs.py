"""More tasks for the documentation's application. Each appends a line to a file in the working directory."""

import os
import signal
from pathlib import Path

from tasks import app

app.conf.broker_url = os.environ.get("TEST_BROKER", app.conf.broker_url)
app.conf.broker_transport_options["visibility_timeout"] = int(os.environ.get("TEST_VISIBILITY", 1800))


def append(file, value):
    with open(file, "a") as lines:
        lines.write(f"{value}\n")


@app.task
def record(number, hang_once=False):
    marker = Path(f"hanging-{number}")
    if hang_once and not marker.exists():
        # The test reads which worker to kill.
        append(marker, os.getpgrp())
        signal.pause()
    append("done", number)


@app.task(bind=True)
def succeed_at_third_attempt(self):
    append("done", self.request.retries)
    if self.request.retries < 2:
        raise self.retry(countdown=1)


def send(numbers, hanging=None, **options):
    for number in numbers:
        record.apply_async((number, number == hanging), **options)
