"""Chooses the node and the HTTP version that calls use, and chooses again when the connection is lost.

Retries are left to `_rpc`.

Invariants:
- At most one connection attempt runs. All callers share it, and it continues if they are cancelled.
- Only a connected transport is chosen, and the choice lasts no longer than its connection.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple, Protocol

from ._credentials import Credentials
from ._http2 import Http2
from ._http3 import Http3
from .errors import Closed, ProfileError
from .profile import Profile

# Seconds before the next candidate is tried in parallel, as in Happy Eyeballs (RFC 8305): HTTP/2 after
# HTTP/3, and the next node after this one.
HEAD_START = 0.3
# Seconds that HTTP/3 may still take after HTTP/2 has failed. A running server responds well within it.
HTTP3_GRACE = 1.0
# Failures within this many seconds of connecting are attributed to the previous connection.
STALE_FAILURE_WINDOW = 1.0
# The maximum number of addresses taken from a `bbq-nodes` header.
DISCOVERED_MAX = 16


class MessageStream(Protocol):
    """The encoded messages of a server stream. Closing it early cancels the stream."""

    def __aiter__(self) -> AsyncIterator[bytes]: ...

    async def aclose(self) -> None: ...


class Transport(Protocol):
    """One HTTP version to one node. Every failure is a BbqError."""

    @property
    def alive(self) -> bool: ...

    @property
    def is_open(self) -> bool:
        """Whether a connection is open, including a draining one."""

    async def connect(self) -> None: ...

    async def call(self, path: str, request: bytes, timeout: float) -> bytes: ...

    async def open(self, path: str, request: bytes) -> MessageStream: ...

    def drain(self) -> None:
        """Starts no more calls on the connection, and lets the running ones finish."""

    async def close(self) -> None: ...


class Node(NamedTuple):
    """A server at one address. `kind` is the profile's `transport`: auto, http3 or http2."""

    http3: Transport
    http2: Transport
    kind: str
    address: str = ""


