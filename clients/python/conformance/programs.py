"""The child processes of the scenarios `exit` and `processes`: `programs.py FUNCTION QUEUE TRANSPORT`.

A program fails by raising. One of them must patch the standard library before anything else is imported.
"""

from __future__ import annotations

import sys

if sys.argv[1:2] == ["gevent_first"]:
    from gevent import monkey

    monkey.patch_all()

import asyncio
import io
import logging
import multiprocessing
import os
import signal
import threading
import time
import warnings
from collections.abc import Callable
from concurrent.futures import wait
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Any
from unittest import mock

from bbq_client import AsyncClient, Client, Closed, Delivery, Profile, Publisher, proto
from harness import LONG_LEASE, TIMEOUT, expect_equal

FORK = multiprocessing.get_context("fork")
SIGNALS = (signal.SIGTERM, signal.SIGINT)


def new_queue(client: Client, name: str) -> str:
    client.ensure_queue(name)
    return name


def stats(client: Client, queue: str) -> proto.QueueStats:
    response: proto.GetQueueResponse = client.call(proto.GetQueueRequest(name=queue))
    return response.queue.stats


def run_child(function: Callable[[], object], context: Any = FORK) -> None:
    child = context.Process(target=function)
    child.start()
    child.join()
    expect_equal("the child's exit code", child.exitcode, 0)


def exit_code(pid: int) -> int:
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def hand_over(publisher: Publisher, count: int = 1000) -> None:
    for number in range(count):
        publisher.publish(str(number))


def exits(profile: Profile, name: str) -> None:
    """Leaves messages and acks pending in every kind of client, and closes nothing."""
    client = Client.connect(profile)

    def publisher(kind: str) -> Publisher:
        return client.publisher(new_queue(client, f"{name}-{kind}"), call_messages_max=100)

    async def publish(kind: str) -> None:
        own = await AsyncClient.connect(profile)
        pipelined = own.publisher(new_queue(client, f"{name}-{kind}"), call_messages_max=100)
        confirmations = [await pipelined.publish(str(number)) for number in range(1000)]
        if kind == "exited":
            sys.exit()
        # The second call is in flight when the loop ends, and must not be stored twice.
        await confirmations[0]
        await asyncio.sleep(0.001)

    async def ack(queue: str) -> None:
        own = await AsyncClient.connect(profile)
        for job in await own.receive(queue, max_messages=10, lease=LONG_LEASE):
            job.ack_later()

    def publish_after_main() -> None:
        threading.main_thread().join()
        hand_over(late)

    late = publisher("thread")
    run_child(partial(hand_over, publisher("fork")))
    run_child(lambda: threading.Thread(target=publish_after_main).start())
    asyncio.run(publish("returned"))
    with suppress(SystemExit):
        asyncio.run(publish("exited"))
    asyncio.new_event_loop().run_until_complete(publish("stopped"))
    for kind in ("acks", "async-acks"):
        client.publish_all(new_queue(client, f"{name}-{kind}"), ["x"] * 10)
    asyncio.run(ack(f"{name}-async-acks"))
    jobs, blocking = client.receive(f"{name}-acks", max_messages=10, lease=LONG_LEASE), publisher("blocking")
    hand_over(client.publisher(f"{name}-missing"), 1)
    hand_over(blocking)
    for job in jobs:
        job.ack_later()


def network_sockets() -> set[str]:
    """The inodes of this process's TCP and UDP sockets. Empty where there is no /proc."""
    tables = [Path("/proc/self/net", kind) for kind in ("tcp", "tcp6", "udp", "udp6")]
    rows = [row.split() for table in tables if table.exists() for row in table.read_text().splitlines()]
    links = set()
    for descriptor in Path("/proc/self/fd").glob("*"):
        with suppress(OSError):
            links.add(os.readlink(descriptor))
    return links & {f"socket:[{row[9]}]" for row in rows}


def expect_closed(call: Callable[[], object]) -> None:
    with suppress(Closed):
        call()
        raise AssertionError("a child could use what belongs to its parent")


