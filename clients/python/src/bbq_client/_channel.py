"""Keeps a client connected: reconnects, replaces a silent connection, and returns to HTTP/3.

`_dial` makes the connections. Retries of calls are left to `_rpc`.

Invariants:
- While a caller waits, or a connection with calls is suspect, rounds of attempts start at a steady pace. They
  overlap, and all callers share them.
- A suspect connection stays in use until another has connected. If it speaks first, nothing changes.
"""

from __future__ import annotations

import asyncio
import math
import random
from contextlib import suppress
from dataclasses import replace

from . import _process
from ._connection import FAST_PING_INTERVAL, PING_INTERVAL, Connection
from ._credentials import Credentials
from ._dial import dial, discard
from .errors import BbqError, Closed, ConnectFailed, ProfileError
from .profile import Profile

# All times are in seconds. The longest time between two rounds, at first and in a long outage.
ROUND_INTERVAL, LATE_ROUND_INTERVAL = 0.5, 2.0
LONG_OUTAGE = 30.0
# With `auto` on HTTP/2, the time until HTTP/3 is tried again. It doubles with each try.
UPGRADE_DELAY_MIN, UPGRADE_DELAY_MAX = 5.0, 60.0
# An HTTP/3 connection that has worked for this long resets that delay.
HTTP3_PROVEN_AFTER = 60.0
# The maximum number of addresses taken from a `bbq-nodes` header.
DISCOVERED_MAX = 16
# For this long after it has served one namespace, a proxy is not blamed for the failures of another.
PROXY_PROVEN_FOR = 2.0


