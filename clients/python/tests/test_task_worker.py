"""The worker command runs the tasks of task_app.py against a real server, in threads and in processes."""

import os
import re
import secrets
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, ParamSpec, TypeVar

import pytest
import task_app as app
from bbq_client import CircuitBreaker, Job, JobFailed, Message, ResultLost, Task, proto
from bbq_client.testing import EphemeralServer
from servers import TIMEOUT, LatePort, until

Parameters = ParamSpec("Parameters")
Result = TypeVar("Result")

MISFIT = "this worker's task {!r} cannot take the call: {}"
MODES = {"threads": "--concurrency", "processes": "--processes"}
in_both_modes = pytest.mark.parametrize("mode", MODES.values(), ids=list(MODES))


def has_ended(pid: int) -> bool:
    """A zombie has ended too: in a container, nothing may reap an orphan."""
    try:
        os.kill(pid, 0)
        return "(zombie)" in Path(f"/proc/{pid}/status").read_text()
    except ProcessLookupError:
        return True
    except FileNotFoundError:
        return False


def error_of(job: Job[Any], state: str = "dead") -> str:
    with pytest.raises(JobFailed) as failed:
        job.result(TIMEOUT)
    assert failed.value.status.state == state
    return failed.value.status.last_error


class Worker:
    """The command, with a queue and a directory of its own."""

    process: subprocess.Popen[bytes]

    def __init__(self, server: EphemeralServer, directory: Path) -> None:
        self.client, self.queue, self.log = server.client, f"q{secrets.token_hex(4)}", directory / "log"
        self._directory, self._profile = directory, server.profile_path
        (directory / "application.py").symlink_to(app.__file__)

    def start(self, *arguments: str, **settings: Any) -> None:
        self.client.ensure_queue(self.queue, **settings)
        command = [sys.executable, "-B", "-m", "bbq_client.tasks", "application", *arguments]
        environment = {name: value for name, value in os.environ.items() if not name.startswith("BBQ_")}
        environment |= {
            "BBQ_PROFILE": self._profile,
            "TASK_QUEUE": self.queue,
            "PYTHONDONTWRITEBYTECODE": "1",
        }
        with self.log.open("a") as log:
            self.process = subprocess.Popen(command, cwd=self._directory, env=environment, stderr=log)

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        print(self.log.read_text())

    def enqueue(
        self, task: Task[Parameters, Result], /, *args: Parameters.args, **kwargs: Parameters.kwargs
    ) -> Job[Result]:
        return task.using(queue=self.queue).enqueue(*args, **kwargs)

    def publish(self, kind: str, body: str) -> Job[Any]:
        """Enqueues as a client in another language would."""
        self.client.publish(self.queue, message := Message(body, kind=kind, id=secrets.token_hex(4)))
        return app.not_json.using(queue=self.queue).job(message.id)

    def events(self, job: Job[Any]) -> list[str]:
        file = self._directory / job.id
        return file.read_text().splitlines() if file.exists() else []

    def outcomes(self, job: Job[Any]) -> list[str]:
        """Waits for the job's first record, and returns the level and the outcome of each."""
        until(lambda: job.id in self.log.read_text())
        fields = rf"queue={self.queue} task=\w+ id={job.id} sequence=\d+ attempt=\d+ duration_ms=\d+"
        records = re.findall(rf"(\w+) bbq_client: {fields} outcome=(\w+)", self.log.read_text())
        return [" ".join(record) for record in records]

    def pid_of_next_job(self) -> int:
        return self.enqueue(app.pid).result(TIMEOUT)

    def start_waiting_job(self) -> Job[int]:
        job = self.enqueue(app.waits)
        until(lambda: self.events(job))
        return job

    def release(self, job: Job[Any]) -> None:
        (self._directory / f"{job.id}.released").touch()


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EphemeralServer]:
    """A server that gives up on a cancelled job after 1 s instead of 30."""
    script = tmp_path_factory.mktemp("server") / "serve"
    binary = shlex.quote(os.environ.get("BBQ_BINARY") or "bbq")
    script.write_text(f'#!/bin/sh\nexec {binary} "$@" --set broker.cancel_grace_ms=1000\n')
    script.chmod(0o700)
    with EphemeralServer(script) as started:
        app.tasks.client = started.client
        yield started