class Channel:
    """A client's connection: to one of the nodes, over HTTP/3 or HTTP/2."""

    def __init__(self, profile: Profile) -> None:
        self._profile = profile
        self._credentials = Credentials(profile)
        # The profile's nodes, followed by the discovered ones.
        self._nodes = [self._new_node(node_profile, len(profile.nodes)) for node_profile in profile.nodes]
        self._nodes_header = ""
        # Removed nodes that may still have running calls.
        self._replaced: list[Node] = []
        # The index of the node to try first: the one after the node that was used last.
        self._first = 0
        self._chosen: Transport | None = None
        self._chosen_at = 0.0
        self._attempt: asyncio.Task[Transport] | None = None
        self._cancelled_attempts: set[asyncio.Task[Transport]] = set()
        self._closing = asyncio.Event()

    @property
    def closed(self) -> bool:
        """Whether the client was closed."""
        return self._closing.is_set()

    async def connect(self) -> Transport:
        """Returns the current transport, connecting first if necessary."""
        if self._chosen is not None and self._chosen.alive:
            return self._chosen
        if self.closed:
            raise Closed("the client is closed", unprocessed=True)
        if self._attempt is None:
            self._attempt = asyncio.create_task(self._connect())
            # All waiters may be cancelled before it fails.
            self._attempt.add_done_callback(_retrieve_exception)
        return await asyncio.shield(self._attempt)

    def on_connection_lost(self) -> None:
        """Reports a lost connection. The next call chooses a node and a transport again."""
        if asyncio.get_running_loop().time() - self._chosen_at >= STALE_FAILURE_WINDOW:
            self._chosen = None

    def on_no_leader(self, transport: Transport) -> None:
        """Reports a node that has no leader, so that the next call moves on. Ignores a stale report."""
        if self._chosen is transport and len(self._nodes) > 1:
            self._chosen = None

    def update_nodes(self, header: str) -> None:
        """Replaces the discovered nodes with those of a `bbq-nodes` header: comma-separated host:port."""
        if header == self._nodes_header or not self._profile.secure or self.closed:
            return
        self._nodes_header = header
        known = {node.address: node for node in self._nodes}
        nodes = self._nodes[: len(self._profile.nodes)]
        for address in header.split(",")[:DISCOVERED_MAX]:
            with suppress(ProfileError, ValueError):
                profile = replace(self._profile, url=f"https://{address.strip()}")
                if all(profile.address != node.address for node in nodes):
                    nodes.append(known.get(profile.address) or self._new_node(profile, 2))
        if len(self._nodes) == 1 and len(nodes) > 1:
            # Failover is possible now, so reconnect with the shorter keepalive of a cluster.
            nodes[0] = self._new_node(self._profile, 2)
        first = self._nodes[self._first]
        self._first = nodes.index(first) if first in nodes else 0
        removed = [node for node in self._nodes if node not in nodes]
        for node in removed:
            node.http3.drain()
            node.http2.drain()
        self._replaced = [node for node in self._replaced + removed if node.http3.is_open]
        self._nodes = nodes

    def _new_node(self, profile: Profile, count: int) -> Node:
        """`count` is the number of nodes, which selects the keepalive."""
        kind = profile.transport if profile.secure else "http2"
        arguments = profile, self._credentials, count, self.update_nodes
        return Node(Http3(*arguments), Http2(*arguments), kind, profile.address)

    async def sleep(self, seconds: float) -> None:
        """Sleeps before a retry. Returns early when the channel is closed."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._closing.wait()

    async def close(self) -> None:
        """Ends all calls and connections. Later calls raise Closed."""
        self._closing.set()
        self._chosen = None
        if self._attempt is not None:
            self._attempt.cancel()
        for node in self._nodes + self._replaced:
            await node.http3.close()
            await node.http2.close()

    async def _connect(self) -> Transport:
        try:
            chosen = await self._connect_any_node()
            self._chosen, self._chosen_at = chosen, asyncio.get_running_loop().time()
            return chosen
        except asyncio.CancelledError:
            raise Closed("the client is closed", unprocessed=True) from None
        finally:
            self._attempt = None

    async def _connect_any_node(self) -> Transport:
        """Tries the nodes in order, each with a head start over the next. The first to connect wins."""
        waiting = self._nodes[self._first :] + self._nodes[: self._first]
        running: dict[asyncio.Task[Transport], Node] = {}
        failed: BaseException | None = None
        try:
            while waiting or running:
                if waiting:
                    node = waiting.pop(0)
                    running[asyncio.create_task(self._connect_node(node))] = node
                timeout = HEAD_START if waiting else None
                done, _ = await asyncio.wait(running, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
                for attempt in done:
                    node = running.pop(attempt)
                    if (error := attempt.exception()) is None:
                        self._use(node)
                        return attempt.result()
                    failed = failed or error
        finally:
            for unneeded in running:
                self._cancel(unneeded)
        assert failed is not None
        raise failed

    def _use(self, used: Node) -> None:
        if used in self._nodes:
            self._first = (self._nodes.index(used) + 1) % len(self._nodes)
        for node in self._nodes:
            if node is not used:
                node.http3.drain()
                node.http2.drain()

    async def _connect_node(self, node: Node) -> Transport:
        if node.kind == "auto":
            return await self._race(node)
        return await self._connect_transport(node.http3 if node.kind == "http3" else node.http2)

    async def _race(self, node: Node) -> Transport:
        """Tries both transports, HTTP/3 with a head start. The first to connect wins."""
        http3 = asyncio.create_task(self._connect_transport(node.http3))
        running = {http3}
        try:
            done, _ = await asyncio.wait(running, timeout=HEAD_START)
            if done and http3.exception() is None:
                return http3.result()
            http2 = asyncio.create_task(self._connect_transport(node.http2))
            running.add(http2)
            await asyncio.wait({http2} if done else running, return_when=asyncio.FIRST_COMPLETED)
            if http2.done() and http2.exception() is not None and not http3.done():
                await asyncio.wait({http3}, timeout=HTTP3_GRACE)
            elif not http2.done() and http3.exception() is not None:
                await asyncio.wait({http2})
            if http3.done() and http3.exception() is None:
                return http3.result()
            # If both failed, raise HTTP/2's error: TCP reports a refusal, while UDP only times out.
            return http2.result()
        finally:
            for unneeded in running:
                self._cancel(unneeded)

    def _cancel(self, unneeded: asyncio.Task[Transport]) -> None:
        """Cancels an attempt without waiting for it to end."""
        unneeded.cancel()
        self._cancelled_attempts.add(unneeded)
        unneeded.add_done_callback(self._cancelled_attempts.discard)
        unneeded.add_done_callback(_retrieve_exception)

    async def _connect_transport(self, transport: Transport) -> Transport:
        await transport.connect()
        return transport


def _retrieve_exception(attempt: asyncio.Task[Transport]) -> BaseException | None:
    """Retrieves the exception, so that asyncio does not log it as unhandled."""
    return None if attempt.cancelled() else attempt.exception()
