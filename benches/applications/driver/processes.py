"""Starts a process in a group of its own, with a log. Leaving its `with` block kills the whole group."""

import contextlib
import ctypes
import os
import signal
import subprocess
import time
from pathlib import Path

READY_MAX_S = 60
LOG_LINES = 12
PR_SET_CHILD_SUBREAPER = 36


class Failure(Exception):
    """A run has no result. The message says why."""


def adopt_orphans():
    """Lets this process wait for the children of a killed one, such as Celery's pool."""
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0)))


def others_cpu_s():
    """The CPU time of other programs so far. Call it while none of the benchmark's processes run."""
    ticks = 0
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            fields = stat.read_text().rpartition(")")[2].split()
            # The children of process 2 are kernel threads, which also work for the benchmark.
            if int(stat.parent.name) != os.getpid() and fields[1] != "2":
                # User and system time, its own and that of its ended children (proc_pid_stat(5), fields 14 to 17).
                ticks += sum(map(int, fields[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


class Process:
    def __init__(self, name, command, directory, **options):
        self.name = name
        self.log = directory / f"{name}.log"
        with self.log.open("w") as log:
            options = {"stdin": subprocess.DEVNULL, "stdout": log, **options}
            self.child = subprocess.Popen(command, cwd=directory, stderr=log, process_group=0, **options)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.child.pid, signal.SIGKILL)
        # Popen closes the pipes and waits.
        with contextlib.suppress(BrokenPipeError), self.child:
            pass
        with contextlib.suppress(ChildProcessError):
            while True:
                os.waitpid(-self.child.pid, 0)

    def wait_for_log(self, text):
        deadline = time.monotonic() + READY_MAX_S
        while text not in self.log.read_text(errors="replace"):
            if self.child.poll() is not None or time.monotonic() > deadline:
                raise self.failure("did not start")
            time.sleep(0.01)

    def failure(self, what):
        lines = self.log.read_text(errors="replace").splitlines()[-LOG_LINES:]
        return Failure("\n".join([f"the {self.name} {what}", *lines]))