@pytest.fixture
def worker(server: EphemeralServer, tmp_path: Path) -> Iterator[Worker]:
    with closing(Worker(server, tmp_path)) as worker:
        yield worker


@pytest.fixture(scope="module", params=MODES)
def running(
    server: EphemeralServer, tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest
) -> Iterator[Worker]:
    """A shared worker with one slot, so that a leak of it shows. No test outlasts its queue's backoff."""
    with closing(Worker(server, tmp_path_factory.mktemp("worker"))) as worker:
        worker.start(MODES[request.param], "1", max_attempts=4, retry_backoff=app.FOREVER)
        yield worker


def test_arguments_and_results_keep_their_types(running: Worker) -> None:
    job = running.enqueue(app.scale, app.Point(1, 2), by=3)
    assert job.result(TIMEOUT) == app.Point(3, 6)
    assert running.events(job) == ["attempt 1", "in the task"]


def test_a_job_does_not_see_the_context_variables_of_the_previous_job(running: Worker) -> None:
    for name in ("first", "second"):
        assert running.enqueue(app.swap_tenant, name).result(TIMEOUT) == "nobody"


def test_a_result_that_is_not_json_does_not_fail_its_job(running: Worker) -> None:
    with pytest.raises(ResultLost, match="has succeeded"):
        running.enqueue(app.not_json).result(TIMEOUT)


def test_any_publisher_can_enqueue_in_the_wire_format(running: Worker) -> None:
    body = '{"args": [{"x": 1, "y": 2}], "kwargs": {"by": 2}, "other": 0}'
    assert running.publish("scale", body).result(TIMEOUT) == {"x": 2, "y": 4}
    for body in ("", "{}", '{"args": null}'):
        assert running.publish("raises", body).result(TIMEOUT) == "done"


def test_a_body_in_another_format_is_a_dead_letter_at_once(running: Worker) -> None:
    for body in ("not JSON", "[7]", '{"user": 7}', '{"args": 7}'):
        job = running.publish("pid", body)
        assert "InvalidJson" in error_of(job)
        assert (job.status().attempts, running.events(job)) == (1, [])


def test_the_hook_runs_once_after_the_last_attempt(running: Worker) -> None:
    job = running.enqueue(app.raises, "os", "os", "os")
    assert ", in raises" in error_of(job)
    assert running.events(job) == ["attempt 1", "attempt 2", "attempt 3", "hook OSError ['os', 'os', 'os']"]


def test_a_snooze_uses_no_attempt_not_even_the_last(running: Worker) -> None:
    job = running.enqueue(app.raises, "os", "os", "snooze")
    assert job.result(TIMEOUT) == "done"
    assert running.events(job) == ["attempt 1", "attempt 2", "attempt 3", "attempt 3"]


def test_an_error_that_is_not_retried_runs_the_hook_at_once(running: Worker) -> None:
    for argument, error in {"key": "KeyError", "permanent": "Permanent"}.items():
        job = running.enqueue(app.raises, argument)
        assert error in error_of(job)
        assert running.events(job) == ["attempt 1", f"hook {error} {[argument]}"]


def test_the_queues_last_attempt_runs_the_hook_whose_error_is_only_logged(running: Worker) -> None:
    job = running.enqueue(app.exits)
    assert error_of(job).startswith("SystemExit")
    assert running.events(job)[3:] == ["attempt 4", "hook SystemExit []"]
    until(lambda: "the hook has failed" in running.log.read_text())


def test_the_tasks_backoff_replaces_the_queues(running: Worker) -> None:
    job = running.enqueue(app.backs_off)
    until(lambda: job.status().state == "retrying")
    status = job.status()
    assert status.ready_at and status.published_at
    assert 1000 <= (status.ready_at - status.published_at).total_seconds() <= 1500 + TIMEOUT


