"""Sending, receiving and deleting messages, alone and in batches."""

import hashlib
import struct
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

from case import Case, bodies, short, text
from support import eventually

BATCH = "AWS.SimpleQueueService."


def md5_of(attributes):
    """The digest as the SQS Developer Guide defines it."""
    field = lambda data: struct.pack(">I", len(data)) + data
    digest = hashlib.md5()
    for name, it in sorted(attributes.items()):
        kind, value = (2, it["BinaryValue"]) if "BinaryValue" in it else (1, it["StringValue"].encode())
        digest.update(field(name.encode()) + field(it["DataType"].encode()) + bytes([kind]) + field(value))
    return digest.hexdigest()


class Send(Case):
    def test_a_body_arrives_unchanged_with_its_id_and_md5(self):
        url, body = self.queue(), " a+b&c=%41 <x>]]> \"&quot;' \r\n\t\r ü 🍖 "
        sent = self.send(url, body)
        message = self.receive_one(url)
        md5 = hashlib.md5(body.encode()).hexdigest()
        self.assertEqual((message["Body"], message["MD5OfBody"], sent["MD5OfMessageBody"]), (body, md5, md5))
        self.assertEqual(str(uuid.UUID(message["MessageId"])), sent["MessageId"])
        self.assertEqual(set(sent), {"MessageId", "MD5OfMessageBody", "ResponseMetadata"})
        self.assertNotIn("MessageAttributes", message)

    def test_a_body_must_be_text_and_not_empty(self):
        url = self.queue()
        self.fails("MissingParameter", self.send, url, "")
        for character in "\0\x08\x0b\x1f\ufffe\uffff":
            self.fails("InvalidMessageContents", self.send, url, "a" + character)
        self.assertEqual(self.counts(url), (0, 0, 0))

    def test_a_mebibyte_fits_even_if_escaping_triples_it(self):
        url, body = self.queue(), "ü" * (1 << 19)
        self.send(url, body)
        self.assertTrue(self.receive_one(url)["Body"] == body)
        self.assertIn("1048576", self.fails("InvalidParameterValue", self.send, url, body + "a"))
        self.fails("RequestEntityTooLarge", self.send, url, "a" * (10 << 20))

    def test_the_largest_body_fits_however_it_is_escaped(self):
        # Python's JSON spells this character with six bytes, as Go's does `<`.
        url, body = self.queue(), "\x7f" * (1 << 20)
        self.send(url, body)
        self.assertTrue(self.receive_one(url)["Body"] == body)

    def test_attributes_count_towards_the_size_limit_of_the_queue(self):
        url, attributes = self.queue(MaximumMessageSize=1024), {"k": text("v")}
        self.send(url, "a" * 1016, MessageAttributes=attributes)
        self.fails("InvalidParameterValue", self.send, url, "a" * 1017, MessageAttributes=attributes)

    def test_the_delay_of_a_message_replaces_that_of_the_queue(self):
        url = self.queue(DelaySeconds=900)
        self.send(url, "queue's")
        self.send(url, "none", DelaySeconds=0)
        self.send(url, "short", DelaySeconds=1)
        self.assertEqual([self.receive_one(url)["Body"] for _ in range(2)], ["none", "short"])
        self.set(url, DelaySeconds=0)
        self.assertEqual(self.counts(url), (0, 2, 1), "a new delay is not retroactive")
        for delay in [-1, 901]:
            self.fails("InvalidParameterValue", self.send, url, DelaySeconds=delay)

    def test_a_message_that_would_expire_during_its_delay_is_refused(self):
        self.fails("InvalidParameterValue", self.send, self.queue(MessageRetentionPeriod=60), DelaySeconds=60)

    def test_groups_take_turns_in_a_standard_queue(self):
        url = self.queue()
        for group in "aaaab":
            self.send(url, group, MessageGroupId=group)
        first = [self.receive_one(url)["Attributes"]["MessageGroupId"] for _ in range(3)]
        self.assertIn("b", first)
        self.fails("InvalidParameterValue", self.send, url, MessageDeduplicationId="only-for-fifo")


