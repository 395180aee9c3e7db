"""Two clusters behind one real Envoy, and the commands and queries of docs/operations/scaling.md."""

import itertools
import os
import re
import signal
import subprocess
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import grpc
import pytest
import yaml
from bbq_client import Client, Message, Nack, Profile, proto
from certificates import Authority
from envoy import FILES, RoutingEnvoy, end_mutual_tls, routes
from issuer import Issuer
from launcher import HOST, TIMEOUT, Server, eventually
from network import fetch
from pages import Shell, blocks
from servers import Servers

PAGE = (Path(__file__).parents[2] / "docs/operations/scaling.md").read_text()
QUEUES = {"default": "billing/invoices", "second": "shop/mails"}
# In seconds. No deadline, lease or session ends in these tests, however slow the machine is.
HOUR = 3600
PATIENT = f"broker = {{ session_reconnect_ms = {HOUR * 1000}, session_grace_ms = {HOUR * 1000} }}\n"


@pytest.fixture
def issuer(tmp_path):
    return Issuer(tmp_path)


@pytest.fixture
def jwt(issuer):
    return issuer.issue("application", "manage:shop/*", "manage:billing/*", "publish:jobs")


@pytest.fixture
def clusters(tmp_path, issuer, cleanup):
    return install(tmp_path, issuer.config + PATIENT, cleanup)


def install(root, config, cleanup):
    """Returns the clusters by their names in namespaces.yaml."""
    return {name: Servers(root / name, 1, cleanup, config) for name in QUEUES}


def connect(envoy, jwt, cleanup):
    return cleanup.enter_context(Client.connect(Profile(f"http://{envoy.address}", token=jwt))).with_deadline(
        HOUR
    )


def queue_names(admin):
    return {queue.name for queue in admin.call(proto.ListQueuesRequest()).queues}


def stats(admin, queue):
    return admin.call(proto.GetQueueRequest(name=queue)).queue.stats


def freeze(node):
    """Returns once the signal has taken effect."""
    node.process.send_signal(signal.SIGSTOP)
    os.waitpid(node.process.pid, os.WUNTRACED)


class PlainClient:
    """One gRPC connection that retries nothing and sends only the header that it is given."""

    def __init__(self, envoy, jwt, cleanup):
        self._channel = cleanup.enter_context(
            grpc.insecure_channel(envoy.address, [("grpc.enable_retries", 0)])
        )
        self._token = [("authorization", f"Bearer {jwt}")]

    def call(self, method, request, namespace, timeout=TIMEOUT):
        """Returns a future."""
        metadata = self._token + ([] if namespace is None else [("bbq-namespace", namespace)])
        call = self._channel.unary_unary(f"/bbq.v1.{method}")
        return call.future(request.SerializeToString(), timeout, metadata, wait_for_ready=True)

    def publish(self, queue, namespace, body=b"hello", timeout=TIMEOUT):
        request = proto.PublishRequest(queue=queue, messages=[proto.Message(body=body)])
        return self.call("QueueService/Publish", request, namespace, timeout)


class Traffic:
    """Two publishers and a worker on one queue. They share `client`, and never retry by themselves."""

    def __init__(self, client, queue, cleanup):
        self._client, self._queue, self._stopping = client, queue, threading.Event()
        self._numbers, self.confirmed, self.handled = itertools.count(), [], []
        client.ensure_queue(queue, lease_duration=HOUR)
        threads = ThreadPoolExecutor(3)
        cleanup.callback(self._stopping.set)
        self._publishers = [threads.submit(self._publish) for _ in range(2)]
        self._worker = threads.submit(client.work, queue, lambda job: self.handled.append(job.body.decode()))
        self.goes_on()

    def _publish(self):
        while not self._stopping.wait(0.05):
            body = str(next(self._numbers))
            self._client.publish(self._queue, body)
            self.confirmed.append(body)

    def until(self, what, look):
        def look_or_raise():
            for task in [self._worker, *self._publishers]:
                if task.done():
                    task.result()
            return look()

        eventually(what, look_or_raise)

    def goes_on(self):
        """Waits until a message that is not published yet was handled."""
        later = str(next(self._numbers) + 5)
        self.until(f"more jobs of {self._queue}", lambda: later in self.handled)

    def handled_each_message_once(self, admin):
        self.goes_on()
        self._stopping.set()
        for publisher in self._publishers:
            publisher.result(TIMEOUT)
        self.until("an empty queue", lambda: stats(admin, self._queue).bytes == 0)
        confirmed, handled = Counter(self.confirmed), Counter(self.handled)
        assert not confirmed - handled, "lost"
        assert not handled - confirmed, "handled twice"