def forks(profile: Profile, name: str) -> None:
    with NamedTemporaryFile("w") as token:
        print(profile.token, file=token, flush=True)
        unreadable = Client.connect(replace(profile, token=None, token_file=token.name))
    with unreadable:
        run_child(partial(unreadable.ensure_queue, f"{name}-token"))
    with Client.connect(profile) as client:
        fork_while_locked(client)
        fork_while_busy(client, name)
        pools(client, new_queue(client, f"{name}-pools"))
        crash_in_child(client, new_queue(client, f"{name}-crash"))
        fork_in_handler(client, new_queue(client, f"{name}-handler"))
        asyncio.run(fork_under_asyncio(profile, new_queue(client, f"{name}-asyncio")))


def fork_while_locked(client: Client) -> None:
    """The client's thread holds a lock, as it may in OpenSSL, until a fork has begun."""
    lock, held, forked = threading.Lock(), threading.Event(), threading.Event()

    def hold() -> None:
        with lock:
            held.set()
            while not client._thread.process._late and not forked.wait(0.001):
                pass

    client._thread.call_soon(hold)
    held.wait()
    with mock.patch("bbq_client._process.PAUSE_TIMEOUT", TIMEOUT):
        if (pid := os.fork()) == 0:
            os._exit(lock.locked())
    forked.set()
    expect_equal("whether the child inherited a held lock", exit_code(pid), 0)


def fork_while_busy(client: Client, name: str) -> None:
    """The parent holds a lease and has unsent messages. Its children end by closing what they inherited."""
    held, out = new_queue(client, f"{name}-held"), new_queue(client, f"{name}-out")
    client.publish(held, "x")
    busy = client.publisher(out, call_messages_max=10)
    with client.subscribe(held, lease=LONG_LEASE) as jobs, busy:
        job = next(jobs)
        for _ in range(3):
            hand_over(busy, 100)
            sockets = network_sockets()
            if (pid := os.fork()) == 0:
                expect_equal("the inherited sockets", network_sockets() & sockets, set())
                expect_closed(job.ack)
                expect_closed(partial(next, jobs))
                client.publish(out, "call")
                busy.publish("batch")
                sys.exit()
            expect_equal("the child's exit code", exit_code(pid), 0)
        busy.flush()
        expect_equal("the messages", stats(client, out).ready, 3 * 102)
        expect_equal("the parent's lease", (stats(client, held).leased, job.is_lost), (1, False))
        job.ack()


def publish_with(client: Client, publisher: Publisher, queue: str, number: int) -> int:
    client.publish(queue, str(number))
    publisher.publish(str(number))
    return id(client._thread)


def pools(client: Client, queue: str) -> None:
    """A pickled client keeps one connection per process, and its publishers are flushed at the end."""
    task = partial(publish_with, client, client.publisher(queue), queue)
    methods = ("fork", "spawn", "forkserver")
    for method in methods:
        pool = multiprocessing.get_context(method).Pool(1)
        expect_equal("the client's threads", len(set(pool.map(task, range(5), chunksize=1))), 1)
        pool.close()
        pool.join()
    expect_equal("the messages", stats(client, queue).ready, 10 * len(methods))


def crash_in_child(client: Client, queue: str) -> None:
    """A message that crashes a child uses an attempt, although the child never closed its subscription."""
    subscriptions = []

    def crash() -> None:
        subscriptions.append(client.subscribe(queue, lease=LONG_LEASE))
        next(subscriptions[0])
        sys.stderr = io.StringIO()
        raise ValueError("poison")

    client.publish(queue, "x")
    child = FORK.Process(target=crash)
    child.start()
    child.join()
    expect_equal("the child's exit code", child.exitcode, 1)
    (job,) = client.receive(queue, wait=TIMEOUT / 3)
    expect_equal("the attempt", job.attempt, 2)


def fork_in_handler(client: Client, queue: str) -> None:
    """A child ends with the handler that forked it, settles nothing, and has the former signal handlers."""
    before, codes = list(map(signal.getsignal, SIGNALS)), []
    out = new_queue(client, f"{queue}-out")

    def handler(job: Delivery) -> None:
        for code in (0, 3):
            if (pid := os.fork()) == 0:
                expect_equal("the child's signal handlers", list(map(signal.getsignal, SIGNALS)), before)
                client.publisher(out).publish("x")
                return sys.exit(code) if code else None
            codes.append(exit_code(pid))
        sleeper = FORK.Process(target=time.sleep, args=(LONG_LEASE,))
        sleeper.start()
        sleeper.terminate()
        sleeper.join()
        codes.extend([sleeper.exitcode or 0, stats(client, queue).leased])
        os.kill(os.getpid(), signal.SIGTERM)

    client.publish(queue, "x")
    client.work(queue, handler, lease=LONG_LEASE)
    expect_equal("the exit codes and the lease", codes, [0, 3, -signal.SIGTERM, 1])
    expect_equal("the children's messages", stats(client, out).ready, 2)
    expect_equal("the signal handlers", list(map(signal.getsignal, SIGNALS)), before)


