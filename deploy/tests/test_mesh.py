"""Three nodes and their callers behind sidecars with Istio's defaults, in both modes. Run it with machines/mesh.

BBQ_ACCEPTANCE=1 selects the full size. pytest's `-rP` shows the counts and the recovery times.
"""

import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml
from launcher import eventually
from pages import ROOT, blocks
from pods import Site, url_host
from sidecar import IPV4, IPV6

FULL = os.environ.get("BBQ_ACCEPTANCE") == "1"
ROLLING_RESTARTS, KILLS = (10, 5) if FULL else (1, 3)
# TCP repeats a lost segment after 12.6, 25.4 and 51 s. Each of these cuts ends shortly after one repetition, so a node
# that waits for the next is at least 10 s late.
CUT_SECONDS = 28 if FULL else 14
# How long Kubernetes keeps the pod of a lost machine in its Service.
EVICTION_SECONDS = 40
# How much longer a recovery may take than without sidecars.
SLACK_SECONDS = 5
MODES = {"tls": "mesh=true", "plaintext": "mesh=true,plaintext=true,istio.identity=true"}
CALLERS = [sys.executable, "-B", Path(__file__).with_name("mesh_callers.py")]
GUIDE = "docs/operations/mesh.md"


def guide_commands(section):
    """The arguments of the `bbq` commands that the guide runs with `kubectl exec`."""
    lines = "".join(blocks(GUIDE, section=section, language="sh")).splitlines()
    return [line.partition(" -- bbq ")[2].replace("'", "").split() for line in lines if " -- bbq " in line]


def tls_variables(site):
    return {"BBQ_URL": "https://bbq:6789", "BBQ_CA_FILE": str(site.ca), "BBQ_TOKEN": site.app_token}


def plaintext_variables():
    (text,) = blocks(GUIDE, section="The mesh sees calls", language="yaml")
    return {variable["name"]: variable["value"] for variable in yaml.safe_load(text)["env"]}


def authorize_mailer(site):
    (arguments,) = guide_commands("Callers without a secret")
    site.nodes[0].bbq(*arguments)


def readme_worker(directory, is_plaintext):
    """The command of the README's generated worker, with the guide's changes for a mesh."""
    (program,) = (block for block in blocks("README.md") if "QueueServiceStub" in block)
    replacements = {
        '"jobs"': '"mails-generated-jobs"',
        "localhost:6789": "bbq:6789",
        "bbq-data": "bbq-0/bbq-data",
    }
    if is_plaintext:
        (channel,) = blocks(GUIDE, section="The mesh sees calls", language="python")
        replacements |= {
            'grpc.secure_channel("bbq:6789", tls, options)': channel.strip(),
            '[("authorization", "Bearer " + os.environ["TOKEN"])]': "[]",
        }
    for old, new in replacements.items():
        assert old in program, old
        program = program.replace(old, new)
    (directory / "worker.py").write_text(program)
    protoc = [
        sys.executable,
        "-m",
        "grpc_tools.protoc",
        f"-I{ROOT}/proto",
        "--python_out=.",
        "--grpc_python_out=.",
    ]
    subprocess.run([*protoc, *ROOT.glob("proto/bbq/v1/*.proto")], cwd=directory, check=True)
    return [sys.executable, "-B", "worker.py"]


