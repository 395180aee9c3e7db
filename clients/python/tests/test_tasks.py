"""Declaring, enqueueing and testing tasks. See test_task_worker.py for running them.

Strict mypy reports an unused `type: ignore`, so each one here proves that it sees a wrong call.
"""

import asyncio
import secrets
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, field
from datetime import date
from pathlib import Path
from typing import Any, NamedTuple, assert_type

import pytest
from bbq_client import (
    BbqError,
    InvalidArgument,
    Job,
    JobFailed,
    Message,
    MessageNotFound,
    NotFound,
    Profile,
    ResultLost,
    Snooze,
    Tasks,
    current_job,
)
from bbq_client._log import Log
from bbq_client.tasks._runner import Runner, ThreadRunner
from bbq_client.testing import RecordingDelivery, record_jobs, run_handler, run_inline
from servers import TIMEOUT, server

DAY = 86_400


def greet(user_id: int, *, greeting: str = "Hello") -> str:
    return f"{greeting}, {user_id}"


@pytest.fixture
def tasks() -> Tasks:
    tasks = Tasks(f"q{secrets.token_hex(4)}", enqueue_timeout=TIMEOUT)
    tasks.client = server().client
    return tasks


def test_importing_tasks_reads_no_profile_opens_no_socket_and_starts_no_thread() -> None:
    program = """
import _thread, os, sys
os.environ["BBQ_PROFILE"] = "missing"
events = []
sys.addaudithook(lambda event, _: event.startswith(("socket.", "_thread.start")) and events.append(event))
import task_app
assert set(events) <= {"socket.gethostname"} and not _thread._count(), events
"""
    subprocess.run(
        [sys.executable, "-B", "-c", program], cwd=Path(__file__).parent, check=True, timeout=TIMEOUT
    )


def test_two_tasks_with_one_name_stop_only_a_worker(tasks: Tasks) -> None:
    tasks.task(greet)
    tasks.task(name="greet", queue="other")(lambda: None)
    with pytest.raises(BbqError, match="two tasks are named 'greet'"):
        tasks.work()


@pytest.mark.parametrize(
    ("option", "value"),
    dict(
        name="",
        attempts=0,
        timeout=0,
        backoff=-1,
        retry_on="OSError",
        on_failure=greet,
        cron="@daily",
        retries=3,
    ).items(),
)
def test_a_bad_option_fails_the_declaration(tasks: Tasks, option: str, value: Any) -> None:
    with pytest.raises((TypeError, ValueError), match=option):
        tasks.task(**{option: value})(greet)


def test_an_enqueue_creates_its_queue_and_stores_the_wire_format(tasks: Tasks) -> None:
    job = tasks.task(greet).using(delay=DAY, priority=3).enqueue(7, greeting="Hi")
    message = tasks.client.inspect_message(job.queue, job.id).message
    assert message and (message.kind, message.priority) == ("greet", 3)
    assert message.body == b'{"args":[7],"kwargs":{"greeting":"Hi"},"names":["user_id"]}'
    assert message.attributes["content-type"] == "application/json"
    assert job.status().state == "scheduled"
    with pytest.raises(TimeoutError):
        job.result(0.01)
    assert job.cancel().result == "cancelled"
    with pytest.raises(JobFailed, match="is cancelled"):
        job.result(TIMEOUT)


def test_a_queue_that_no_task_declares_is_not_created(tasks: Tasks) -> None:
    with pytest.raises(NotFound):
        tasks.task(greet).using(queue="misspelt").enqueue(7)


def test_a_duplicate_names_the_first_job(tasks: Tasks) -> None:
    task = tasks.task(greet)
    tasks.client.ensure_queue(task.queue, deduplication_window=3600)
    assert task.enqueue(7).id != task.enqueue(7).id
    for unique in (task.using(id="a"), task.using(deduplication_id="b")):
        first, second = unique.enqueue(7), unique.enqueue(8)
        assert (first.duplicate, second.duplicate) == (False, True)
        assert first.status() == second.status()