def test_envoy_accepts_the_file_with_its_yaml_aliases(tmp_path):
    text = re.sub(
        r"/etc/bbq/\S+\.pem", str(Authority(tmp_path).file), (FILES / "namespaces.yaml").read_text()
    )
    subprocess.run(["envoy", "--mode", "validate", "--config-yaml", text], check=True, timeout=TIMEOUT)


def test_one_client_with_one_jwt_uses_namespaces_of_both_clusters(clusters, jwt, cleanup):
    client = connect(RoutingEnvoy(cleanup, **clusters), jwt, cleanup)
    traffic = {name: Traffic(client, queue, cleanup) for name, queue in QUEUES.items()}
    client.publish("jobs", bytes(4000 << 10))
    for name, queue in QUEUES.items():
        traffic[name].handled_each_message_once(clusters[name].admin)
        assert queue_names(clusters[name].admin) == {"jobs", queue}
    assert (clusters["default"].stats().ready, clusters["second"].stats().ready) == (1, 0)
    assert queue_names(client) == queue_names(clusters["default"].admin)
    assert client.call(proto.ListQueuesRequest(prefix="shop/")).queues[0].name == "shop/mails"


@pytest.mark.parametrize("how", ["killed", "frozen"])
@pytest.mark.parametrize(("lost", "other"), [("second", "default"), ("default", "second")])
def test_the_loss_of_one_cluster_does_not_touch_the_other(lost, other, how, clusters, jwt, cleanup):
    envoy, (node,) = RoutingEnvoy(cleanup, **clusters), clusters[lost].nodes
    client, waiting = connect(envoy, jwt, cleanup), f"{QUEUES[lost]}-waiting"
    traffic = {name: Traffic(client, queue, cleanup) for name, queue in QUEUES.items()}
    client.ensure_queue(waiting)

    # The cluster is frozen before it is killed, so that calls are pending then.
    freeze(node)
    pending = ThreadPoolExecutor(1).submit(client.publish, waiting, "hello")
    traffic[other].goes_on()
    if how == "killed":
        node.kill()
    eventually(
        "Envoy to miss the cluster", lambda: envoy.count(f"cluster.{lost}.upstream_cx_connect_fail") > 0
    )
    traffic[other].handled_each_message_once(clusters[other].admin)
    assert not pending.done()

    if how == "killed":
        node.start()
    else:
        node.process.send_signal(signal.SIGCONT)
    pending.result(TIMEOUT)
    assert clusters[lost].stats(waiting).ready == 1
    traffic[lost].handled_each_message_once(clusters[lost].admin)


def test_a_publish_to_a_lost_cluster_does_not_use_up_the_sequence_window_of_the_other(clusters, jwt, cleanup):
    envoy, (node,), threads = (
        RoutingEnvoy(cleanup, **clusters),
        clusters["second"].nodes,
        ThreadPoolExecutor(32),
    )
    client = connect(envoy, jwt, cleanup)
    node.kill()
    pending = threads.submit(client.publish, "shop/mails", "hello")
    eventually(
        "the publish to reach Envoy", lambda: envoy.count("cluster.second.upstream_cx_connect_fail") > 0
    )
    # More calls than a producer may make beyond its oldest unconfirmed one. `publish_all` never shares a call.
    calls = [threads.submit(client.publish_all, "jobs", ["hello"]) for _ in range(10_001)]
    for call in calls:
        call.result(TIMEOUT)
    assert clusters["default"].stats().ready == len(calls)
    # Closing the client would wait for the publish. It ends because the queue does not exist.
    node.start()
    pending.exception(TIMEOUT)


@pytest.mark.parametrize("resource", ["streams", "window"])
def test_calls_to_a_frozen_cluster_do_not_fill_the_shared_connection(resource, clusters, jwt, cleanup):
    def never_give_up(listener, upstreams):
        """Otherwise a timeout would free the connection, and the test would pass by waiting."""
        for upstream in upstreams:
            upstream["connect_timeout"] = f"{HOUR}s"
            (options,) = upstream["typed_extension_protocol_options"].values()
            del options["explicit_http_config"]["http2_protocol_options"]["connection_keepalive"]

    envoy = RoutingEnvoy(cleanup, **clusters, adjust=never_give_up)
    plain, (node,) = PlainClient(envoy, jwt, cleanup), clusters["second"].nodes
    clusters["second"].admin.ensure_queue("shop/mails")
    # Large uploads make the server widen its window, so that Envoy will later block on the socket.
    for call in [plain.publish("shop/mails", "shop", bytes(4000 << 10)) for _ in range(3)]:
        call.result()
    freeze(node)
    count, body = (envoy.streams_max + 1, b"") if resource == "streams" else (16, bytes(4000 << 10))
    stuck = []
    while len(stuck) < count:
        stuck += [plain.publish("shop/mails", "shop", body, HOUR) for _ in range(min(count, 500))]
        eventually(
            "the calls to reach Envoy", lambda: envoy.count("http.bbq.downstream_rq_total") > len(stuck)
        )
    # The calls take turns on the connection, so the others have sent all that they can after the first of these.
    for _ in range(2):
        plain.publish("jobs", None, bytes(4000 << 10)).result()
    assert not stuck[0].done()
    assert envoy.count("http.bbq.downstream_cx_total") == 1


