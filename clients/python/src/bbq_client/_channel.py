"""The connection that gets a client's calls, and the choice of its address.

Invariants:
- One connection takes new calls at a time. Calls that are running on an earlier one may finish.
- Each new connection reads the certificates and resolves the name again.
- Only the profile's addresses are dialled, unless it asks for discovery.
"""

from __future__ import annotations

import asyncio
import math
import re
import ssl
from contextlib import suppress
from dataclasses import replace

from ._background import Background
from ._credentials import Credentials
from ._http2 import HANDSHAKE_TIMEOUT, Connection
from ._log import Log
from .errors import BbqError, CertificateError, Closed, ConnectFailed, DeadlineExceeded, ProfileError
from .profile import Profile

# Seconds for which all callers share a failure to connect, so that many cause no more attempts than one.
FAILURE_SHARED = 0.1
# The response header that lists a cluster's nodes, and the most addresses that are taken from it.
NODES_HEADER, DISCOVERED_MAX = b"bbq-nodes", 16
# OpenSSL's names for the alerts with which a server refuses a client's certificate.
_CLIENT_CERTIFICATE_ALERT = re.compile("ALERT_.*(CERTIFICATE|UNKNOWN_CA|ACCESS_DENIED|DECRYPT_ERROR)")


class Channel:
    """Connects on demand."""

    def __init__(self, profile: Profile, credentials: Credentials, log: Log) -> None:
        self._profile, self._credentials, self._log = profile, credentials, log
        self._loop = asyncio.get_running_loop()
        # The profile's nodes, followed by the discovered ones.
        self._nodes = profile.nodes
        self._nodes_header = b""
        # The position in `_nodes` of the current connection, or else of the next one.
        self._index = 0
        self._current: Connection | None = None
        self._connections: set[Connection] = set()
        self._connecting: Background | None = None
        # Why the latest attempt to connect failed, unless it succeeded.
        self.failure: BbqError | None = None
        self._failed_at = -math.inf
        self._closed: asyncio.Future[None] = self._loop.create_future()

    @property
    def is_closed(self) -> bool:
        return self._closed.done()

    @property
    def current(self) -> Connection | None:
        """The connection that takes new calls, if there is one."""
        return self._current if self._current is not None and self._current.is_usable else None

    async def connect(self, deadline: float) -> Connection:
        """Returns a usable connection. Raises if one attempt on each address fails, or at `deadline`."""
        while self._current is None or not self._current.is_usable:
            if self.is_closed:
                raise Closed("the client is closed", unprocessed=True)
            now = self._loop.time()
            if now >= deadline or now < self._failed_at + FAILURE_SHARED:
                raise (
                    self.failure or DeadlineExceeded("no connection before the deadline", unprocessed=True)
                ).copy()
            if self._connecting is None or self._connecting.ended.done():
                self._connecting = Background(self._try_nodes, self._log, self._fail)
            await asyncio.wait(
                [self._connecting.ended], timeout=None if deadline == math.inf else deadline - now
            )
        return self._current

    async def sleep(self, seconds: float) -> None:
        """Ends early if the channel is closed."""
        if seconds > 0:
            await asyncio.wait([self._closed], timeout=seconds)

    def move_on(self, connection: Connection) -> None:
        """Leaves `connection` after a failed call, if there is another address to go to."""
        if len(self._nodes) > 1:
            self.abandon(connection)

    def abandon(self, connection: Connection) -> None:
        """Leaves `connection`, so that the next call connects to the next address."""
        if connection is self._current:
            self._current = None
            self._index += 1
            connection.retire()

    def discover(self, headers: dict[bytes, bytes]) -> None:
        """Replaces the discovered addresses with those in the headers of a response."""
        header = headers.get(NODES_HEADER, b"")
        # Without TLS, nothing would authenticate the other nodes.
        if (
            not header
            or header == self._nodes_header
            or not (self._profile.discovery and self._profile.secure)
        ):
            return
        self._nodes_header, current = header, self._nodes[self._index % len(self._nodes)]
        nodes = {node.address: node for node in self._profile.nodes}
        for address in header.decode(errors="replace").split(",")[:DISCOVERED_MAX]:
            with suppress(ProfileError):
                node = replace(self._profile, url=f"https://{address.strip()}")
                nodes.setdefault(node.address, node)
        self._nodes = list(nodes.values())
        self._index = list(nodes).index(current.address) if current.address in nodes else 0

    async def close(self) -> None:
        """Ends all calls, and waits until the sockets are closed."""
        if not self.is_closed:
            self._closed.set_result(None)
        ending = [connection.closed for connection in self._connections]
        for connection in self._connections:
            connection.close("the client was closed")
        if self._connecting is not None:
            self._connecting.cancel()
            ending.append(self._connecting.ended)
        if ending:
            await asyncio.wait(ending)

    def _fail(self, error: BbqError) -> None:
        self.failure, self._failed_at = error, self._loop.time()

    async def _try_nodes(self) -> None:
        """Tries each address once, until one connects."""
        self._current, failure = None, None
        for _ in range(len(self._nodes)):
            node = self._nodes[self._index % len(self._nodes)]
            try:
                connection = await Connection.connect(node, self._credentials.tls() if node.secure else None)
            except (OSError, ValueError) as error:
                self._index += 1
                # A certificate error says more than a refusal, because it proves that a server is there.
                if failure is None or not failure._needs_person:
                    self.failure = failure = _connect_error(node, error)
            else:
                self._current, self.failure = connection, None
                self._connections.add(connection)
                connection.closed.add_done_callback(lambda _: self._connections.discard(connection))
                return
        self._failed_at = self._loop.time()


def _connect_error(node: Profile, cause: Exception) -> BbqError:
    prefix = f"cannot reach {node.address}"
    error: BbqError
    if isinstance(cause, ssl.SSLCertVerificationError):
        error = CertificateError(
            f"{prefix}: certificate refused: {cause.verify_message}; it is for another host, or its CA is not "
            "trusted: name the server's CA in BBQ_CA_FILE or the profile's `ca`"
        )
        error._needs_person = True
    elif isinstance(cause, ssl.SSLError) and _CLIENT_CERTIFICATE_ALERT.search(cause.reason or ""):
        error = ConnectFailed(
            f"{prefix}: {cause.reason}; the server refused the profile's `client_certificate`: "
            "it may be missing, expired, revoked or from another authority"
        )
        error._needs_person = True
    elif isinstance(cause, ConnectionRefusedError):
        error = ConnectFailed(
            f"{prefix}: connection refused; is the server running? start it with `bbq serve`"
        )
    elif isinstance(cause, TimeoutError):
        error = ConnectFailed(
            f"{prefix}: no response within {HANDSHAKE_TIMEOUT:.0f} s; is the server running?"
        )
    else:
        error = ConnectFailed(f"{prefix}: {str(cause) or 'the connection was closed during the handshake'}")
    error._is_transport_failure = True
    return error