@pytest.mark.parametrize("value", [object(), float("nan"), b"bytes", {1}, {1: 2}, [date(2020, 1, 1)]])
def test_an_argument_that_is_not_json_fails_the_enqueue(tasks: Tasks, value: object) -> None:
    with pytest.raises(InvalidArgument, match="bad arguments for task echo"):
        tasks.task(name="echo")(lambda value: value).enqueue(value)


def test_a_result_needs_an_annotation_where_an_argument_does(tasks: Tasks) -> None:
    @tasks.task
    def annotated() -> dict[int, date]:
        return {7: date(2020, 1, 1)}

    with run_inline(tasks):
        assert annotated.enqueue().result() == {7: date(2020, 1, 1)}
        for index, value in enumerate([{7: 19}, [date(2020, 1, 1)]]):
            job = tasks.task(name=f"bare-{index}")(lambda: value).enqueue()
            with pytest.raises(ResultLost, match="has succeeded.*would (not )?arrive"):
                job.result()


def test_a_wrong_call_fails_both_the_type_check_and_the_enqueue(tasks: Tasks) -> None:
    task = tasks.task(greet)

    @tasks.task(attempts=2)
    async def double(number: int) -> int:
        return 2 * number

    assert_type(task.enqueue(7), Job[str])
    assert_type(double.using(delay=1).enqueue(7), Job[int])
    with pytest.raises(InvalidArgument):
        task.enqueue("seven")  # type: ignore[arg-type]
    with pytest.raises(InvalidArgument):
        task.enqueue(7, greting="Hi")  # type: ignore[call-arg]
    with pytest.raises(InvalidArgument):
        double.using(delay=1).enqueue()  # type: ignore[call-arg]
    with pytest.raises(TypeError):
        task.using(countdown=1)  # type: ignore[call-arg]


@pytest.mark.parametrize("port", ["refusing", "silent"])
def test_an_enqueue_gives_up_at_the_enqueue_timeout(port: str) -> None:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        if port == "silent":
            listener.listen()
        tasks = Tasks(
            "shop", profile=Profile(f"http://127.0.0.1:{listener.getsockname()[1]}"), enqueue_timeout=0.1
        )
        with closing(tasks.client):
            started_at = time.monotonic()
            with pytest.raises(BbqError):
                tasks.task(greet).enqueue(7)
            # The default is 10 s.
            assert time.monotonic() - started_at < 9


@pytest.mark.parametrize(("age", "snooze"), [(0, 5), (1000, 100), (3300, 300), (3700, None)])
def test_an_unknown_kind_is_snoozed_for_an_hour(tasks: Tasks, age: int, snooze: int | None) -> None:
    tasks.client.ensure_queue(queue := tasks.task(greet).queue)
    tasks.client.publish(queue, Message(b"", kind="newer"))
    (delivery,) = tasks.client.receive(queue, wait=10)
    delivery._wire.published_at.FromSeconds(int(time.time()) - age)
    with pytest.raises(Snooze if snooze else LookupError) as raised:
        Runner({}, queue_delay=0, log=Log(None)).handle(delivery)
    assert getattr(raised.value, "delay", None) == pytest.approx(snooze, abs=2)
    # A delay does not count as waiting.
    delivery._wire.message.delay.FromSeconds(age)
    with pytest.raises(Snooze, match="^5"):
        Runner({}, queue_delay=0, log=Log(None)).handle(delivery)


def test_recorded_jobs_are_not_published_and_run_on_request(tasks: Tasks) -> None:
    task = tasks.task(greet)
    with record_jobs(tasks) as jobs:
        job = task.using(delay=5).enqueue(7, greeting="Hi")
        assert task.job(job.id) is job
    assert task.enqueue(8).status().state == "ready"
    with pytest.raises(NotFound):
        task.job(job.id).status()
    (recorded,) = jobs
    assert (recorded.name, recorded.args, recorded.kwargs) == ("greet", [7], {"greeting": "Hi"})
    assert recorded.message.delay == 5
    with pytest.raises(TimeoutError, match="only recorded"):
        job.result()
    recorded.run()
    assert job.result() == "Hi, 7"


