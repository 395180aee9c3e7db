"""One round of connection attempts: over all nodes, all addresses of each, and both HTTP versions.

Candidates start one after the other and then run side by side, as in Happy Eyeballs (RFC 8305). A name is
resolved again in each round. Proxy settings are ignored.

Invariant: a round returns one open connection, or raises the most telling error. It leaves no other open.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from itertools import zip_longest
from typing import Any

from . import _process
from ._connection import Address, Connection
from ._credentials import Certificates
from ._http2 import Http2
from ._http3 import Http3
from ._native import original
from ._threads import in_thread
from .errors import BbqError, connect_error
from .profile import Profile

Attempt = Callable[[], Coroutine[Any, Any, Connection]]

# Seconds before the next candidate starts, unless an earlier one fails first.
HEAD_START = 0.3
# Seconds that HTTP/3 may still take after HTTP/2 has failed. TCP reports a refusal; UDP only times out.
HTTP3_GRACE = 1.0


async def dial(nodes: Sequence[Profile], certificates: Certificates) -> Connection:
    """Connects to one of the nodes, preferring the earlier ones, by the `transport` of its profile."""
    return await _first([partial(_dial_node, node, certificates) for node in nodes])


async def _dial_node(node: Profile, certificates: Certificates) -> Connection:
    addresses = await resolve(node)
    return await _first([partial(_dial_address, node, certificates, address) for address in addresses])


async def _dial_address(node: Profile, certificates: Certificates, address: Address) -> Connection:
    async def attempt(version: Callable[[Profile, Certificates], Connection]) -> Connection:
        connection = version(node, certificates)
        await connection.connect(address)
        return connection

    if node.transport == "auto" and node.secure:
        return await _first([partial(attempt, Http3), partial(attempt, Http2)], HTTP3_GRACE)
    return await attempt(Http3 if node.transport == "http3" else Http2)


async def _first(attempts: Sequence[Attempt], grace: float | None = None) -> Connection:
    """Returns the first connection. Once the last attempt has failed, the others have `grace` seconds."""
    if len(attempts) == 1:
        return await attempts[0]()
    tasks: list[asyncio.Task[Connection]] = []
    winner = None
    try:
        while True:
            timeout = grace if tasks and tasks[-1].done() else None
            if len(tasks) < len(attempts):
                tasks.append(asyncio.create_task(attempts[len(tasks)]()))
                timeout = HEAD_START if len(tasks) < len(attempts) else None
            running = [task for task in tasks if not task.done()]
            if running:
                await asyncio.wait(running, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
            ended = [task for task in tasks if task.done()]
            if winner := next((task for task in ended if task.exception() is None), None):
                return winner.result()
            if len(tasks) == len(attempts) and not any(task.done() for task in running):
                raise max((error for task in ended if (error := task.exception())), key=_relevance)
    finally:
        for task in tasks:
            if task is not winner:
                discard(task)


def _relevance(error: BaseException) -> float:
    return error._relevance if isinstance(error, BbqError) else float("inf")


def discard(attempt: asyncio.Task[Connection]) -> None:
    """Cancels an attempt, and closes its connection if it has one by then."""

    def close(attempt: asyncio.Task[Connection]) -> None:
        if not attempt.cancelled() and attempt.exception() is None:
            attempt.result().close()

    attempt.cancel()
    attempt.add_done_callback(close)


async def resolve(node: Profile) -> list[Address]:
    """The node's addresses, alternating between IPv6 and IPv4 (RFC 8305, section 4)."""
    for family, rest in ((socket.AF_INET, ()), (socket.AF_INET6, (0, 0))):
        with suppress(OSError, ValueError):
            # In canonical form, because QUIC compares it with the source address of each packet.
            literal = socket.inet_ntop(family, socket.inet_pton(family, node.host))
            return [Address(family, (literal, node.port, *rest))]
    try:
        found = await _getaddrinfo(node.host, node.port)
    except (OSError, ValueError) as error:
        raise connect_error(node.address, f"cannot resolve the name: {error}") from None
    families: dict[socket.AddressFamily, list[Address]] = {}
    for address in dict.fromkeys(Address(entry[0], entry[4]) for entry in found):
        families.setdefault(address.family, []).append(address)
    return [address for group in zip_longest(*families.values()) for address in group if address]


def _getaddrinfo(host: str, port: int) -> asyncio.Future[Any]:
    """Not on the loop's executor: a hung resolver would fill it, and it refuses work during exit."""

    def look_up() -> Any:
        with _process.current().delaying_forks():
            return original("socket", "getaddrinfo")(host, port, type=socket.SOCK_STREAM)

    return in_thread(asyncio.get_running_loop(), look_up)