def test_a_running_task_reports_progress_and_stops_at_a_cancel_without_its_hook(running: Worker) -> None:
    job = running.start_waiting_job()
    until(lambda: job.status().progress == b"waiting")
    assert job.cancel().result == "requested"
    error_of(job, "cancelled")
    running.pid_of_next_job()
    assert running.events(job) == ["attempt 1"]


def test_a_timeout_frees_the_slot_of_an_async_task(running: Worker) -> None:
    job = running.enqueue(app.hangs_async)
    assert error_of(job).startswith("TaskTimeout")
    assert ", in hangs_async" in error_of(job)
    assert "hook TaskTimeout []" in running.events(job)
    running.pid_of_next_job()


def test_a_timeout_names_the_line_of_an_async_task_that_blocks(running: Worker) -> None:
    assert ", in blocks_its_loop" in error_of(running.enqueue(app.blocks_its_loop))


def test_a_task_that_returns_after_its_timeout_is_not_acked(running: Worker) -> None:
    assert error_of(running.enqueue(app.returns_at_timeout)).startswith("TaskTimeout")


def test_each_attempt_ends_in_one_record(running: Worker) -> None:
    dead, done = running.enqueue(app.raises, "os", "key"), running.enqueue(app.raises, "snooze")
    error_of(dead)
    done.result(TIMEOUT)
    running.pid_of_next_job()
    assert running.outcomes(dead) == ["WARNING retrying", "ERROR dead"]
    assert running.outcomes(done) == ["INFO snoozed", "INFO succeeded"]


def test_a_call_of_a_newer_version_waits_without_an_attempt(running: Worker) -> None:
    job = running.publish("waits", '{"kwargs": {"newer": 1}}')
    until(lambda: (status := job.status()).ready_at and status.attempts == 0)
    assert re.search("ERROR .* 'waits' cannot take the call: .*'newer'", running.log.read_text())
    assert running.events(job) == [] and job.id not in running.log.read_text()


def test_an_unknown_kind_is_snoozed_and_logged(running: Worker) -> None:
    job = running.publish("newer", "")
    until(lambda: "has no task 'newer'" in running.log.read_text())
    until(lambda: (status := job.status()).ready_at and status.attempts == 0)


@pytest.mark.parametrize(
    ("kind", "body", "reason"),
    [
        ("renamed", "", "this worker has no task 'renamed'"),
        ("waits", '{"kwargs": {"coupon": "secret"}}', MISFIT.format("waits", "unknown argument 'coupon'")),
        (
            "scale",
            '{"args": [{"x": 1, "y": 2, "z": "secret"}], "kwargs": {"by": 1}}',
            MISFIT.format("scale", "unknown field 'z'"),
        ),
        (
            "scale",
            '{"args": ["secret"], "kwargs": {"by": 1}}',
            MISFIT.format("scale", "the arguments do not fit; see the worker's log"),
        ),
    ],
    ids=["task", "argument", "field", "type"],
)
def test_a_snooze_for_another_worker_has_a_reason(running: Worker, kind: str, body: str, reason: str) -> None:
    job = running.publish(kind, body)
    until(lambda: job.status().state == "scheduled")
    assert job.status().last_error == reason
    job.cancel()


def test_a_tasks_own_snooze_has_no_reason(running: Worker) -> None:
    job = running.enqueue(app.raises, "long snooze")
    until(lambda: job.status().state == "scheduled")
    assert job.status().last_error == ""


@in_both_modes
def test_a_crash_of_the_worker_uses_an_attempt_of_the_running_job_only(worker: Worker, mode: str) -> None:
    worker.start(mode, "1", retry_backoff=0)
    job, behind = worker.start_waiting_job(), worker.enqueue(app.waits)
    worker.close()
    worker.release(behind)
    worker.start(mode, "1")
    assert error_of(job).startswith("TaskCrashed")
    assert worker.events(job) == ["attempt 1", "hook TaskCrashed []"]
    behind.result(TIMEOUT)


