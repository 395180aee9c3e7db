"""The choice of node, address and HTTP version, and the pace of attempts, on a simulated network."""

from __future__ import annotations

import asyncio
from itertools import pairwise

import pytest
from bbq_client import AsyncClient, CertificateError, ConnectFailed, Profile, proto
from bbq_client._channel import Channel
from bbq_client._connection import CONNECT_TIMEOUT
from bbq_client._dial import HEAD_START
from bbq_client.errors import client_certificate_error
from fake_network import FakeConnection, Network, now, simulated

ONE, TWO, THREE = "127.0.0.1", "127.0.0.2", "127.0.0.3"
CLUSTER = Profile(f"https://{ONE},https://{TWO},https://{THREE}", transport="http3")


async def connect(channel: Channel) -> FakeConnection:
    connection = await channel.connect()
    assert isinstance(connection, FakeConnection)
    return connection


@simulated
async def test_http3_is_preferred_and_http2_is_the_fallback(network: Network) -> None:
    channel = Channel(Profile(f"https://{ONE}"))
    first = await connect(channel)
    assert network.attempts == [first] and first.PROTOCOL == "UDP"
    network.states[ONE, "UDP"] = "silent"
    first.close()
    second = await connect(channel)
    assert second.PROTOCOL == "TCP"
    assert network.attempts[1].closed.is_set(), "the losing attempt has ended"
    network.states.clear()
    assert await connect(channel) is second
    second.close()
    assert (await connect(channel)).PROTOCOL == "UDP"


@simulated
async def test_a_failed_round_chooses_no_transport(network: Network) -> None:
    channel = Channel(Profile(f"https://{ONE}"))
    network.states[ONE] = "refusing"
    with pytest.raises(ConnectFailed, match="refused"):
        await channel.connect()
    await asyncio.sleep(CONNECT_TIMEOUT)
    network.states.clear()
    assert (await connect(channel)).PROTOCOL == "UDP"


@simulated
async def test_a_slow_http3_may_still_win_where_http2_fails(network: Network) -> None:
    network.states[ONE, "TCP"], network.round_trip = "refusing", 1
    assert await connect(Channel(Profile(f"https://{ONE}"))) is network.attempts[0]


@simulated
async def test_a_cancelled_caller_does_not_cancel_the_shared_round(network: Network) -> None:
    channel = Channel(Profile(f"https://{ONE}"))
    impatient, patient = asyncio.create_task(channel.connect()), asyncio.create_task(channel.connect())
    await asyncio.sleep(network.round_trip / 2)
    impatient.cancel()
    assert [await patient] == network.attempts


@simulated
async def test_calls_that_waited_for_a_connection_are_sent_in_order(network: Network) -> None:
    client, receipts = AsyncClient(Profile(f"https://{ONE}")), [str(number) for number in range(50)]
    calls = asyncio.gather(*(client.ack("q", [receipt]) for receipt in receipts), return_exceptions=True)
    await asyncio.sleep(1)
    sent = [proto.AckRequest.FromString(body).receipts[0] for _, body in network.attempts[0].requests]
    assert sent == receipts
    await calls


@simulated
async def test_failover_starts_with_the_next_node(network: Network) -> None:
    channel = Channel(CLUSTER)
    network.states[ONE] = "silent"
    for expected in (TWO, THREE, ONE):
        connection = await connect(channel)
        assert connection.host == expected
        network.states.clear()
        connection.close()
    assert [attempt.host for attempt in network.attempts] == [ONE, TWO, THREE, ONE]


@simulated
async def test_late_reports_about_the_old_connection_do_not_drop_the_new_one(network: Network) -> None:
    channel = Channel(CLUSTER)
    first = await connect(channel)
    channel.fail_over(first, "")
    channel.fail_over(first, "")
    second = await connect(channel)
    channel.fail_over(first, "")
    assert await connect(channel) is second and second.host == TWO


@simulated
async def test_the_most_telling_error_wins_and_among_equals_the_first(network: Network) -> None:
    profile = Profile(CLUSTER.url, transport="http2")
    network.states = {ONE: "silent", TWO: "refusing", THREE: "refusing"}
    with pytest.raises(ConnectFailed, match=f"{TWO}.*refused"):
        await Channel(profile).connect()
    network.states[THREE] = "untrusted"
    with pytest.raises(CertificateError, match=THREE):
        await Channel(profile).connect()


