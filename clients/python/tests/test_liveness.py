"""Silent connections, the return to HTTP/3, and deadlines of moving calls, on a simulated network."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from itertools import pairwise
from typing import cast

import pytest
from bbq_client import AsyncClient, BbqError, DeadlineExceeded, Profile, proto
from bbq_client._connection import LINGER, SILENCE_MAX
from bbq_client.message import duration
from fake_network import FakeConnection, Network, VirtualLoop, now, simulated

ONE, TWO = "127.0.0.1", "127.0.0.2"
ABORTED = 10
PUBLISHED = proto.PublishResponse(results=[proto.PublishResult(sequence=1)])


def delivery(body: str, receipt: str | None = None) -> proto.SubscribeResponse:
    wire = proto.Delivery(
        receipt=body if receipt is None else receipt,
        lease_remaining=duration(3600),
        lease_duration=duration(3600),
        message=proto.Message(body=body.encode()),
    )
    return proto.SubscribeResponse(deliveries=[wire])


def listed(connection: FakeConnection) -> list[str]:
    """The receipts with which the connection's first call resumed a subscription."""
    return list(proto.SubscribeRequest.FromString(connection.requests[0][1]).receipts)


async def called(network: Network, index: int, count: int = 1) -> FakeConnection:
    """Waits until the connection that was established as number `index` has had `count` calls."""
    while len(network.connected()) <= index or len(network.connected()[index].requests) < count:
        await asyncio.sleep(0.005)
    return network.connected()[index]


@simulated
async def test_a_worker_that_loses_udp_resumes_over_http2_and_keeps_its_job(network: Network) -> None:
    network.round_trip = 0.1
    subscription = AsyncClient(Profile(f"https://{ONE}")).subscribe("q")
    old = await called(network, 0)
    old.respond(0, delivery("a"), status=None)
    job = await anext(subscription)
    await asyncio.sleep(5)
    network.states[ONE, "UDP"], cut_at = "silent", now()
    new = await called(network, 1)
    assert now() - cut_at < 3
    assert (new.PROTOCOL, listed(new), job.is_lost) == ("TCP", ["a"], False)
    assert not old.closed.is_set()
    await asyncio.sleep(LINGER)
    assert old.closed.is_set() and not old.said_goodbye and not old.cancelled


@simulated
async def test_a_pending_call_is_retried_on_the_replacement(network: Network) -> None:
    for index, (transport, within) in enumerate((("http3", 1), ("http2", 1.6))):
        client = await AsyncClient.connect(Profile(f"https://{ONE}", transport=transport))
        old, started = network.connected()[-1], now()
        old.is_cut = True
        publishing = asyncio.create_task(client.publish("q", "a"))
        new = await called(network, 2 * index + 1)
        assert 0.7 <= now() - started < within and new.requests == old.requests
        new.respond(0, PUBLISHED)
        await publishing


@simulated
async def test_a_connection_that_speaks_before_its_replacement_stays(network: Network) -> None:
    AsyncClient(Profile(f"https://{ONE}")).subscribe("q")
    old = await called(network, 0)
    network.states[ONE] = "silent"
    await asyncio.sleep(SILENCE_MAX - 2)
    assert old.is_suspect and len(network.attempts) > 10
    old._on_heard()
    network.states.clear()
    await asyncio.sleep(0.1)
    assert all(attempt.closed.is_set() for attempt in network.attempts[1:])
    await asyncio.sleep(60)
    assert network.connected() == [old] and old.alive and len(old.requests) == 1


@simulated
async def test_a_long_round_trip_is_no_silence(network: Network) -> None:
    (await AsyncClient.connect(Profile(f"https://{ONE}"))).subscribe("q")
    network.round_trip = 2
    await asyncio.sleep(20)
    assert len(network.attempts) == 1


@simulated
async def test_a_pause_of_the_client_is_no_silence(network: Network) -> None:
    await AsyncClient.connect(Profile(f"https://{ONE}"))
    (connection,) = network.attempts
    # The answer waits in the socket, and the timers run first.
    connection.is_cut = True
    connection.send("/x", b"")
    cast(VirtualLoop, asyncio.get_running_loop()).now += 8
    await asyncio.sleep(0.01)
    assert network.attempts == [connection] and not connection.is_suspect


@simulated
async def test_a_pause_beyond_the_idle_timeout_ends_a_quic_connection_at_once(network: Network) -> None:
    await AsyncClient.connect(Profile(f"https://{ONE}"))
    cast(VirtualLoop, asyncio.get_running_loop()).now += SILENCE_MAX + 2
    await asyncio.sleep(0.01)
    assert not network.attempts[0].alive


@simulated
async def test_a_silent_node_is_left_within_a_second_and_a_half(network: Network) -> None:
    AsyncClient(Profile(f"https://{ONE},https://{TWO}")).subscribe("q")
    await called(network, 0)
    await asyncio.sleep(5)
    network.states[ONE], cut_at = "silent", now()
    assert (await called(network, 1)).host == TWO and now() - cut_at < 1.5


@simulated
async def test_a_stream_leaves_a_draining_connection_that_falls_silent(network: Network) -> None:
    client = AsyncClient(Profile(f"https://{ONE},https://{TWO}"))
    client.subscribe("q")
    old = await called(network, 0)
    old.drain()
    current = await client._rpc.channel.connect()
    network.states[ONE], cut_at = "silent", now()
    assert await called(network, 1) is current and now() - cut_at < 2


