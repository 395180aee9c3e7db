"""Runs tasks in child processes, while the parent holds their leases.

Each slot of a queue has one child, with a socket of its own. Pools such as Pebble and `concurrent.futures` share
a channel among their children, so one death can break the pool, and they carry neither progress nor cancels.

Invariants:
- A child is a new interpreter, never a fork of the parent, which has threads.
- A child leads a process group. Whatever ends the child or the parent ends that group.
- A child that has not answered a request is killed, so an answer always belongs to the latest request.
- Each job starts with the context variables that the import has left.
- A child that was interrupted runs no further job, because the exception may have broken its state.

SIGUSR1 tells a child that its time is up, and SIGINT that its lease is lost. SIGUSR2 ends it with a stack dump.
"""

from __future__ import annotations

import asyncio
import contextvars
import faulthandler
import io
import math
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from multiprocessing.connection import Connection, Pipe
from queue import SimpleQueue
from types import FrameType
from typing import Any

from .. import _exit, _liveness, _tracing, proto
from .._failures import ChildError, error_type, frames_of_dump, headline
from .._log import format_traceback
from .._waiting import Caller
from ..blocking import Client
from ..delivery import Delivery
from ..errors import Aborted, InvalidJson
from ..jobs import encode_progress
from ..message import Nack, Received
from ._context import IncompatibleCall, JobContext, TaskCrashed
from ._definition import POLL_INTERVAL, Definition, Failure, Interrupt
from ._django import with_fresh_connections
from ._runner import HOOK_TIMEOUT, SNOOZE_MIN, STOP_TIMEOUT, Runner, exhausted, fail, put_back

# Seconds that a child gets to import the application, and to run its exit handlers.
START_TIMEOUT, EXIT_TIMEOUT = 300.0, 2.0
# Seconds that a task gets to clean up once its lease is lost. Another worker may already be running its job.
LOST_TIMEOUT = 1.0
DUMP_BYTES_MAX = 65_536

_BOOTSTRAP = f"import sys; sys.path[:] = sys.argv[5:]; from {__name__} import serve; serve()"


@dataclass(frozen=True)
class Processes:
    """Makes `Tasks.work` run its tasks in child processes, as `bbq-worker --processes` does. Not on Windows.

    Attributes:
        load: Returns the `Tasks` in a child. It is pickled, so it must be in a module other than `__main__`.
        max_jobs: A child is replaced after this many attempts. Default: 0, which means never.
    """

    load: Callable[[], Any]
    max_jobs: int = 0


class ProcessRunner(Runner):
    def __init__(
        self,
        tasks: Mapping[str, Definition],
        queue_delay: float,
        client: Client,
        options: Processes,
        count: int,
        pulse: _liveness.Pulse,
    ) -> None:
        super().__init__(tasks, queue_delay, client._client._telemetry.log)
        self._max_jobs, self._pulse = options.max_jobs or math.inf, pulse
        self._children = [_Child(options.load, client, pulse) for _ in range(count)]
        self._idle: SimpleQueue[_Child] = SimpleQueue()

    def start(self) -> None:
        """Raises Aborted if a child cannot load the tasks."""
        for child in self._children:
            child.spawn()
        for child in self._children:
            child.ensure_ready()
            self._idle.put(child)

    def is_frozen(self) -> bool:
        """Whether all children exist, and none has run Python code since the last call."""
        return not self._pulse.has_beaten() and all(child.exists for child in self._children)

    def close(self) -> None:
        for child in self._children:
            child.close()
        deadline = time.monotonic() + EXIT_TIMEOUT
        for child in self._children:
            child.stop(deadline - time.monotonic())

    def _attempt(self, task: Definition, delivery: Delivery) -> bytes | None:
        child = self._idle.get()
        try:
            outcome = exhausted(task, delivery) or _run(child, task, delivery)
            was_interrupted = child.is_interrupted
            if was_interrupted:
                # Before the nack, so that the programs that the task has started cannot run beside its retry.
                child.stop(EXIT_TIMEOUT)
            if not isinstance(outcome, Failure):
                return outcome
            if isinstance(outcome.error, IncompatibleCall):
                self._wait_for_compatible_task(delivery, outcome.error)
            cause = task.timeout_error() if was_interrupted else outcome.error
            delivery._delivery._has_failed_in_child = True
            raise fail(task, delivery, outcome, lambda: _run_hook(child, delivery, cause))
        except Aborted as error:
            # No child could run it, for example because the code on disk is broken. The job is not at fault.
            self._log.error("%s: %s is put back: %s", delivery.queue, delivery._label, error)
            raise put_back(delivery, SNOOZE_MIN) from None
        finally:
            if child.jobs >= self._max_jobs:
                child.stop(EXIT_TIMEOUT)
            self._idle.put(child)


