"""A producer and a worker that never retry by themselves, and count what happens to their messages."""

import logging
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from logging.handlers import BufferingHandler

from bbq_client import Client, proto
from launcher import eventually

RATE = 20
# In seconds. Long enough that several jobs are in flight whenever a node stops.
JOB = 0.2


class Application:
    def __init__(self, servers, profile, queue, cleanup):
        self._servers, self._queue = servers, queue
        self._waits, self._handled, self._stopping = [], [], threading.Event()
        servers.admin.call(proto.CreateQueueRequest(name=queue))
        # A worker reports a failed ack or a lost lease only in the log.
        self._log = BufferingHandler(capacity=1_000_000)
        self._log.addFilter(lambda record: record.getMessage().startswith(f"{queue}: message "))
        logging.getLogger("bbq_client").addHandler(self._log)
        cleanup.callback(logging.getLogger("bbq_client").removeHandler, self._log)
        threads = cleanup.enter_context(ThreadPoolExecutor(2))
        producer, worker = (cleanup.enter_context(Client.connect(profile)) for _ in range(2))
        cleanup.callback(self._stopping.set)
        self._producing = threads.submit(self._produce, producer)
        self._working = threads.submit(worker.work, queue, self._handle)
        self.goes_on()

    def _produce(self, client):
        while not self._stopping.wait(1 / RATE):
            begun = time.monotonic()
            client.publish(self._queue, str(len(self._waits)))
            self._waits.append(time.monotonic() - begun)

    def _handle(self, job):
        time.sleep(JOB)
        self._handled.append(int(job.body))

    def goes_on(self):
        """Waits until a message that is not published yet was handled."""
        later = len(self._waits) + 5
        eventually("more jobs", lambda: self._raise_errors() or later in self._handled)

    def _raise_errors(self):
        for task in (self._producing, self._working):
            if task.done():
                raise task.exception() or AssertionError("the application ended")

    def handled_each_message_once(self):
        assert not self.handled_each_message(), "handled twice"
        assert [record.getMessage() for record in self._log.buffer] == []

    def handled_each_message(self):
        """Stops the producer. Returns the messages that were handled more than once."""
        self.goes_on()
        self._stopping.set()
        self._producing.result()
        eventually(
            "an empty queue",
            lambda: (
                (stats := self._servers.stats(self._queue)).ready
                + stats.leased
                + stats.scheduled
                + stats.retrying
                == 0
            ),
        )
        confirmed, handled = Counter(range(len(self._waits))), Counter(self._handled)
        print(f"{self._queue}: {len(confirmed)} messages, the slowest publish took {max(self._waits):.1f} s")
        assert not confirmed - handled, "lost"
        return handled - confirmed