class Application:
    """One pod with a generated publisher and worker, and a publisher and a worker of the Python client.

    All of them start on the leader. Nothing consumes the publishers' queues, so each copy of a message stays there.
    """

    def __init__(self, site, mode):
        self._site, self._jobs = site, 0
        if mode == "plaintext":
            authorize_mailer(site)
        variables = plaintext_variables() if mode == "plaintext" else tls_variables(site)
        for queue in ("generated", "client", "generated-jobs", "client-jobs"):
            site.nodes[0].bbq("queue", "create", f"mails-{queue}")
        site.set_endpoints([site.leader()])
        self._pod = pod = site.add_pod("mailer")
        self.publishers = {
            kind: pod.start(f"{kind}-publisher", [*CALLERS, f"{kind}_publisher", f"mails-{kind}"], variables)
            for kind in ("generated", "client")
        }
        generated_worker = readme_worker(site.directory, mode == "plaintext")
        self._workers = {
            "generated": pod.start("generated-worker", generated_worker, {"TOKEN": site.app_token}),
            "client": pod.start("client-worker", [*CALLERS, "client_worker", "mails-client-jobs"], variables),
        }
        self.wait_for_publishes()
        self.wait_for_jobs(site.nodes[0])
        site.set_endpoints(site.nodes)

    def add_publisher(self, host):
        """A generated publisher that calls port 6788 of `host`."""
        self._site.nodes[0].bbq("queue", "create", f"mails-{host}")
        variables = plaintext_variables() | {"BBQ_URL": f"http://{host}:6788"}
        command = [*CALLERS, "generated_publisher", f"mails-{host}"]
        self.publishers[host] = self._pod.start(f"{host}-publisher", command, variables)

    def lines(self, kind, outcome):
        lines = (line.split(maxsplit=2) for line in self.publishers[kind].output().splitlines())
        return [words[1:] for words in lines if words[:1] == [outcome]]

    def wait_for_publishes(self):
        """Waits until all publishers have had further publishes confirmed."""
        for kind in self.publishers:
            goal = len(self.lines(kind, "confirmed")) + 10
            eventually(f"the {kind} publisher", lambda: len(self.lines(kind, "confirmed")) >= goal)

    def wait_for_jobs(self, node):
        """Publishes a job for each worker through `node`, and waits until both have run."""
        self._jobs += 1
        for kind in self._workers:
            node.bbq("publish", f"mails-{kind}-jobs", f"job-{self._jobs}.")
        for worker in self._workers.values():
            worker.wait_for_output(f"job-{self._jobs}.")

    def check_messages(self):
        """Stops the publishers. Each confirmed message must be stored once, and no message twice."""
        self.wait_for_publishes()
        node = self._site.nodes[0]
        self.wait_for_jobs(node)
        for kind, publisher in self.publishers.items():
            assert publisher.stop(signal.SIGTERM) == 0, publisher.output()[-2000:]
            queue = f"mails-{kind}"
            count = json.loads(node.bbq("queue", "show", queue, "--json"))["ready"]
            stored = Counter(node.bbq("subscribe", queue, "--count", str(count)).split())
            confirmed = self.lines(kind, "confirmed")
            slowest = max(float(seconds) for _, seconds in confirmed)
            failures = len(self.lines(kind, "failed"))
            print(f"{kind} publisher: {len(confirmed)} confirmed, {failures} failed, slowest {slowest:.1f} s")
            assert [body for body, _ in confirmed if body not in stored] == [], "lost"
            assert [body for body, copies in stored.items() if copies > 1] == [], "stored twice"


def seconds_until(what, check, started=None):
    started = started or time.monotonic()
    eventually(what, check)
    return time.monotonic() - started


def cut_off_a_follower(site):
    """Returns the leader and the follower, at the moment when the follower's network is back."""
    leader = site.leader()
    follower = site.others(leader)[0]
    follower.pod.disconnect()
    time.sleep(CUT_SECONDS)
    follower.pod.reconnect()
    return leader, follower


def measure_recoveries(site, application):
    """Runs three faults, and returns the seconds that each recovery took."""
    seconds = {}
    # The callers are still on the first leader.
    leader = site.leader()
    leader.pod.disconnect()
    vanished_at = time.monotonic()
    leader.process.stop()
    eviction = threading.Timer(EVICTION_SECONDS, site.set_endpoints, [site.others(leader)])
    eviction.start()
    application.wait_for_jobs(site.leader(site.others(leader)))
    application.wait_for_publishes()
    callers_seconds = time.monotonic() - vanished_at
    eviction.cancel()
    eviction.join()
    print(f"the callers work again {callers_seconds:.1f} s after their node has vanished")
    assert callers_seconds < 60
    site.set_endpoints(site.others(leader))
    leader.pod.delete()
    leader.create_pod()
    leader.start()
    seconds["the vanished leader's new pod is ready"] = seconds_until("the new pod", leader.is_ready)
    site.wait_until_whole()

    _, follower = cut_off_a_follower(site)
    seconds["a follower that was cut off knows the leader"] = seconds_until("the follower", follower.is_ready)
    site.wait_until_whole()

    leader, _ = cut_off_a_follower(site)
    leader.process.stop()
    has_leader = lambda: any(node.is_leader() for node in site.others(leader))
    seconds["the leader dies just then, and there is a new one"] = seconds_until("a new leader", has_leader)
    leader.start()
    site.wait_until_whole()
    application.check_messages()
    return seconds


@pytest.fixture(scope="module")
def recoveries_without_sidecars(tmp_path_factory):
    with ExitStack() as cleanup:
        site = Site(tmp_path_factory.mktemp("direct"), cleanup, MODES["tls"], has_sidecars=False)
        return measure_recoveries(site, Application(site, "tls"))


@pytest.mark.parametrize("mode", MODES)
def test_sidecars_do_not_hide_a_lost_machine(mode, recoveries_without_sidecars, tmp_path, cleanup):
    site = Site(tmp_path, cleanup, MODES[mode])
    recoveries = measure_recoveries(site, Application(site, mode))
    for fault, seconds in recoveries.items():
        print(f"{fault}: {seconds:.1f} s, and {recoveries_without_sidecars[fault]:.1f} s without sidecars")
    for fault, seconds in recoveries.items():
        assert seconds <= recoveries_without_sidecars[fault] + SLACK_SECONDS, fault


