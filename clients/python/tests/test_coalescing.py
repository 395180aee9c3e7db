"""Concurrent publishes share calls, and each keeps its own result and deadline. On a simulated network."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from bbq_client import (
    AsyncClient,
    BbqError,
    ConnectFailed,
    DeadlineExceeded,
    InvalidArgument,
    Message,
    NotFound,
    Profile,
    ResourceExhausted,
    Unavailable,
    proto,
)
from bbq_client._coalescer import LARGE_MESSAGE_BYTES
from fake_network import Network, now, simulated
from test_liveness import ONE, called

PROFILE = Profile(f"https://{ONE}")


def requests(network: Network) -> list[proto.PublishRequest]:
    return [proto.PublishRequest.FromString(body) for _, body in network.connected()[0].requests]


def sent(network: Network) -> list[list[str]]:
    """The bodies of each call."""
    return [[message.body.decode() for message in request.messages] for request in requests(network)]


def confirm(network: Network, stream_id: int) -> None:
    """A message's sequence number is the first byte of its body."""
    numbers = [message.body[0] for message in requests(network)[stream_id].messages]
    routed = [proto.RoutedMessage(queue="bound", sequence=number) for number in numbers]
    results = [proto.PublishResult(sequence=route.sequence, routed=[route]) for route in routed]
    network.connected()[0].respond(stream_id, proto.PublishResponse(results=results))


async def serve(
    network: Network,
    calls: list[Any],
    judge: Callable[[proto.PublishRequest], BbqError | None] = lambda _: None,
) -> list[Any]:
    """Answers each request, with the error of `judge` if any, until all `calls` have their outcome."""
    outcomes, connection = asyncio.gather(*calls, return_exceptions=True), network.connected()[0]
    while not outcomes.done():
        await asyncio.sleep(0.001)
        for stream_id in list(connection._responses):
            if error := judge(requests(network)[stream_id]):
                connection.reject(stream_id, error)
            else:
                confirm(network, stream_id)
    return list(await outcomes)


@simulated
async def test_a_lone_publish_goes_at_once_and_later_ones_share_the_next_call(network: Network) -> None:
    client = await AsyncClient.connect(PROFILE)
    calls = []
    for body in "abc":
        calls.append(asyncio.create_task(client.publish("q", body)))
        await asyncio.sleep(0.0001)
        assert sent(network) == [["a"]]
    assert await serve(network, calls) == list(b"abc")
    assert sent(network) == [["a"], ["b", "c"]]
    assert not client._state.coalescers._busy and not client._stub.writes._running


@simulated
async def test_callers_that_were_just_woken_join_the_next_call(network: Network) -> None:
    client = await AsyncClient.connect(PROFILE)

    async def publish(times: int) -> None:
        for _ in range(times):
            await client.publish("q", "x")

    first = asyncio.create_task(publish(4))
    await called(network, 0)
    await serve(network, [first, *(publish(3) for _ in range(15))])
    assert list(map(len, sent(network))) == [1, 16, 16, 16]


@simulated
async def test_only_publishes_to_the_same_target_share_a_call(network: Network) -> None:
    client = await AsyncClient.connect(PROFILE)
    calls = [client.publish_to_topic("t", key, body) for key, body in ("1a", "2b", "1c", ("", "d"))]
    outcomes = await serve(network, [*calls, client.publish("t", "e"), client.publish_all("t", ["f"])])
    assert outcomes[:5] == [*({"bound": number} for number in b"abcd"), ord("e")]
    assert sorted(sent(network)) == [["a", "c"], ["b"], ["d"], ["e"], ["f"]]
    targets = [(request.topic, request.routing_key) for request in requests(network) if not request.queue]
    assert targets == [("t", "1"), ("t", "2"), ("t", "")]


@simulated
async def test_a_call_has_at_most_1000_messages_and_1_mib(network: Network) -> None:
    client = await AsyncClient.connect(PROFILE)
    await serve(network, [client.publish("q", "x") for _ in range(1001)])
    await serve(network, [client.publish("q", "x" * 60_000) for _ in range(20)])
    assert list(map(len, sent(network))) == [1000, 1, 17, 3]


@simulated
async def test_a_large_message_neither_waits_nor_makes_others_wait(network: Network) -> None:
    client, calls = await AsyncClient.connect(PROFILE), []
    for body in ("x" * LARGE_MESSAGE_BYTES, "a", "y" * LARGE_MESSAGE_BYTES):
        calls.append(asyncio.create_task(client.publish("q", body)))
        await asyncio.sleep(0.001)
        assert len(sent(network)) == len(calls)
    assert await serve(network, calls) == list(b"xay")


