"""BBQ behind a real Envoy."""

import signal

import grpc
import pytest
from application import Application
from bbq_client import Client, proto
from certificates import Authority
from envoy import Envoy, MutualEnvoy
from launcher import eventually
from network import Relay
from servers import Servers

SHIPPED = ["http2", "http3"]
ALL = [*SHIPPED, "http2-defaults", "http3-defaults"]


@pytest.fixture
def one(tmp_path, cleanup):
    return Servers(tmp_path, 1, cleanup)


@pytest.fixture
def three(tmp_path, cleanup):
    return Servers(tmp_path, 3, cleanup)


def take_a_job(envoy, cleanup):
    client = cleanup.enter_context(Client.connect(envoy.profile))
    client.publish("jobs", "hello")
    return next(cleanup.enter_context(client.subscribe("jobs")))


@pytest.mark.parametrize("kind", ALL)
def test_a_published_message_is_delivered_and_a_cancel_requeues_it_at_once(kind, one, cleanup):
    envoy = Envoy(kind, one, cleanup)
    envoy.publish().result()
    stream = envoy.subscribe(session="a" * 32, lease_duration={"seconds": 3600})
    (job,) = next(answer.deliveries for answer in stream if answer.deliveries)
    assert job.message.body == b"hello"
    assert envoy.count(f"cluster.bbq.upstream_cx_{envoy.protocol}_total") > 0
    stream.cancel()
    # The server disconnects a silent peer after 10 s, and expires a session after 15 s.
    assert [job.attempt for job in one.admin.receive("jobs", wait=8)] == [2]


def test_a_worker_keeps_a_job_that_outlasts_its_lease_and_the_default_route_timeout(one, cleanup):
    one.admin.ensure_queue("long", lease_duration=6)
    held = []
    for kind in ALL:
        envoy = Envoy(kind, one, cleanup)
        client = cleanup.enter_context(Client.connect(envoy.profile))
        client.publish("long", kind)
        held.append((envoy, next(cleanup.enter_context(client.subscribe("long", max_in_flight=1)))))
    assert one.admin.receive("long", wait=20) == []
    for envoy, job in held:
        assert (
            envoy.count("cluster.bbq.upstream_rq_tx_reset") + envoy.count("cluster.bbq.upstream_rq_rx_reset")
            == 0
        )
        assert not job.is_lost
        job.ack()


@pytest.mark.parametrize("kind", ALL)
def test_a_worker_keeps_its_job_when_the_server_drains(kind, one, cleanup):
    envoy, (node,) = Envoy(kind, one, cleanup), one.nodes
    job = take_a_job(envoy, cleanup)
    bystander = envoy.subscribe()
    bystander.initial_metadata()
    node.stop()
    with pytest.raises(grpc.RpcError):
        list(bystander)
    assert bystander.code() is grpc.StatusCode.UNAVAILABLE
    assert b"DRAINING" in dict(bystander.trailing_metadata())["grpc-status-details-bin"]
    node.start()
    eventually("the worker to subscribe again", lambda: one.stats().consumers == 1)
    assert one.admin.extend("jobs", [job.receipt]) == []
    job.ack()


@pytest.mark.parametrize("kind", SHIPPED)
def test_an_application_goes_on_while_envoy_drains(kind, one, cleanup):
    envoy = Envoy(kind, one, cleanup)
    application = Application(one, envoy.profile, kind, cleanup)
    envoy.drain()
    eventually("a connection to be closed", lambda: envoy.count("http.bbq.downstream_cx_destroy") > 0)
    assert envoy.count("http.bbq.downstream_cx_drain_close") > 0
    application.handled_each_message_once()


def test_a_rolling_restart_of_three_nodes_fails_no_call_and_loses_no_message(three, cleanup):
    envoys = {kind: Envoy(kind, three, cleanup) for kind in ALL}
    applications = [Application(three, envoy.profile, kind, cleanup) for kind, envoy in envoys.items()]
    for node in three.nodes:
        three.restart(node)
        eventually(
            "its return",
            lambda: all(envoy.node(node, "health_flags") == "healthy" for envoy in envoys.values()),
        )
    for application in applications:
        application.handled_each_message_once()


