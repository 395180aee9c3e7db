"""Runs the programs in node/, python/ and go/, which all behave alike.

A program takes the arguments SYSTEM SETTINGS ROLE ADDRESS. ROLE is `producer`, which first sets up the database if
the system has one, or `other`. It connects, prints `{}`, and then answers each line of JSON on standard input with
one on standard output. Times are seconds since the Unix epoch.

A job's body is its id in 8 digits and 192 random characters. Every command has a `queue`:

  publish  tasks, warm_up_s, measured_s    Publishes ids from 0, one at a time from each task. Returns `jobs`, and
                                           how many were confirmed in the time after the warm-up, `measured`.
  fill     first, end                      Publishes these ids in the fastest way. Returns when it ended, `at`.
  count                                    Returns the `jobs` that the server holds without an ack.
  work     jobs, concurrency, durations_ms Starts a worker for ids below `jobs` and returns when, `at`. Without
                                           `concurrency` it has the default. Without `durations_ms`, a list by id,
                                           the handler only notes when it started.
  report   path                            Writes two 64-bit floats for each id: when its handler started and
                                           ended, or 0.

The systems in results.py also have these:

  echo         concurrency                   Starts a worker whose handler returns each job's body as its result.
  round_trips  tasks, warm_up_s, measured_s  Each task publishes a job with an id and waits for its result, in a loop.
                                             Returns the `latencies_ms` of those that began after the warm-up.
"""

import json
import os
import select
import subprocess
from array import array

from processes import Process

ANSWER_MAX_S = 120


class Program(Process):
    def __init__(self, name, row, address, installed, directory):
        home = installed / row.language
        command = {
            "node": ["node", home / "main.js"],
            "python": [home / "venv/bin/python", home / "main.py"],
            "go": [home / "program"],
        }[row.language]
        role = "producer" if name == "producer" else "other"
        options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "env": os.environ | row.environment}
        super().__init__(name, [*command, row.system, row.settings, role, address], directory, **options)
        self.is_connected = False

    def wait_until_connected(self):
        if not self.is_connected:
            self.read()
            self.is_connected = True

    def ask(self, command, queue, **fields):
        self.wait_until_connected()
        try:
            self.child.stdin.write(
                json.dumps({"command": command, "queue": queue, **fields}).encode() + b"\n"
            )
            self.child.stdin.flush()
        except BrokenPipeError:
            raise self.failure("ended") from None
        return self.read(ANSWER_MAX_S + fields.get("measured_s", 0))

    def read(self, timeout_s=ANSWER_MAX_S):
        if not select.select([self.child.stdout], [], [], timeout_s)[0]:
            raise self.failure(f"did not answer in {timeout_s:g} s")
        line = self.child.stdout.readline()
        if not line:
            raise self.failure("ended")
        return json.loads(line)

    def times(self, queue):
        """When each job started and when it ended in this worker, as two sequences by id."""
        path = self.log.with_suffix(".times")
        self.ask("report", queue, path=str(path))
        values = array("d", path.read_bytes())
        path.unlink()
        return values[0::2], values[1::2]
