"""Workers that use only Subscribe, Ack and Nack meet backlogs, slow and failing jobs, signals, kills and restarts.

A case is a program, a route to the server and a queue of its own. Each test runs all its cases side by side.
BBQ_ACCEPTANCE=1 selects every combination and the full sizes; pytest's `-rP` then shows each case's counts.
"""

import itertools
import os
import re
import shlex
import signal
import time
from contextlib import ExitStack

import pytest
from bbq_client import Client, Message, Profile, proto
from conftest import BINARY, ROOT, Shell
from generated_workers import (
    EXAMPLES,
    PYTHON,
    RUBY,
    RUBY_PUBLISHER,
    RUN_RUBY,
    build,
    build_cpp,
    ping_options,
    start_envoy,
)
from launcher import HOST, READY_BANNER, TIMEOUT, Process, Server, eventually

FULL = os.environ.get("BBQ_ACCEPTANCE") == "1"
ORDERINGS = ["unordered", "fifo", "by_key"]
# The routes other than "direct" are files in deploy/envoy.
ROUTES = ["direct", "http2", "http3"]
if FULL:
    COMPLETE = list(itertools.product(["python", "go", "ruby"], ROUTES, ORDERINGS))
else:
    COMPLETE = [
        ("python", "direct", "unordered"),
        ("python", "http2", "fifo"),
        ("go", "direct", "by_key"),
        ("go", "http3", "unordered"),
        ("ruby", "direct", "fifo"),
        ("ruby", "http2", "by_key"),
    ]
ACK_ONLY = [("ack_only", "direct", ordering) for ordering in (ORDERINGS if FULL else ORDERINGS[:1])]
ALL = COMPLETE + ACK_ONLY
UNORDERED = sorted({(program, route, "unordered") for program, route, _ in COMPLETE})
DIRECT = [each for each in UNORDERED if "direct" in each]
# The README's worker handles no signals.
GUIDE = [each for each in UNORDERED if "python" not in each]
GUIDE_DIRECT = [each for each in GUIDE if "direct" in each]
OVER_QUIC = ("go", "direct", "unordered")
KEYS = 4
# Even the short one outlasts the server's keep-alive timeout of 10 s.
LONG_JOB_SECONDS = 45 if FULL else 12
# Long enough for a worker's own ping to time out, even if that is its second ping of the job.
PINGED_JOB_SECONDS = 45 if FULL else 25


class Site:
    """The programs, the server and the proxies that all tests share."""

    def __init__(self, shell, commands):
        self.shell = shell
        self.commands = commands
        # No grace ends in these tests, however slow the machine is.
        self.server = shell.enter_context(
            Server(BINARY, shell.directory, settings=["broker.session_grace_ms=600000"])
        )
        self.ports = {"direct": self.server.port} | {
            name: start_envoy(shell, name, [self.server.address]) for name in ROUTES[1:]
        }
        self.profile = Profile.load(shell.directory / "bbq-data/client.toml")
        self.client = shell.enter_context(Client.connect(self.profile))
        self.numbers = itertools.count()


