"""Workers share SIGTERM and SIGINT with the program, and leave its handlers as they were."""

from __future__ import annotations

import asyncio
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from signal import SIGINT, SIGTERM, getsignal, raise_signal
from unittest import mock

import pytest
from bbq_client._signals import stopped_by_signals
from bbq_client.testing import AsyncRecordingDelivery, run_handler_async
from servers import TIMEOUT


@pytest.fixture(autouse=True)
def default_handlers() -> Iterator[None]:
    before = signal.signal(SIGTERM, signal.SIG_DFL), signal.signal(SIGINT, signal.default_int_handler)
    yield
    signal.signal(SIGTERM, before[0])
    signal.signal(SIGINT, before[1])


def test_the_first_signal_stops_all_workers_and_only_a_further_sigint_interrupts() -> None:
    first, second = mock.Mock(), mock.Mock()
    with stopped_by_signals(first), stopped_by_signals(second):
        raise_signal(SIGTERM)
        raise_signal(SIGTERM)
        with pytest.raises(KeyboardInterrupt):
            raise_signal(SIGINT)
    assert (first.call_count, second.call_count) == (1, 1)
    assert (getsignal(SIGTERM), getsignal(SIGINT)) == (signal.SIG_DFL, signal.default_int_handler)


@contextmanager
def worker_in_a_thread() -> Iterator[mock.Mock]:
    """Yields its `stop` function."""
    stop, started, may_end = mock.Mock(), threading.Event(), threading.Event()

    def work() -> None:
        with stopped_by_signals(stop):
            started.set()
            may_end.wait()

    thread = threading.Thread(target=work)
    thread.start()
    try:
        assert started.wait(TIMEOUT)
        yield stop
    finally:
        may_end.set()
        thread.join()


def test_a_signal_stops_the_workers_of_other_threads_at_once() -> None:
    with worker_in_a_thread() as ended:
        pass
    with worker_in_a_thread() as earlier, stopped_by_signals(mock.Mock()), worker_in_a_thread() as later:
        raise_signal(SIGINT)
        assert (ended.call_count, earlier.call_count, later.call_count) == (0, 1, 1)


def test_only_the_main_threads_workers_set_and_restore_the_handlers() -> None:
    with worker_in_a_thread():
        assert getsignal(SIGTERM) == signal.SIG_DFL
        with stopped_by_signals(mock.Mock()):
            assert getsignal(SIGTERM) != signal.SIG_DFL
        assert getsignal(SIGTERM) == signal.SIG_DFL


def test_a_hosts_handler_gets_the_first_signal_too() -> None:
    host, stop = mock.Mock(), mock.Mock()
    signal.signal(SIGTERM, host)
    with stopped_by_signals(stop):
        raise_signal(SIGTERM)
    assert (host.call_count, stop.call_count, getsignal(SIGTERM)) == (1, 1, host)


def test_an_ignored_signal_and_a_later_handler_are_left_alone() -> None:
    host = mock.Mock()
    signal.signal(SIGINT, signal.SIG_IGN)
    with stopped_by_signals(mock.Mock()):
        assert getsignal(SIGINT) == signal.SIG_IGN
        signal.signal(SIGTERM, host)
    assert getsignal(SIGTERM) is host


def test_a_worker_that_outlives_the_main_task_does_not_restore_the_handler_of_asyncio_run() -> None:
    async def work() -> None:
        with stopped_by_signals(mock.Mock()):
            await asyncio.Event().wait()

    async def main() -> asyncio.Task[None]:
        working = asyncio.create_task(work())
        await asyncio.sleep(0)
        return working

    asyncio.run(main())
    assert getsignal(SIGINT) is signal.default_int_handler


def test_an_exit_by_a_signal_is_not_a_failure_of_the_handler_that_it_interrupts() -> None:
    async def handler(job: object) -> None:
        raise_signal(SIGTERM)

    job = AsyncRecordingDelivery()
    signal.signal(SIGTERM, lambda *_: sys.exit())
    with stopped_by_signals(mock.Mock()), pytest.raises(SystemExit):
        asyncio.run(run_handler_async(handler, job))
    assert job.outcome.kind == "unsettled"
