"""Calls name their namespace in a header, and one that is unavailable does not affect the others."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest
from bbq_client import AsyncClient, Profile, _rpc, proto
from bbq_client._channel import PROXY_PROVEN_FOR
from bbq_client._namespaces import namespace_of
from fake_network import Network, simulated
from test_liveness import ONE, PUBLISHED, TWO, called

UNAVAILABLE = 14


@pytest.mark.parametrize(
    ("request_", "namespace"),
    [
        (proto.PublishRequest(queue="a/q"), "a"),
        (proto.PublishRequest(topic="A.b_c-9/t", routing_key="x/y"), "A.b_c-9"),
        (proto.PublishRequest(queue="q"), ""),
        (proto.AckRequest(queue="/q"), ""),
        (proto.AckRequest(queue="a\r\nb/q"), ""),
        (proto.AckRequest(queue="ж/q"), ""),
        (proto.GetQueueRequest(name="a/q"), "a"),
        (proto.DeleteTopicRequest(name="a/t"), "a"),
        (proto.CreateBindingRequest(topic="a/t", binding=proto.Binding(queue="b/q")), "a"),
        (proto.ListQueuesRequest(prefix="a/"), "a"),
        (proto.ListQueuesRequest(prefix="a"), ""),
        (proto.WatchStatsRequest(prefix="a/q"), "a"),
        (proto.TransactRequest(acks=[proto.AckRequest(queue="a/q")]), "a"),
        (proto.TransactRequest(publishes=[proto.PublishRequest(topic="b/t")]), "b"),
        (proto.CreateScheduleRequest(name="a/s"), "a"),
        (proto.ListSchedulesRequest(queue="a/q"), "a"),
        (proto.RetryFailuresRequest(queue="a/q"), "a"),
        (proto.TransactRequest(), ""),
        (proto.CreateTokenRequest(name="a/b"), ""),
        (proto.GetServerRequest(), ""),
    ],
)
def test_the_namespace_is_that_of_the_first_queue_or_topic(request_: object, namespace: str) -> None:
    assert namespace_of(request_) == namespace


@simulated
async def test_calls_and_streams_have_the_header_unless_their_name_has_no_namespace(network: Network) -> None:
    client = await AsyncClient.connect(Profile(f"https://{ONE}"))
    client.subscribe("a/q")
    calls = asyncio.gather(client.ack("b/q", ["r"]), client.ack("q", ["r"]), return_exceptions=True)
    connection = await called(network, 0, 3)
    assert [headers.get(b"bbq-namespace") for headers, _ in connection.requests] == [b"a", b"b", None]
    await calls


@simulated
async def test_a_stuck_call_does_not_use_up_the_window_of_another_namespace(network: Network) -> None:
    client = await AsyncClient.connect(Profile(f"https://{ONE}"))
    with mock.patch.object(_rpc, "UNCONFIRMED_MAX", 1):
        stuck = asyncio.create_task(client.publish("lost/q", "x"))
        for stream_id in (1, 2):
            publishing = asyncio.create_task(client.publish("up/q", "x"))
            (await called(network, 0, stream_id + 1)).respond(stream_id, PUBLISHED)
            await publishing
    lost, first, second = (proto.PublishRequest.FromString(body) for _, body in network.attempts[0].requests)
    assert lost.producer_id != first.producer_id == second.producer_id and not stuck.done()
    assert (second.request_sequence, second.first_unconfirmed_sequence) == (2, 2)


@simulated
async def test_a_producer_is_dropped_once_the_server_has_forgotten_it(network: Network) -> None:
    rpc = AsyncClient(Profile(f"https://{ONE}"))._rpc

    async def use(namespace: str) -> None:
        async with rpc.sequenced(proto.PublishRequest(queue=f"{namespace}/q")):
            pass

    async with rpc.sequenced(proto.PublishRequest(queue="stuck/q")):
        await use("idle")
        await use("active")
        await asyncio.sleep(_rpc.PRODUCER_IDLE_MAX)
        await use("active")
        await use("new")
        assert list(rpc._producers) == ["stuck", "active", "new"]


@simulated
async def test_a_proxy_is_kept_while_it_serves_another_namespace(network: Network) -> None:
    client = await AsyncClient.connect(Profile(f"https://{ONE},https://{TWO}"))
    calls = [asyncio.create_task(client.publish(queue, "x")) for queue in ("up/q", "lost/q")]
    proxy = await called(network, 0, 2)
    proxy.respond(0, PUBLISHED)
    await calls[0]
    proxy.respond(1, status=UNAVAILABLE)
    await asyncio.sleep(PROXY_PROVEN_FOR)
    assert proxy.alive and len(proxy.requests) == 3
    proxy.respond(2, status=UNAVAILABLE)
    assert (await called(network, 1)).host == TWO


@simulated
async def test_a_node_is_left_although_it_has_just_served_another_namespace(network: Network) -> None:
    channel = AsyncClient(Profile(f"https://{ONE}"))._rpc.channel
    node = await channel.connect()
    channel.update_nodes(f"{ONE}:6789,{TWO}:6789")
    channel.on_served("a")
    channel.fail_over(node, "b")
    assert not node.alive