@simulated
async def test_an_invalid_message_fails_alone_and_a_missing_queue_takes_one_call(network: Network) -> None:
    def judge(request: proto.PublishRequest) -> BbqError | None:
        return InvalidArgument("bad") if any(each.body == b"c" for each in request.messages) else None

    client = await AsyncClient.connect(PROFILE)
    missing = await serve(network, [client.publish("q", body) for body in "ab"], lambda _: NotFound("q"))
    assert list(map(type, missing)) == [NotFound] * 2 and missing[0] is not missing[1]
    outcomes = await serve(network, [client.publish("q", body) for body in "abcd"], judge)
    assert isinstance(outcomes.pop(2), InvalidArgument) and outcomes == list(b"abd")
    assert list(map("".join, sent(network))) == ["ab", "abcd", "ab", "cd", "c", "d"]


@simulated
async def test_the_parts_of_a_rejected_call_hold_up_only_the_closing(network: Network) -> None:
    client = await AsyncClient.connect(PROFILE)
    calls = [asyncio.create_task(client.publish("q", body)) for body in "abcd"]
    (await called(network, 0)).reject(0, InvalidArgument("bad"))
    await asyncio.sleep(0.001)
    later = asyncio.create_task(client.publish("q", "e"))
    await asyncio.sleep(0.001)
    assert list(map("".join, sent(network))) == ["abcd", "ab", "cd", "e"]
    confirm(network, 3)
    assert await later == ord("e")
    closing = asyncio.create_task(client.close())
    for stream_id in (2, 1):
        await asyncio.sleep(1)
        confirm(network, stream_id)
    assert list(await asyncio.gather(*calls, closing)) == [*b"abcd", None]


@simulated
async def test_messages_that_fit_are_stored_and_the_others_fail_in_few_calls(network: Network) -> None:
    room = 0

    def judge(request: proto.PublishRequest) -> BbqError | None:
        nonlocal room
        if (size := sum(len(each.body) for each in request.messages if not each.deduplication_id)) > room:
            return ResourceExhausted("full", reason=reason)
        room -= size
        return None

    client = await AsyncClient.connect(PROFILE)
    for reason in ("QUEUE_FULL", "QUOTA_EXCEEDED", "DISK_LOW"):
        room, before = 21, len(sent(network))
        messages: list[Message | str] = ["xx"] * 100
        messages += "y", Message("duplicate", deduplication_id="d")
        outcomes = await serve(network, [client.publish("q", each) for each in messages], judge)
        assert outcomes[:10] + outcomes[100:] == list(b"x" * 10 + b"yd")
        assert {type(outcome) for outcome in outcomes[10:100]} == {ResourceExhausted}
        assert len(sent(network)) - before < 15


@simulated
async def test_a_call_with_an_unknown_outcome_is_not_split_for_an_exhausted_limit(network: Network) -> None:
    client = await AsyncClient.connect(PROFILE)
    for reason in ("QUEUE_FULL", "TOO_MANY_DELAYED_MESSAGES"):
        errors = iter([Unavailable("lost", reason="LEADER_CHANGED"), ResourceExhausted("no", reason=reason)])
        outcomes = await serve(network, [client.publish("q", x) for x in "ab"], lambda _: next(errors, None))
        assert [(error.reason, error.is_unprocessed) for error in outcomes] == [(reason, False)] * 2


@simulated
async def test_a_full_queue_behind_a_topic_fails_only_the_messages_for_it(network: Network) -> None:
    def judge(request: proto.PublishRequest) -> BbqError | None:
        is_full = any(each.attributes["to"] == "a" for each in request.messages)
        return ResourceExhausted("full", reason="QUEUE_FULL") if is_full else None

    client = await AsyncClient.connect(PROFILE)
    calls = [client.publish_to_topic("t", "", Message("x", {"to": to})) for to in "ab"]
    assert list(map(type, await serve(network, calls, judge))) == [ResourceExhausted, dict]


@simulated
async def test_a_message_that_is_cancelled_in_the_queue_is_not_sent(network: Network) -> None:
    client = await AsyncClient.connect(PROFILE)
    first = asyncio.create_task(client.publish("q", "a"))
    await called(network, 0)
    second, cancelled = (asyncio.create_task(client.publish("q", body)) for body in "bc")
    await asyncio.sleep(0.5)
    cancelled.cancel()
    await serve(network, [first, second])
    assert sent(network) == [["a"], ["b"]]


