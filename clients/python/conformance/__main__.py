"""Runs one scenario of clients/conformance/scenarios.md and reports the result to the test host."""

from __future__ import annotations

import argparse
import asyncio
import json
from dataclasses import replace

import applications
import publishers
import scenarios
from bbq_client import AsyncClient, Profile
from harness import Harness
from scripted import scripted

SCENARIOS = {
    each.__name__.replace("_", "-"): each for each in [*scenarios.ALL, *publishers.ALL, *applications.ALL]
}


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    for name in ("--scenario", "--transport", "--queue"):
        parser.add_argument(name, required=True)
    for name in ("--messages", "--subscriptions"):
        parser.add_argument(name, required=True, type=int)
    return parser.parse_args()


async def main(args: argparse.Namespace) -> None:
    profile = Profile.find()
    if args.transport != "auto":
        profile = replace(profile, transport={"h3": "http3", "h2": "http2"}[args.transport])
    if args.scenario == "scripted":
        return await scripted(profile, args.queue, args.subscriptions)
    async with AsyncClient.connect(profile) as client:
        await SCENARIOS[args.scenario](Harness(client, profile, args))


def report(**result: str) -> None:
    # A worker prints no result: the host checks its exit code.
    if arguments.scenario not in ("work", "scripted"):
        print(json.dumps(result), flush=True)


arguments = parse_arguments()
try:
    asyncio.run(main(arguments))
except Exception as error:
    report(result="failed", why=" ".join(f"{type(error).__name__}: {error}".split()))
    raise
report(result="passed")