class MessageAttributes(Case):
    def test_every_type_arrives_unchanged_with_its_md5(self):
        url = self.queue()
        attributes = {
            "a.b-c_1": text("line\r\n<ü>"),
            "Z": text("-1.5e10", "Number"),
            "custom": text("7", "Number.int"),
            "json": text("{}", "String.json"),
            "bytes": {"DataType": "Binary.gif", "BinaryValue": bytes(range(256))},
        }
        sent, message = self.send(url, MessageAttributes=attributes), self.receive_one(url)
        self.assertEqual(message["MessageAttributes"], attributes)
        self.assertEqual([it["MD5OfMessageAttributes"] for it in [sent, message]], [md5_of(attributes)] * 2)

    def test_names_select_attributes_and_the_md5_covers_only_those(self):
        url, attributes = self.queue(), {name: text("v") for name in ["a.x", "a.y", "b"]}
        self.send(url, MessageAttributes=attributes)
        for names, expected in [
            ([], ""),
            (["c"], ""),
            (["b"], "b"),
            (["a.*"], "a.x a.y"),
            ([".*"], "a.x a.y b"),
        ]:
            message = self.receive_one(url, MessageAttributeNames=names, VisibilityTimeout=0)
            selected = {name: attributes[name] for name in expected.split()}
            self.assertEqual(message.get("MessageAttributes", {}), selected)
            self.assertEqual(message.get("MD5OfMessageAttributes"), md5_of(selected) if selected else None)

    def test_the_attributes_of_a_dead_letter_are_accepted_and_dropped(self):
        url = self.queue()
        own = {f"a{number}": text("v") for number in range(10)}
        attributes = own | {"bbq-dead-letter-queue": text("other")}
        sent = self.send(url, MessageAttributes=attributes)
        self.assertEqual(sent["MD5OfMessageAttributes"], md5_of(attributes))
        self.assertEqual(self.receive_one(url, MessageAttributeNames=["All"])["MessageAttributes"], own)

    def test_bad_attributes_are_refused(self):
        url = self.queue()
        names = ["n" * 257, "a b", "a:b", ".a", "a.", "a..b", "AWS.a", "amazon.a", "bbq-a"]
        values = [text(""), text("\x01"), text("x", "Text"), text("x", "String." + "t" * 250)]
        values += [text(number, "Number") for number in ["x", "inf", "NaN", "1" * 39]]
        values += [text("x", "Binary"), {"StringValue": "x"}, text("x" * 70_000)]
        too_many = {f"a{number}": text("v") for number in range(11)}
        for attributes in [{name: text("v")} for name in names] + [{"a": it} for it in values] + [too_many]:
            self.fails("InvalidParameterValue", self.send, url, MessageAttributes=attributes)

    def test_the_trace_header_is_the_only_system_attribute(self):
        url, system = self.queue(), {"AWSTraceHeader": text("Root=1-2-3")}
        sent = self.send(url, MessageSystemAttributes=system)
        self.assertEqual(sent["MD5OfMessageSystemAttributes"], md5_of(system))
        message = self.receive_one(url)
        self.assertEqual(message["Attributes"]["AWSTraceHeader"], "Root=1-2-3")
        self.assertNotIn("MessageAttributes", message)
        self.fails("InvalidParameterValue", self.send, url, MessageSystemAttributes={"Other": text("x")})


class Receive(Case):
    def test_one_message_is_the_default_and_ten_the_most(self):
        url = self.queue()
        for _ in range(12):
            self.send(url)
        self.assertEqual(len(self.receive(url, MaxNumberOfMessages=None)), 1)
        self.assertEqual([len(self.receive(url)) for _ in range(3)], [10, 1, 0])

    def test_numbers_out_of_range_are_refused(self):
        url = self.queue()
        ranges = {
            "MaxNumberOfMessages": [0, 11],
            "WaitTimeSeconds": [-1, 21],
            "VisibilityTimeout": [-1, 43201],
        }
        for name, values in ranges.items():
            for value in values:
                self.assertIn(name, self.fails("InvalidParameterValue", self.receive, url, **{name: value}))

    def test_system_attributes_are_returned_on_request(self):
        url, before = self.queue(), time.time()
        self.send(url)
        self.assertNotIn("Attributes", self.receive_one(url, AttributeNames=None, VisibilityTimeout=0))
        named = self.receive_one(url, AttributeNames=["ApproximateReceiveCount"], VisibilityTimeout=0)
        self.assertEqual(named["Attributes"], {"ApproximateReceiveCount": "2"})
        if not self.speaks_query:
            names = {
                "AttributeNames": None,
                "MessageSystemAttributeNames": ["SenderId"],
                "VisibilityTimeout": 0,
            }
            self.assertEqual(list(self.receive_one(url, **names)["Attributes"]), ["SenderId"])
        attributes = self.receive_one(url, ReceiveRequestAttemptId="ignored")["Attributes"]
        self.assertTrue(before - 1 < int(attributes["SentTimestamp"]) / 1000 < time.time() + 1, attributes)

    def test_the_first_receive_timestamp_is_that_of_the_current_receive(self):
        def now_ms():
            return time.time_ns() // 1_000_000

        url = self.queue()
        self.send(url)
        self.receive_one(url, VisibilityTimeout=0)
        first = now_ms()
        eventually("the next millisecond", lambda: now_ms() > first)
        attributes = self.receive_one(url)["Attributes"]
        self.assertTrue(first < int(attributes["ApproximateFirstReceiveTimestamp"]) <= now_ms(), attributes)

    def test_a_long_poll_gets_a_message_that_is_sent_meanwhile(self):
        url = self.queue(ReceiveMessageWaitTimeSeconds=20)
        self.assertEqual(self.receive(url, WaitTimeSeconds=0), [])
        with ThreadPoolExecutor() as pool:
            poll = pool.submit(self.receive, url)
            eventually("the poll", lambda: self.cluster.json("queue", "show", short(url))["consumers"])
            self.send(url)
            self.assertEqual(bodies(poll.result()), ["body"])

    def test_an_empty_long_poll_waits_for_its_time(self):
        url, started = self.queue(), time.monotonic()
        self.assertNotIn("Messages", self.sqs.receive_message(QueueUrl=url, WaitTimeSeconds=1))
        self.assertGreaterEqual(time.monotonic() - started, 1)