@simulated
async def test_messages_wait_for_a_stuck_call_1_s_or_half_their_deadline(network: Network) -> None:
    client = await AsyncClient.connect(PROFILE)
    calls = [asyncio.create_task(client.publish("q", "a"))]
    await called(network, 0)
    for count, (deadline, wait) in enumerate(((30, 1), (1, 0.5)), 2):
        started = now()
        calls += (asyncio.create_task(client.with_deadline(deadline).publish("q", body)) for body in "bc")
        await called(network, 0, count)
        assert now() - started == pytest.approx(wait, abs=0.01)
    assert await serve(network, calls) == list(b"abcbc")
    assert sent(network) == [["a"], ["b", "c"], ["b", "c"]]
    assert not client._state.coalescers._busy and not client._stub.writes._running


@simulated
async def test_a_message_that_expires_while_its_call_connects_is_not_sent(network: Network) -> None:
    network.round_trip = 0.2
    client = AsyncClient(PROFILE)
    long = asyncio.create_task(client.publish("q", "long"))
    with pytest.raises(DeadlineExceeded, match="nothing was stored"):
        await client.with_deadline(0.1).publish("q", "short")
    await called(network, 0)
    await serve(network, [long])
    assert sent(network) == [["long"]]


async def outlast_a_short_deadline(network: Network, error: BbqError, outcome: str) -> None:
    """Publishes `short` and `long` in a call that fails with `error` until `short` has expired."""
    client = await AsyncClient.connect(PROFILE)
    calls = [client.with_deadline(0.5).publish("q", "short"), client.publish("q", "long")]
    errors = iter([error])
    short, long = await serve(network, calls, lambda _: next(errors, None))
    assert (type(short), long) == (type(error), ord("l")) and outcome in str(short)


@simulated
async def test_a_call_that_may_be_processed_is_retried_unchanged(network: Network) -> None:
    await outlast_a_short_deadline(network, Unavailable("lost", retry_after=1), "not known")
    first, second = requests(network)
    assert first == second and len(first.messages) == 2


@simulated
async def test_an_unprocessed_call_is_retried_without_the_expired_message(network: Network) -> None:
    await outlast_a_short_deadline(network, ResourceExhausted("busy", retry_after=1), "nothing was stored")
    assert sent(network) == [["short", "long"], ["long"]]


@simulated
async def test_without_a_response_the_outcome_is_unknown(network: Network) -> None:
    client = await AsyncClient.connect(PROFILE)
    with pytest.raises(DeadlineExceeded, match="not known") as raised:
        await client.with_deadline(0.05).publish("q", "a")
    assert not raised.value.is_unprocessed


@simulated
async def test_without_a_server_nothing_was_stored(network: Network) -> None:
    network.states[ONE] = "refusing"
    client = AsyncClient(Profile(f"https://{ONE}", transport="http2"))
    with pytest.raises(ConnectFailed, match="is the server running.*nothing was stored"):
        await client.with_deadline(0.5).publish("q", "a")


@simulated
async def test_a_stuck_call_ends_when_its_last_caller_is_cancelled(network: Network) -> None:
    client = await AsyncClient.connect(PROFILE)
    first, second = (asyncio.create_task(client.publish("q", body)) for body in "ab")
    connection = await called(network, 0)
    later = asyncio.create_task(client.publish("q", "c"))
    second.cancel()
    await asyncio.sleep(0.5)
    assert not connection.cancelled and not first.done()
    first.cancel()
    await asyncio.sleep(0.001)
    assert connection.cancelled == [0] and await serve(network, [later]) == [ord("c")]


@simulated
async def test_closing_waits_for_queued_and_large_messages(network: Network) -> None:
    for last in ("b", "b" * LARGE_MESSAGE_BYTES):
        network.attempts.clear()
        client = await AsyncClient.connect(PROFILE)
        first = asyncio.create_task(client.publish("q", "a"))
        await called(network, 0)
        second, closing = asyncio.create_task(client.publish("q", last)), asyncio.create_task(client.close())
        for stream_id in range(2):
            await asyncio.sleep(1)
            confirm(network, stream_id)
        assert list(await asyncio.gather(first, second, closing)) == [*b"ab", None]
