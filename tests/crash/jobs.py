"""The producer and the worker of the crash test: `jobs.py SYSTEM PORT produce|work`.

Both append job numbers to files in the working directory, which outlive a kill.
"""

import itertools
import os
import sys
import time
import traceback

JOBS_PER_SECOND = 20
JOB_SECONDS = 0.2
CONCURRENCY = 4
CELERY_SAFEST = {
    "task_acks_late": True,
    "task_reject_on_worker_lost": True,
    "worker_prefetch_multiplier": 1,
    "broker_connection_max_retries": None,
    # As long as the default deadline of BBQ's publish.
    "task_publish_retry_policy": {"max_retries": 60, "interval_start": 0.5, "interval_max": 0.5},
    # As long as BBQ's default lease. Celery's default is an hour.
    "broker_transport_options": {"visibility_timeout": 30},
}


def record(file, number):
    with open(file, "a") as log:
        log.write(f"{number}\n")


def handle(number):
    time.sleep(JOB_SECONDS)
    record("done", number)


def produce(publish):
    for number in itertools.count():
        if os.path.exists("stop"):
            return
        try:
            publish(number)
            record("confirmed", number)
        except Exception:
            traceback.print_exc()
            record("refused", number)
        time.sleep(1 / JOBS_PER_SECOND)


system, port, role = sys.argv[1:]
if system == "bbq":
    from bbq_client import Client

    with Client.connect() as client:
        client.ensure_queue("jobs")
        if role == "produce":
            produce(lambda number: client.publish("jobs", str(number)))
        else:
            client.work("jobs", lambda job: handle(int(job.body)), concurrency=CONCURRENCY)
else:
    from celery import Celery

    app = Celery("jobs", broker=f"redis://127.0.0.1:{port}")
    app.conf.update(CELERY_SAFEST if system == "celery-safest" else {})
    task = app.task(handle, name="handle")
    if role == "produce":
        produce(lambda number: task.apply_async((number,), task_id=str(number)))
    else:
        app.worker_main(["worker", f"--concurrency={CONCURRENCY}", f"--hostname={os.getpid()}"])