class Visibility(Case):
    def test_a_message_returns_after_the_timeout_of_its_queue_with_a_new_handle(self):
        url = self.queue(VisibilityTimeout=1)
        self.send(url)
        first, second = self.receive_one(url, VisibilityTimeout=None), self.receive_one(url)
        self.assertEqual(first["MessageId"], second["MessageId"])
        self.assertNotEqual(first["ReceiptHandle"], second["ReceiptHandle"])
        self.assertEqual(self.receive(url), [])

    def test_a_timeout_of_zero_leaves_a_message_visible_however_often_it_is_received(self):
        url = self.queue(VisibilityTimeout=0)
        self.send(url)
        for count in range(1, 31):
            [message] = self.receive(url, VisibilityTimeout=None)
            self.assertEqual(message["Attributes"]["ApproximateReceiveCount"], str(count))
        self.delete(url, message)
        self.assertEqual(self.counts(url), (0, 0, 0))

    def test_a_timeout_can_be_ended_shortened_and_renewed_after_its_end(self):
        url = self.queue()
        self.send(url)
        self.change(url, self.receive_one(url), 0)
        [message] = self.receive(url)
        self.change(url, message, 1)
        self.until_counts(url, 1, 0, 0)
        self.change(url, message, 3600)
        self.assertEqual(self.counts(url), (0, 1, 0))
        for timeout in [-1, 43201]:
            self.fails("InvalidParameterValue", self.change, url, message, timeout)

    def test_a_message_that_is_not_in_flight_cannot_be_hidden(self):
        url = self.queue()
        self.send(url)
        message = self.receive_one(url, VisibilityTimeout=0)
        self.fails("AWS.SimpleQueueService.MessageNotInflight", self.change, url, message, 5)
        self.delete(url, message)
        self.fails("InvalidParameterValue", self.change, url, message, 5)

    def test_an_older_handle_deletes_a_message_that_was_received_again(self):
        url = self.queue()
        self.send(url)
        old, new = self.receive_one(url, VisibilityTimeout=0), self.receive_one(url)
        self.change(url, new, 3600)
        self.fails("InvalidParameterValue", self.change, url, old, 0)
        self.delete(url, old)
        self.assertEqual(self.counts(url), (0, 0, 0))
        for message in [new, new, old]:
            self.delete(url, message)

    def test_a_handle_deletes_nothing_in_a_new_queue_with_the_old_name(self):
        url = self.queue()
        self.send(url)
        old = self.receive_one(url)
        self.sqs.delete_queue(QueueUrl=url)
        self.send(self.create(short(url), {}))
        for _ in range(2):
            self.receive_one(url, VisibilityTimeout=0)
        self.fails("ReceiptHandleIsInvalid", self.delete, url, old)
        self.assertEqual(self.counts(url), (1, 0, 0))

    def test_a_handle_works_only_in_its_queue(self):
        url, other = self.queue(), self.queue()
        self.send(url)
        for message in [self.receive_one(url), {"ReceiptHandle": "garbage"}]:
            self.fails("ReceiptHandleIsInvalid", self.delete, other, message)
            self.fails("ReceiptHandleIsInvalid", self.change, other, message, 5)