def _run(child: _Child, task: Definition, delivery: Delivery) -> bytes | None | Failure:
    try:
        outcome: bytes | None | Failure = child.run_task(delivery, task.time_limit)
    except TimeoutError:
        return _with_dump(task.timeout_error(), child.dump)
    except TaskCrashed as error:
        return _with_dump(error.with_traceback(None), child.dump)
    return outcome


def _with_dump(error: Exception, dump: str) -> Failure:
    if dump:
        error.add_note(dump.rstrip())
    return Failure(error, Nack(reason=f"{headline(error)}\n{frames_of_dump(dump)}".rstrip()))


def _run_hook(child: _Child, delivery: Delivery, error: BaseException) -> None:
    try:
        child.run_hook(delivery, error)
    except (TimeoutError, TaskCrashed, Aborted) as raised:
        line = "%s: on_failure of %s has failed: %s"
        delivery._delivery._telemetry.log.warning(line, delivery.queue, delivery._label, raised)


class _Child:
    """The parent's end of a slot. It starts another process when the last one is gone."""

    def __init__(self, load: Callable[[], Any], client: Client, pulse: _liveness.Pulse) -> None:
        self._setup, self._pulse = (load, client, pulse.interval), pulse
        self._process: subprocess.Popen[bytes] | None = None
        self._is_ready = self._is_closed = False
        # The tasks that the process has loaded.
        self._names: set[str] = set()
        self.jobs = 0
        self.is_interrupted = False
        # The stack of the last process at its end. Empty unless it crashed or was killed at a timeout.
        self.dump = ""

    @property
    def exists(self) -> bool:
        """A missing process is started for the next job."""
        if (process := self._process) is not None:
            with suppress(ChildProcessError):
                # `poll` would free the process's id, which `stop` still needs.
                return os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None
        return False

    def spawn(self) -> None:
        (self._socket, socket), (lifeline, self._lifeline) = Pipe(), Pipe(duplex=False)
        self._dumps, dumps = Pipe(duplex=False)
        for end in (self._dumps, dumps):
            os.set_blocking(end.fileno(), False)
        with socket, lifeline, dumps:
            inherited = socket.fileno(), lifeline.fileno(), dumps.fileno(), self._pulse.fileno()
            command = [sys.executable, "-P", "-c", _BOOTSTRAP, *map(str, inherited), *map(str, sys.path)]
            # In its own session, it does not get the terminal's Ctrl+C.
            self._process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, pass_fds=inherited, start_new_session=True
            )
        self._socket.send(self._setup)

    def ensure_ready(self) -> None:
        if self._is_ready and self._process is not None and self._process.poll() is not None:
            # It died while it was idle.
            self.stop(0)
        try:
            if self._process is None and not self._is_closed:
                self.spawn()
            if not self._is_ready:
                self._names = self._answer_or_kill(None, START_TIMEOUT)
                self._is_ready = True
        except (OSError, TaskCrashed) as error:
            raise Aborted(f"cannot start a child process: {error}; see the log for its error") from None

    def run_task(self, delivery: Delivery, timeout: float) -> Any:
        """Returns the outcome. Raises TimeoutError if the child had to be killed, TaskCrashed or Aborted."""
        self._send(delivery, None, timeout)
        self.jobs += 1
        with suppress(TimeoutError):
            return self._answer(delivery, timeout)
        self.is_interrupted = True
        self._signal(signal.SIGUSR1)
        return self._answer_or_kill(delivery, STOP_TIMEOUT)

    def run_hook(self, delivery: Delivery, error: BaseException) -> None:
        """Raises like `run_task`."""
        self._send(delivery, error)
        self._answer_or_kill(delivery, HOOK_TIMEOUT)

    def _signal(self, number: int) -> None:
        if (process := self._process) is not None:
            process.send_signal(number)

    def _send(self, delivery: Delivery, error: BaseException | None, time_limit: float = math.inf) -> None:
        self.ensure_ready()
        if delivery.is_lost:
            raise asyncio.CancelledError
        if delivery.kind not in self._names:
            raise Aborted(f"the code on disk no longer has the task {delivery.kind}; restart the worker")
        trace = delivery._delivery._telemetry.tracing.headers()
        # `_answer` finds out why the child does not read.
        with suppress(OSError):
            self._socket.send((delivery.queue, delivery._wire.SerializeToString(), trace, error, time_limit))

    def _answer_or_kill(self, delivery: Delivery | None, timeout: float) -> Any:
        try:
            return self._answer(delivery, timeout)
        except TimeoutError:
            self._signal(signal.SIGUSR2)
            self.stop(EXIT_TIMEOUT)
            raise

    def _answer(self, delivery: Delivery | None, timeout: float) -> Any:
        deadline = time.monotonic() + timeout
        while time.monotonic() < deadline:
            if delivery is not None and delivery.is_lost:
                self._signal(signal.SIGINT)
                self.stop(LOST_TIMEOUT)
                raise asyncio.CancelledError
            try:
                if not self._socket.poll(POLL_INTERVAL):
                    # A process that the task has forked can keep the socket of a dead child open.
                    if self._process is None or self._process.poll() is not None:
                        raise EOFError
                    continue
                kind, value = self._socket.recv()
                if kind == "done" or delivery is None:
                    return value
                if kind == "progress":
                    delivery.report_progress(value)
                else:
                    self._socket.send(delivery.is_cancelled)
            except (EOFError, OSError):
                code = self.stop(EXIT_TIMEOUT)
                how = (
                    f"exited with code {code}"
                    if code >= 0
                    else f"got signal {-code} ({signal.strsignal(-code)})"
                )
                raise TaskCrashed(f"the child process {how}") from None
        raise TimeoutError(f"no answer within {timeout:g} s")

    def close(self) -> None:
        """Asks the process to exit, and prevents another."""
        self._is_closed = True
        if self._process is not None:
            self._socket.close()

    def stop(self, patience: float) -> int:
        """Kills the process and its group, once it has exited or after `patience` seconds. Returns its code."""
        process, self._process, self._is_ready, self.jobs = self._process, None, False, 0
        self.is_interrupted = False
        if process is None:
            return 0
        if patience > 0:
            self._socket.close()
            with suppress(subprocess.TimeoutExpired):
                process.wait(patience)
        with suppress(OSError):
            os.killpg(process.pid, signal.SIGKILL)
        self._socket.close()
        self._lifeline.close()
        self.dump = ""
        with self._dumps, suppress(BlockingIOError):
            self.dump = os.read(self._dumps.fileno(), DUMP_BYTES_MAX).decode(errors="replace")
        return process.wait()


