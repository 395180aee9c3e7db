"""Runs one scenario of clients/conformance/scenarios.md and reports the result to the test host."""

from __future__ import annotations

import argparse
import asyncio
import json
from dataclasses import replace

import applications
import scenarios
from bbq_client import AsyncClient, Profile
from harness import Harness
from scripted import scripted

SCENARIOS = {each.__name__.replace("_", "-"): each for each in [*scenarios.ALL, *applications.ALL]}


async def main() -> str:
    parser = argparse.ArgumentParser()
    for name in ("--scenario", "--transport", "--queue"):
        parser.add_argument(name, required=True)
    for name in ("--messages", "--subscriptions"):
        parser.add_argument(name, required=True, type=int)
    args = parser.parse_args()
    transport = {"h3": "http3", "h2": "http2", "auto": "auto"}[args.transport]
    profile = replace(Profile.find(), transport=transport)
    if args.scenario == "scripted":
        await scripted(profile, args.queue, args.subscriptions)
        return "scripted"
    async with AsyncClient.connect(profile) as client:
        await SCENARIOS[args.scenario](Harness(client, profile, args))
    return str(args.scenario)


try:
    # A worker prints no result: the host stops it with a signal and checks its exit code.
    if asyncio.run(main()) not in ("work", "scripted"):
        print(json.dumps({"result": "passed"}), flush=True)
except Exception as error:
    why = " ".join(f"{type(error).__name__}: {error}".split())
    print(json.dumps({"result": "failed", "why": why}), flush=True)
    raise