async def fork_under_asyncio(profile: Profile, queue: str) -> None:
    async with AsyncClient.connect(profile) as client:
        publisher = client.publisher(queue)
        pending = await publisher.publish("parent")

        async def child() -> None:
            expect_equal("the child's sequence number", (await client.publish(queue, "call")).sequence, 1)
            await publisher.publish("batch")

        run_child(lambda: asyncio.run(child()))
        expect_equal("the parent's sequence number", (await pending).sequence, 3)


def gevent_first(profile: Profile, name: str) -> None:
    """Patches before the import, and forks after use."""
    with Client.connect(profile) as client:
        use_greenlets(client, f"{name}-first")
        if (pid := os.fork()) == 0:
            use_greenlets(client, f"{name}-first-child")
            sys.exit()
        expect_equal("the child's exit code", exit_code(pid), 0)


def gevent_last(profile: Profile, name: str) -> None:
    """Patches after use: in a child, as gunicorn does with --preload, and then in the parent."""
    from gevent import monkey

    client = Client.connect(profile)
    if (pid := os.fork()) == 0:
        monkey.patch_all()
        return use_greenlets(client, f"{name}-last-child")
    expect_equal("the child's exit code", exit_code(pid), 0)
    monkey.patch_all()
    use_greenlets(client, f"{name}-last")


def use_greenlets(client: Client, queue: str) -> None:
    """Each wait here ends only if another greenlet runs meanwhile."""
    import gevent
    import gevent.event

    client.ensure_queue(queue)
    receiving = gevent.spawn(client.receive, queue, wait=TIMEOUT / 3)
    gevent.sleep(0)
    client.publish(queue, "x")
    (job,) = receiving.get()
    job.ack()
    with gevent.Timeout(0.01, False):
        client.receive(new_queue(client, f"{queue}-empty"), wait=TIMEOUT / 3)
        raise AssertionError("a timeout did not interrupt the call")

    publisher = client.publisher(queue, unconfirmed_max=2)
    expect_equal("a sequence number", publisher.publish("x").result().sequence, 2)
    expect_equal("the pending futures", wait([publisher.publish("x") for _ in range(4)]).not_done, set())

    hub, hubs, codes, all_started = gevent.get_hub(), [], [], gevent.event.Event()

    def handler(job: Delivery) -> None:
        hubs.append(gevent.get_hub())
        if len(hubs) == 5:
            all_started.set()
            # The other handlers end in the child too, and must not end it.
            if (pid := os.fork()) == 0:
                gevent.sleep(0.01)
                sys.exit(3)
            codes.append(exit_code(pid))
            os.kill(os.getpid(), signal.SIGTERM)
        all_started.wait()
        job.ack()

    client.work(queue, handler, concurrency=5, lease=LONG_LEASE)
    expect_equal("the handlers' hubs, and the child's exit code", (hubs, codes), ([hub] * 5, [3]))
    expect_equal("the messages", (stats(client, queue).ready, stats(client, queue).leased), (0, 0))

    def on_warning(record: logging.LogRecord) -> bool:
        if record.exc_info and not hubs:
            hubs.append(gevent.get_hub())
            os.kill(os.getpid(), signal.SIGTERM)
        return False

    hubs.clear()
    logging.getLogger("bbq_client").addFilter(on_warning)
    client.publish(queue, "x")
    client.work(queue, lambda job: 1 / 0)
    logging.getLogger("bbq_client").removeFilter(on_warning)
    expect_equal("the hub that logged", hubs, [hub])


if __name__ == "__main__":
    # A fork warns of threads.
    warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)
    function, queue_name, transport = sys.argv[1:]
    globals()[function](replace(Profile.find(), transport=transport), queue_name)