def test_an_ack_passes_when_consumers_have_reached_envoys_limit(clusters, jwt, cleanup):
    def allow_few_calls(listener, upstreams):
        for threshold in upstreams[1]["circuit_breakers"]["thresholds"]:
            threshold["max_requests"] = 4

    envoy = RoutingEnvoy(cleanup, **clusters, adjust=allow_few_calls)
    plain, admin = PlainClient(envoy, jwt, cleanup), clusters["second"].admin
    admin.ensure_queue("shop/mails")
    plain.publish("shop/mails", "shop").result()
    (job,) = admin.receive("shop/mails")
    poll = proto.ReceiveRequest(queue="shop/mails", wait={"seconds": 60})
    polls = [plain.call("QueueService/Receive", poll, "shop") for _ in range(4)]
    eventually("the polls", lambda: envoy.count("cluster.second.upstream_rq_active") == len(polls))
    assert plain.call("QueueService/Receive", poll, "shop").code() is grpc.StatusCode.UNAVAILABLE
    ack = plain.call("QueueService/Ack", proto.AckRequest(queue="shop/mails", receipts=[job.receipt]), "shop")
    assert not proto.AckResponse.FromString(ack.result()).failures


def test_envoy_answers_probes_itself_but_no_health_checks(clusters, cleanup):
    envoy, (node,) = RoutingEnvoy(cleanup, **clusters), clusters["default"].nodes
    check = cleanup.enter_context(grpc.insecure_channel(envoy.address)).unary_unary(
        "/grpc.health.v1.Health/Check"
    )
    check(b"", TIMEOUT, wait_for_ready=True)
    freeze(node)
    assert check.future(b"", TIMEOUT, [("bbq-probe", "1")]).code() is grpc.StatusCode.UNKNOWN
    assert envoy.count("http.bbq.rq_direct_response") == 1


def test_a_wrong_or_missing_header_is_refused_and_stores_nothing(clusters, jwt, cleanup):
    plain = PlainClient(RoutingEnvoy(cleanup, **clusters), jwt, cleanup)
    for cluster, queue in itertools.product(clusters.values(), QUEUES.values()):
        cluster.admin.ensure_queue(queue)
    wrong = [
        ("shop/mails", "billing"),
        ("shop/mails", ""),
        ("shop/mails", None),
        ("billing/invoices", "shop"),
        ("jobs", "shop"),
    ]
    calls = [plain.publish(queue, namespace) for queue, namespace in wrong]
    calls.append(plain.call("AdminService/CreateQueue", proto.CreateQueueRequest(name="shop/new"), None))
    for call in calls:
        assert call.code() is grpc.StatusCode.INVALID_ARGUMENT
        assert b"NAMESPACE_MISMATCH" in dict(call.trailing_metadata())["grpc-status-details-bin"]
    for cluster in clusters.values():
        assert {queue: cluster.stats(queue).ready for queue in queue_names(cluster.admin)} == dict.fromkeys(
            ["jobs", *QUEUES.values()], 0
        )


def test_one_certificate_has_its_permissions_in_both_clusters(tmp_path, cleanup):
    authority, proxy, name = Authority(tmp_path), "spiffe://prod/envoy", "spiffe://prod/mail"
    clusters = install(tmp_path, f'tls.client_ca = "{authority.file}"\nauth.proxies = ["{proxy}"]', cleanup)
    for cluster in clusters.values():
        cluster.bbq(
            "token",
            "create",
            "mail",
            "--for",
            name,
            "--grant",
            "manage:shop/*",
            "--grant",
            "manage:billing/*",
        )
    envoy = RoutingEnvoy(
        cleanup,
        **clusters,
        adjust=lambda listener, upstreams: end_mutual_tls(listener, upstreams, authority, proxy),
    )
    key, certificate = (pem.decode() for pem in authority.issue(name))
    profile = Profile(
        f"https://{envoy.address}",
        str(authority.file),
        client_certificate=certificate,
        client_key=key,
        transport="http2",
    )
    client = cleanup.enter_context(Client.connect(profile))
    for cluster, queue in QUEUES.items():
        client.ensure_queue(queue)
        client.publish(queue, "hello")
        assert clusters[cluster].stats(queue).ready == 1


