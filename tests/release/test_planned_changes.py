"""The guide's workers, and generated publishers that never retry, meet rolling restarts, deploys and a killed leader.

A case is a route to three nodes, with a queue, a publisher and workers of its own. All cases run side by side.
Its workers append the start and end of each job to one file, so the checks of order and limit need no clock.
Each queue has `max_attempts` 1, so that ListFailures keeps every attempt that was used.
BBQ_ACCEPTANCE=1 selects every combination and ten rounds; pytest's `-rP` then shows each case's counts.
"""

import itertools
import os
import re
import shlex
import signal
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
from bbq_client import Client, Message, Profile, proto
from generated_workers import build, start_envoy
from launcher import HOST, READY_BANNER, TIMEOUT, eventually, free_port, secret_setting

FULL = os.environ.get("BBQ_ACCEPTANCE") == "1"
ROUNDS = 10 if FULL else 1
# "tcp" is a TCP balancer, and "http2" and "http3" are files in deploy/envoy. With "dns", Go uses HTTP/3.
PATHS = [("ruby", "tcp"), ("go", "tcp"), ("go", "dns"), ("ruby", "dns"), ("ruby", "http2"), ("go", "http3")]
PUBLISHERS = {"ruby": "python_publisher", "go": "go_publisher"}
# How many jobs may run at once. There are more keys and more workers than that.
LIMITS = {"fifo": 1, "by_key": 2}
KEYS = 3
CASES = list(itertools.product(PATHS, LIMITS) if FULL else zip(PATHS, itertools.cycle(LIMITS)))
NAME = "nodes.bbq.test"
# On a slow machine, neither a grace nor a drain may run out. The full size uses the defaults.
PATIENT = [] if FULL else ["broker.session_grace_ms=600000", "drain_timeout_ms=60000"]


class Site:
    """Three nodes and the routes to them. The nodes differ in their address and not their port, as DNS requires."""

    def __init__(self, shell, commands):
        self.shell, self.commands, self.nodes = shell, commands, {}
        hosts, port = ["127.0.0.1", "127.0.0.2", "127.0.0.3"], free_port()
        self.addresses = [f"{host}:{port}" for host in hosts]
        self._secret = secret_setting(shell.directory)
        for address in self.addresses:
            self.start(address)
        profile, *_ = eventually(
            "the admin's profile", lambda: list(shell.directory.glob("node-*/client.toml"))
        )
        (shell.directory / "bbq-data").symlink_to(profile.parent)
        self.profile = replace(
            Profile.load(profile), url=",".join(f"https://{each}" for each in self.addresses)
        )
        shell.environment |= {"BBQ_PROFILE": str(profile), "BBQ_URL": self.profile.url}
        self.wait_until_healthy()
        self.client = shell.enter_context(Client.connect(self.profile))
        (shell.directory / "hosts").write_text("".join(f"{host} {NAME}\n" for host in hosts))
        proxies = {
            name: f"{HOST}:{start_envoy(shell, name, self.addresses)}" for name in ("tcp", "http2", "http3")
        }
        self.routes = {
            # With these settings, gRPC gets all addresses of a name in /etc/hosts.
            "dns": f"SCHEME=https ADDRESS={NAME}:{port} GRPC_DNS_RESOLVER=native RESOLV_MULTI=on",
            "tcp": f"SCHEME=https ADDRESS={proxies['tcp']} TCP_ONLY=1",
            "http2": f"SCHEME=http ADDRESS={proxies['http2']}",
            "http3": f"SCHEME=http ADDRESS={proxies['http3']}",
        }

    def start(self, address):
        settings = [
            self._secret,
            f"cluster.peers=[{','.join(self.addresses)}]",
            f"tls.names=[{NAME}]",
            *PATIENT,
        ]
        flags = shlex.join(f"--set={each}" for each in [*settings, "operations_listen=off", "web.listen=off"])
        command = f"exec bbq serve --listen {address} --data-dir node-{self.addresses.index(address)} {flags}"
        self.nodes[address] = self.shell.start(command)

    def wait_until_healthy(self):
        for node in self.nodes.values():
            node.wait_for_output(READY_BANNER)
        self.shell.run(f"bbq cluster status --wait --timeout {TIMEOUT - 10}s 2>&1")

    def restart(self, address):
        assert self.nodes[address].stop(signal.SIGTERM) == 0, self.nodes[address].output()
        self.start(address)
        self.wait_until_healthy()

    def kill_leader(self):
        def leaders():
            nodes = self.client.call(proto.GetClusterRequest()).nodes
            return [node.address for node in nodes if node.role == proto.NODE_ROLE_LEADER]

        (leader,) = eventually("a leader", leaders)
        self.nodes[leader].stop()
        return leader