@simulated
async def test_http3_is_tried_again_with_a_delay_that_only_lasting_success_resets(network: Network) -> None:
    async def next_try() -> float:
        """Blocks UDP until the client has fallen back, and returns the time that it stays on HTTP/2."""
        network.states[ONE, "UDP"] = "silent"
        (await channel.connect()).close()
        await channel.connect()
        network.states.clear()
        started = now()
        while (await channel.connect()).PROTOCOL == "TCP":
            await asyncio.sleep(0.1)
        return round(now() - started)

    network.states[ONE, "UDP"] = "silent"
    channel = (await AsyncClient.connect(Profile(f"https://{ONE}")))._rpc.channel
    times = [now()]
    await asyncio.sleep(200)
    times += [attempt.started_at for attempt in network.attempts[2:]]
    assert [round(later - earlier) for earlier, later in pairwise(times)] == [5, 10, 20, 40, 60, 60]
    assert [await next_try(), await next_try()] == [60, 60]
    await asyncio.sleep(62)
    assert [await next_try(), await next_try()] == [5, 10]


@simulated
async def test_on_the_return_to_http3_a_subscription_resumes_and_calls_finish(network: Network) -> None:
    network.states[ONE, "UDP"] = "silent"
    client = AsyncClient(Profile(f"https://{ONE}"))
    subscription = client.subscribe("q")
    old = await called(network, 0)
    network.states.clear()
    publishing = asyncio.create_task(client.publish("q", "x"))
    old.respond(0, delivery("a"), status=None)
    first = await anext(subscription)

    # A message in transit delays the move, so that it is not sent twice.
    encoded = delivery("b").SerializeToString()
    old._responses[0].on_data(b"\0" + len(encoded).to_bytes(4))
    await asyncio.sleep(10)
    assert not network.connected()[1].requests
    old._responses[0].on_data(encoded)
    new = await called(network, 1)
    assert (new.PROTOCOL, listed(new), old.cancelled) == ("UDP", ["a", "b"], [])

    # The server takes this one back, because the new stream has not listed it.
    old.respond(0, delivery("c", "stale"), status=ABORTED)
    new.respond(0, delivery("c"), status=None)
    assert [(await anext(subscription)).receipt for _ in range(2)] == ["b", "c"] and not first.is_lost
    assert not old.closed.is_set()
    old.respond(1, PUBLISHED)
    await publishing
    await old.closed.wait()


@simulated
async def test_the_return_to_http3_keeps_at_most_once_messages_and_their_order(network: Network) -> None:
    network.states[ONE, "UDP"] = "silent"
    subscription = AsyncClient(Profile(f"https://{ONE}")).subscribe("q")
    old = await called(network, 0)
    old.respond(0, status=None)
    network.states.clear()
    (await called(network, 1)).respond(0, delivery("second", ""), status=None)
    await asyncio.sleep(1)
    old.respond(0, delivery("first", ""), status=ABORTED)
    assert [(await anext(subscription)).body for _ in range(2)] == [b"first", b"second"]


async def keep_moving(connection: FakeConnection, seconds: int) -> None:
    for _ in range(seconds):
        await asyncio.sleep(1)
        for response in connection._responses.values():
            response.on_progress()


async def fails_after(call: Awaitable[object]) -> int:
    started = now()
    with pytest.raises(BbqError):
        await call
    return round(now() - started)


@simulated
async def test_the_default_deadline_counts_only_time_without_progress(network: Network) -> None:
    client = await AsyncClient.connect(Profile(f"https://{ONE}"))
    calls = (client.publish("q", "a"), client.publish_all("q", ["a"]), client.receive("q", wait=9))
    failing = asyncio.gather(*map(fails_after, calls))
    connection = await called(network, 0, 3)
    await keep_moving(connection, 100)
    assert list(await failing) == [130, 130, 140]
    assert [b"grpc-timeout" in headers for headers, _ in connection.requests] == [False] * 3


@simulated
async def test_a_publish_waits_for_a_large_call_ahead_of_it(network: Network) -> None:
    client = await AsyncClient.connect(Profile(f"https://{ONE}"))
    first = asyncio.create_task(client.publish("q", bytes(60_000)))
    connection = await called(network, 0)
    publishing = asyncio.gather(first, client.publish("q", "a"))
    await keep_moving(connection, 100)
    for stream_id in range(2):
        (await called(network, 0, stream_id + 1)).respond(stream_id, PUBLISHED)
    await publishing


@simulated
async def test_a_given_deadline_is_absolute(network: Network) -> None:
    client = (await AsyncClient.connect(Profile(f"https://{ONE}"))).with_deadline(30)
    failing = asyncio.gather(*map(fails_after, (client.publish("q", "a"), client.publish_all("q", ["a"]))))
    connection = await called(network, 0, 2)
    await keep_moving(connection, 100)
    assert list(await failing) == [30, 30]
    assert connection.requests[0][0][b"grpc-timeout"] == b"30000m"


@simulated
async def test_a_dead_server_fails_a_large_call_after_30_seconds(network: Network) -> None:
    client = await AsyncClient.connect(Profile(f"https://{ONE}"))
    network.states[ONE] = "silent"
    assert await fails_after(client.publish("q", bytes(4 * 1024 * 1024))) == 30


@simulated
async def test_the_parts_of_a_large_response_are_progress(network: Network) -> None:
    client = await AsyncClient.connect(Profile(f"https://{ONE}"))
    receiving = asyncio.create_task(client.receive("q"))
    response = (await called(network, 0))._responses[0]
    response.on_data(b"\0" + (1024 * 1024).to_bytes(4))
    for _ in range(100):
        await asyncio.sleep(1)
        response.on_data(bytes(1000))
    assert not receiving.done()
    with pytest.raises(DeadlineExceeded):
        await receiving