@in_both_modes
def test_a_wait_for_another_job_never_blocks_the_worker(worker: Worker, mode: str) -> None:
    unserved = f"{worker.queue}-unserved"
    worker.client.ensure_queue(unserved)
    worker.start(mode, "1")
    for task in (app.awaits, app.awaits_async, app.awaits_in_a_pool):
        job = worker.enqueue(task, worker.queue)
        assert "of the same queue" in error_of(job) and job.status().attempts == 1
    finished = worker.enqueue(app.pid)
    assert finished.result(TIMEOUT) == worker.enqueue(app.collects, finished.id).result(TIMEOUT)

    cancelled = worker.enqueue(app.awaits, unserved)
    until(lambda: "enqueued" in worker.events(cancelled))
    cancelled.cancel()
    assert worker.outcomes(cancelled) == ["INFO cancelled"]
    assert error_of(worker.enqueue(app.awaits_briefly, unserved)).startswith("TaskTimeout")
    assert worker.pid_of_next_job()


@in_both_modes
def test_an_exception_cannot_forge_a_line_of_the_log(worker: Worker, mode: str) -> None:
    worker.start(mode, "1")
    assert worker.outcomes(worker.enqueue(app.quotes, "é\x1b[2J\x9b\r\nforged\u2028")) == ["ERROR dead"]
    log = worker.log.read_bytes().decode()
    assert r"ValueError: é\x1b[2J\x9b\r\nforged\u2028" in log
    assert log.replace("\n", "").isprintable() and not re.search(r"\n\s*forged", log)


