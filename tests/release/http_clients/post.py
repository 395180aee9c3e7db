"""Posts each line `METHOD JSON` of its input, and prints a line `STATUS JSON`. The argument names the library."""

import asyncio
import json
import os
import ssl
import sys

CA = os.environ["CA"]
HEADERS = {"authorization": "Bearer " + os.environ["TOKEN"]}
TLS = ssl.create_default_context(cafile=CA)


def calls():
    for line in sys.stdin:
        method, request = line.split(" ", 1)
        yield f"{os.environ['URL']}/bbq.v1.QueueService/{method}", json.loads(request)


def report(status, response):
    print(status, json.dumps(response), flush=True)


def with_urllib():
    from urllib.error import HTTPError
    from urllib.request import Request, urlopen

    for url, request in calls():
        try:
            response = urlopen(
                Request(url, json.dumps(request).encode(), HEADERS | {"content-type": "application/json"}),
                context=TLS,
            )
        except HTTPError as error:
            response = error
        report(response.status, json.load(response))


def with_requests():
    import requests

    with requests.Session() as session:
        for url, request in calls():
            response = session.post(url, json=request, headers=HEADERS, verify=CA)
            report(response.status_code, response.json())


def with_httpx():
    import httpx

    # A slow machine could miss the default timeout of 5 s.
    with httpx.Client(verify=TLS, timeout=None) as client:
        for url, request in calls():
            response = client.post(url, json=request, headers=HEADERS)
            report(response.status_code, response.json())


async def with_aiohttp():
    import aiohttp

    async with aiohttp.ClientSession() as session:
        for url, request in calls():
            async with session.post(url, json=request, headers=HEADERS, ssl=TLS) as response:
                report(response.status, await response.json())


LIBRARIES = {
    "urllib": with_urllib,
    "requests": with_requests,
    "httpx": with_httpx,
    "aiohttp": lambda: asyncio.run(with_aiohttp()),
}
LIBRARIES[sys.argv[1]]()