def kill_the_leader(site, application):
    """The sidecar outlives a crashed container, and the pod stays in the Service."""
    leader = site.leader()
    leader.process.stop()
    site.leader(site.others(leader))
    leader.start()
    site.wait_until_whole()
    application.wait_for_publishes()


@pytest.mark.parametrize("mode", MODES)
def test_rolling_restarts_fail_no_publish_and_kills_double_none(mode, tmp_path, cleanup):
    site = Site(tmp_path, cleanup, MODES[mode])
    application = Application(site, mode)
    for _ in range(ROLLING_RESTARTS):
        for node in reversed(site.nodes):
            site.replace_pod(node)
            application.wait_for_publishes()
    assert application.lines("generated", "failed") == []
    for _ in range(KILLS):
        kill_the_leader(site, application)
    application.check_messages()
    assert application.lines("client", "failed") == []


@pytest.mark.parametrize("host", ["bbq-nodes", "bbq-0.bbq-nodes"])
def test_kills_double_no_publish_through_the_headless_service(host, tmp_path, cleanup):
    site = Site(tmp_path, cleanup, MODES["plaintext"])
    application = Application(site, "plaintext")
    application.add_publisher(host)
    for _ in range(KILLS):
        # Both names lead to the first node. As a follower, it answers UNAVAILABLE for the calls that it had forwarded.
        first = site.nodes[0]
        if first.is_leader():
            members = map(json.loads, first.bbq("--json", "cluster", "status").splitlines())
            other = next(member["node"] for member in members if first.name not in member["address"])
            first.bbq("cluster", "transfer-leader", str(other))
        application.wait_for_publishes()
        kill_the_leader(site, application)
    application.check_messages()
    assert application.lines(host, "failed"), "no kill has interrupted a publish"


def test_the_callers_leave_a_frozen_node_whose_sidecar_still_answers(tmp_path, cleanup):
    site = Site(tmp_path, cleanup, MODES["plaintext"])
    application = Application(site, "plaintext")
    leader = site.leader()
    leader.process.send_signal(signal.SIGSTOP)
    # The readiness probe fails.
    site.set_endpoints(site.others(leader))
    application.wait_for_jobs(site.leader(site.others(leader)))
    leader.process.send_signal(signal.SIGCONT)
    site.wait_until_whole()
    application.check_messages()


def test_a_workload_that_cancels_its_calls_does_not_disturb_the_others(tmp_path, cleanup):
    site = Site(tmp_path, cleanup, MODES["plaintext"])
    application = Application(site, "plaintext")
    site.nodes[0].bbq("queue", "create", "empty")
    site.set_endpoints([site.leader()])
    variables = plaintext_variables() | {"BBQ_TOKEN": site.app_token}
    cancelled = site.add_pod("other").run([*CALLERS, "cancel_long_polls", "empty"], variables)
    application.check_messages()
    assert application.lines("generated", "failed") == []
    assert cancelled.returncode == 0, cancelled.stderr


def call(pod, variables, method, *forged):
    result = pod.run([*CALLERS, "call", method, *forged], variables)
    assert result.returncode == 0, result.stderr
    return result.stdout.strip()


@pytest.mark.parametrize("is_strict", [True, False], ids=["strict", "permissive"])
def test_an_identity_cannot_be_forged_from_inside_or_outside_the_mesh(is_strict, tmp_path, cleanup):
    site = Site(tmp_path, cleanup, MODES["plaintext"], is_strict=is_strict)
    authorize_mailer(site)
    mailer, insider, outsider = (
        site.add_pod("mailer"),
        site.add_pod("other"),
        site.add_pod("out", is_meshed=False),
    )
    tls = {name: value for name, value in tls_variables(site).items() if name != "BBQ_TOKEN"}
    name = "URI=spiffe://cluster.local/ns/default/sa/mailer"
    forgeries = [[name], [name, name], [f'{name};Subject="'], [f"{name},"]]
    # The follower forwards the caller's identity to the leader.
    for node in (site.leader(), site.others(site.leader())[0]):
        site.set_endpoints([node])
        assert call(mailer, plaintext_variables(), "AdminService/GetServer") == "OK mailer"
        for variables in (plaintext_variables(), tls):
            for forged in forgeries:
                assert call(insider, variables, "AdminService/GetServer", *forged).startswith(
                    "UNAUTHENTICATED"
                )
            refusal = "UNAVAILABLE" if is_strict else "UNAUTHENTICATED"
            assert call(outsider, variables, "AdminService/GetServer", name).startswith(refusal)