@pytest.mark.parametrize("kind", SHIPPED)
def test_envoy_does_not_repeat_a_publish_whose_outcome_is_unknown(kind, one, cleanup):
    network = Relay(lambda: [one.nodes[0].port])
    envoy = Envoy(kind, one, cleanup, [network.port])
    # Let Envoy connect while the relay still forwards responses.
    envoy.publish().result()
    network.answering.clear()
    publish = envoy.publish()
    eventually("the publish to be stored", lambda: one.stats().ready >= 2)
    eventually(
        "Envoy to give up or retry",
        lambda: publish.done() or envoy.count("cluster.bbq.upstream_rq_retry") > 0,
    )
    network.answering.set()
    assert (publish.code(), one.stats().ready) == (grpc.StatusCode.UNAVAILABLE, 2)
    assert envoy.count("cluster.bbq.upstream_rq_retry") == 0


@pytest.mark.parametrize("kind", SHIPPED)
def test_a_dead_node_is_ejected_without_a_failed_call_and_gets_calls_again_later(kind, three, cleanup):
    envoy, node = Envoy(kind, three, cleanup), three.follower()
    confirmed = []

    def after_a_publish(key):
        confirmed.append(envoy.publish().result())
        return envoy.node(node, key)

    eventually("a call to the node", lambda: after_a_publish("rq_success") != "0")
    node.kill()
    # A call on the dead connection would have an unknown outcome, and fail.
    eventually("Envoy to lose its connection", lambda: envoy.node(node, "cx_active") == "0")
    eventually("its ejection", lambda: "failed_outlier_check" in after_a_publish("health_flags"))
    before = envoy.node(node, "rq_success")
    node.start()
    eventually("its return", lambda: after_a_publish("rq_success") != before)
    assert three.stats().ready == len(confirmed)
    assert "bbq-nodes" not in dict(envoy.publish().initial_metadata())


@pytest.mark.parametrize("kind", SHIPPED)
def test_a_subscription_ends_when_its_node_hangs(kind, one, cleanup):
    stream = Envoy(kind, one, cleanup).subscribe()
    eventually("the subscription", lambda: one.stats().consumers == 1)
    one.nodes[0].process.send_signal(signal.SIGSTOP)
    with pytest.raises(grpc.RpcError):
        list(stream)
    # Envoy resets the stream, and sends no status.
    assert stream.code() is grpc.StatusCode.INTERNAL, stream.details()


@pytest.mark.parametrize("kind", SHIPPED)
def test_a_worker_goes_on_after_its_node_crashed(kind, one, cleanup):
    application = Application(one, Envoy(kind, one, cleanup).profile, kind, cleanup)
    one.nodes[0].kill()
    one.nodes[0].start()
    application.goes_on()


@pytest.mark.parametrize("kind", SHIPPED)
def test_envoy_refuses_a_certificate_for_another_name(kind, one, cleanup):
    envoy = Envoy(kind, one, cleanup, name="another")
    assert envoy.publish().code() is grpc.StatusCode.UNAVAILABLE
    assert one.stats().ready == 0


@pytest.mark.parametrize("kind", SHIPPED)
def test_only_a_named_envoy_gives_a_client_the_rights_of_its_certificate(kind, tmp_path, cleanup):
    proxy, mail, admin, unknown = (f"spiffe://prod/{name}" for name in ["envoy", "mail", "admin", "unknown"])
    shop, authority = "shop.example.com", Authority(tmp_path)
    one = Servers(tmp_path, 1, cleanup, f'tls.client_ca = "{authority.file}"\nauth.proxies = ["{proxy}"]')
    one.admin.ensure_queue("other")
    for number, (name, grant) in enumerate(
        {mail: "publish:jobs", shop: "publish:jobs", admin: "admin", proxy: "admin"}.items()
    ):
        one.bbq("token", "create", f"token-{number}", "--for", name, "--grant", grant)

    named = MutualEnvoy(kind, one, cleanup, authority, proxy)
    assert named.publish_as(mail) == "OK"
    assert named.publish_as(shop) == "OK"
    assert named.publish_as(admin, "other") == "OK"
    assert named.publish_as(mail, "other") == "PERMISSION_DENIED"
    assert named.publish_as(mail, "other", forged=admin) == "PERMISSION_DENIED"
    assert named.publish_as(unknown, forged=admin) == "UNAUTHENTICATED"

    unnamed = MutualEnvoy(kind, one, cleanup, authority, unknown)
    assert unnamed.publish_as(mail) == "UNAUTHENTICATED"

    # The client must not get the rights of Envoy's own certificate.
    without_header = MutualEnvoy(kind, one, cleanup, authority, proxy, "SANITIZE")
    assert without_header.publish_as(mail) == "UNAUTHENTICATED"
    assert (one.stats().ready, one.stats("other").ready) == (2, 1)