class Channel:
    """A client's connection: to one of the nodes, over HTTP/3 or HTTP/2."""

    def __init__(self, profile: Profile, credentials: Credentials | None = None) -> None:
        self._profile, self._process = profile, _process.current()
        self.credentials = credentials or Credentials(profile)
        # Why the latest round failed; None while connected.
        self.connect_error: BbqError | None = None
        # The profile's nodes, followed by the discovered ones.
        self._nodes = profile.nodes
        self._nodes_header = ""
        # The address of the node that was used last. The next round starts after it.
        self._last_used = ""
        # The namespace of the latest call that succeeded, and the time.
        self._served = "", -math.inf
        # The connection for new calls. It is alive.
        self._current: Connection | None = None
        # Also those that are draining or abandoned.
        self._connections: set[Connection] = set()
        # An ordered set, so that calls are sent in the order in which they were made.
        self._waiters: dict[asyncio.Future[Connection], None] = {}
        self._rounds: set[asyncio.Task[Connection]] = set()
        self._round_timer: asyncio.TimerHandle | None = None
        self._next_round_at = 0.0
        self._outage_since: float | None = None
        self._upgrading: asyncio.Task[None] | None = None
        self._upgrade_delay = UPGRADE_DELAY_MIN
        self._closing = asyncio.Event()

    @property
    def closed(self) -> bool:
        """Whether the client was closed. In a forked child, the parent's channel never connects again."""
        return self._closing.is_set() or self._process.is_inherited

    async def connect(self) -> Connection:
        """Returns the current connection. Without one, waits until a round succeeds or fails.

        After ConnectFailed it may be called again at once, because the rounds are paced here.
        """
        if self._current is not None:
            return self._current
        if self.closed:
            raise Closed("the client is closed", unprocessed=True)
        waiter: asyncio.Future[Connection] = asyncio.get_running_loop().create_future()
        self._waiters[waiter] = None
        try:
            self._keep_dialing()
            return await waiter
        finally:
            self._waiters.pop(waiter, None)

    def on_served(self, namespace: str) -> None:
        """Reports a call that has succeeded."""
        self.credentials.were_accepted = True
        self._served = namespace, asyncio.get_running_loop().time()

    def fail_over(self, connection: Connection, namespace: str) -> None:
        """Reports a node or proxy that cannot serve a call. The next call goes to another, if there is one.

        A proxy that serves other namespaces is kept: what is lost is one of the clusters behind it. A node,
        which is known by its `bbq-nodes` header, fails for all namespaces alike.
        """
        served, at = self._served
        serves_others = served != namespace and asyncio.get_running_loop().time() < at + PROXY_PROVEN_FOR
        if len(self._nodes) > 1 and (self._nodes_header or not serves_others):
            connection.drain()

    def on_unauthenticated(self, connection: Connection) -> None:
        """Makes the next call use the latest token and client certificate."""
        self.credentials.read_token()
        if self.credentials.certificates() is not connection.certificates:
            connection.drain()

    def update_nodes(self, header: str | None) -> None:
        """Replaces the discovered nodes with those of a `bbq-nodes` header: comma-separated host:port."""
        if not header or header == self._nodes_header or not self._profile.secure:
            return
        self._nodes_header, self._nodes = header, self._profile.nodes
        for address in header.split(",")[:DISCOVERED_MAX]:
            with suppress(ProfileError, ValueError):
                node = replace(self._profile, url=f"https://{address.strip()}")
                if node.address not in self._addresses():
                    self._nodes.append(node)
        if self._current is not None:
            self._current.ping_interval = self._ping_interval()
            if self._current.node.address not in self._addresses():
                self._current.drain()

    def _addresses(self) -> list[str]:
        return [node.address for node in self._nodes]

    def _ping_interval(self) -> float:
        return PING_INTERVAL if len(self._nodes) == 1 else FAST_PING_INTERVAL

    async def sleep(self, seconds: float) -> None:
        """Sleeps before a retry. Returns early when the channel is closed."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._closing.wait()

    async def close(self) -> None:
        """Ends all calls and connections. Later calls raise Closed."""
        self._closing.set()
        rounds, connections = list(self._rounds), list(self._connections)
        self._stop_dialing()
        self._wake(Closed("the client is closed", unprocessed=True))
        for connection in connections:
            connection.close()
        for connection in connections:
            await connection.closed.wait()
        if rounds:
            await asyncio.wait(rounds)

    def _on_change(self, connection: Connection) -> None:
        if connection.closed.is_set():
            self._connections.discard(connection)
        if connection is self._current and not connection.alive:
            self._retire(connection)
            # A server that refuses the client's certificate after each handshake is not redialed at once.
            if not isinstance(connection.error, ConnectFailed):
                self._next_round_at = 0.0
                self._cancel_round_timer()
        if self._current is not None and not any(other.is_suspect for other in self._connections):
            self._stop_dialing()
        else:
            self._keep_dialing()

    def _retire(self, connection: Connection) -> None:
        self._current = None
        if self._upgrading is not None:
            self._upgrading.cancel()
            self._upgrading = None
        if connection.PROTOCOL == "UDP" and connection.worked_for >= HTTP3_PROVEN_AFTER:
            self._upgrade_delay = UPGRADE_DELAY_MIN

    def _keep_dialing(self) -> None:
        """Starts a round if one is needed and due, and schedules the next."""
        is_needed = self._waiters or any(each.is_suspect and each.has_calls for each in self._connections)
        if not is_needed or self._round_timer is not None or self.closed:
            return
        loop = asyncio.get_running_loop()
        if (now := loop.time()) >= self._next_round_at:
            self._outage_since = self._outage_since or now
            interval = ROUND_INTERVAL if now < self._outage_since + LONG_OUTAGE else LATE_ROUND_INTERVAL
            self._next_round_at = now + interval * random.uniform(0.7, 0.85)
            addresses = self._addresses()
            first = addresses.index(self._last_used) + 1 if self._last_used in addresses else 0
            nodes = self._nodes[first:] + self._nodes[:first]
            self._rounds.add(task := loop.create_task(dial(nodes, self.credentials.certificates())))
            task.add_done_callback(self._on_round_ended)
        self._round_timer = loop.call_at(self._next_round_at, self._on_round_due)

    def _on_round_due(self) -> None:
        self._round_timer = None
        self._keep_dialing()

    def _cancel_round_timer(self) -> None:
        if self._round_timer is not None:
            self._round_timer.cancel()
            self._round_timer = None

    def _stop_dialing(self) -> None:
        self._cancel_round_timer()
        self._outage_since = self.connect_error = None
        while self._rounds:
            discard(self._rounds.pop())

    def _on_round_ended(self, task: asyncio.Task[Connection]) -> None:
        if task not in self._rounds:
            return
        self._rounds.remove(task)
        if task.cancelled():
            return
        if error := task.exception():
            self.connect_error = error if isinstance(error, BbqError) else None
            return self._wake(error)
        new = task.result()
        if not new.alive:
            new.close()
            return self._wake(new)
        silent = [connection for connection in self._connections if connection.is_suspect]
        if self._current is None or self._current in silent:
            self._use(new)
        else:
            # Only a draining connection is silent. The new one has shown that the network is not at fault.
            new.close()
        for connection in silent:
            connection.abandon()
        self._stop_dialing()
        self._wake(self._current or new)

    def _wake(self, outcome: Connection | BaseException) -> None:
        waiters, self._waiters = self._waiters, {}
        for waiter in waiters:
            if waiter.done():
                continue
            if isinstance(outcome, BaseException):
                waiter.set_exception(outcome)
            else:
                waiter.set_result(outcome)

    def _use(self, connection: Connection) -> None:
        if self._current is not None:
            self._retire(self._current)
        self._current, self._last_used = connection, connection.node.address
        self._connections.add(connection)
        connection.on_change, connection.ping_interval = self._on_change, self._ping_interval()
        if connection.node.transport == "auto" and connection.node.secure and connection.PROTOCOL == "TCP":
            self._upgrading = asyncio.create_task(self._upgrade(connection))

    async def _upgrade(self, old: Connection) -> None:
        """Tries HTTP/3 to the same node until it connects. Runs while `old` is the current connection."""
        loop = asyncio.get_running_loop()
        tried_at = loop.time()
        while True:
            await asyncio.sleep(tried_at + self._upgrade_delay - loop.time())
            tried_at, self._upgrade_delay = loop.time(), min(2 * self._upgrade_delay, UPGRADE_DELAY_MAX)
            with suppress(BbqError):
                new = await dial([replace(old.node, transport="http3")], self.credentials.certificates())
                if new.alive:
                    break
        self._upgrading = None
        self._use(new)
        old.move_streams()
        old.drain()
