"""Runs the blocks of the guides for tasks and for testing, and the programs that those guides link to."""

import json
import re
import shlex
import signal

import pytest
from bbq_client import Client
from conftest import ROOT, blocks
from guide_programs import PROGRAMS, compile_typescript
from launcher import TIMEOUT, eventually

PYTHON_TESTS, PYTEST_REPORT, TASK_TESTS = blocks("guides/testing.md")
MAILS_PY, WORKER_COMMAND, SIGNUP_PY, SIGNUP_OUTPUT, UNIT, POD, SYNC_COMMAND, RECORDS = blocks(
    "guides/tasks.md"
)
PUBLISH_TASK, SCHEDULE_FILE, APPLY_SCHEDULE = blocks("reference/tasks.md")
SENTRY_PY = (PROGRAMS / "tasks/with_sentry.py").read_text()


@pytest.fixture(scope="module")
def compiled(tmp_path_factory):
    paths = [*PROGRAMS.glob("tasks/*.mts"), *PROGRAMS.glob("testing/*.mts")]
    programs = {path.name: path.read_text() for path in paths}
    return compile_typescript(tmp_path_factory.mktemp("typescript"), programs)


def test_the_typescript_programs_have_no_type_errors(compiled):
    assert compiled.tsc.returncode == 0, compiled.tsc.stdout + compiled.tsc.stderr


def test_pytest_reports_what_the_testing_guide_says(shell):
    (shell.directory / "test_ship.py").write_text(PYTHON_TESTS)
    # The option makes a worker that fails in its thread fail the test.
    report = shell.run("exec python -m pytest -v -W error::pytest.PytestUnhandledThreadExceptionWarning")
    assert re.findall(r"^\S+::\w+ \w+", report, re.MULTILINE) == PYTEST_REPORT.splitlines()


def test_node_passes_the_typescript_tests_of_the_testing_guide(shell, compiled):
    report = shell.run(
        f"exec node --test --test-reporter=spec {shlex.quote(str(compiled.directory / 'ship.test.mjs'))}"
    )
    assert re.findall(r"^(.*) \([\d.]+ms\)$", report, re.MULTILINE) == [
        "✔ a paid order is shipped",
        "✔ an unpaid order waits",
        "✔ a malformed order is not retried",
        "✔ an order passes through a worker",
    ]


@pytest.fixture(params=["python", "typescript"])
def task_worker(request, shell, compiled):
    """A server, and one of the workers of guides/tasks.md."""
    shell.serve()
    (shell.directory / "mails.py").write_text(MAILS_PY)
    commands = {"python": WORKER_COMMAND, "typescript": f"node '{compiled.directory}/worker.mjs'"}
    return shell.start(f"exec {commands[request.param]}")


def test_a_worker_runs_the_tasks_that_either_language_enqueues(shell, compiled, task_worker):
    (shell.directory / "signup.py").write_text(SIGNUP_PY)
    shell.environment["BBQ_TOKEN"] = shell.run(
        "bbq queue create shop >&2; bbq token create app --grant publish:shop"
    ).strip()
    assert shell.run("exec python signup.py") == SIGNUP_OUTPUT
    assert shell.run(f"exec node '{compiled.directory}/signup.mjs'") == SIGNUP_OUTPUT
    assert task_worker.stop(signal.SIGTERM) == 0


def test_the_command_line_and_a_schedule_call_a_task(shell, task_worker):
    (shell.directory / "queues.toml").write_text(SCHEDULE_FILE)
    shell.run(PUBLISH_TASK + APPLY_SCHEDULE)
    with Client.connect(shell.directory / "bbq-data/client.toml") as client:
        ids = "welcome-7", client.get_schedule("morning").spec.message.id
        results = [client.wait_for_message("shop", id, TIMEOUT).result_json() for id in ids]
    assert results == ["welcomed user 7", "welcomed user 8"]


@pytest.mark.parametrize("page", ["guides/tasks.md", "../clients/python/README.md"])
def test_the_first_task_of_a_page_passes_the_tests_of_the_testing_guide_without_a_server(shell, page):
    (shell.directory / "mails.py").write_text(blocks(page)[0])
    (shell.directory / "test_mails.py").write_text(TASK_TESTS)
    assert "2 passed" in shell.run("exec python -m pytest")


def test_the_reference_lists_the_flags_of_the_worker_command(shell):
    listed = re.findall(r"^\| `(--[\w-]+)", (ROOT / "docs/reference/tasks.md").read_text(), re.MULTILINE)
    assert listed == re.findall(r"^  (--[\w-]+)", shell.run("bbq-worker --help"), re.MULTILINE)


def test_the_command_of_the_unit_and_the_pod_logs_the_record_of_the_guide(shell):
    command = re.search(r"^ExecStart=\S*/(.*)", UNIT, re.MULTILINE)[1]
    assert re.findall(r"[\w-]+", re.search(r"command: (.*)", POD)[1]) == command.split()
    shell.serve()
    (shell.directory / "mails.py").write_text(MAILS_PY)
    shell.run("""bbq queue create shop; bbq publish shop --kind welcome --id w-7 '{"args": [7]}'""")
    worker = shell.start(f"exec {command}", until=RECORDS.partition("duration_ms")[0])
    assert worker.stop(signal.SIGTERM) == 0


