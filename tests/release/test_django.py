"""Runs the Django guide, its backend and plain tasks with PostgreSQL, in the environments of `install-django`."""

import signal

import pytest
from conftest import ROOT, blocks
from launcher import TIMEOUT, eventually

MANAGE = """
import os, sys
from django.core.management import execute_from_command_line
os.environ.setdefault("DJANGO_SETTINGS_MODULE", "settings")
execute_from_command_line(sys.argv)
"""
# Connections are kept forever and have no health checks, so Django itself never notices a restart.
SETTINGS = """
SECRET_KEY = "test"
INSTALLED_APPS = ["shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "CONN_MAX_AGE": None}}
"""
TASKS = """
import os, time
from asgiref.sync import sync_to_async
from django.db import connection
from bbq_client import current_job
from django.tasks.signals import task_enqueued, task_finished, task_started

def sql(statement, *values):
    with connection.cursor() as cursor:
        cursor.execute(statement, values)

@task
def record(name):
    sql("INSERT INTO done (name) VALUES (%s)", str(name))

@task(takes_context=True, queue_name="mails")
async def describe(context, name, *, copies):
    await sync_to_async(record.func)(name)
    return [context.task_result.id, context.attempt, context.task_result.task.priority, copies]

class Declined(Exception):
    pass

@task
def decline():
    raise Declined("no funds\\nforged")

@task(takes_context=True)
def lose_connection(context):
    if context.attempt == 1:
        sql("SELECT pg_terminate_backend(pg_backend_pid())")

@task
def produce(kind: ImportedUnderTypeChecking):
    return {"nothing": None, "large": "x" * 20_000, "no JSON": object(), "keys": {1: 2}}[kind]

@task
def wait_for(path):
    print("waiting", flush=True)
    while not os.path.exists(path) and not current_job().is_cancelled:
        time.sleep(0.01)

@task(takes_context=True)
def options(context, **kwargs):
    return [context.task_result.task.priority, str(context.task_result.task.run_after), kwargs]

@task
def query_for(seconds):
    sql("SELECT pg_sleep(%s)", seconds)

@task
def crash():
    os._exit(3)

@task
def secret_key():
    from django.conf import settings
    return settings.SECRET_KEY

def announce(signal, task_result, **_):
    print("signal", task_result.task.name, task_result.status, flush=True)
    if signal is not task_enqueued:
        raise RuntimeError("a receiver must not fail the task")

for each in (task_enqueued, task_started, task_finished):
    each.connect(announce)
"""
LAZY_MODULE = """
def __getattr__(name):
    if name == "Lazy":
        import some_script
    raise AttributeError(name)
"""
REPORTS = """
from django.tasks import task

@task
def daily():
    return 1

@task(backend="immediate")
def weekly():
    return 7
"""
REPORTS_SETTINGS = """
TASKS["default"]["OPTIONS"] |= {"TASK_MODULES": ["reports"]}
TASKS["immediate"] = {"BACKEND": "django.tasks.backends.immediate.ImmediateBackend"}
"""
PRELUDE = """
import unittest
from datetime import timedelta
from django.tasks import default_task_backend as backend
from django.tasks.exceptions import TaskResultDoesNotExist, TaskResultMismatch
from django.utils import timezone
from bbq_client import Message
from bbq_client.django import TaskAborted
from shop.tasks import *

raises = unittest.TestCase().assertRaises

def finish(result):
    backend.client.wait_for_message(backend.bbq_queue(result.task.queue_name), result.id)
    result.refresh()
    return result
"""
MODELS = """
from django.db import models

class Done(models.Model):
    number = models.AutoField(primary_key=True)
    name = models.TextField()

    class Meta:
        db_table = "done"
"""
PLAIN_TASKS = """
from asgiref.sync import sync_to_async
from django.db import connection
from bbq_client.tasks import current_job
from shop.models import Done


@tasks.task(attempts=1)
def record():
    Done.objects.create(name=current_job().kind)

@tasks.task(attempts=1)
async def record_async():
    await Done.objects.acreate(name=current_job().kind)

@tasks.task(attempts=1, on_failure=lambda job, error: record())
def cut():
    connection.cursor().execute("SELECT pg_terminate_backend(pg_backend_pid())")

@tasks.task(attempts=1, on_failure=lambda job, error: record_async())
async def cut_async():
    await sync_to_async(lambda: cut())()
"""
PLAIN_TESTS = """
from django.test import TestCase
from bbq_client.testing import run_inline
from shop.tasks import *

class Inline(TestCase):
    def test_sync(self):
        Done.objects.create(name="uncommitted")
        with run_inline(tasks):
            record.enqueue()
            record_async.enqueue()
        self.assertEqual(Done.objects.count(), 3)

    async def test_async(self):
        await Done.objects.acreate(name="uncommitted")
        with run_inline(tasks):
            await record_async.enqueue_async()
        self.assertEqual(await Done.objects.acount(), 2)
"""
IN_THREADS_AND_PROCESSES = pytest.mark.parametrize("slots", ["--concurrency 1", "--processes 1"])