@pytest.mark.parametrize("header_format", ["JSON", "TEXT"])
def test_a_name_with_separators_does_not_get_another_token(header_format, tmp_path, cleanup):
    proxy, mail, pay = "spiffe://prod/envoy", "spiffe://prod/ns/mail/a", "spiffe://prod/ns/pay/sa/api"
    authority = Authority(tmp_path)
    one = Servers(tmp_path, 1, cleanup, f'tls.client_ca = "{authority.file}"\nauth.proxies = ["{proxy}"]')
    for name in (pay, "pay.example.com"):
        one.bbq("token", "create", "pay", "--for", name, "--grant", "publish:jobs")
    envoy = MutualEnvoy("http2", one, cleanup, authority, proxy, header_format=header_format)
    assert [envoy.publish_as(name) for name in (pay, "pay.example.com")] == ["OK", "OK"]
    for name in [
        f"{mail},URI={pay}",
        f"{mail}!;URI={pay}",
        f"{mail};DNS=pay.example.com",
        f'{mail}"],"uri":["{pay}',
        "pay.example.com;DNS=a.mail.example.com",
        "pay.example.com;.mail.example.com",
    ]:
        assert envoy.publish_as(name) == "UNAUTHENTICATED", name


@pytest.mark.parametrize("header_format", ["JSON", "TEXT"])
def test_only_a_declared_envoy_may_append_to_the_header(header_format, tmp_path, cleanup):
    declared, other, mail, admin = (
        f"spiffe://prod/{name}" for name in ["declared", "other", "mail", "admin"]
    )
    authority = Authority(tmp_path)
    proxies = f'auth.proxies = ["{declared}+append", "{other}"]'
    one = Servers(tmp_path, 1, cleanup, f'tls.client_ca = "{authority.file}"\n{proxies}')
    one.admin.ensure_queue("other")
    one.bbq("token", "create", "mail", "--for", mail, "--grant", "publish:jobs")
    one.bbq("token", "create", "admin", "--for", admin, "--grant", "admin")
    for proxy, expected in [(declared, "PERMISSION_DENIED"), (other, "UNAUTHENTICATED")]:
        envoy = MutualEnvoy("http2", one, cleanup, authority, proxy, "APPEND_FORWARD", header_format)
        assert envoy.publish_as(mail) == "OK"
        assert envoy.publish_as(mail, "other", forged=admin) == expected


@pytest.mark.parametrize("kind", SHIPPED)
def test_a_token_that_cancels_its_polls_does_not_cost_another_one_its_job(kind, one, cleanup):
    one.admin.ensure_queue("empty")
    token = one.bbq("token", "create", "poller", "--grant", "consume:empty").strip()
    envoy = Envoy(kind, one, cleanup)
    envoy.publish().result()
    stream = envoy.subscribe()
    (job,) = next(answer.deliveries for answer in stream if answer.deliveries)
    refusals = 0
    for _ in range(60):
        poll = proto.ReceiveRequest(queue="empty", wait={"seconds": 20})
        polls = [envoy.call("Receive", poll, token) for _ in range(200)]
        # The answer to a later call shows that the earlier ones have reached the server.
        last = envoy.call("Receive", proto.ReceiveRequest(queue="empty"), token)
        refusals += last.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        for call in polls:
            call.cancel()
    assert envoy.count("cluster.bbq.upstream_cx_destroy") == 0
    assert refusals > 0
    ack = envoy.call("Ack", proto.AckRequest(queue="jobs", receipts=[job.receipt]))
    assert not proto.AckResponse.FromString(ack.result()).failures


@pytest.mark.parametrize("kind", SHIPPED)
def test_an_ack_passes_beside_more_subscriptions_than_envoy_allows_by_default(kind, one, cleanup):
    envoy = Envoy(kind, one, cleanup)
    envoy.publish().result()
    (job,) = one.admin.receive("jobs")
    streams = [envoy.subscribe() for _ in range(1030)]
    eventually(
        "all answers", lambda: one.stats().consumers + sum(it.done() for it in streams) == len(streams)
    )
    # Over HTTP/3, Envoy may put them all on one connection, which takes 1,000.
    assert one.stats().consumers >= {"http2": 1030, "http3": 1000}[kind]
    ack = envoy.call("Ack", proto.AckRequest(queue="jobs", receipts=[job.receipt]))
    assert not proto.AckResponse.FromString(ack.result()).failures
