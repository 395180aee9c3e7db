"""Shared by the scenarios: requests to the test host, assertions, and a client with a queue name."""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import time
from collections.abc import Awaitable
from typing import Any

from bbq_client import AsyncClient, AsyncDelivery, AsyncSubscription, BbqError, Profile
from bbq_client.proto import CreateQueueRequest, GetQueueRequest, QueueSettings

TIMEOUT = 60
# An operation that takes fewer seconds did not wait for an idle timeout.
PROMPTLY = 5
# A lease that outlasts every scenario.
LONG_LEASE = 600


async def ask_host(label: str) -> dict[str, Any]:
    """Asks the test host for an action, and returns its response once the action is done."""
    print(json.dumps({"ask": label}), flush=True)
    response: dict[str, Any] = json.loads(await asyncio.to_thread(sys.stdin.readline))
    expect_equal("the host's response", response["done"], label)
    return response


def expect_equal(label: str, actual: object, expected: object) -> None:
    if actual != expected:
        raise AssertionError(f"{label} is {actual!r:.500}, not {expected!r:.500}")


async def expect_error(label: str, call: Awaitable[object], code: str, reason: str | None) -> BbqError:
    try:
        await call
    except BbqError as error:
        expect_equal(label, (error.code, error.reason), (code, reason))
        return error
    raise AssertionError(f"{label} did not fail")


async def next_delivery(subscription: AsyncSubscription, timeout: float = TIMEOUT) -> AsyncDelivery:
    return await asyncio.wait_for(anext(subscription), timeout)


async def take(subscription: AsyncSubscription, count: int) -> list[AsyncDelivery]:
    return [await next_delivery(subscription) for _ in range(count)]


class Harness:
    def __init__(self, client: AsyncClient, profile: Profile, args: argparse.Namespace) -> None:
        self.client, self.profile = client, profile
        self.queue: str = args.queue
        self.messages: int = args.messages
        self.subscriptions: int = args.subscriptions

    async def create(self, queue: str | None = None, **settings: Any) -> None:
        request = CreateQueueRequest(name=queue or self.queue, settings=QueueSettings(**settings))
        await self.client.call(request)

    def subscribe(self, **options: Any) -> AsyncSubscription:
        return self.client.subscribe(self.queue, **{"lease": LONG_LEASE, **options})

    async def publish_numbers(self, count: int) -> None:
        await self.client.publish_all(self.queue, [str(number) for number in range(count)])

    async def until(self, **counts: int) -> None:
        """Polls until the queue has these counts."""
        end = time.monotonic() + TIMEOUT
        while True:
            info = (await self.client.call(GetQueueRequest(name=self.queue))).queue
            seen = {name: getattr(info.stats, name) for name in counts}
            if seen == counts:
                return
            if time.monotonic() > end:
                raise AssertionError(f"timed out waiting for {counts}; last saw {seen}")
            await asyncio.sleep(0.02)
