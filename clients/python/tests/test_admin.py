"""The calls on top of AdminService: what they send, and how they combine pages. On a simulated network."""

from __future__ import annotations

import asyncio

import pytest
from bbq_client import AlreadyExists, AsyncClient, Profile, RateLimit, Unavailable, proto
from bbq_client.settings import Settings, differing, to_wire
from fake_network import Network, simulated
from test_liveness import ONE, called


def test_a_rate_limit_without_a_period_differs_from_one_per_minute() -> None:
    actual = to_wire({"rate_limit": RateLimit(5, 60)})
    for limit, paths in ((RateLimit(5, 60), []), (RateLimit(5), ["rate_limit"]), (None, ["rate_limit"])):
        given: Settings = {"rate_limit": limit, "circuit_breaker": None}
        assert list(differing(given, to_wire(given), actual).paths) == paths


@simulated
async def test_an_existing_schedule_gets_only_the_given_settings(network: Network) -> None:
    client = await AsyncClient.connect(Profile(f"https://{ONE}"))
    ensuring = asyncio.create_task(client.ensure_schedule("s", cron="@daily", queue="q", missed="skip"))
    (await called(network, 0)).reject(0, AlreadyExists("exists", reason="SCHEDULE_EXISTS"))
    (connection := await called(network, 0, 2)).respond(1, proto.UpdateScheduleResponse())
    await ensuring
    update = proto.UpdateScheduleRequest.FromString(connection.requests[1][1])
    assert list(update.update_mask.paths) == ["cron", "queue", "missed"]
    assert update.spec.missed == proto.MissedPolicy.SKIP


@simulated
async def test_failures_are_merged_across_pages_and_only_listing_is_retried(network: Network) -> None:
    client = await AsyncClient.connect(Profile(f"https://{ONE}"))
    lost = Unavailable("lost", reason="TEST")
    retrying = asyncio.create_task(client.retry_failures("q"))
    (await called(network, 0)).reject(0, lost)
    with pytest.raises(Unavailable):
        await retrying
    listing = asyncio.create_task(client.list_failures("q"))
    (await called(network, 0, 2)).reject(1, lost)
    groups = [proto.FailureGroup(id="a", dead=3), proto.FailureGroup(id="b", dead=2)]
    page = proto.ListFailuresResponse(groups=groups, next_page_token="next")
    (await called(network, 0, 3)).respond(2, page)
    groups = [proto.FailureGroup(id="b", retrying=2, examples=[proto.FailedMessage()])]
    (await called(network, 0, 4)).respond(3, proto.ListFailuresResponse(groups=groups))
    assert [(each.id, each.retrying, each.dead) for each in await listing] == [("b", 2, 2), ("a", 0, 3)]


@simulated
async def test_every_call_about_failures_sends_its_filter(network: Network) -> None:
    client = await AsyncClient.connect(Profile(f"https://{ONE}"))
    for index, verb in enumerate(("List", "Retry", "Delete")):
        call = asyncio.create_task(getattr(client, f"{verb.lower()}_failures")("q", group_id="g", search="s"))
        connection = await called(network, 0, index + 1)
        connection.respond(index, getattr(proto, f"{verb}FailuresResponse")())
        await call
        request = getattr(proto, f"{verb}FailuresRequest").FromString(connection.requests[index][1])
        assert request.filter == proto.FailureFilter(group_id="g", search="s")