def test_without_istio_identity_a_caller_needs_its_token(tmp_path, cleanup):
    site = Site(tmp_path, cleanup, "mesh=true,plaintext=true")
    authorize_mailer(site)
    mailer, variables = site.add_pod("mailer"), plaintext_variables()
    assert call(mailer, variables, "AdminService/GetServer").startswith("UNAUTHENTICATED")
    assert call(mailer, variables | {"BBQ_TOKEN": site.app_token}, "AdminService/GetServer") == "OK app"


@pytest.mark.parametrize("families", [[IPV6], [IPV4, IPV6]], ids=["ipv6", "dual-stack"])
def test_with_ipv6_the_sidecar_names_the_caller_and_no_address_bypasses_it(families, tmp_path, cleanup):
    site = Site(tmp_path, cleanup, MODES["plaintext"], families=families)
    authorize_mailer(site)
    mailer, outsider = site.add_pod("mailer"), site.add_pod("out", is_meshed=False)
    assert call(mailer, plaintext_variables(), "AdminService/GetServer") == "OK mailer"
    assert call(mailer, tls_variables(site), "AdminService/GetServer") == "OK app"
    for address in site.nodes[0].pod.addresses:
        variables = {"BBQ_URL": f"http://{url_host(address)}:6788", "BBQ_TOKEN": site.app_token}
        assert call(outsider, variables, "AdminService/GetServer").startswith("UNAVAILABLE"), address


@pytest.fixture
def site_with_policy(tmp_path, cleanup):
    (policy,) = blocks(GUIDE, section="A policy by method")
    site = Site(tmp_path, cleanup, MODES["plaintext"], policies=[yaml.safe_load(policy)])
    authorize_mailer(site)
    return site


def test_the_policy_of_the_guide_admits_grpcurl(site_with_policy):
    site = site_with_policy
    site.nodes[0].bbq("queue", "create", "mails")
    mailer = site.add_pod("mailer")

    def grpcurl(*arguments):
        result = mailer.run(["grpcurl", "-plaintext", *arguments], {})
        return result.stdout + result.stderr

    assert "bbq.v1.QueueService" in grpcurl("bbq:6788", "list")
    request = json.dumps({"queue": "mails", "messages": [{"body": "aGVsbG8="}]})
    assert "sequence" in grpcurl("-d", request, "bbq:6788", "bbq.v1.QueueService/Publish")
    assert "RBAC" in grpcurl("-d", '{"name": "mails"}', "bbq:6788", "bbq.v1.AdminService/PurgeQueue")
    # Older tools know only this version of reflection. The server refuses the empty request, so the call has reached it.
    older = "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"
    assert call(mailer, plaintext_variables(), older).startswith("INVALID_ARGUMENT")


def test_the_policy_of_the_guide_admits_a_worker_for_tasks(site_with_policy):
    site = site_with_policy
    tasks = "docs/guides/tasks.md"
    module = blocks(tasks, language="python")[0]
    (site.directory / "mails.py").write_text(module.replace('"shop"', '"mails"'))
    site.nodes[0].bbq("queue", "create", "mails")
    site.nodes[0].bbq("publish", "mails", "--kind", "welcome", '{"args": [7]}')
    command = blocks(tasks, language="sh")[0].split()
    worker = site.add_pod("mailer").start("worker", command, plaintext_variables())
    worker.wait_for_output("outcome=succeeded")


def test_the_policy_of_the_guide_applies_by_method(site_with_policy):
    site = site_with_policy
    mailer, other, variables = site.add_pod("mailer"), site.add_pod("other"), plaintext_variables()
    # The second deploy changes a setting.
    deploys = [[*CALLERS, "ensure_queue", "mails", attempts] for attempts in (3, 5)]
    for command in [*deploys, ["bbq", "publish", "mails", "hello"]]:
        result = mailer.run(command, variables)
        assert result.returncode == 0, result.stderr
    denied = "PERMISSION_DENIED RBAC: access denied"
    assert call(mailer, variables, "AdminService/PurgeQueue") == denied
    assert call(other, variables | {"BBQ_TOKEN": site.app_token}, "QueueService/Publish") == denied
    assert call(mailer, tls_variables(site), "AdminService/PurgeQueue").startswith("UNAVAILABLE")


def test_more_consumers_than_one_connection_holds_can_share_a_sidecar(tmp_path, cleanup):
    site = Site(tmp_path, cleanup, MODES["plaintext"])
    authorize_mailer(site)
    leader = site.leader()
    leader.bbq("queue", "create", "mails")
    site.set_endpoints([leader])
    pod = site.add_pod("mailer")
    for number in range(2):
        subscribers = pod.start(
            f"subscribers-{number}", [*CALLERS, "subscribers", "mails", 550], plaintext_variables()
        )
        subscribers.wait_for_output("subscribed")
        consumers = json.loads(leader.bbq("queue", "show", "mails", "--json"))["consumers"]
        assert consumers == 550 * (number + 1), subscribers.output()