class Case:
    """Its jobs are numbered from 0, in the order of their publishes."""

    def __init__(self, site, path, ordering):
        self.site, (self.program, self.route), self.ordering = site, path, ordering
        self.queue, self.limit = f"{self.program}-{self.route}-{ordering}", LIMITS[ordering]
        self.events_file = site.shell.directory / f"{self.queue}.events"
        self.events_file.touch()
        self.publisher, self.workers = None, {}
        # The time of the SIGTERM, by name, of each worker that then cancelled its stream.
        self.cancelled = {}
        self._names = (f"worker-{number}" for number in itertools.count())
        settings = {"max_in_flight": self.limit} if ordering == "by_key" else {}
        site.client.ensure_queue(self.queue, ordering=ordering, max_attempts=1, **settings)

    def key(self, number):
        return str(number % KEYS) if self.ordering == "by_key" else ""

    def _command(self, program):
        """The program gets a mount namespace with the site's /etc/hosts."""
        variables = f"{self.site.routes[self.route]} TOKEN={self.site.profile.token} QUEUE={self.queue} ACK_QUEUE={self.queue}"
        script = f"mount --bind hosts /etc/hosts; exec {shlex.join(map(str, self.site.commands[program]))}"
        return f"{variables} exec unshare --mount sh -ec {shlex.quote(script)}"

    def start_publisher(self):
        # The long jobs outlast a worker's pause before it subscribes again, and fill most of the limit's capacity.
        seconds = itertools.cycle([2] * self.limit + [0] * (14 - self.limit))
        jobs = [f"{self.key(number)},{number} sleep {next(seconds)}" for number in range(20_000)]
        (self.site.shell.directory / f"{self.queue}.jobs").write_text("\n".join(jobs))
        self.publisher = self.site.shell.start(
            f"JOBS={self.queue}.jobs {self._command(PUBLISHERS[self.program])}"
        )

    def start_workers(self):
        for name in itertools.islice(self._names, self.limit + 1):
            self.workers[name] = self.site.shell.start(
                f"WORKER={name} {self._command(self.program)} >>{self.events_file.name}"
            )

    def consumers(self):
        return {each.consumer_name for each in self.site.client.list_consumers(self.queue)}

    def wait_for_workers(self):
        eventually(f"the workers of {self.queue}", lambda: self.consumers() >= set(self.workers))

    def deploy(self):
        old, self.workers = self.workers, {}
        self.start_workers()
        signalled_at = time.time_ns()
        for worker in old.values():
            worker.terminate()
        for name, worker in old.items():
            assert worker.wait(TIMEOUT) == 0, worker.output()
            if re.search(r"cancel.*\n\Z", worker.output(), re.IGNORECASE):
                self.cancelled[name] = signalled_at
        self.wait_for_workers()

    def events(self):
        return [
            (kind, int(number))
            for kind, number in re.findall(r"(start|end) (\d+)\n", self.events_file.read_text())
        ]

    def confirmed(self):
        return {
            int(number) for number in re.findall(r"^confirmed (\d+)\n", self.publisher.output(), re.MULTILINE)
        }

    def unfinished(self):
        stats = self.site.client.call(proto.GetQueueRequest(name=self.queue)).queue.stats
        return stats.ready + stats.leased + stats.retrying + stats.blocked + stats.dead_letter_pending

    def wait_until_empty(self):
        """Each job has its own timeout, so that a long backlog needs no speed."""
        while left := self.unfinished():
            eventually(f"the next ack in {self.queue}", lambda: self.unfinished() < left)

    def idle_cancel_races(self):
        """The jobs that were on their way to an idle worker when it cancelled its stream."""
        dead = self.site.client.call(proto.ListFailuresRequest(queue=self.queue)).dead_letter_queue
        letters = (
            self.site.client.call(proto.PeekMessagesRequest(queue=dead, page_size=1000)).messages
            if dead
            else []
        )
        # A cancel explains at most one failure, and none from before the signal.
        races = {}
        for letter in letters:
            name, failed_at = letter.last_failure.consumer_name, letter.last_failure.failed_at
            if name in self.cancelled and failed_at.ToNanoseconds() >= self.cancelled[name]:
                races[name] = int(letter.message.body.split()[0])
        return set(races.values())

    def faults(self, published):
        """Counts the broken promises, once the queue is empty."""
        self.wait_until_empty()
        races = self.idle_cancel_races()
        faults, running, started, newest = Counter(), [], set(), {}
        for kind, number in self.events():
            if number in races:
                continue
            if kind == "end":
                running.remove(number)
                continue
            key = self.key(number)
            if number in started:
                faults["ran twice"] += 1
            if number < newest.get(key, 0) or key in map(self.key, running):
                faults["out of order"] += 1
            if len(running) >= self.limit:
                faults["above the limit"] += 1
            running.append(number)
            started.add(number)
            newest[key] = max(number, newest.get(key, 0))
        failures = self.site.client.list_failures(self.queue)
        faults["failures listed"] = sum(group.retrying + group.dead for group in failures) - len(races)
        faults["never ran"] = len(published - started - races)
        faults["never ended"] = len(running)
        print(
            f"{self.queue}: {len(published)} jobs, {len(races)} races in {len(self.cancelled)} idle cancels, {dict(+faults)}"
        )
        for group in failures:
            print(f"  {group.retrying + group.dead} failed with: {group.summary}")
        return +faults


