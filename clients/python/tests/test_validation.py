"""Arguments that the client does not understand are rejected before anything is sent."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from bbq_client import Client, InvalidArgument, Message, proto
from bbq_client.message import to_wire as message_to_wire
from bbq_client.settings import RetryBackoff, Settings, to_wire
from servers import ServerTest, next_delivery

INVALID_MESSAGES: list[tuple[Any, str]] = [
    (None, "got None.*Message.json"),
    (7, "got int.*Message.json"),
    ({"order_id": 7}, "got dict.*Message.json"),
    ([1, 2], "got list"),
    (Message(None), "body must be str or bytes, got None"),  # type: ignore[arg-type]
    (Message(7), "body must be str or bytes, got int"),  # type: ignore[arg-type]
    (Message("\ud800"), "surrogates not allowed"),
    (Message(b"", attributes={"n": 1}), r"attributes\['n'\] must be str, got int"),  # type: ignore[dict-item]
    (Message(b"", attributes=["ab"]), "attributes must be a dict, got list"),  # type: ignore[arg-type]
    (Message(b"", priority=True), "priority must be int, got bool"),
    (Message(b"", ordering_key=7), "ordering_key must be str, got int"),  # type: ignore[arg-type]
    (Message(b"", delay="5"), "'5' is not a duration"),  # type: ignore[arg-type]
    (Message(b"", delay=True), "True is not a duration"),
]


class Validation(ServerTest):
    async def test_an_invalid_message_is_rejected_by_every_way_to_publish(self) -> None:
        await self.client.publish(self.queue, "x")
        job = await next_delivery(self.client.subscribe(self.queue))
        blocking = await asyncio.to_thread(Client.connect, self.profile)
        self.addCleanup(blocking.close)
        ways: list[Any] = [
            lambda message: self.client.publish(self.queue, message),
            lambda message: self.client.publish_all(self.queue, ["valid", message]),
            lambda message: self.client.publish_to_topic("t", "k", message),
            lambda message: self.client.publish_all_to_topic("t", "k", [message]),
            self.client.publisher(self.queue).publish,
            lambda message: job.ack_and_publish(self.queue, message),
            lambda message: job.ack_and_publish_to_topic("t", "k", message),
            lambda message: asyncio.to_thread(blocking.publish, self.queue, message),
            lambda message: asyncio.to_thread(blocking.publisher(self.queue).publish, message),
        ]
        # A publisher gives counts instead of the note.
        outcome = "(nothing was stored|0 stored, 1 not stored, 0 unknown)"
        for publish in ways:
            for message, error in INVALID_MESSAGES:
                with self.assertRaisesRegex(InvalidArgument, f"{error}.*{outcome}"):
                    await publish(message)
        self.assertEqual((len(await self.stored(self.queue)), job.is_settled), (1, False))

    async def test_a_queue_name_that_is_not_a_string_fails_its_caller(self) -> None:
        with self.assertRaises(TypeError):
            await self.client.publish(7, "x")  # type: ignore[arg-type]

    async def test_a_batch_must_be_a_list(self) -> None:
        batches: list[Any] = ["text", b"", bytearray(), Message(b"x"), {"order_id": 7}, None]
        for batch in batches:
            with self.assertRaisesRegex(TypeError, "list of messages"):
                await self.client.publish_all(self.queue, batch)
        with self.assertRaisesRegex(TypeError, "list of receipts"):
            await self.client.ack(self.queue, "receipt")

    async def test_byte_buffers_and_empty_bodies_are_published(self) -> None:
        messages: list[Any] = [bytearray(b"a"), memoryview(b"abc")[1:], b"", ""]
        await self.client.publish_all(self.queue, messages)
        self.assertEqual(
            [each.message.body for each in await self.stored(self.queue)], [b"a", b"bc", b"", b""]
        )

    async def test_a_message_with_a_str_body_is_sent_as_utf_8(self) -> None:
        await self.client.publish(self.queue, Message("ж", fairness_key="k"))
        (message,) = await self.client.receive(self.queue)
        self.assertEqual((message.body, message.fairness_key), ("ж".encode(), "k"))

    async def test_a_misspelled_option_or_field_is_rejected(self) -> None:
        with self.assertRaisesRegex(TypeError, "unknown option 'leese'.*lease"):
            self.client.subscribe(self.queue, leese=5)  # type: ignore[call-arg]
        with self.assertRaisesRegex(TypeError, "unknown option 'leese'"):
            await self.client.work(self.queue, print, leese=5)  # type: ignore[call-arg]
        with self.assertRaises(AttributeError):
            Message(b"").dealy = 5  # type: ignore[attr-defined]


@pytest.mark.parametrize("ordering", ["by_key", "by-key", "BY_KEY"])
def test_a_setting_may_be_spelled_as_on_the_command_line(ordering: str) -> None:
    assert to_wire({"ordering": ordering}).ordering == proto.ORDERING_BY_KEY  # type: ignore[typeddict-item]


def test_an_unknown_setting_value_lists_the_known_ones() -> None:
    with pytest.raises(ValueError, match="ordering is 'lifo'; it must be one of unordered, fifo, by_key"):
        to_wire({"ordering": "lifo"})  # type: ignore[typeddict-item]


def test_a_duration_means_a_constant_backoff() -> None:
    wanted: Settings = {"retry_backoff": RetryBackoff(5, max=5)}
    assert to_wire({"retry_backoff": 5}) == to_wire(wanted)


def test_no_limit_on_attempts_differs_from_the_default() -> None:
    for given, is_set in ((Settings(max_attempts=0), True), (Settings(), False)):
        sent = proto.QueueSettings.FromString(to_wire(given).SerializeToString())
        assert sent.HasField("max_attempts") == is_set


def test_both_keys_of_a_message_reach_the_wire() -> None:
    wire = message_to_wire(Message(b"", ordering_key="order", fairness_key="tenant"))
    assert (wire.ordering_key, wire.fairness_key) == ("order", "tenant")