class _RemoteLease:
    """The child's end of one request. Threads of the task may use it, also after the task has returned."""

    is_lost = False

    def __init__(self, parent: Connection) -> None:
        self._parent, self._lock = parent, threading.Lock()

    @property
    def is_cancelled(self) -> bool:
        with self._lock, suppress(EOFError, OSError):
            if not self.is_lost:
                self._parent.send(("is_cancelled", None))
                return bool(self._parent.recv())
        return True

    def report_progress(self, value: object) -> None:
        with self._lock:
            if not self.is_lost:
                self._parent.send(("progress", encode_progress(value)))

    def finish(self, outcome: object) -> None:
        with self._lock:
            self.is_lost = True
            self._parent.send(("done", outcome))


class _Timeout:
    """The child's handler of the signal that its task's time is up."""

    def __init__(self) -> None:
        self._has_passed = self.has_interrupted = False
        self._running: tuple[Definition, JobContext] | None = None
        signal.signal(signal.SIGUSR1, self._on_signal)

    def run(self, task: Definition, job: JobContext) -> bytes | None | Failure:
        self._running = task, job
        if self._has_passed:
            # The signal has overtaken the start of the job.
            job._timeout = task.timeout_error()
        try:
            return task.run(job)
        finally:
            self._running, self.has_interrupted = None, job._timeout is not None

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        self._has_passed = True
        if self._running is not None:
            task, job = self._running
            task.time_out(job, frame)
            # An async task is cancelled instead, and middleware is left to finish.
            if job._is_blocking:
                raise Interrupt(str(job._timeout))


