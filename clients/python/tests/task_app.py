"""The application that test_task_worker.py gives to the worker command.

Its tasks report to the test through files in the worker's directory, one for each job.
"""

import asyncio
import ctypes
import os
import signal
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path

from bbq_client import JobContext, Permanent, RetryBackoff, Snooze, Tasks, current_job
from bbq_client.tasks import _processes, _runner

# Longer than any wait of a test, in seconds. It bounds the life of what a failed test leaves behind.
FOREVER = 200

if "STOP_TIMEOUT" in os.environ:
    for module in (_processes, _runner):
        vars(module)["STOP_TIMEOUT"] = float(os.environ["STOP_TIMEOUT"])


def note(event: object) -> None:
    with open(current_job().id, "a") as file:
        file.write(f"{event}\n")


def note_attempt(job: JobContext, run: Callable[[], None]) -> None:
    note(f"attempt {job.attempt}")
    run()


def note_failure(job: JobContext, error: BaseException) -> None:
    note(f"hook {type(error).__name__} {job.args}")


async def broken_hook(job: JobContext, error: BaseException) -> None:
    note_failure(job, error)
    raise RuntimeError("the hook has failed")


tasks = Tasks(os.environ.get("TASK_QUEUE", "tasks"), middleware=[note_attempt])


@dataclass
class Point:
    x: int
    y: int


@tasks.task
async def scale(point: Point, *, by: int) -> Point:
    note("in the task")
    return Point(point.x * by, point.y * by)


@tasks.task
def pid() -> int:
    return os.getpid()


tenant = ContextVar("tenant", default="nobody")


@tasks.task
def swap_tenant(name: str) -> str:
    previous = tenant.get()
    tenant.set(name)
    return previous


@tasks.task
def not_json() -> object:
    return object()


@tasks.task(attempts=3, backoff=0, retry_on=OSError, on_failure=note_failure)
def raises(*errors: str) -> str:
    """Raises the next of `errors` at each run, and succeeds when none is left."""
    known = {
        "os": OSError(),
        "key": KeyError(),
        "permanent": Permanent(),
        "snooze": Snooze(0),
        "long snooze": Snooze(FOREVER),
    }
    runs = len(Path(current_job().id).read_text().splitlines())
    if runs <= len(errors):
        raise known[errors[runs - 1]]
    return "done"


@tasks.task(attempts=1, backoff=RetryBackoff(0.01, 1), timeout=3600, on_failure=note_failure)
def calls_service(name: str) -> None:
    """Fails until the test has created a file of this name."""
    Path(name).read_bytes()


@tasks.task(backoff=0, on_failure=broken_hook)
def exits() -> None:
    raise SystemExit(0)


@tasks.task(backoff=1000)
def backs_off() -> None:
    raise OSError


@tasks.task(attempts=2, backoff=0, on_failure=note_failure)
def crashes() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


@tasks.task(attempts=1, on_failure=note_failure)
def waits() -> int:
    """Runs until it is cancelled, or the test releases it."""
    job, deadline = current_job(), time.monotonic() + FOREVER
    job.report_progress("waiting")
    while not Path(f"{job.id}.released").exists() and time.monotonic() < deadline:
        job.raise_if_cancelled()
        time.sleep(0.01)
    return os.getpid()


@tasks.task(attempts=4, backoff=0, timeout=1, on_failure=note_failure)
def hangs() -> None:
    try:
        time.sleep(FOREVER)
    finally:
        note("finally")


@tasks.task(attempts=1, timeout=1, on_failure=note_failure)
async def hangs_async() -> None:
    await asyncio.sleep(FOREVER)


@tasks.task(timeout=FOREVER)
def holds_gil(seconds: int) -> None:
    # Unlike CDLL, PyDLL keeps the GIL during a call.
    ctypes.PyDLL(None).sleep(seconds)


@tasks.task
def hangs_with_grandchild() -> None:
    note(subprocess.Popen(["sleep", str(FOREVER)]).pid)
    holds_gil(FOREVER)


def slow_hook(job: JobContext, error: BaseException) -> None:
    """Gives a wrong ack the time to overtake the dead letter."""
    time.sleep(0.5)


@tasks.task(attempts=1, timeout=0.2, on_failure=slow_hook)
def returns_at_timeout() -> None:
    while not current_job().is_cancelled:
        time.sleep(0.01)


@tasks.task(attempts=1, timeout=1)
def outlives_timeout() -> None:
    """Ignores its timeout until the test releases it."""
    job, deadline = current_job(), time.monotonic() + FOREVER
    try:
        while not job.is_cancelled:
            time.sleep(0.01)
    finally:
        job.report_progress("timed out")
        while not Path(f"{job.id}.released").exists() and time.monotonic() < deadline:
            time.sleep(0.01)


@tasks.task(attempts=1, timeout=1, on_failure=note_failure)
def ignores_signals() -> None:
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    holds_gil(FOREVER)


@tasks.task(attempts=1, timeout=1)
async def blocks_its_loop() -> None:
    while not current_job().is_cancelled:
        time.sleep(0.01)


@tasks.task(attempts=1)
def segfaults() -> None:
    ctypes.string_at(0)


@tasks.task(attempts=1, timeout=1)
def awaits_briefly(queue: str) -> None:
    pid.using(queue=queue).enqueue().result()


@tasks.task
def awaits(queue: str) -> None:
    child = pid.using(queue=queue, delay=FOREVER).enqueue()
    note("enqueued")
    child.result()


@tasks.task
def awaits_in_a_pool(queue: str) -> None:
    with ThreadPoolExecutor() as pool:
        pool.submit(pid.using(queue=queue, delay=FOREVER).enqueue().result).result()


@tasks.task
async def awaits_async(queue: str) -> None:
    await (await pid.using(queue=queue, delay=FOREVER).enqueue_async()).result_async()


@tasks.task
def collects(id: str) -> int:
    return pid.job(id).result()


@tasks.task(attempts=1)
def quotes(text: str) -> None:
    raise ValueError(text) from KeyError(text)


@tasks.task(on_failure=note_failure)
def kills_worker() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


@tasks.task
async def blocks_loop_until_released() -> None:
    note("blocking")
    waits()


@tasks.task(attempts=1, timeout=0.5)
async def starts_late() -> None:
    note("started")