class Case(ExitStack):
    """A queue and its workers. Its jobs are numbered from 0, in the order of their publishes."""

    def __init__(self, site, program, route, ordering, **settings):
        super().__init__()
        self.site, self.program, self.route, self.ordering = site, program, route, ordering
        self.queue = f"{program}-{route}-{ordering}-{next(site.numbers)}"
        self.log = site.shell.directory / f"{self.queue}.log"
        self.log.touch()
        self.workers = []
        self.published = 0
        site.client.ensure_queue(self.queue, ordering=ordering, **settings)
        self.callback(lambda: print(self))

    def __repr__(self):
        errors = [
            line for line in self.log.read_text().splitlines() if not line.startswith(("start ", "end "))
        ]
        return (
            f"{self.queue}: {self.published} jobs, {len(self.starts())} starts, "
            f"{self.unfinished()} unfinished, {self.dead_letters()} dead, last error {errors[-1:]}"
        )

    def key(self, number):
        return str(number % KEYS) if self.ordering == "by_key" else ""

    def publish(self, action, count=1):
        """See generated_workers/job.py for the actions."""
        numbers = range(self.published, self.published + count)
        self.site.client.publish_all(
            self.queue, [Message(f"{each} {action}", ordering_key=self.key(each)) for each in numbers]
        )
        self.published += count

    def publish_empty(self):
        """Publishes job 0 as a message in which no field is set."""
        self.site.client.call(proto.PublishRequest(queue=self.queue, messages=[{}]))
        self.published += 1

    def publish_blocking(self, count):
        """Publishes jobs that run until `unblock` is called."""
        self.publish(f"await {self.queue}.unblocked", count)

    def unblock(self):
        (self.site.shell.directory / f"{self.queue}.unblocked").touch()

    def start_worker(self, **variables):
        shell = self.site.shell
        defaults = {
            "SCHEME": "https" if self.route == "direct" else "http",
            "ADDRESS": f"{HOST}:{self.site.ports[self.route]}",
            "TOKEN": self.site.profile.token,
            "QUEUE": self.queue,
            "ACK_QUEUE": self.queue,
        }
        worker = Process(
            self.site.commands[self.program],
            self.log,
            cwd=shell.directory,
            env=shell.environment | defaults | variables,
        )
        self.callback(worker.stop)
        self.workers.append(worker)

    def wait_for_clean_exits(self):
        for worker in self.workers:
            assert worker.wait(TIMEOUT) == 0, self

    def starts(self):
        return [int(number) for number in re.findall(r"start (\d+)$", self.log.read_text(), re.MULTILINE)]

    def stats(self):
        return self.site.client.call(proto.GetQueueRequest(name=self.queue)).queue.stats

    def unfinished(self):
        stats = self.stats()
        live = stats.ready + stats.leased + stats.scheduled + stats.retrying + stats.blocked
        return live + stats.dead_letter_pending

    def dead_letters(self):
        queues = self.site.client.call(proto.ListQueuesRequest(prefix=f"{self.queue}.dead")).queues
        return sum(queue.stats.ready for queue in queues)

    def wait_for(self, what, check):
        eventually(f"{what} in {self.queue}", check)

    def wait_for_starts(self, count):
        """Each start has its own timeout, so that a long backlog needs no speed."""
        for reached in range(1, count + 1):
            self.wait_for(f"start {reached}", lambda: len(self.starts()) >= reached)

    def finish(self, repeated=()):
        """Waits until the queue is empty. Each job must have started once and in order, and the `repeated` twice."""
        expected = sorted([*range(self.published), *repeated])
        self.wait_for_starts(len(expected))
        self.wait_for("the last ack", lambda: not self.unfinished() or len(self.starts()) > len(expected))
        assert sorted(self.starts()) == expected, self
        assert self.dead_letters() == 0, self
        if self.ordering != "unordered":
            assert sorted(self.starts(), key=self.key) == sorted(expected, key=self.key), self


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with Shell(tmp_path_factory.mktemp("workers")) as shell:
        yield Site(shell, build(shell.directory, tmp_path_factory))


@pytest.fixture
def create(site):
    """Creates a case for each combination, with the given queue settings."""
    with ExitStack() as stack:
        yield lambda combinations, **settings: [
            stack.enter_context(Case(site, *each, **settings)) for each in combinations
        ]


def start_first_of_ten_jobs(cases):
    for case in cases:
        case.publish_blocking(10)
        case.start_worker()
    for case in cases:
        case.wait_for_starts(1)
    return cases


def freeze(process):
    """Returns once the signal has taken effect."""
    process.send_signal(signal.SIGSTOP)
    os.waitpid(process.pid, os.WUNTRACED)


def test_the_ruby_worker_runs_as_the_guide_says(shell):
    shell.serve()
    shell.environment["CHECKOUT"] = str(ROOT)
    (shell.directory / "jobs.rb").write_text(RUBY.replace("localhost:6789", shell.address))
    shell.start(RUN_RUBY, until="hello\n")