def serve_restored(directory, config, cleanup):
    """Starts a server on the data directory `second`. Returns what `RoutingEnvoy` needs, and `admin`."""
    data = directory / "second"
    (directory / "bbq.toml").write_text(f'{config}tls.names = ["bbq"]\n')
    server = cleanup.enter_context(Server("bbq", directory, arguments=["--data-dir", data]))
    eventually("the admin's profile", (data / "client.toml").exists)
    admin = cleanup.enter_context(Client.connect(data / "client.toml", wait=TIMEOUT))
    return SimpleNamespace(ca=data / "ca.pem", nodes=[server], admin=admin)


def test_the_documented_move_loses_and_doubles_nothing(tmp_path, issuer, jwt, cleanup):
    pause, hold, copy, resume, delete = blocks("docs/operations/scaling.md", "deploy")
    run = Shell(tmp_path, timeout=3 * TIMEOUT).run

    old = Servers(tmp_path / "old", 1, cleanup, issuer.config + PATIENT)
    url = f"https://{HOST}:{old.nodes[0].port}"
    (tmp_path / "old.toml").write_text(f'url = "{url}"\nca = "{old.ca}"\ntoken = "{old.profile.token}"\n')
    envoy, queue = RoutingEnvoy(cleanup, old), "shop/mails"
    client = connect(envoy, jwt, cleanup)
    client.ensure_queue(queue, deduplication_window=HOUR, lease_duration=HOUR)
    client.create_binding("shop/orders", queue)
    client.publish(queue, "rejected")
    (job,) = client.receive(queue, wait=60)
    client.nack(queue, [job.receipt], Nack(dead_letter=True, reason="no such address"))
    delayed = Message("delayed", delay=24 * HOUR, deduplication_id="reminder")
    sequence = client.publish(queue, delayed).sequence
    shop, billing = Traffic(client, queue, cleanup), Traffic(client, "billing/invoices", cleanup)

    run(pause)
    shop.until("the worker to finish its jobs", lambda: old.stats(queue).leased == 0)
    shop.until("a backlog", lambda: old.stats(queue).ready >= 10)
    # It is sent again after the move, as if its response had been lost.
    numbered = proto.PublishRequest(
        queue=queue, messages=[proto.Message(body=b"retried")], producer_id="p" * 32, request_sequence=1
    )
    first_response = client.call(numbered)

    envoy.restart(old, adjust=lambda listener, _: routes(listener).insert(0, *yaml.safe_load(hold)))
    eventually("the subscription to end", lambda: old.stats(queue).consumers == 0)
    billing.goes_on()

    run(copy)
    new = serve_restored(tmp_path, issuer.config + PATIENT, cleanup)
    run(resume)
    envoy.restart(old, new)
    shop.goes_on()
    run(delete)

    assert queue_names(old.admin) == {"jobs", "billing/invoices"}
    assert client.call(numbered) == first_response
    assert client.publish(queue, delayed).sequence == sequence
    assert list(client.publish_to_topic("shop/orders", "created", "routed")) == [queue]
    (dead,) = client.call(proto.PeekMessagesRequest(queue=f"{queue}.dead")).messages
    assert (dead.message.body, dead.last_failure.error) == (b"rejected", "no such address")
    selector = proto.MessageSelector(sequences=[sequence])
    assert client.call(proto.PromoteMessagesRequest(queue=queue, selector=selector)).promoted == 1
    shop.confirmed += ["retried", "routed", "delayed"]
    shop.handled_each_message_once(new.admin)
    billing.handled_each_message_once(old.admin)


def test_the_documented_queries_name_metrics_that_a_server_exports(tmp_path, cleanup):
    one = Servers(tmp_path, 1, cleanup)
    one.admin.publish("jobs", "hello")
    # `bbq_grants` is a claim, and a standalone server has no cluster metrics.
    names = set(re.findall(r"\bbbq_(?!grants|cluster_)\w+", PAGE))

    def missing():
        return names - set(
            re.findall(
                r"^\w+", fetch(one.nodes[0].ports["operations"], "/metrics", timeout=TIMEOUT), re.MULTILINE
            )
        )

    # The metrics of queues appear with the next checkpoint.
    eventually(f"the metrics {missing()}", lambda: not missing())