class Site:
    """The guide's project, with more tasks and a table `done`."""

    def __init__(self, shell, venv, worker, files):
        self._shell, self._worker = shell, worker
        (shell.directory / "shop").mkdir()
        for name, text in {"manage.py": MANAGE, **files}.items():
            (shell.directory / name).write_text(text)
        shell.environment["PATH"] = f"{ROOT}/target/django/{venv}/bin:{shell.environment['PATH']}"
        shell.environment.pop("PYTHONPATH", None)

    def configure(self, **options):
        with (self._shell.directory / "settings.py").open("a") as settings:
            settings.write(f"TASKS['default']['OPTIONS'] |= {options!r}\n")

    def start_worker(self, arguments=""):
        return self._shell.start(f"exec env {self._worker.strip()} {arguments}", until="Running the tasks")

    def run(self, program, prelude=PRELUDE):
        """Runs Python code in the project, and returns what it prints."""
        (self._shell.directory / "program.py").write_text(prelude + program)
        return self._shell.run("python manage.py shell --no-imports -c 'import program'")


@pytest.fixture
def server(shell, postgres):
    postgres("CREATE TABLE done (number serial, name text)")
    return shell.serve()


@pytest.fixture
def site(shell, server):
    settings, tasks, worker = blocks("guides/django.md")[:3]
    return Site(shell, "venv", worker, {"settings.py": SETTINGS + settings, "shop/tasks.py": tasks + TASKS})


@pytest.fixture(params=["venv-5.2", "venv"])
def plain_site(request, shell, server):
    tasks, worker = blocks("guides/django.md")[5:]
    files = {"settings.py": SETTINGS, "shop/models.py": MODELS, "shop/tasks.py": tasks + PLAIN_TASKS}
    return Site(shell, request.param, worker, files)


@pytest.mark.parametrize("slots", ["", "--processes 1"])
def test_the_django_guide_prints_its_result_and_each_signal_is_sent(site, slots):
    example, output = blocks("guides/django.md")[3:5]
    worker = site.start_worker(slots)
    # Each of the example's three tasks is announced when it is enqueued, before its line is printed.
    printed = site.run(example, prelude="").splitlines()
    assert printed[0::2] == ["signal total READY"] * 3
    assert printed[1::2] == output.splitlines()
    assert worker.stop(signal.SIGTERM) == 0
    signals = [line for line in worker.output().splitlines() if line.startswith("signal")]
    assert signals == [f"signal total {status}" for status in ("RUNNING", "SUCCESSFUL", "RUNNING", "FAILED")]