def test_an_async_task_behind_a_blocked_event_loop_uses_no_attempt(
    worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("STOP_TIMEOUT", "0")
    worker.start()
    blocking = worker.enqueue(app.blocks_loop_until_released)
    until(lambda: "blocking" in worker.events(blocking))
    behind = worker.enqueue(app.starts_late)
    until(lambda: behind.status().state not in ("ready", "running"))
    worker.release(blocking)
    behind.result(TIMEOUT)
    assert worker.events(behind) == ["attempt 1", "attempt 1", "started"]


def test_a_job_that_another_release_has_failed_gets_its_next_attempt(worker: Worker) -> None:
    worker.client.ensure_queue(worker.queue)
    job = worker.enqueue(app.waits)
    worker.release(job)
    worker.client.receive(worker.queue, wait=TIMEOUT / 2)[0].nack(delay=0)
    worker.start()
    assert job.result(TIMEOUT) == worker.process.pid


def test_the_hook_of_a_job_that_keeps_killing_its_worker_runs(worker: Worker) -> None:
    worker.client.ensure_queue(worker.queue, max_attempts=4, retry_backoff=0)
    job = worker.enqueue(app.kills_worker)
    for _ in range(3):
        worker.start()
        worker.process.wait(TIMEOUT)
    worker.start()
    assert error_of(job).startswith("TaskCrashed")
    assert worker.events(job) == ["attempt 1", "attempt 2", "attempt 3", "hook TaskCrashed []"]


def test_the_liveness_file_goes_stale_while_all_children_are_frozen(worker: Worker, tmp_path: Path) -> None:
    # The task holds the GIL until the test closes its pipe.
    (tmp_path / "frozen.py").write_text(
        f"{FAST_TOUCHES}import ctypes, application\n"
        "def freeze(pipe):\n"
        "    ctypes.PyDLL(None).system(f'exec cat {pipe}'.encode())\n"
        "application.tasks.task(freeze)\n"
    )
    worker.start("frozen", "--processes", "2", "--liveness-file", "alive")
    other = f"{worker.queue}-clock"
    worker.client.ensure_queue(other)

    def freeze(pipe: str) -> Any:
        os.mkfifo(tmp_path / pipe)
        worker.publish("freeze", f'{{"args": ["{pipe}"]}}')
        return open(tmp_path / pipe, "w")

    def stays_untouched() -> bool:
        touched_at = (tmp_path / "alive").stat().st_mtime
        # The poll lasts as long as 50 touches.
        worker.client.receive(other, wait=0.5)
        return (tmp_path / "alive").stat().st_mtime == touched_at

    with freeze("first"):
        for _ in range(3):
            wait_for_touch(tmp_path / "alive")
        with freeze("second"):
            until(stays_untouched)
        wait_for_touch(tmp_path / "alive")


def test_a_worker_that_starts_before_its_server_waits_for_it(
    server: EphemeralServer, worker: Worker, tmp_path: Path
) -> None:
    with LatePort(server) as port:
        # The worker must outlast the deadline of its first call, which is 30 s by default.
        (tmp_path / "early.py").write_text(
            "import os, application\n"
            f"os.environ['BBQ_URL'] = {port.url!r}\n"
            "application.tasks.client = application.tasks.client.with_deadline(3)\n"
        )
        worker.start("early")
        until(lambda: "waiting for the server" in worker.log.read_text())
        port.open()
        assert worker.pid_of_next_job() == worker.process.pid
        assert worker.log.read_text().count("WARNING bbq_client: the server is back") == 1


def test_a_child_whose_worker_ends_during_its_start_exits_quietly(
    worker: Worker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A child waits here, before any code of the client, from its parent's first message until its parent's end.
    (tmp_path / "sitecustomize.py").write_text(
        "import os, select, sys\n"
        "if '-c' in sys.orig_argv:\n"
        "    socket, lifeline = map(int, sys.orig_argv[4:6])\n"
        "    select.select([socket], [], [])\n"
        "    open(f'{os.getpid()}.child', 'w').close()\n"
        "    select.select([lifeline], [], [])\n"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    worker.start("--processes", "1")
    until(lambda: any(tmp_path.glob("*.child")))
    worker.process.terminate()
    until(lambda: has_ended(int(next(tmp_path.glob("*.child")).stem)))
    assert "Traceback" not in worker.log.read_text()


def wait_for_touch(file: Path) -> None:
    until(file.exists)
    os.utime(file, (0, 0))
    until(lambda: file.stat().st_mtime)


FAST_TOUCHES = "import bbq_client._liveness; bbq_client._liveness.TOUCH_INTERVAL = 0.01\n"


def test_the_liveness_file_is_touched_before_the_first_connection_and_while_draining(
    server: EphemeralServer, worker: Worker, tmp_path: Path
) -> None:
    with LatePort(server) as port:
        (tmp_path / "early.py").write_text(f"{FAST_TOUCHES}import os; os.environ['BBQ_URL'] = {port.url!r}")
        worker.start("early", "--liveness-file", "alive", "--grace", str(app.FOREVER))
        wait_for_touch(tmp_path / "alive")
        port.open()
        worker.start_waiting_job()
        worker.process.terminate()
        for _ in range(3):
            wait_for_touch(tmp_path / "alive")
        worker.process.kill()


def test_a_task_that_holds_the_gil_stops_the_liveness_file(worker: Worker, tmp_path: Path) -> None:
    # The task holds the GIL until the test closes the pipe `release`.
    (tmp_path / "frozen.py").write_text(
        f"{FAST_TOUCHES}import ctypes, os, application\n"
        "os.environ['BBQ_LIVENESS_FILE'] = 'alive'\n"
        "def freeze():\n"
        "    ctypes.PyDLL(None).system(b'touch frozen; exec cat release')\n"
        "application.tasks.task(freeze)\n"
    )
    os.mkfifo(tmp_path / "release")
    worker.start("frozen", lease_duration=1)
    wait_for_touch(tmp_path / "alive")
    job = worker.publish("freeze", "")
    until((tmp_path / "frozen").exists)
    with open(tmp_path / "release", "w"):
        # The first wait covers a touch that was under way. A lease lasts as long as 100 touches.
        until(lambda: job.status().state != "running")
        touched_at = (tmp_path / "alive").stat().st_mtime
        assert worker.client.receive(worker.queue, wait=TIMEOUT / 2, lease=1)
        until(lambda: job.status().state != "running")
        assert (tmp_path / "alive").stat().st_mtime == touched_at
    wait_for_touch(tmp_path / "alive")


def test_a_liveness_file_that_cannot_be_created_ends_the_worker(worker: Worker) -> None:
    worker.start("--liveness-file", "missing/alive")
    assert worker.process.wait(TIMEOUT) == 1
    assert re.search("missing/alive.*BBQ_LIVENESS_FILE", worker.log.read_text())


@in_both_modes
def test_a_line_of_a_logger_with_its_own_handler_appears_once(
    worker: Worker, tmp_path: Path, mode: str
) -> None:
    (tmp_path / "named.py").write_text(
        "import logging, application\n"
        "logging.getLogger('shop').addHandler(logging.StreamHandler())\n"
        "@application.tasks.task\n"
        "def logs():\n"
        "    logging.getLogger('shop.orders').info('with a handler')\n"
        "    logging.getLogger('other').info('without a handler')\n"
    )
    worker.start("named", mode, "1")
    assert worker.outcomes(worker.publish("logs", "")) == ["INFO succeeded"]
    assert re.findall(r"(\w+) a handler", worker.log.read_text()) == ["with", "without"]


@in_both_modes
def test_a_failure_has_one_traceback_and_its_own_error_type(
    worker: Worker, tmp_path: Path, mode: str
) -> None:
    (tmp_path / "traced.py").write_text(
        "import sys, application, bbq_client\n"
        "from opentelemetry.sdk.trace import TracerProvider, export\n"
        "provider = TracerProvider()\n"
        "provider.add_span_processor(export.SimpleSpanProcessor(export.ConsoleSpanExporter(out=sys.stderr)))\n"
        "application.tasks.client = bbq_client.Client(tracer_provider=provider)\n"
    )
    worker.start("traced", mode, "1")
    worker.outcomes(worker.enqueue(app.raises, "key"))
    until(lambda: '"error.type"' in worker.log.read_text())
    log = worker.log.read_text()
    assert re.findall(r'"error.type": "(\w+)"', log) == ["KeyError"]
    assert log.count("Traceback (most recent call last)") == 1 and ", in raises" in log


def test_a_dead_watchdog_ends_the_worker(worker: Worker, tmp_path: Path) -> None:
    (tmp_path / "broken.py").write_text(
        "from bbq_client.tasks._definition import Definition\n"
        "def time_out(*arguments): raise MemoryError\n"
        "Definition.time_out = time_out\n"
    )
    worker.start("broken", "--grace", "0")
    worker.enqueue(app.hangs)
    assert worker.process.wait(TIMEOUT) == 1
    assert "has failed: MemoryError" in worker.log.read_text()


def test_the_retry_of_a_hanging_job_takes_no_thread_and_no_attempt(
    worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("STOP_TIMEOUT", "0")
    worker.start("--concurrency", "2")
    job = worker.enqueue(app.hangs)
    until(lambda: (status := job.status()).ready_at and status.attempts == 1)
    assert ", in hangs" in job.status().last_error
    assert worker.pid_of_next_job() == worker.process.pid
    assert (worker.events(job), worker.outcomes(job)) == (["attempt 1"], ["WARNING retrying"])
    until(lambda: "waits for an earlier attempt" in worker.log.read_text())


def test_a_timeout_raises_in_a_child_which_is_then_replaced(worker: Worker) -> None:
    worker.start("--processes", "1")
    child, job = worker.pid_of_next_job(), worker.enqueue(app.hangs)
    until(lambda: job.status().last_error.startswith("TaskTimeout"))
    assert ", in hangs" in job.status().last_error
    assert worker.events(job)[:2] == ["attempt 1", "finally"]
    assert has_ended(child)


def test_a_child_that_is_killed_or_crashes_says_where(
    worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("STOP_TIMEOUT", "0")
    worker.start("--processes", "1")
    job = worker.enqueue(app.ignores_signals)
    assert re.fullmatch(r"TaskTimeout: .*, in holds_gil\n.*, in ignores_signals.*", error_of(job), re.DOTALL)
    assert worker.events(job) == ["attempt 1", "hook TaskTimeout []"]
    assert re.match(
        r"TaskCrashed: .* signal 11 .*\n.*, in segfaults", error_of(worker.enqueue(app.segfaults))
    )


@in_both_modes
def test_a_timed_out_job_keeps_its_lease_until_its_task_returns(worker: Worker, mode: str) -> None:
    worker.start(mode, "2", max_in_flight=1)
    job, behind = worker.enqueue(app.outlives_timeout), worker.enqueue(app.pid)
    until(lambda: job.status().progress == b"timed out" or job.status().finished)
    assert (job.status().state, behind.status().state) == ("running", "ready")
    worker.release(job)
    assert error_of(job).startswith("TaskTimeout")
    behind.result(TIMEOUT)


def test_a_plain_dict_config_hides_no_failure_and_quiet_hides_successes(
    worker: Worker, tmp_path: Path
) -> None:
    (tmp_path / "configured.py").write_text(
        "import logging.config; logging.config.dictConfig({'version': 1})"
    )
    worker.start("configured", "--quiet")
    worker.pid_of_next_job()
    assert worker.outcomes(worker.enqueue(app.raises, "key")) == ["ERROR dead"]
    assert "succeeded" not in worker.log.read_text()


@pytest.mark.parametrize("cause", ["lost lease", "cancel deadline", "end of grace", "killed parent"])
def test_a_child_that_holds_the_gil_is_killed_with_its_own_children(worker: Worker, cause: str) -> None:
    # The worker learns of a deleted message when it renews the lease.
    worker.start("--processes", "1", "--grace", "0", lease_duration=3 if cause == "lost lease" else 30)
    child, job = worker.pid_of_next_job(), worker.enqueue(app.hangs_with_grandchild)
    until(lambda: len(worker.events(job)) >= 2)
    grandchild = int(worker.events(job)[1])
    assert not has_ended(child) and not has_ended(grandchild)
    if cause == "lost lease":
        selector = proto.MessageSelector(sequences=[job.status().sequence])
        worker.client.call(proto.DeleteMessagesRequest(queue=worker.queue, selector=selector))
    elif cause == "cancel deadline":
        job.cancel()
    else:
        worker.process.send_signal(signal.SIGKILL if cause == "killed parent" else signal.SIGTERM)
        worker.process.wait(TIMEOUT)
        assert not job.status().finished
    until(lambda: has_ended(child) and has_ended(grandchild))
    if worker.process.returncode is None:
        assert worker.pid_of_next_job() != child


def test_a_child_is_replaced_after_its_jobs(worker: Worker) -> None:
    worker.start("--processes", "1", "--max-jobs-per-child", "2")
    first, second, third, fourth = (worker.pid_of_next_job() for _ in range(4))
    assert first == second != third == fourth
    assert has_ended(first)


def test_the_crash_of_a_child_fails_only_its_own_job(worker: Worker) -> None:
    worker.start("--processes", "2")
    beside, job = worker.start_waiting_job(), worker.enqueue(app.crashes)
    assert error_of(job).startswith("TaskCrashed: the child process got signal 9")
    assert worker.events(job) == ["attempt 1", "attempt 2", "hook TaskCrashed []"]
    worker.release(beside)
    beside.result(TIMEOUT)


def test_the_death_of_an_idle_child_costs_no_attempt(worker: Worker) -> None:
    worker.start("--processes", "1")
    os.kill(child := worker.pid_of_next_job(), signal.SIGKILL)
    until(lambda: has_ended(child))
    job = worker.enqueue(app.pid)
    assert job.result(TIMEOUT) != child
    assert job.status().attempts == 1


def test_each_queue_has_its_own_children(worker: Worker) -> None:
    worker.client.ensure_queue(other := f"{worker.queue}-other")
    worker.start("--processes", "1", "--queue", worker.queue, "--queue", other)
    worker.start_waiting_job()
    app.pid.using(queue=other).enqueue().result(TIMEOUT)


def test_a_job_that_holds_the_gil_for_longer_than_its_lease_runs_once(worker: Worker) -> None:
    worker.start("--processes", "1", lease_duration=3)
    job = worker.enqueue(app.holds_gil, 5)
    job.result(TIMEOUT)
    assert (job.status().attempts, job.status().last_error, worker.events(job)) == (1, "", ["attempt 1"])


@in_both_modes
def test_sigterm_to_every_process_lets_the_running_job_finish(worker: Worker, mode: str) -> None:
    worker.start(mode, "1")
    pid, job = worker.pid_of_next_job(), worker.start_waiting_job()
    for each in {pid, worker.process.pid}:
        os.kill(each, signal.SIGTERM)
    worker.release(job)
    assert job.result(TIMEOUT) == pid
    assert worker.process.wait(TIMEOUT) == 0
    assert has_ended(pid)


def test_an_at_most_once_queue_fails_the_start(worker: Worker) -> None:
    worker.start(delivery="at_most_once")
    assert worker.process.wait(TIMEOUT) == 1
    assert "is at-most-once" in worker.log.read_text()
    assert "Traceback" not in worker.log.read_text()


@in_both_modes
def test_the_stricter_limits_of_a_queue_apply_and_the_hook_runs_at_its_last_attempt(
    worker: Worker, mode: str
) -> None:
    worker.start(mode, "1", max_attempts=2, processing_timeout=60)
    job = worker.enqueue(app.raises, "os", "os")
    error_of(job)
    assert worker.events(job) == ["attempt 1", "attempt 2", "hook OSError ['os', 'os']"]
    assert "task raises has 3 attempts, but its queue's max_attempts is 2" in worker.log.read_text()
    assert "task calls_service times out after 55 s" in worker.log.read_text()


@in_both_modes
def test_with_a_circuit_breaker_the_attempts_end_a_bad_job_but_no_job_of_an_outage(
    worker: Worker, mode: str, tmp_path: Path
) -> None:
    worker.start(mode, "1", max_attempts=0, circuit_breaker=CircuitBreaker(3))
    jobs = [worker.enqueue(app.calls_service, "up") for _ in range(4)]
    until(lambda: sum(len(worker.events(job)) for job in jobs) >= 7)
    (tmp_path / "up").touch()
    for job in jobs:
        job.result(TIMEOUT)
    bad = worker.enqueue(app.calls_service, "never")
    until(lambda: worker.enqueue(app.calls_service, "up") and bad.status().state == "dead")
    assert [event for event in worker.events(bad) if "hook" in event] == ["hook FileNotFoundError ['never']"]


def test_syncing_the_schedules_exits_and_runs_no_job(server: EphemeralServer, tmp_path: Path) -> None:
    with closing(Worker(server, tmp_path)) as worker:
        client, queue = worker.client, worker.queue
        client.ensure_queue(queue)
        removed = Message(b"", kind="removed", id="cron:removed")
        client.ensure_schedule(f"{queue}.cron.removed", cron="@yearly", queue=queue, message=removed)
        job = worker.enqueue(app.pid)
        worker.start("--sync-schedules", "--queue", queue)
        assert worker.process.wait(TIMEOUT) == 0
        assert (client.list_schedules(queue), job.status().state) == ([], "ready")


def test_a_worker_names_the_schedules_that_no_task_declares(worker: Worker) -> None:
    client, queue = worker.client, worker.queue
    client.ensure_queue(queue)
    removed = Message(b"", kind="removed", id="cron:removed")
    client.ensure_schedule(f"{queue}.cron.removed", cron="@yearly", queue=queue, message=removed)
    worker.start("--queue", queue)
    until(lambda: f"declares the schedules {queue}.cron.removed;" in worker.log.read_text())