def test_the_sync_command_creates_a_schedule_without_a_worker(shell):
    shell.serve()
    periodic = '\n@tasks.task(cron="@every 90m")\ndef digest(): pass\n'
    (shell.directory / "mails.py").write_text(MAILS_PY + periodic)
    shell.run(SYNC_COMMAND)
    assert [schedule["name"] for schedule in shell.json("bbq schedule list")] == ["shop.cron.digest"]


def test_a_worker_of_the_guide_starts_with_a_token_that_may_only_consume(shell, compiled):
    shell.serve()
    (shell.directory / "mails.py").write_text(MAILS_PY)
    token = shell.run("bbq queue create shop >&2; bbq token create worker --grant consume:shop").strip()
    ensure = "python -c 'from bbq_client import Client; Client.connect().ensure_queue(\"shop\")'"
    for command in [WORKER_COMMAND, f"node '{compiled.directory}/worker.mjs'"]:
        shell.run("""bbq publish shop --kind welcome --id w-7 '{"args": [7]}'""")
        worker = shell.start(f"export BBQ_TOKEN={token}; {ensure}; exec {command}", until="succeeded")
        assert worker.stop(signal.SIGTERM) == 0


def test_the_probe_of_the_pod_passes_without_a_server_and_fails_for_an_old_file(shell):
    probe = re.search(r"command: \[sh, -c, '(.*)'\]", POD)[1]
    variable = re.search(r"name: (BBQ_\w+), value", POD)[1]
    alive = shell.directory / "alive"
    shell.environment |= {variable: str(alive), "BBQ_URL": "http://127.0.0.1:1"}
    (shell.directory / "mails.py").write_text(MAILS_PY)
    shell.run(f"! {probe} 2>&1")
    worker = shell.start("exec bbq-worker mails")
    eventually("the liveness file", alive.exists)
    shell.run(probe)
    worker.stop()
    shell.run(f"touch -d '70 seconds ago' alive; ! {probe}")


# Replaces only the transport of Sentry's SDK, and lets a task read the histogram.
OBSERVED = """
import functools, json, sentry_sdk

class ToFile(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            with open("events", "a") as file:
                file.write(json.dumps(event) + "\\n")

sentry_sdk.init = functools.partial(sentry_sdk.init, "http://key@127.0.0.1/1", transport=ToFile)
{guide}
import ctypes, time
from bbq_client import current_job
from opentelemetry import metrics
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader

metrics.set_meter_provider(MeterProvider([reader := InMemoryMetricReader()]))

@tasks.task(attempts=1)
async def raises():
    sentry_sdk.set_tag("customer", "ada")
    raise KeyError(8)

@tasks.task(attempts=1)
def aborts():
    raise CancelledError

@tasks.task
def snoozes():
    raise Snooze(3600)

@tasks.task(attempts=1, timeout=0.1)
def hangs():
    while not current_job().is_cancelled:
        time.sleep(0.01)

@tasks.task(attempts=1)
def segfaults():
    ctypes.string_at(0)

@tasks.task
def samples():
    (histogram,) = reader.get_metrics_data().resource_metrics[0].scope_metrics[0].metrics
    return [histogram.name, *(point.attributes["messaging.bbq.outcome"] for point in histogram.data.data_points)]
"""


@pytest.mark.parametrize("slots", ["--concurrency", "--processes"])
def test_sentry_hears_of_each_dead_job_once_and_the_histogram_of_each_attempt(shell, slots):
    shell.serve()
    (shell.directory / "observed.py").write_text(OBSERVED.format(guide=SENTRY_PY))
    last = "segfaults" if slots == "--processes" else "samples"
    shell.run("bbq queue create shop; bbq publish shop --kind raises 'not JSON'")
    shell.run(f"for k in raises snoozes hangs aborts {last}; do bbq publish shop --kind $k --id $k ''; done")
    worker = shell.start(f"exec bbq-worker observed {slots} 1", until=f"task={last}")
    assert worker.stop(signal.SIGTERM) == 0

    events = [json.loads(line) for line in (shell.directory / "events").read_text().splitlines()]
    errors = [event["exception"]["values"][-1]["type"] for event in events]
    assert [(event["tags"]["job"], event["tags"].get("customer")) for event in events[1:3]] == [
        ("raises", "ada"),
        ("hangs", None),
    ]
    if slots == "--processes":
        assert errors == ["InvalidJson", "KeyError", "TaskTimeout", "CancelledError", "TaskCrashed"]
    else:
        assert errors == ["InvalidJson", "KeyError", "TaskTimeout", "CancelledError"]
        with Client.connect(shell.directory / "bbq-data/client.toml") as client:
            assert client.get_message("shop", last).result_json() == [
                "messaging.process.duration",
                "dead",
                "snoozed",
                "dead",
                "dead",
            ]