@pytest.fixture(scope="module")
def commands(tmp_path_factory):
    return build(tmp_path_factory.mktemp("programs"), tmp_path_factory)


@pytest.fixture
def site(shell, commands):
    return Site(shell, commands)


@pytest.fixture
def cases(site):
    cases = [Case(site, *each) for each in CASES]
    for case in cases:
        case.start_workers()
        case.wait_for_workers()
    return cases


def wait_for_progress(cases):
    before = [(case, len(case.confirmed()), len(case.events())) for case in cases]
    for case, confirmed, events in before:
        eventually(f"a publish to {case.queue}", lambda: len(case.confirmed()) > confirmed)
        eventually(f"another job of {case.queue}", lambda: len(case.events()) > events + case.limit)


def start_publishers(cases):
    for case in cases:
        case.start_publisher()
    wait_for_progress(cases)


def stop_publishers(cases):
    """Returns the publishes that have failed."""
    failed = []
    for case in cases:
        assert case.publisher.stop(signal.SIGTERM) == 0, case.publisher.output()
        failed += [
            f"{case.queue}: {line}"
            for line in case.publisher.output().splitlines()
            if line.startswith("failed")
        ]
    print(f"{len(failed)} publishes failed", *failed, sep="\n")
    return failed


def test_rolling_restarts_and_deploys_fail_no_publish_and_disturb_no_job(site, cases):
    start_publishers(cases)
    for _ in range(ROUNDS):
        for address in site.addresses:
            site.restart(address)
            wait_for_progress(cases)
        # Starting all workers at once can starve the leader of CPU, which causes an election.
        with ThreadPoolExecutor(2) as threads:
            list(threads.map(Case.deploy, cases))
        wait_for_progress(cases)
    failed = stop_publishers(cases)
    faults = [case.faults(case.confirmed()) for case in cases]
    assert not failed and not any(faults)


def test_jobs_in_hand_keep_their_place_when_the_leader_is_killed(site, cases):
    jobs = range(10)
    for case in cases:
        site.client.publish_all(
            case.queue, [Message(f"{each} await unblocked", ordering_key=case.key(each)) for each in jobs]
        )
    for case in cases:
        eventually(f"the first jobs of {case.queue}", lambda: len(case.events()) == case.limit)
    site.start(site.kill_leader())
    # The idle workers return, and would get any job that was released early. One on HTTP/3 may need most of the default grace.
    for case in cases:
        if not FULL or case.program == "ruby":
            eventually(f"the idle worker of {case.queue}", case.consumers)
    (site.shell.directory / "unblocked").touch()
    faults = [case.faults(set(jobs)) for case in cases]
    assert not any(faults)


# A delivery that is lost with the leader waits for the whole grace, so this test has no short version.
if FULL:

    def test_order_and_limit_hold_when_the_leader_is_killed_under_load(site, cases):
        start_publishers(cases)
        for _ in range(3):
            leader = site.kill_leader()
            wait_for_progress(cases)
            site.start(leader)
            site.wait_until_healthy()
        stop_publishers(cases)
        for faults in [case.faults(case.confirmed()) for case in cases]:
            # A job is repeated, in its place, if its Ack can't get through within the grace.
            assert set(faults) <= {"ran twice"}
