"""A simulated network under the client's real channel, dialer and liveness rules, on a virtual clock.

`Network.states` says what each host does with each protocol. No test on it depends on the machine's speed.
"""

from __future__ import annotations

import asyncio
import functools
import random
import selectors
import socket
from collections.abc import Callable, Coroutine
from typing import Any, Literal
from unittest import mock

from bbq_client import _dial
from bbq_client._connection import Address, Connection, Headers
from bbq_client._http2 import Http2
from bbq_client._http3 import Http3
from bbq_client.errors import BbqError, server_certificate_error
from google.protobuf.message import Message

State = Literal["up", "refusing", "silent", "untrusted"]


class VirtualLoop(asyncio.SelectorEventLoop):
    """Jumps to the next timer instead of waiting for it."""

    def __init__(self) -> None:
        self.now = 1000.0
        loop = self

        class Selector(selectors.SelectSelector):
            def select(self, timeout: float | None = None) -> Any:
                assert timeout is not None and loop.now < 3000, "the test waits forever"
                loop.now += timeout + 1e-7
                return []

        super().__init__(Selector())

    def time(self) -> float:
        return self.now


def now() -> float:
    return asyncio.get_running_loop().time()


class Network:
    def __init__(self) -> None:
        # By host and protocol (UDP or TCP), or by host alone. The default is "up".
        self.states: dict[tuple[str, str] | str, State] = {}
        self.names: dict[str, list[str]] = {}
        self.round_trip = 0.01
        # Every attempt, in order.
        self.attempts: list[FakeConnection] = []

    def connected(self) -> list[FakeConnection]:
        return [attempt for attempt in self.attempts if attempt._is_established]

    async def getaddrinfo(self, host: str, port: int) -> list[Any]:
        if host not in self.names:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        ips = self.names[host]
        return [(socket.AF_INET6 if ":" in ip else socket.AF_INET, 0, 0, "", (ip, port)) for ip in ips]


class FakeConnection(Connection):
    """Acknowledges pings and requests while its path is up. The test writes the responses."""

    network: Network

    async def _open(self, address: Address) -> None:
        self.host, self.started_at = address.sockaddr[0], now()
        self.requests: list[tuple[dict[bytes, bytes], bytes]] = []
        self.cancelled: list[int] = []
        self.said_goodbye = False
        # Affects this connection alone, as a lost NAT mapping does.
        self.is_cut = False
        self.network.attempts.append(self)
        state = self._state()
        if state == "refusing" and self.PROTOCOL == "TCP":
            raise ConnectionRefusedError
        if state == "untrusted":
            raise server_certificate_error(self.node.address, "unknown issuer")
        if state == "up":
            self._loop.call_later(self.network.round_trip, self._on_established)

    def _state(self) -> State:
        states = self.network.states
        state = states.get((self.host, self.PROTOCOL), states.get(self.host, "up"))
        return "silent" if self.is_cut else state

    def respond(self, stream_id: int, *messages: Message, status: int | None = 0) -> None:
        """Sends headers and messages, and then the status unless it is None."""
        response = self._responses[stream_id]
        response.on_headers([])
        for message in messages:
            response.on_data(b"\0" + message.ByteSize().to_bytes(4) + message.SerializeToString())
        if status is not None:
            response.on_headers([(b"grpc-status", b"%d" % status)])
            self._finish(stream_id)

    def reject(self, stream_id: int, error: BbqError) -> None:
        """Ends a call with `error`, as if its status had said so."""
        self._finish(stream_id, error)

    def _start_stream(self, headers: Headers, body: bytes) -> int:
        self.requests.append((dict(headers), body[5:]))
        self._ping()
        return len(self.requests) - 1

    def _release_stream(self, stream_id: int, *, cancel: bool) -> None:
        if cancel:
            self.cancelled.append(stream_id)

    def _ping(self) -> None:
        self._expect_answer()
        if self._state() == "up":
            self._loop.call_later(self.network.round_trip, self._on_heard)

    def _round_trip(self) -> float:
        return self.network.round_trip

    def close(self) -> None:
        self.said_goodbye = self.said_goodbye or self.error is None
        super().close()

    def _on_read(self, stream_id: int) -> None: ...

    def _flush(self) -> None: ...

    def _say_goodbye(self) -> None: ...


def simulated(test: Callable[[Network], Coroutine[Any, Any, None]]) -> Callable[[], None]:
    """Runs an async test function on a new network and a virtual clock."""

    @functools.wraps(test, assigned=("__name__", "__doc__"))
    def run() -> None:
        network = Network()

        def fake(real: type[Connection]) -> type:
            constants = {name: getattr(real, name) for name in ("PROTOCOL", "SUSPECT_AFTER", "PAUSE_MAX")}
            return type(real.__name__, (FakeConnection,), {"network": network, **constants})

        with (
            mock.patch.multiple(_dial, Http2=fake(Http2), Http3=fake(Http3)),
            mock.patch.object(_dial, "_getaddrinfo", network.getaddrinfo),
            mock.patch.object(random, "uniform", random.Random(1).uniform),
            asyncio.Runner(loop_factory=VirtualLoop) as runner,
        ):
            errors: list[object] = []
            runner.get_loop().set_exception_handler(lambda loop, context: errors.append(context))
            runner.run(test(network))
            assert not errors

    # pytest would take `network` for a fixture.
    del run.__wrapped__
    return run