@simulated
async def test_all_addresses_of_a_name_are_tried_and_the_families_alternate(network: Network) -> None:
    network.names["queue"] = ["::1", "::2", ONE, ONE]
    network.states = {"::1": "silent", "::2": "silent"}
    for transport, protocol in (("http3", "UDP"), ("http2", "TCP"), ("auto", "UDP")):
        started = now()
        connection = await connect(Channel(Profile("https://queue", transport=transport)))
        assert (connection.host, connection.PROTOCOL) == (ONE, protocol)
        assert connection.started_at - started == pytest.approx(HEAD_START, abs=0.01)


@simulated
async def test_a_name_is_resolved_until_it_exists_and_again_for_each_connection(network: Network) -> None:
    profile = Profile("https://queue")
    with pytest.raises(ConnectFailed, match="https://queue:6789: cannot resolve"):
        await AsyncClient.connect(profile, wait=0)
    asyncio.get_running_loop().call_later(3, network.names.update, {"queue": [ONE]})
    channel = (await AsyncClient.connect(profile))._rpc.channel
    network.names["queue"] = [TWO]
    (await connect(channel)).close()
    assert (await connect(channel)).host == TWO


@simulated
async def test_a_discovered_ipv6_address_is_used(network: Network) -> None:
    channel = Channel(Profile(f"https://{ONE}"))
    first = await connect(channel)
    channel.update_nodes(f"{ONE}:6789,[0:0::1]:7000,[broken")
    assert await connect(channel) is first
    first.close()
    second = await connect(channel)
    second.send("/x", b"")
    assert (second.host, second.requests[0][0][b":authority"]) == ("::1", b"[0:0::1]:7000")


@simulated
async def test_attempts_start_twice_a_second_and_every_two_seconds_in_a_long_outage(network: Network) -> None:
    for state, transport in (("silent", "http3"), ("refusing", "http2")):
        network.attempts.clear()
        network.states[ONE] = "silent" if state == "silent" else "refusing"
        started = now()
        asyncio.get_running_loop().call_later(60, network.states.clear)
        client = await AsyncClient.connect(Profile(f"https://{ONE}", transport=transport), wait=100)
        assert now() - started < 62
        for earlier, later in pairwise(attempt.started_at - started for attempt in network.attempts):
            assert 0.3 < later - earlier <= 0.5 if earlier < 30 else 1 < later - earlier <= 2
        await client.close()


@simulated
async def test_a_slow_handshake_goes_on_beside_newer_ones(network: Network) -> None:
    network.round_trip = 3
    connection = await connect(Channel(Profile(f"https://{ONE}", transport="http3")))
    await asyncio.sleep(CONNECT_TIMEOUT)
    first, *later = network.attempts
    assert connection is first and later and all(attempt.closed.is_set() for attempt in later)


@simulated
async def test_nothing_is_dialed_while_nobody_waits(network: Network) -> None:
    network.states[ONE] = "refusing"
    client = AsyncClient(Profile(f"https://{ONE}", transport="http2"))
    with pytest.raises(ConnectFailed):
        await client.with_deadline(2).ack("q", ["a"])
    attempts = len(network.attempts)
    await asyncio.sleep(60)
    assert len(network.attempts) == attempts


@simulated
async def test_a_server_that_refuses_the_certificate_after_each_handshake_is_not_flooded(
    network: Network,
) -> None:
    channel, started = Channel(Profile(f"https://{ONE}")), now()
    for _ in range(11):
        (await connect(channel))._lose(client_certificate_error(ONE, "revoked"))
    assert now() - started > 3


@simulated
async def test_only_a_client_without_a_fallback_is_told_that_udp_may_be_blocked(network: Network) -> None:
    network.states[ONE] = "silent"
    for transport in ("auto", "http2", "http3"):
        with pytest.raises(ConnectFailed, match="no response") as raised:
            await AsyncClient.connect(Profile(f"https://{ONE}", transport=transport), wait=0)
        assert ("UDP" in str(raised.value)) == (transport == "http3")
