"""A worker's prefetch, and the return of messages that wait too long. On a simulated network."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, TypeVar, cast

from bbq_client import AsyncClient, AsyncDelivery, Internal, Profile, proto
from bbq_client._schema import METHODS
from bbq_client._stub import OVERLAP_AFTER
from bbq_client.subscription import ACK_LINGER, PREFETCH_MAX, RETURN_AFTER
from fake_network import FakeConnection, Network, VirtualLoop, simulated
from google.protobuf.message import Message
from test_liveness import ONE, called, delivery

Request = TypeVar("Request", bound=Message)


class Rig:
    """A worker whose handlers run until the test finishes them."""

    connection: FakeConnection

    def __init__(self) -> None:
        self.client = AsyncClient(Profile(f"https://{ONE}"))
        self.started: dict[str, asyncio.Event] = {}

    async def work(self, network: Network, handler: Any = None, **options: Any) -> Rig:
        self.working = asyncio.create_task(self.client.work("q", handler or self.handle, **options))
        self.connection = await called(network, 0)
        return self

    async def handle(self, job: AsyncDelivery) -> None:
        await self.started.setdefault(job.receipt, asyncio.Event()).wait()

    def deliver(self, receipts: Iterable[str]) -> None:
        wires = [delivery("x", receipt).deliveries[0] for receipt in receipts]
        self.connection.respond(0, proto.SubscribeResponse(deliveries=wires), status=None)

    def requests(self, kind: type[Request]) -> list[Request]:
        path = METHODS[kind].path.encode()
        return [kind.FromString(body) for head, body in self.connection.requests if head[b":path"] == path]

    def returned(self) -> list[str]:
        """The receipts of each nack."""
        assert all(nack.unstarted for nack in self.requests(proto.NackRequest))
        return ["".join(nack.receipts) for nack in self.requests(proto.NackRequest)]

    def buffered(self) -> int:
        (subscription,) = self.client._state.subscriptions
        return len(subscription._ready)


@simulated
async def test_a_worker_lets_the_server_size_its_prefetch(network: Network) -> None:
    rig = await Rig().work(network, concurrency=8)
    rig.client.subscribe("q")
    await called(network, 0, 2)
    limits = [(each.max_in_flight, each.max_prefetch) for each in rig.requests(proto.SubscribeRequest)]
    assert limits == [(8, 1000), (0, 0)]


@simulated
async def test_a_given_max_in_flight_is_a_hard_limit_and_nothing_is_returned(network: Network) -> None:
    rig = await Rig().work(network, concurrency=1, max_in_flight=3)
    rig.deliver("abc")
    await asyncio.sleep(10)
    (request,) = rig.requests(proto.SubscribeRequest)
    assert (request.max_in_flight, request.max_prefetch, rig.returned()) == (3, 0, [])


@simulated
async def test_messages_behind_long_jobs_are_returned_in_one_call_and_never_started(network: Network) -> None:
    rig = await Rig().work(network, concurrency=2)
    rig.deliver("abc")
    await asyncio.sleep(RETURN_AFTER * 0.6)
    rig.started["a"].set()
    rig.deliver("de")
    # The timer of "c" fires meanwhile.
    await asyncio.sleep(RETURN_AFTER * 0.6)
    rig.deliver("f")
    await asyncio.sleep(RETURN_AFTER * 0.3)
    assert rig.returned() == []
    await asyncio.sleep(RETURN_AFTER * 0.2)
    assert rig.returned() == ["def"]
    rig.started["b"].set()
    await asyncio.sleep(1)
    assert (list(rig.started), rig.returned()) == (list("abc"), ["def"])


@simulated
async def test_a_handler_that_has_settled_its_message_keeps_the_successor(network: Network) -> None:
    async def ack_first(job: AsyncDelivery) -> None:
        job.ack_later()
        await rig.handle(job)

    rig = await Rig().work(network, ack_first, concurrency=1)
    rig.deliver("abc")
    await asyncio.sleep(10 * RETURN_AFTER)
    assert (list(rig.started), rig.returned()) == (["a"], ["c"])
    rig.started["a"].set()
    await asyncio.sleep(RETURN_AFTER)
    assert list(rig.started) == ["a", "b"]


@simulated
async def test_a_kept_message_is_returned_if_the_settlement_before_it_fails(network: Network) -> None:
    async def transact_first(job: AsyncDelivery) -> None:
        with suppress(Internal):
            await job.ack_and_publish("next", "x")
        await rig.handle(job)

    rig = await Rig().work(network, transact_first, concurrency=1)
    rig.deliver("ab")
    await asyncio.sleep(10 * RETURN_AFTER)
    assert rig.returned() == []
    rig.connection.reject(1, Internal("failed"))
    await asyncio.sleep(2 * RETURN_AFTER)
    assert rig.returned() == ["b"]


@simulated
async def test_the_lease_of_a_message_whose_return_fails_is_not_extended(network: Network) -> None:
    rig = await Rig().work(network, concurrency=1)
    rig.deliver("ab")
    (await called(network, 0, 2)).reject(1, Internal("failed"))
    (subscription,) = rig.client._state.subscriptions
    subscription._leases.extend_by(0)
    await called(network, 0, 3)
    assert [list(each.receipts) for each in rig.requests(proto.ExtendRequest)] == [["a"]]


@simulated
async def test_messages_that_wait_only_for_their_lease_to_be_confirmed_are_kept(network: Network) -> None:
    rig = await Rig().work(network, concurrency=3)
    rig.deliver("a")
    late = proto.SubscribeResponse(deliveries=[delivery(body).deliveries[0] for body in "bcd"])
    late.deliveries[0].lease_expires_at.seconds = 1
    rig.connection.respond(0, late, status=None)
    await asyncio.sleep(10 * RETURN_AFTER)
    assert (list(rig.started), rig.returned()) == (["a"], ["d"])
    rig.connection.respond(1, proto.ExtendResponse())
    await asyncio.sleep(10 * RETURN_AFTER)
    assert (list(rig.started), rig.returned()) == (list("abc"), ["d"])


@simulated
async def test_handlers_that_block_the_loop_do_not_hold_back_the_return(network: Network) -> None:
    seen: list[tuple[str, list[str]]] = []

    async def block(job: AsyncDelivery) -> None:
        seen.append((job.receipt, rig.returned()))
        cast(VirtualLoop, asyncio.get_running_loop()).now += 2 * RETURN_AFTER

    for concurrency, kept, returned in ((1, "b", "cde"), (2, "bc", "de")):
        network.attempts.clear()
        seen.clear()
        rig = await Rig().work(network, block, concurrency=concurrency)
        rig.deliver("abcde")
        await asyncio.sleep(1)
        assert seen == [("a", []), *((receipt, [returned]) for receipt in kept)]


@simulated
async def test_acks_gather_behind_a_call_in_flight_but_only_briefly(network: Network) -> None:
    rig = await Rig().work(network)
    rig.deliver("abc")
    for receipt in "abc":
        await asyncio.sleep(OVERLAP_AFTER / 4)
        rig.started[receipt].set()
    await asyncio.sleep(OVERLAP_AFTER)
    assert ["".join(each.receipts) for each in rig.requests(proto.AckRequest)] == ["a", "bc"]


@simulated
async def test_acks_linger_only_while_the_worker_has_prefetched_messages(network: Network) -> None:
    def acks() -> list[str]:
        return ["".join(each.receipts) for each in rig.requests(proto.AckRequest)]

    rig = await Rig().work(network, concurrency=1)
    rig.deliver("abcdef")
    for receipt in "ab":
        await asyncio.sleep(ACK_LINGER / 4)
        rig.started[receipt].set()
    await asyncio.sleep(ACK_LINGER / 4)
    assert acks() == []
    await asyncio.sleep(ACK_LINGER)
    assert acks() == ["ab"]
    await asyncio.sleep(OVERLAP_AFTER)
    for receipt in "cde":
        rig.started[receipt].set()
        await asyncio.sleep(ACK_LINGER / 8)
    assert acks() == ["ab", "cde"], "the buffer is running out"


@simulated
async def test_the_buffer_takes_a_whole_prefetch_but_few_at_most_once_messages(network: Network) -> None:
    for receipts, buffered in ((list(map(str, range(PREFETCH_MAX))), PREFETCH_MAX - 2), ([""] * 50, 3)):
        network.attempts.clear()
        rig = await Rig().work(network, concurrency=2)
        for receipt in receipts:
            rig.deliver([receipt])
        await asyncio.sleep(RETURN_AFTER / 2)
        assert rig.buffered() == buffered
    await asyncio.sleep(1)
    assert (rig.buffered(), rig.returned()) == (3, [])


@simulated
async def test_a_slot_is_free_before_its_ack_is_confirmed_but_shutdown_waits(network: Network) -> None:
    rig = await Rig().work(network, concurrency=1)
    rig.deliver("ab")
    await asyncio.sleep(0.001)
    rig.started["a"].set()
    await asyncio.sleep(0.001)
    assert list(rig.started) == ["a", "b"]
    rig.started["b"].set()
    (worker,) = rig.client._state.workers
    worker.stop()
    await asyncio.sleep(1)
    assert [list(each.receipts) for each in rig.requests(proto.AckRequest)] == [["a"], ["b"]]
    assert [list(each.receipts) for each in rig.requests(proto.SubscribeRequest)] == [[], ["a", "b"]]