def test_the_guides_publisher_stores_a_retried_message_once(site):
    setup = RUBY[: RUBY.index("leave, stream")].replace("localhost:6789", site.server.address)
    lose_every_other_response = """
        def queues.publish(...)
          super(...)
          raise GRPC::Unavailable if (@lost = !@lost)
          puts "confirmed"
        end
    """
    (site.shell.directory / "retrying.rb").write_text(setup + lose_every_other_response + RUBY_PUBLISHER)
    site.client.ensure_queue("jobs")
    assert site.shell.run(f"TOKEN={site.profile.token} ruby -I . retrying.rb") == "confirmed\n" * 3
    stored = site.client.call(proto.PeekMessagesRequest(queue="jobs")).messages
    assert [each.message.body for each in stored] == [b"one", b"two", b"three"]


def test_each_job_of_a_backlog_runs_once(create):
    cases = create(ALL)
    for case in cases:
        case.publish("sleep 1" if FULL else "sleep 0", 100 if FULL else 20)
        case.start_worker()
    for case in cases:
        case.finish()


def test_a_failing_job_costs_no_other_job(create):
    # By default, an ordered queue retries for ever, and the jobs behind the failing one wait.
    cases = create(each for each in ALL if "unordered" in each)
    cases += create((each for each in ALL if "unordered" not in each), max_attempts=2)
    good = 50 if FULL else 10
    for case in cases:
        case.publish("fail broken")
        case.publish("sleep 0", good)
        case.start_worker()

    def supervise(case):
        if case.workers[-1].poll() is not None:
            assert case.program == "ack_only", case
            case.start_worker()
        return case.unfinished() <= (1 if case.ordering == "unordered" else 0)

    for case in cases:
        case.wait_for("the good jobs", lambda: supervise(case))
        assert sorted(number for number in case.starts() if number) == list(range(1, good + 1)), case
        assert case.unfinished() + case.dead_letters() == 1, case
        if case.program != "ack_only":
            case.wait_for(
                "the nack's reason", lambda: case.site.client.list_failures(case.queue, search="broken")
            )


def test_two_workers_share_a_backlog(create):
    cases = create(ALL)
    for case in cases:
        case.publish_blocking(20)
        case.start_worker()
        case.start_worker()
    for case in cases:
        running = 1 if case.ordering == "fifo" else 2
        case.wait_for("both workers", lambda: case.stats().consumers == 2)
        assert case.stats().leased <= running, case
        case.wait_for_starts(running)
        case.unblock()
    for case in cases:
        case.finish()


def test_every_documented_worker_has_the_same_ping_options():
    options = ping_options(RUBY)
    for program in (
        PYTHON,
        *((EXAMPLES / name).read_text() for name in ("ruby/worker.rb", "cpp/bbq_example.cc")),
    ):
        assert ping_options(program) == options, program
    # A dead server is noticed within the default of broker.session_grace_ms.
    assert options["grpc.keepalive_time_ms"] + options["grpc.keepalive_timeout_ms"] < 15_000


def test_a_job_longer_than_the_pings_runs_once_beside_an_idle_worker(site, create, tmp_path):
    site.commands["cpp"] = build_cpp(tmp_path)
    # Whether C++ reads an answer too late depends on the phase of two timers, so several workers try.
    others = [("ruby_session", "direct", "unordered")] + [("cpp", "direct", "unordered")] * 8
    sleeping, computing = create(ALL + others), create(DIRECT if FULL else [])
    cases = sleeping + computing
    for case in cases:
        case.start_worker()
        case.start_worker()
    for case in cases:
        case.wait_for("both workers", lambda: case.stats().consumers == 2)
    for case in cases:
        case.publish(f"{'sleep' if case in sleeping else 'compute'} {PINGED_JOB_SECONDS}")
    for case in cases:
        case.finish()


