"""A proxy resets its streams when it loses the server."""

from __future__ import annotations

import asyncio
from contextlib import closing, suppress
from unittest import IsolatedAsyncioTestCase

from bbq_client import AsyncClient, Profile, proto
from bbq_client.errors import Internal

DATA, HEADERS, RST_STREAM, SETTINGS = 0, 1, 3, 4
ACK, END_STREAM, END_HEADERS = 1, 1, 4
INTERNAL_ERROR, CANCEL = 2, 8
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
# In HPACK, after `:status: 200`.
INTERNAL_STATUS = b"\x88\0\x0ccontent-type\x10application/grpc\0\x0bgrpc-status\x0213"


def frame(kind: int, flags: int, stream: bytes, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream + payload


class Resets(IsolatedAsyncioTestCase):
    async def test_a_reset_is_a_lost_connection_but_an_internal_status_fails_a_publish(self) -> None:
        resets, calls = [INTERNAL_ERROR, CANCEL], []

        # grpcio's server cannot reset a stream with a chosen code.
        async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with closing(writer), suppress(asyncio.IncompleteReadError, asyncio.CancelledError, ConnectionError):
                await reader.readexactly(len(PREFACE))
                writer.write(frame(SETTINGS, 0, bytes(4)) + frame(SETTINGS, ACK, bytes(4)))
                while head := await reader.readexactly(9):
                    payload = await reader.readexactly(int.from_bytes(head[:3]))
                    if head[3] != DATA or not payload:
                        continue
                    # The call that checks a new connection has no number.
                    if call := proto.PublishRequest.FromString(payload[5:]).request_sequence:
                        calls.append(call)
                    if call and resets:
                        writer.write(frame(RST_STREAM, 0, head[5:], resets.pop(0).to_bytes(4)))
                    else:
                        writer.write(frame(HEADERS, END_STREAM | END_HEADERS, head[5:], INTERNAL_STATUS))

        with closing(await asyncio.start_server(answer, "127.0.0.1", 0)) as server:
            client = await AsyncClient.connect(Profile(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"))
            self.addAsyncCleanup(client.close)
            with self.assertRaises(Internal):
                await client.publish("q", "a")
        self.assertEqual(calls, [1, 1, 1])