class Batches(Case):
    def outcomes(self, response):
        failed = {entry["Id"]: entry["Code"] for entry in response.get("Failed", []) if entry["SenderFault"]}
        return [entry["Id"] for entry in response.get("Successful", [])], failed

    def test_bad_entries_fail_alone(self):
        url = self.queue(MaximumMessageSize=1024)
        entries = [
            {"Id": "first", "MessageBody": "1"},
            {"Id": "binary", "MessageBody": "\x01"},
            {"Id": "long", "MessageBody": "a" * 1025},
            {"Id": "late", "MessageBody": "x", "DelaySeconds": 901},
            {"Id": "last", "MessageBody": "2", "MessageAttributes": {"k": text("v")}},
        ]
        response = self.sqs.send_message_batch(QueueUrl=url, Entries=entries)
        failed = {
            "binary": "InvalidMessageContents",
            "long": "InvalidParameterValue",
            "late": "InvalidParameterValue",
        }
        self.assertEqual(self.outcomes(response), (["first", "last"], failed))
        sent = [(it["MessageId"], it["MD5OfMessageBody"]) for it in response["Successful"]]
        self.assertEqual([(it["MessageId"], it["MD5OfBody"]) for it in self.receive(url)], sent)

    def test_ten_entries_keep_their_order(self):
        url, numbers = self.queue(), [str(number) for number in range(10)]
        self.sqs.send_message_batch(QueueUrl=url, Entries=[{"Id": n, "MessageBody": n} for n in numbers])
        self.assertEqual(bodies(self.receive(url)), numbers)

    def test_each_entry_of_a_change_or_a_delete_has_its_own_result(self):
        url = self.queue()
        for body in "abc":
            self.send(url, body)
        handles = {it["Body"]: it["ReceiptHandle"] for it in self.receive(url)} | {"bad": "garbage"}
        entries = [{"Id": id, "ReceiptHandle": handle} for id, handle in handles.items()]
        timed = [{**entry, "VisibilityTimeout": timeout} for entry, timeout in zip(entries, [0, 600, -1, 5])]
        response = self.sqs.change_message_visibility_batch(QueueUrl=url, Entries=timed)
        failed = {"c": "InvalidParameterValue", "bad": "ReceiptHandleIsInvalid"}
        self.assertEqual((self.outcomes(response), self.counts(url)), ((["a", "b"], failed), (1, 2, 0)))
        response = self.sqs.delete_message_batch(QueueUrl=url, Entries=entries)
        self.assertEqual(self.outcomes(response), (["a", "b", "c"], {"bad": "ReceiptHandleIsInvalid"}))
        self.assertEqual(self.counts(url), (0, 0, 0))

    def test_every_unusable_handle_in_a_batch_is_invalid(self):
        for url in [self.queue(), self.fifo(ContentBasedDeduplication="true")]:
            send = lambda body: self.send(url, body, MessageGroupId=body)
            send("deleted")
            messages = {"deleted": self.receive_one(url), "garbage": {"ReceiptHandle": "x" * 5000}}
            self.delete(url, messages["deleted"])
            send("again")
            messages["older"] = self.receive_one(url, VisibilityTimeout=0)
            self.receive_one(url)
            send("visible")
            messages["visible"] = self.receive_one(url, VisibilityTimeout=0)
            entries = [{"Id": id, "ReceiptHandle": it["ReceiptHandle"]} for id, it in messages.items()]
            invalid = lambda *ids: dict.fromkeys(ids, "ReceiptHandleIsInvalid")

            for timeout, unchanged in [(5, []), (0, ["visible"])]:
                timed = [{**entry, "VisibilityTimeout": timeout} for entry in entries]
                response = self.sqs.change_message_visibility_batch(QueueUrl=url, Entries=timed)
                self.assertEqual(self.outcomes(response), (unchanged, invalid(*messages.keys() - unchanged)))
            self.assertEqual(self.counts(url), (1, 1, 0))

            kept = ["older"] if url.endswith(".fifo") else []
            _, failed = self.outcomes(self.sqs.delete_message_batch(QueueUrl=url, Entries=entries))
            self.assertEqual((failed, self.counts(url)), (invalid("garbage", *kept), (0, len(kept), 0)))

    def test_a_batch_has_one_to_ten_entries_with_distinct_valid_ids(self):
        url = self.queue()
        for call, fields in [
            (self.sqs.send_message_batch, {"MessageBody": "x"}),
            (self.sqs.delete_message_batch, {"ReceiptHandle": "x"}),
            (self.sqs.change_message_visibility_batch, {"ReceiptHandle": "x", "VisibilityTimeout": 1}),
        ]:
            for code, ids in [
                ("EmptyBatchRequest", []),
                ("TooManyEntriesInBatchRequest", list("abcdefghijk")),
                ("BatchEntryIdsNotDistinct", ["a", "a"]),
                ("InvalidBatchEntryId", ["a.b"]),
                ("InvalidBatchEntryId", ["a" * 81]),
            ]:
                self.fails(BATCH + code, call, QueueUrl=url, Entries=[{"Id": id, **fields} for id in ids])

    def test_a_batch_has_at_most_a_mebibyte(self):
        entries = [{"Id": "a", "MessageBody": "a" * (1 << 20)}, {"Id": "b", "MessageBody": "b"}]
        self.fails(
            BATCH + "BatchRequestTooLong", self.sqs.send_message_batch, QueueUrl=self.queue(), Entries=entries
        )