def test_a_killed_worker_repeats_only_its_job_without_waiting_for_the_long_lease(site, create):
    cases = start_first_of_ten_jobs(create(ALL))
    for case in cases:
        (lease,) = site.client.call(proto.ListLeasesRequest(queue=case.queue)).leases
        assert lease.expires_at.seconds - lease.leased_at.seconds > 25 * 60, case
        assert lease.transport == (
            "h3" if case.route == "http3" or (case.program, case.route) == ("go", "direct") else "h2"
        )
        case.workers[0].stop()
        case.unblock()
        case.start_worker()
    for case in cases:
        case.finish(repeated=case.starts()[:1])


def test_a_killed_at_most_once_worker_does_not_cost_the_backlog(create):
    cases = start_first_of_ten_jobs(create(UNORDERED + ACK_ONLY[:1], delivery="at_most_once"))
    for case in cases:
        assert case.stats().ready == 9, case
        case.workers[0].stop()
        case.wait_for("the end of the stream", lambda: case.stats().consumers == 0)
        case.unblock()
        case.start_worker()
    for case in cases:
        case.finish()


@pytest.mark.parametrize(
    "settings", [{"max_attempts": 1}, {"delivery": "at_most_once"}], ids=["one_attempt", "at_most_once"]
)
@pytest.mark.parametrize("moment", ["in_a_job", "between_jobs"])
def test_six_workers_that_stop_beside_a_backlog_cost_no_job(create, settings, moment):
    for case in create(GUIDE if FULL else GUIDE_DIRECT, **settings):
        case.publish_blocking(6)
        case.publish("sleep 0", 5000)
        for _ in range(6):
            case.start_worker()
        case.wait_for_starts(6)
        if moment == "between_jobs":
            # These jobs take no time, so a signal nearly always meets an Ack that was sent without `leave`.
            case.unblock()
            case.wait_for_starts(30)
        for worker in case.workers:
            worker.terminate()
        case.unblock()
        case.wait_for_clean_exits()
        case.wait_for("the end of the streams", lambda: case.stats().consumers == 0)
        started = len(case.starts())
        assert sorted(case.starts()) == list(range(started)), case
        assert case.log.read_text().count("end ") == started, case
        assert (case.stats().ready, case.dead_letters()) == (case.published - started, 0), case
        assert started < case.published, case


def test_a_worker_leaves_with_a_nack(create):
    for case in create(GUIDE_DIRECT, max_attempts=1):
        case.publish("fail broken", 5000)
        case.start_worker()
        case.wait_for_starts(1)
        case.workers[0].terminate()
        case.wait_for_clean_exits()
        assert 0 < case.stats().ready == case.published - len(case.starts()), case


def test_an_idle_worker_stops_on_ctrl_c(create):
    cases = create(GUIDE)
    for case in cases:
        case.start_worker()
    for case in cases:
        case.wait_for("the worker", lambda: case.stats().consumers == 1)
        case.workers[0].send_signal(signal.SIGINT)
    for case in cases:
        case.wait_for_clean_exits()


def test_a_worker_whose_ack_keeps_failing_gives_up_its_stream(create):
    cases = create(UNORDERED, max_attempts=1)
    for case in cases:
        case.publish("sleep 0")
        case.start_worker(ACK_QUEUE="missing")
    for case in cases:
        case.wait_for("the stream to end", lambda: case.dead_letters() == 1)
        case.wait_for("the error", lambda: "missing" in case.log.read_text())
        assert case.starts() == [0], case


def test_a_worker_prints_a_permanent_error_at_most_once_a_second(create):
    began = time.monotonic()
    errors = {}
    for variable, error in {"TOKEN": "token is unknown", "QUEUE": "missing"}.items():
        for case in create(UNORDERED if FULL else DIRECT):
            case.start_worker(**{variable: "missing"})
            errors[case] = error

    def count(case):
        return sum(errors[case] in line for line in case.log.read_text().splitlines())

    for case in errors:
        case.wait_for("two errors", lambda: count(case) >= 2)
        assert count(case) <= time.monotonic() - began + 1, case


