"""Checks promises of the pages on scaling, configuration, upgrading and other languages."""

from contextlib import closing
from dataclasses import replace
from http.client import HTTPConnection

import pytest
from bbq_client import Client, InvalidArgument, Nack, PermissionDenied, Profile, Unauthenticated, proto
from cluster import serve_as_cluster
from launcher import TIMEOUT, eventually
from pages import blocks


def connect(shell, directory="bbq-data", **overrides):
    profile = Profile.load(shell.directory / directory / "client.toml")
    return shell.enter_context(Client.connect(replace(profile, **overrides)))


def create_token(shell, grants):
    [token] = shell.json(f"bbq token create application {grants}")
    return token


def test_a_copied_cluster_keeps_the_tokens_but_shares_no_later_token_or_revocation(shell):
    serve_as_cluster(shell)
    shell.run("bbq queue create shop/mails")
    earlier = create_token(shell, "--grant publish")
    shell.run(
        "bbq backup old.backup; bbq restore old.backup --data-dir second --force-new-cluster --keep-tokens"
    )
    later = create_token(shell, "--grant publish")
    shell.serve("bbq serve --data-dir second")
    shell.run(f"bbq token revoke {earlier['id']}")
    for token, accepts, refuses in [(earlier, "second", "bbq-data"), (later, "bbq-data", "second")]:
        connect(shell, accepts, token=token["secret"]).publish("shop/mails", "hello")
        with pytest.raises(Unauthenticated):
            connect(shell, refuses, token=token["secret"]).publish("shop/mails", "hello")


def test_the_old_cluster_can_take_a_namespace_back_after_the_new_one_has_resumed_it(shell):
    steps = blocks("docs/operations/scaling.md", language="sh")
    pause, copy, resume, _ = (step.replace("old.toml", "bbq-data/client.toml") for step in steps)
    serve_as_cluster(shell)
    shell.run("bbq queue create shop/mails; bbq publish shop/mails rejected waiting")
    old = connect(shell)
    [job] = old.receive("shop/mails", wait=60)
    old.nack("shop/mails", [job.receipt], Nack(dead_letter=True))
    shell.run(pause + copy)
    shell.serve("bbq serve --data-dir second")
    shell.run(resume)
    assert not old.receive("shop/mails")

    shell.run(resume.replace("second/", "bbq-data/"))
    old.publish("shop/mails", "later")
    for queue, bodies in [("shop/mails", [b"waiting", b"later"]), ("shop/mails.dead", [b"rejected"])]:
        assert [job.body for job in old.receive(queue, max_messages=10)] == bodies


def test_the_published_counter_shows_a_message_that_reaches_a_paused_queue_after_the_backup(shell):
    shell.serve("bbq serve --set store.checkpoint_interval_ms=100", ["operations_listen"])

    def counts(published):
        with closing(HTTPConnection(shell.addresses["operations_listen"], timeout=TIMEOUT)) as connection:
            connection.request("GET", "/metrics")
            return (
                f'bbq_queue_published_total{{queue="shop/mails"}} {published}\n'
                in connection.getresponse().read().decode()
            )

    shell.run(
        "bbq queue create shop/mails; bbq publish shop/mails one two; bbq queue pause shop/mails; bbq backup backup"
    )
    eventually("a count of 2", lambda: counts(2))
    shell.run("bbq publish shop/mails late")
    eventually("a count of 3", lambda: counts(3))


def test_ensure_queue_needs_manage_only_to_change_the_queue(shell):
    shell.serve()
    connect(shell, token=create_token(shell, "--grant manage:jobs")["secret"]).ensure_queue("jobs")
    worker = connect(shell, token=create_token(shell, "--grant publish:jobs --grant consume:jobs")["secret"])
    worker.ensure_queue("jobs")
    with pytest.raises(PermissionDenied):
        worker.ensure_queue("jobs", max_attempts=3)


def test_a_server_refuses_the_fields_of_a_newer_publisher_and_ignores_those_of_a_consumer(shell):
    shell.serve()
    shell.run("bbq queue create jobs")
    # Field 1000, a varint with the value 1.
    unknown = b"\xc0\x3e\x01"
    client = connect(shell)
    for name in ("PublishRequest", "Message"):
        request = proto.PublishRequest(queue="jobs", messages=[proto.Message(body=b"refused")])
        part = request.messages[0] if name == "Message" else request
        part.MergeFromString(unknown)
        with pytest.raises(InvalidArgument, match=f"field 1000 of bbq.v1.{name}"):
            client.call(request)
    client.publish("jobs", "hello")
    receive = proto.ReceiveRequest(queue="jobs", max_messages=10, wait={"seconds": 20})
    receive.MergeFromString(unknown)
    assert [delivery.message.body for delivery in client.call(receive).deliveries] == [b"hello"]


def test_dead_letters_do_not_inherit_the_time_to_live_of_their_queue(shell):
    shell.serve()
    client = connect(shell)
    client.ensure_queue("jobs", time_to_live=3600)
    client.publish("jobs", "hello")
    [job] = client.receive("jobs", wait=60)
    client.nack("jobs", [job.receipt], Nack(dead_letter=True))
    assert client.receive("jobs.dead", wait=60)
    assert client.call(proto.GetQueueRequest(name="jobs.dead")).queue.settings.time_to_live.seconds == 0


def test_failures_beyond_the_first_page_are_listed_retried_and_deleted(shell):
    shell.serve()
    client = connect(shell, transport="http2")
    client.ensure_queue("jobs", lease_duration=3600)
    # One call scans 64 MiB, so each page has one message for each reason.
    small = [("busy", b""), ("gone", b"")]
    for reason, body in small + 17 * [("filler", bytes(4000 << 10))] + small:
        client.publish("jobs", body)
        [job] = client.receive("jobs", wait=60)
        client.nack("jobs", [job.receipt], Nack(delay=3600, reason=reason))

    def pages(request, search):
        selector = {"search": search, "failed": True}
        first = client.call(request(queue="jobs", selector=selector))
        last = client.call(request(queue="jobs", selector=selector, page_token=first.next_page_token))
        assert first.next_page_token and not last.next_page_token
        return first, last

    assert [page.groups[0].retrying for page in pages(proto.ListFailuresRequest, "busy")] == [1, 1]
    assert [page.promoted for page in pages(proto.RedriveMessagesRequest, "busy")] == [1, 1]
    assert [page.deleted for page in pages(proto.DeleteMessagesRequest, "gone")] == [1, 1]