def test_a_django_result_tells_what_happened(site, shell):
    with (shell.directory / "settings.py").open("a") as settings:
        # Django then prints its own record of a failure.
        settings.write("DEBUG = True\n")
    worker = site.start_worker()
    printed = site.run("""
from asgiref.sync import async_to_sync
result = finish(async_to_sync(describe.using(priority=-7).aenqueue)("ada", copies=2))
assert result.return_value == [result.id, 1, -7, 2] and len(result.id) < 64
assert (result.args, result.kwargs) == (["ada"], {"copies": 2})
fetched = async_to_sync(describe.aget_result)(result.id)
assert (fetched.task, fetched.args, fetched.attempts) == (result.task, None, 1)
assert fetched.enqueued_at <= fetched.started_at <= fetched.finished_at
raises(TaskResultMismatch, total.get_result, result.id)
for unknown in ("", "../x", result.id[:-32] + "0" * 32, "0" * 12 + result.id[12:]):
    raises(TaskResultDoesNotExist, backend.get_result, unknown)

failed = finish(decline.enqueue())
assert (failed.status, failed.attempts, failed.errors[0].exception_class) == ("FAILED", 1, Declined)
assert "no funds" in failed.errors[0].traceback and "in decline" in failed.errors[0].traceback
retried = finish(lose_connection.enqueue())
assert (retried.status, retried.attempts) == ("SUCCESSFUL", 2)

from bbq_client import InvalidArgument
raises(InvalidArgument, produce.enqueue, {1: 2})
assert finish(produce.enqueue("nothing")).return_value is None
for kind in ("large", "no JSON", "keys"):
    lossy = finish(produce.enqueue(kind))
    assert (lossy.status, lossy.attempts) == ("SUCCESSFUL", 1)
    raises(ValueError, lambda: lossy.return_value)
print(result.id)
""")
    # This process has not imported the task.
    fetch = f"from django.tasks import default_task_backend as backend; print(backend.get_result({printed.split()[-1]!r}).task.name)"
    assert site.run(fetch, prelude="") == "describe\n"
    assert "state=FAILED" in worker.output() and "\nforged" not in worker.output()


def test_the_kind_of_a_django_task_is_its_path_or_the_end_of_a_long_one(site):
    long_name = "ж" * 70
    site.run(f"""
@task
def {long_name}():
    pass

def kind_of(result):
    return backend.client.get_message("shop.default", result.id).kind

assert kind_of(total.enqueue([])) == "shop.tasks.total"
assert kind_of({long_name}.enqueue()).endswith("..." + "ж" * 56)
""")


def test_neither_a_django_message_nor_its_error_causes_an_import(shell, site):
    (shell.directory / "some_script.py").write_text("open('imported', 'w').close()")
    (shell.directory / "shop/__init__.py").write_text(LAZY_MODULE)
    site.run("""
for path in ("some_script.Error", "shop.Lazy", "os.abort"):
    result = total.enqueue([])
    (job,) = backend.client.receive("shop.default", wait=60)
    job.dead_letter(f"{path}: forged")
    (error,) = finish(result).errors
    assert error.exception_class_path == path
    raises(ValueError, lambda: error.exception_class)
""")
    worker = site.start_worker()
    paths = ("some_script.x", "shop.Lazy", "os.abort", "shop.tasks.sql")
    site.run(f"""
prefix = total.enqueue([]).id[:-32]
for number, path in enumerate({paths}):
    id = prefix + str(number) * 32
    backend.client.publish("shop.default", Message(b"", kind=path, id=id))
    raises(TaskResultDoesNotExist, backend.get_result, id)
""")
    for path in paths:
        worker.wait_for_output(f"this worker has no task {path!r}")
    assert not (shell.directory / "imported").exists()


def test_a_django_worker_runs_the_tasks_of_the_listed_modules(shell, site):
    (shell.directory / "reports.py").write_text(REPORTS)
    with (shell.directory / "settings.py").open("a") as settings:
        settings.write(REPORTS_SETTINGS)
    site.start_worker()
    id = site.run("""
from reports import daily, weekly
assert finish(weekly.using(backend="default").enqueue()).return_value == 7
print(finish(daily.enqueue()).id)
""").split()[-1]
    # This process has not imported the task.
    site.run(f"assert backend.get_result({id!r}).return_value == 1")