def serve() -> None:
    """The main function of a child."""
    socket, lifeline, dumps, pulse = map(int, sys.argv[1:5])
    del sys.argv[1:]
    _tie_to_parent(lifeline)
    for descriptor in (socket, pulse):
        os.set_inheritable(descriptor, False)
    parent, pid, raised = Connection(socket), os.getpid(), None
    load, client, pulse_interval = parent.recv()
    if pulse_interval is not None:
        _liveness.start_pulse(pulse, pulse_interval)
    tasks = load()
    # A logger and providers are not pickled. The import has created this process's own.
    telemetry = client._client._identity.telemetry = tasks._telemetry
    tasks.client = client
    # After the import, which may have installed other handlers.
    timeout = _Timeout()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    faulthandler.enable(dumps, all_threads=False)
    faulthandler.register(signal.SIGUSR2, dumps, chain=True)
    with suppress(EOFError, ConnectionError, KeyboardInterrupt):
        parent.send(("done", set(tasks._definitions)))
        while not timeout.has_interrupted:
            queue, wire, trace, error, time_limit = parent.recv()
            message, lease = Received(queue, proto.Delivery.FromString(wire)), _RemoteLease(parent)
            task: Definition = tasks._definitions[message.kind]
            job = JobContext(message, lease, task.attempts, telemetry.log)
            span = telemetry.tracing.context_of(proto.Message(attributes=dict(trace)))
            if raised is not None and isinstance(error, ChildError):
                # The hook gets the task's own exception and context variables, which have stayed here.
                error = raised
            else:
                context = contextvars.copy_context()
            caller = Caller(client._client._identity.profile, queue, partial(getattr, job, "is_cancelled"))
            if error is None:
                # Only the parent knows the limits of the queue.
                task.time_limit = time_limit
                outcome = context.run(_run_as, caller, span, timeout.run, task, job)
            else:
                outcome = context.run(_run_as, caller, span, task.run_hook, job, error)
            raised = outcome.error if isinstance(outcome, Failure) else None
            if os.getpid() != pid:
                _exit.end_forked_child(raised)
            lease.finish(_portable(outcome) if isinstance(outcome, Failure) else outcome)


def _run_as(caller: Caller, span: Any, function: Callable[..., Any], *arguments: object) -> Any:
    with caller, _tracing.use_context(span):
        return with_fresh_connections(function, *arguments)


def _portable(failure: Failure) -> Failure:
    """Exceptions cannot be pickled reliably, except ours about a call, which no middleware has seen."""
    if type(failure.error) in (IncompatibleCall, InvalidJson):
        return failure
    error = ChildError(headline(failure.error))
    error._error_type = error_type(failure.error)
    error.add_note(format_traceback(failure.error))
    return Failure(error, failure.nack)


def _tie_to_parent(lifeline: int) -> None:
    """Leaves it to the parent to end this process, by a signal or by its own death."""
    import fcntl

    # The kernel signals this group when the parent's end of the pipe closes. On Linux the signal is SIGKILL,
    # which also ends a task that holds the GIL.
    if hasattr(fcntl, "F_SETSIG"):
        fcntl.fcntl(lifeline, fcntl.F_SETSIG, signal.SIGKILL)
    else:
        signal.signal(signal.SIGIO, lambda *_: os.killpg(0, signal.SIGKILL))
    fcntl.fcntl(lifeline, fcntl.F_SETOWN, -os.getpid())
    fcntl.fcntl(lifeline, fcntl.F_SETFL, os.O_ASYNC)
    # systemd sends SIGTERM to every process of a service, but the task is owed its grace period. SIG_IGN would
    # be inherited by the programs that the task starts.
    signal.signal(signal.SIGTERM, lambda *_: None)
    os.register_at_fork(after_in_child=lambda: signal.signal(signal.SIGTERM, signal.SIG_DFL))
    # A killed process would lose its buffered output.
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)