def test_inline_jobs_get_their_attempts_and_their_hook_without_a_server() -> None:
    tasks, failed = Tasks("shop", profile="missing"), []

    @tasks.task(attempts=3, backoff=DAY, on_failure=lambda job, error: failed.append((job.attempt, job.args)))
    async def succeeds_at(attempt: int) -> int:
        if current_job().attempt < attempt:
            raise OSError("not yet")
        return attempt

    with run_inline(tasks):
        assert succeeds_at.enqueue(3).result() == 3
        with pytest.raises(OSError, match="not yet"):
            succeeds_at.enqueue(4)
    assert failed == [(3, [4])]


class Page(NamedTuple):
    file: Path
    number: int


@dataclass
class Scan:
    page: Page
    mime_type: str = field(default="", init=False)


def test_an_annotated_argument_arrives_unchanged_or_fails_the_enqueue(tasks: Tasks) -> None:
    @tasks.task
    def read(scan: Scan) -> str:
        return scan.page.file.suffix

    scan = Scan(Page(Path("a.pdf"), 1))
    with run_inline(tasks):
        assert read.enqueue(scan).result() == ".pdf"
        scan.mime_type = "application/pdf"
        with pytest.raises(InvalidArgument, match="mime_type would lose its value"):
            read.enqueue(scan)


def test_defaults_apply_unless_overridden_and_middleware_sees_the_value() -> None:
    seen = []
    tasks = Tasks("shop", defaults={"attempts": 2}, middleware=[lambda job, run: seen.append(run())])
    with run_inline(tasks):
        tasks.task(name="default")(lambda: current_job().last_attempt).enqueue()
        tasks.task(name="own", attempts=1)(lambda: current_job().last_attempt).enqueue()
    assert seen == [False, True]


def test_a_hanging_hook_does_not_prevent_the_dead_letter(
    tasks: Tasks, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bbq_client.tasks._runner.HOOK_TIMEOUT", 0.01)
    released = threading.Event()
    task = tasks.task(name="fails", attempts=1, on_failure=lambda job, error: released.wait())(lambda: 1 / 0)
    with closing(ThreadRunner(tasks._definitions, 0, Log(None), print)) as runner:
        assert run_handler(runner.handle, RecordingDelivery(task.message())).kind == "dead_lettered"
    released.set()


def test_every_first_call_works_on_a_new_server(tasks: Tasks) -> None:
    asked, scheduled, bulk = (
        tasks.task(name=name, queue=f"q{secrets.token_hex(4)}")(greet) for name in "abc"
    )
    for call in (asked.job("x").status, asked.job("x").cancel, asked.job("x").result):
        with pytest.raises(MessageNotFound):
            call()
    name = scheduled.queue
    schedule = tasks.client.ensure_schedule(name, cron="@daily", queue=name, message=scheduled.message(7))
    assert schedule.spec.message.id == f"schedule:{name}"
    tasks.client.publish_all(bulk.queue, messages := [bulk.message(7), bulk.message(7)])
    assert [bulk.job(message.id).status().sequence for message in messages] == [1, 2]


def test_async_calls_need_no_thread_of_the_application(tasks: Tasks) -> None:
    task, released = tasks.task(greet), threading.Event()

    async def main() -> None:
        await task.enqueue_async(0)
        asyncio.get_running_loop().set_default_executor(executor := ThreadPoolExecutor(1))
        executor.submit(released.wait)
        try:
            async with asyncio.timeout(TIMEOUT):
                jobs = await asyncio.gather(*map(task.enqueue_async, range(40)))
                await jobs[0].cancel_async()
                assert (await jobs[0].status_async()).state == "cancelled"
        finally:
            released.set()

    asyncio.run(main())


def test_inline_async_tasks_run_on_their_callers_loop() -> None:
    tasks, loops = Tasks("shop", middleware=[lambda job, run: run()]), []

    @tasks.task
    async def nested(depth: int) -> None:
        loops.append(asyncio.get_running_loop())
        if depth:
            await nested.enqueue_async(depth - 1)

    with run_inline(tasks), asyncio.Runner() as runner:
        runner.run(nested.enqueue_async(1))
        assert loops == [runner.get_loop()] * 2


def test_a_task_has_no_default_queue_that_applications_could_share() -> None:
    with pytest.raises(ValueError, match="task print has no queue.*no other application"):
        Tasks().task(print)
    assert Tasks().task(queue="shop")(print).queue == "shop"