def test_django_tasks_run_by_priority_and_not_before_their_time(site, postgres):
    later = site.run("""
later = record.using(run_after=timezone.now() + timedelta(days=400), priority=100).enqueue("later")
for priority in (-100, -1, 0, 1, 100):
    record.using(priority=priority).enqueue(priority)
describe.using(priority=100).enqueue("another queue", copies=1)
print(later.id)
""").split()[-1]
    site.start_worker("default --concurrency 1")
    eventually("five tasks", lambda: int(postgres("SELECT count(*) FROM done")) >= 5)
    assert postgres("SELECT name FROM done ORDER BY number").split() == ["100", "1", "0", "-1", "-100"]
    site.run(f"""
later = record.get_result({later!r})
assert later.status == "READY"
backend.client.cancel_message("shop.default", later.id)
assert (finish(later).status, later.errors[0].exception_class) == ("FAILED", TaskAborted)
""")


def test_a_django_worker_does_all_tasks_at_their_first_attempt_after_postgresql_restarts(site, postgres):
    site.start_worker()
    twenty = """
results = [record.enqueue(number) for number in range(20)]
assert {(finish(result).status, result.attempts) for result in results} == {("SUCCESSFUL", 1)}
"""
    site.run(twenty)
    assert int(postgres("SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'INSERT%'")) > 0
    postgres.restart()
    site.run(twenty)
    assert postgres("SELECT count(*) FROM done") == "40"


def test_a_stopping_django_worker_finishes_its_task_and_takes_no_other(shell, site):
    worker = site.start_worker("--concurrency 1 --grace 600")
    running = site.run("print(wait_for.enqueue('go').id)").split()[-1]
    worker.wait_for_output("waiting")
    worker.send_signal(signal.SIGTERM)
    site.run(f"""
running, other = wait_for.get_result({running!r}), total.enqueue([])
assert running.status == "RUNNING"
open("go", "w").close()
assert (finish(running).status, running.attempts) == ("SUCCESSFUL", 1)
assert total.get_result(other.id).status == "READY"
""")
    assert worker.wait(TIMEOUT) == 0


def test_a_django_task_sees_its_options_and_runs_without_them_or_an_id(site, postgres):
    site.start_worker()
    site.run("""
now = timezone.now()
result = options.using(priority=3, run_after=now).enqueue(counts={"1": 2})
assert finish(result).return_value == [3, str(now), {"counts": {"1": 2}}]
backend.client.publish("shop.default", Message.json({"args": ["bare"]}, kind="shop.tasks.record"))
""")
    eventually("the bare message's task", lambda: postgres("SELECT name FROM done") == "bare")


def test_a_django_child_has_the_settings_of_its_worker_and_its_crash_fails_one_task(shell, site):
    (shell.directory / "elsewhere").mkdir()
    (shell.directory / "elsewhere/other.py").write_text("from settings import *; SECRET_KEY = 'other'")
    shell.run("bbq queue create shop.default --max-attempts 1")
    worker = site.start_worker("default --processes 1 --settings other --pythonpath elsewhere")
    site.run("""
from bbq_client.tasks import TaskCrashed
assert finish(crash.enqueue()).errors[0].exception_class is TaskCrashed
assert finish(secret_key.enqueue()).return_value == "other"
""")
    assert "signal crash FAILED" in worker.output()


@IN_THREADS_AND_PROCESSES
def test_a_django_task_fails_at_its_timeout(shell, site, slots):
    site.configure(TIMEOUT=0.2)
    shell.run("bbq queue create shop.default --max-attempts 1")
    worker = site.start_worker(f"default {slots}")
    site.run("""
from bbq_client.tasks import TaskTimeout
assert finish(wait_for.enqueue("go")).errors[0].exception_class is TaskTimeout
""")
    assert "signal wait_for FAILED" in worker.output()
    assert "signal wait_for SUCCESSFUL" not in worker.output()


