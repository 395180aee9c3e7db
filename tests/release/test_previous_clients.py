"""Upgrades a cluster from BBQ_PREVIOUS_BINARY under load from the clients of BBQ_PREVIOUS_CHECKOUT.

Only `make test-upgrade` runs this file, after it has built those clients. The Rust client is that of the previous
binary's CLI. The others run as the scripted worker of clients/conformance/scenarios.md.
"""

import filecmp
import json
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from subprocess import PIPE, Popen

from cluster import NODES, Cluster, cluster_version, newest_version
from conftest import BINARY
from launcher import TIMEOUT, eventually

PREVIOUS = Path(os.environ["BBQ_PREVIOUS_BINARY"]).resolve()
CHECKOUT = Path(os.environ["BBQ_PREVIOUS_CHECKOUT"]).resolve()
# Each publisher's maximum rate, in messages per second.
RATE = 20


class Application:
    """A publisher and a worker on a queue of their own. A subclass has `_publish` and `_work`.

    The publisher sends one message at a time and never retries, so the confirmed sequences are 1 to `_confirmed`.
    """

    def __init__(self, shell, language):
        self._shell, self._language = shell, language
        # A scripted worker publishes to the name of its queue plus "-out".
        self._queue = f"{language}-out"
        self._confirmed, self._handled, self._stopping = 0, set(), threading.Event()
        shell.run(f"'{PREVIOUS}' queue create {self._queue}")
        # The shell cleans up in reverse order, so it kills the processes before it joins the threads that read them.
        self._threads = shell.enter_context(ThreadPoolExecutor(2))
        shell.callback(self._stopping.set)

    def _spawn(self, *command):
        environment = self._shell.environment | {"BBQ_CLIENTS_TARGET": str(CHECKOUT / "target/clients")}
        process = Popen(
            command, stdin=PIPE, stdout=PIPE, text=True, bufsize=1, cwd=self._shell.directory, env=environment
        )
        self._shell.callback(process.wait)
        self._shell.callback(process.kill)
        return process

    def start(self):
        self._publishing = self._threads.submit(self._keep_publishing)
        self._working = self._threads.submit(self._work)

    def _keep_publishing(self):
        while not self._stopping.wait(1 / RATE):
            self._publish()
            self._confirmed += 1

    def _has_handled(self, sequence):
        for task in (self._publishing, self._working):
            if task.done():
                raise task.exception() or AssertionError(f"the {self._language} worker ended")
        return sequence in self._handled

    def goes_on(self):
        """Waits until a message that is not published yet was handled."""
        later = self._confirmed + 5
        eventually(f"the {self._language} worker to handle message {later}", lambda: self._has_handled(later))

    def _is_drained(self):
        [queue] = self._shell.json(f"bbq queue show {self._queue}")
        return not any(queue[state] for state in ("ready", "leased", "retrying"))

    def handled_each_message(self):
        """Stops the publisher."""
        self._stopping.set()
        self._publishing.result(TIMEOUT)
        eventually(
            f"the {self._language} worker to handle the last message",
            lambda: self._confirmed in self._handled,
        )
        eventually(f"the {self._language} worker to ack every message", self._is_drained)
        assert self._handled == set(range(1, self._confirmed + 1)), self._language
        print(f"{self._language}: {self._confirmed} messages")


class LibraryApplication(Application):
    def __init__(self, shell, language):
        super().__init__(shell, language)
        runner = [
            CHECKOUT / f"clients/{language}/conformance/run",
            "--scenario",
            "scripted",
            "--transport",
            "auto",
            "--messages",
            "0",
        ]
        self._publisher = self._spawn(*runner, "--queue", language, "--subscriptions", "0")
        self._worker = self._spawn(*runner, "--queue", self._queue, "--subscriptions", "8")

    def _publish(self):
        self._publisher.stdin.write(f"publish {self._confirmed} 100\n")
        answer = self._publisher.stdout.readline()
        assert answer == f"published {self._confirmed}\n", self._language

    def _work(self):
        for line in self._worker.stdout:
            event, sequence, *_ = line.split()
            if event == "start":
                self._handled.add(int(sequence))
                self._worker.stdin.write(f"{sequence} ok\n")


class CliApplication(Application):
    def __init__(self, shell):
        super().__init__(shell, "rust")
        self._worker = self._spawn(PREVIOUS, "subscribe", self._queue, "--json")

    def _publish(self):
        self._shell.run(f"'{PREVIOUS}' publish {self._queue} job")

    def _work(self):
        for line in self._worker.stdout:
            self._handled.add(json.loads(line)["sequence"])


def test_the_previous_clients_keep_working_through_a_rolling_upgrade(shell):
    assert not filecmp.cmp(PREVIOUS, BINARY, shallow=False), (
        "BBQ_PREVIOUS_BINARY is the binary under test; name an older one"
    )
    old, new = newest_version(PREVIOUS), newest_version()
    cluster = Cluster(shell, "--set cluster.version_delay_ms=200")
    cluster.create(PREVIOUS)
    applications = [
        LibraryApplication(shell, language) for language in ("python", "typescript", "go", "java")
    ]
    applications.append(CliApplication(shell))

    def all_go_on():
        for application in applications:
            application.goes_on()

    for application in applications:
        application.start()
    all_go_on()
    for node in NODES:
        assert cluster_version(shell) == old
        cluster.stop(node)
        cluster.start(node, BINARY)
        cluster.wait_until_healthy()
        # The clients reach a leader of each version: the upgraded node, and then the next one to be stopped.
        for leader in (node, node % len(NODES) + 1):
            cluster.make_leader(leader)
            all_go_on()
    eventually("the cluster version to rise", lambda: cluster_version(shell) == new)
    all_go_on()
    for application in applications:
        application.handled_each_message()
