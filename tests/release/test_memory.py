"""Fills a server with the leases and the queues that docs/reference/limits.md promises."""

import asyncio
import re

import pytest
from bbq_client import AsyncClient, Profile, proto
from conftest import ROOT

BATCH = 200
BUDGETS = ["128MiB", "256MiB", "1GiB"]


async def leases(client, numbers):
    await client.publish_all("jobs", [""] * len(numbers))
    missing = len(numbers)
    while missing:
        jobs = await client.receive("jobs", max_messages=missing, wait=20, lease=3600)
        assert jobs
        missing -= len(jobs)


async def queues(client, numbers):
    await asyncio.gather(
        *(client.call(proto.CreateQueueRequest(name=f"queue-{number}")) for number in numbers)
    )


def documented_amounts():
    """A table's header has two budgets, and each row has an amount for both."""
    adders = {"leased messages": leases, "queues": queues}
    amounts = {}
    for line in re.findall(r"^\| (.*) \|$", (ROOT / "docs/reference/limits.md").read_text(), re.MULTILINE):
        name, _scope, *cells = line.split(" | ")
        values = [re.sub("[ ,]", "", cell) for cell in cells[:2]]
        if name == "limit":
            budgets = values
        elif name in adders:
            amounts |= {
                (adders[name], budget): int(value) for budget, value in zip(budgets, values, strict=True)
            }
    return [(add, budget, amounts[add, budget]) for add in adders.values() for budget in BUDGETS]


@pytest.mark.parametrize(("add", "budget", "amount"), documented_amounts())
def test_a_budget_holds_its_documented_amount(shell, add, budget, amount):
    shell.serve(f"bbq serve --memory {budget}")
    shell.run("bbq queue create jobs")

    async def fill():
        async with AsyncClient.connect(Profile.load(shell.directory / "bbq-data/client.toml")) as client:
            for start in range(0, amount, BATCH):
                print(f"{start} fit")
                await add(client, range(start, min(start + BATCH, amount)))

    asyncio.run(fill())
