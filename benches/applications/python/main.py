"""The Python program of the benchmark. driver/programs.py describes its arguments and commands."""

import importlib
import json
import sys
import time
from pathlib import Path

from workload import Publishing, RoundTrips, Times

MODULES = {
    "bbq-asyncio": "with_bbq_asyncio",
    "bbq-generated": "with_bbq_generated",
    "bbq-threads": "with_bbq_threads",
    "celery": "with_celery",
    "dramatiq": "with_dramatiq",
}


def main():
    name, settings, _role, address = sys.argv[1:]
    system = importlib.import_module(MODULES[name]).System(address, settings)
    times_by_queue = {}

    def publish(queue, tasks, warm_up_s, measured_s):
        system.open(queue)
        return system.publish(queue, Publishing(tasks, warm_up_s, measured_s))

    def fill(queue, first, end):
        system.open(queue)
        system.fill(queue, range(first, end))
        return {"at": time.time()}

    def count(queue):
        return {"jobs": system.count(queue)}

    def work(queue, jobs, concurrency=None, durations_ms=None):
        times = times_by_queue[queue] = Times(jobs, durations_ms)
        at = time.time()
        system.work(queue, concurrency, times)
        return {"at": at}

    def echo(queue, concurrency):
        system.open(queue)
        system.echo(queue, concurrency)
        return {}

    def round_trips(queue, tasks, warm_up_s, measured_s):
        return system.round_trips(queue, RoundTrips(tasks, warm_up_s, measured_s))

    def report(queue, path):
        Path(path).write_bytes(times_by_queue[queue].values)
        return {}

    commands = {
        command.__name__: command for command in (publish, fill, count, work, echo, round_trips, report)
    }
    print("{}", flush=True)
    for line in sys.stdin:
        request = json.loads(line)
        print(json.dumps(commands[request.pop("command")](**request)), flush=True)


main()