def test_a_timeout_in_a_child_cancels_its_query(shell, site, postgres):
    site.configure(TIMEOUT=3)
    shell.run("bbq queue create shop.default --max-attempts 1")
    site.start_worker("default --processes 1")
    site.run("assert 'in query_for' in finish(query_for.enqueue(600)).errors[0].traceback")
    assert postgres("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'") == "0"


def test_a_django_worker_runs_periodic_tasks_and_leaves_a_newer_call_waiting(site):
    site.configure(CRON={"shop.tasks.secret_key": "* * * * * *"})
    worker = site.start_worker()
    worker.wait_for_output("id=cron:shop.tasks.secret_key")
    site.run("""
# That of Django's default, or a backlog would starve it.
assert [schedule.spec.message.priority for schedule in backend.client.list_schedules()] == [4]
message = Message.json({"args": [[1]], "kwargs": {"tax": 2}}, kind="shop.tasks.total", id="newer")
backend.client.publish("shop.default", message)
for status in backend.client.watch_message("shop.default", "newer"):
    if status.ready_at:
        break
assert (status.finished, status.attempts) == (False, 0)
""")
    assert "cannot take the call" in worker.output() and "signal total" not in worker.output()


def test_async_tasks_share_a_loop_if_django_is_only_imported(site):
    site.run("""
import os, subprocess, sys

program = '''
import asyncio, django.db
from bbq_client import Tasks
from bbq_client.testing import run_inline

tasks, loops = Tasks("shop"), set()

@tasks.task
async def query():
    loops.add(asyncio.get_running_loop())

with run_inline(tasks):
    query.enqueue(), query.enqueue()
assert len(loops) == 1
'''
del os.environ["DJANGO_SETTINGS_MODULE"]
subprocess.run([sys.executable, "-c", program], check=True)
""")


def test_a_worker_runs_under_the_eager_task_factory(site):
    site.run("""
import asyncio
from bbq_client import AsyncClient

async def main():
    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    async with AsyncClient.connect() as client:
        await client.ensure_queue("eager")
        await asyncio.gather(*(client.publish("eager", "") for _ in range(2000)))
        handled = asyncio.Queue()
        worker = asyncio.create_task(client.work("eager", handled.put))
        assert [(await handled.get()).attempt for _ in range(2000)] == [1] * 2000
    await worker

asyncio.run(main())
""")


def test_a_django_enqueue_gives_up_after_its_timeout(site):
    # No answer can arrive in this time.
    site.configure(ENQUEUE_TIMEOUT=1e-9)
    site.run("from bbq_client import BbqError; raises(BbqError, total.enqueue, [])")


@IN_THREADS_AND_PROCESSES
def test_plain_tasks_and_their_hooks_get_working_django_connections(plain_site, postgres, slots):
    plain_site.start_worker(slots)
    plain_site.run(
        """
import unittest
from bbq_client.tasks import JobFailed
from shop.tasks import *

assert total.enqueue([19, 23]).result() == 42
for task in (record, record_async):
    task.enqueue().result()
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE query LIKE 'INSERT%'")
        assert cursor.fetchall()
    task.enqueue().result()
for task in (cut, cut_async):
    unittest.TestCase().assertRaisesRegex(JobFailed, "OperationalError", task.enqueue().result)
""",
        prelude="",
    )
    names = postgres("SELECT name FROM done ORDER BY number").split()
    assert names == ["record", "record", "record_async", "record_async", "cut", "cut_async"]


def test_plain_tasks_run_inline_in_the_transaction_of_a_django_test(shell, plain_site):
    (shell.directory / "test_inline.py").write_text(PLAIN_TESTS)
    shell.run("python manage.py test test_inline")


def test_a_site_has_no_default_prefix_that_sites_could_share(site):
    program = """
from bbq_client.django import BbqBackend
from django.core.exceptions import ImproperlyConfigured
try:
    BbqBackend("other", {})
except ImproperlyConfigured as error:
    print(error)
"""
    assert "no other site" in site.run(program, prelude="")
