"""Fills a server with each amount in the table of docs/operations/memory.md."""

import asyncio
import re

import pytest
from bbq_client import AsyncClient, Profile, proto
from conftest import ROOT

BATCH = 200


async def leases(client, numbers):
    await client.publish_all("jobs", [""] * len(numbers))
    missing = len(numbers)
    while missing:
        jobs = await client.receive("jobs", max_messages=missing, wait=20, lease=3600)
        assert jobs
        missing -= len(jobs)


async def queues(client, numbers):
    await asyncio.gather(*(client.call(proto.CreateQueueRequest(name=f"queue-{number}")) for number in numbers))


def documented_amounts():
    lines = re.findall(r"^\| .*", (ROOT / "docs/operations/memory.md").read_text(), re.MULTILINE)
    budgets, *rows = [re.sub("[ ,]", "", line).split("|")[2:-1] for line in lines]
    for add, row in zip((leases, queues), rows, strict=True):
        yield from ((add, budget, int(amount)) for budget, amount in zip(budgets, row, strict=True))


@pytest.mark.parametrize(("add", "budget", "amount"), list(documented_amounts()))
def test_a_budget_holds_its_documented_amount(shell, add, budget, amount):
    shell.serve(f"bbq serve --memory {budget}")
    shell.run("bbq queue create jobs")

    async def fill():
        async with AsyncClient.connect(Profile.load(shell.directory / "bbq-data/client.toml")) as client:
            for start in range(0, amount, BATCH):
                print(f"{start} fit")
                await add(client, range(start, min(start + BATCH, amount)))

    asyncio.run(fill())
