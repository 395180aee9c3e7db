"""The HTTP/2 transport, against a server whose frames the test writes."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
from collections.abc import Callable
from typing import Any, cast
from unittest import IsolatedAsyncioTestCase, mock

from bbq_client import Profile, Unavailable
from bbq_client._channel import Channel
from bbq_client._http2 import REFILL_AFTER, SENT_FRAME_MAX, STREAM_WINDOW, Http2
from fake_server import TIMEOUT
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.settings import SettingCodes
from hyperframe.frame import GoAwayFrame

EMPTY_MESSAGE = bytes(5)


class ScriptedServer(asyncio.Protocol):
    """Answers pings, but grants no flow-control credit by itself."""

    def __init__(self) -> None:
        self.h2 = H2Connection(H2Configuration(client_side=False))
        self.events: list[Any] = []

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.h2.initiate_connection()
        self.flush()

    def data_received(self, data: bytes) -> None:
        self.events += self.h2.receive_data(data)
        self.flush()

    def flush(self) -> None:
        self.transport.write(self.h2.data_to_send())

    def streams(self, kind: type[Any]) -> list[int]:
        return [event.stream_id for event in self.events if isinstance(event, kind)]

    def respond(self, stream_id: int) -> None:
        self.h2.send_headers(stream_id, [(":status", "200")])
        self.h2.send_data(stream_id, EMPTY_MESSAGE)
        self.h2.send_headers(stream_id, [("grpc-status", "0")], end_stream=True)
        self.flush()


class OverHttp2(IsolatedAsyncioTestCase):
    async def asyncSetUp(self) -> None:
        self.server = ScriptedServer()
        listening = await asyncio.get_running_loop().create_server(lambda: self.server, "127.0.0.1", 0)
        self.addCleanup(listening.close)
        # On a busy machine, no second connection may start beside the one under test.
        self.enterContext(mock.patch("bbq_client._channel.ROUND_INTERVAL", TIMEOUT))
        self.enterContext(mock.patch.object(Http2, "SUSPECT_AFTER", TIMEOUT))
        # Nothing listens there.
        self.enterContext(mock.patch.dict(os.environ, http_proxy="http://127.0.0.1:1", no_proxy=""))
        self.channel = Channel(Profile(f"http://localhost:{listening.sockets[0].getsockname()[1]}"))
        self.addAsyncCleanup(self.channel.close)
        self.http2 = cast(Http2, await self.channel.connect())

    async def until(self, condition: Callable[[], object]) -> None:
        async with asyncio.timeout(TIMEOUT):
            while not condition():
                await asyncio.sleep(0.001)

    async def test_after_a_goaway_earlier_calls_finish_and_later_ones_are_unprocessed(self) -> None:
        first, second = self.http2.send("/x", b""), self.http2.send("/x", b"")
        await self.until(lambda: self.server.streams(events.StreamEnded) == [1, 3])
        self.server.transport.write(GoAwayFrame(last_stream_id=1).serialize())
        with self.assertRaises(Unavailable) as raised:
            await second.single_message()
        self.assertEqual((raised.exception.is_unprocessed, self.http2.alive), (True, False))
        self.server.respond(1)
        self.assertEqual(await first.single_message(), b"")
        await self.until(self.http2.closed.is_set)

    async def test_calls_beyond_the_servers_limit_wait_and_count_as_unprocessed(self) -> None:
        self.server.h2.update_settings({SettingCodes.MAX_CONCURRENT_STREAMS: 1})
        self.server.flush()
        await self.until(lambda: self.http2._h2.remote_settings.max_concurrent_streams == 1)
        cancelled, skipped, running, waiting = (self.http2.send("/x", b"") for _ in range(4))
        await self.until(lambda: self.server.streams(events.StreamEnded))
        skipped.close()
        cancelled.close()
        await self.until(lambda: self.server.streams(events.StreamEnded) == [1, 5])
        self.assertEqual(self.server.streams(events.StreamReset), [1])
        self.server.transport.close()
        for response, is_unprocessed in ((running, False), (waiting, True)):
            with self.assertRaises(Unavailable) as raised:
                await response.single_message()
            self.assertEqual(raised.exception.is_unprocessed, is_unprocessed)

    async def test_a_small_request_overtakes_an_upload_whose_progress_is_reported(self) -> None:
        size = 64 * SENT_FRAME_MAX
        self.server.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 2 * size})
        self.server.h2.increment_flow_control_window(2 * size)
        self.server.flush()
        await self.until(lambda: self.http2._h2.outbound_flow_control_window > size)
        self.server.transport.pause_reading()
        tcp = cast(asyncio.Transport, self.http2._transport).get_extra_info("socket")
        tcp.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SENT_FRAME_MAX)
        self.http2.send("/large", bytes(size)).on_progress = progress = mock.Mock()
        await self.until(lambda: self.http2._is_socket_full)
        self.http2.send("/small", b"")
        self.assertFalse(progress.called)
        self.server.transport.resume_reading()
        await self.until(lambda: 1 in self.server.streams(events.StreamEnded) and progress.call_count > 50)
        self.assertEqual(self.server.streams(events.StreamEnded), [3, 1])

    async def test_an_upload_waits_for_credit_and_stops_at_an_early_response(self) -> None:
        response = self.http2.send("/x", bytes(1024 * 1024))
        await self.until(lambda: self.http2._h2.outbound_flow_control_window == 0)
        await self.until(lambda: self.server.streams(events.RequestReceived))
        self.server.respond(1)
        await response.single_message()
        await self.until(lambda: self.server.streams(events.StreamReset) == [1])

    async def test_an_unread_stream_applies_backpressure_to_itself_alone(self) -> None:
        response, other = self.http2.send("/x", b""), self.http2.send("/x", b"")
        await self.until(lambda: self.server.streams(events.StreamEnded) == [1, 3])
        h2, message = self.server.h2, b"\0" + (16_000).to_bytes(4) + bytes(16_000)
        h2.send_headers(1, [(":status", "200")])
        count = STREAM_WINDOW // len(message)
        for _ in range(count):
            h2.send_data(1, message)
        self.server.respond(3)
        await other.single_message()
        self.http2.send("/x", b"")
        await self.until(lambda: 5 in self.server.streams(events.StreamEnded))
        self.assertLess(h2.local_flow_control_window(1), STREAM_WINDOW // 2)
        messages = aiter(response)
        for _ in range(count):
            await anext(messages)
        await self.until(lambda: h2.local_flow_control_window(1) >= STREAM_WINDOW - REFILL_AFTER)

    async def test_a_long_token_arrives_and_is_not_logged(self) -> None:
        token = "secret" * 100
        with self.assertLogs(level=logging.DEBUG) as logs:
            logging.debug("at least one record")
            self.http2.send("/x", b"", [("authorization", token)])
            self.http2._flush_now()
        self.assertFalse([line for line in logs.output if "secret" in line or "header block" in line])
        await self.until(lambda: self.server.streams(events.StreamEnded))
        (request,) = (event for event in self.server.events if isinstance(event, events.RequestReceived))
        self.assertIn((b"authorization", token.encode()), request.headers)