def test_a_worker_receives_an_empty_message_and_the_largest_body(site, create):
    largest = site.client.call(proto.GetServerRequest()).limits.message_bytes
    cases = create(UNORDERED if FULL else DIRECT)
    for case in cases:
        case.publish_empty()
        case.publish("sleep 0 ".ljust(largest - len("1 "), "x"))
        case.start_worker()
    for case in cases:
        case.finish()


@pytest.mark.parametrize(
    "how", [signal.SIGTERM, signal.SIGKILL] if FULL else [signal.SIGKILL], ids=lambda how: how.name
)
def test_a_job_that_ends_while_the_server_is_down_is_acked_later(site, create, how):
    cases = start_first_of_ten_jobs(create(COMPLETE))
    site.server.stop(how)
    for case in cases:
        case.unblock()
        case.wait_for("the end of the job", lambda: "end " in case.log.read_text())
    site.server.start()
    for case in cases:
        case.finish()


def test_the_readmes_worker_carries_on_after_a_restart(site, create):
    (case,) = start_first_of_ten_jobs(create([("python", "direct", "fifo")]))
    site.server.stop()
    site.server.start()
    case.start_worker()
    case.wait_for("the second worker", lambda: case.stats().consumers == 1)
    case.unblock()
    case.finish()
    case.wait_for("the first worker", lambda: case.stats().consumers == 2)


def test_a_frozen_worker_keeps_its_job_unless_it_uses_http3(create):
    cases = create(each for each in UNORDERED if each != OVER_QUIC)
    over_quic, clock = create([OVER_QUIC] * 2)
    for case in [*cases, over_quic]:
        case.publish_blocking(1)
        case.start_worker()
    for case in [*cases, over_quic]:
        case.wait_for_starts(1)
        freeze(case.workers[0])
        case.unblock()
        case.start_worker()
    # They stay frozen for the length of a long job.
    clock.publish(f"sleep {LONG_JOB_SECONDS}")
    clock.start_worker()
    clock.finish()
    over_quic.finish(repeated=[0])
    for case in cases:
        case.workers[0].send_signal(signal.SIGCONT)
        case.finish()


def start_host(shell):
    """Creates a network namespace. Returns the ID of a process in it, and the prefix that runs a command there."""
    pid = shell.start(
        "exec unshare --net sh -ec 'ip link set lo up; echo created; exec sleep 3600'", until="created"
    ).pid
    return pid, f"nsenter --net --target {pid}"


@pytest.mark.parametrize("state", ["running", "frozen"] if FULL else ["frozen"])
def test_the_job_of_a_lost_host_is_requeued_without_waiting_for_the_long_lease(site, shell, state):
    (_, on_server), (worker_host, on_worker) = start_host(shell), start_host(shell)
    shell.run(f"{on_server} ip link add wire type veth peer name wire netns {worker_host}")
    for number, on_host in enumerate([on_server, on_worker], 1):
        shell.run(f"{on_host} ip address add 192.0.2.{number}/24 dev wire; {on_host} ip link set wire up")
    shell.start(
        f"exec {on_server} bbq serve --listen 0.0.0.0:6789 --set 'tls.names=[192.0.2.1]'", until=READY_BANNER
    )
    shell.run(f"{on_server} bbq queue create jobs; {on_server} bbq publish jobs '0 await nothing'")
    token = Profile.load(shell.directory / "bbq-data/client.toml").token
    shell.environment |= {"SCHEME": "https", "ADDRESS": "192.0.2.1:6789", "TOKEN": token, "QUEUE": "jobs"}
    worker = shell.start(f"exec {on_worker} {shlex.join(map(str, site.commands['python']))}", until="start 0")
    if state == "frozen":
        freeze(worker)
        # While its host answers, it keeps the job for longer than a ping may take.
        waiting = shell.attempt(f"{on_server} timeout 15 bbq subscribe jobs")
        assert (waiting.returncode, waiting.stdout) == (124, ""), waiting.stderr
    shell.run(f"{on_worker} ip link set wire down")
    lost_at = time.monotonic()
    shell.start(f"exec {on_server} bbq subscribe jobs", until="0 await nothing")
    print(f"redelivered after {time.monotonic() - lost_at:.1f} s")
