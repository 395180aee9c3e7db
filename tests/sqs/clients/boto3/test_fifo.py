"""FIFO queues: groups, order and deduplication."""

from case import Case, bodies


class Order(Case):
    def test_a_send_needs_a_group_and_a_way_to_deduplicate_and_has_no_delay(self):
        url, ids = self.fifo(), {"MessageGroupId": "g", "MessageDeduplicationId": "d"}
        self.fails("MissingParameter", self.send, url, MessageDeduplicationId="d")
        self.fails("InvalidParameterValue", self.send, url, MessageGroupId="g")
        self.fails("InvalidParameterValue", self.send, url, DelaySeconds=1, **ids)
        for name in ids:
            for bad in ["", "a b", "ü", "x" * 129]:
                self.fails("InvalidParameterValue", self.send, url, **ids | {name: bad})
        entries = [{"Id": "a", "MessageBody": "x", **ids}, {"Id": "b", "MessageBody": "x"}]
        self.fails("InvalidParameterValue", self.sqs.send_message_batch, QueueUrl=url, Entries=entries)
        self.assertEqual(self.counts(url), (0, 0, 0))

    def test_a_message_has_its_ids_and_a_rising_sequence_number(self):
        url, group = self.fifo(DeduplicationScope="messageGroup"), "!~" * 64
        sent = [self.send(url, MessageGroupId=group, MessageDeduplicationId=str(n) * 128) for n in range(10)]
        numbers = [it["SequenceNumber"] for it in sent]
        self.assertEqual(sorted({str(int(it)) for it in numbers}), numbers)
        names = ["MessageGroupId", "MessageDeduplicationId", "SequenceNumber"]
        for number, message in enumerate(self.receive(url)):
            self.assertEqual(message["MessageId"], sent[number]["MessageId"])
            self.assertEqual(
                [message["Attributes"][it] for it in names], [group, str(number) * 128, numbers[number]]
            )

    def test_a_group_is_locked_while_one_of_its_messages_is_in_flight(self):
        url = self.fifo()
        self.send_to_group(url, "a", "a1", "a2", "a3")
        self.send_to_group(url, "b", "b1")
        first, second = self.receive(url, MaxNumberOfMessages=2)
        self.delete(url, first)
        self.assertEqual(bodies(self.receive(url)), ["b1"])
        self.assertEqual(self.counts(url), (1, 2, 0))
        self.delete(url, second)
        self.assertEqual(bodies(self.receive(url)), ["a3"])

    def test_a_repeated_receive_attempt_id_does_not_repeat_the_response(self):
        url = self.fifo()
        for group in "ab":
            self.send_to_group(url, group, group)
        received = [self.receive_one(url, ReceiveRequestAttemptId="same") for _ in range(2)]
        self.assertEqual(bodies(received), ["a", "b"])

    def test_the_messages_of_a_group_stand_together_and_return_together(self):
        url = self.fifo()
        for body in ["a1", "b1", "a2", "a3"]:
            self.send_to_group(url, body[0], body)
        self.assertEqual(bodies(self.receive(url, VisibilityTimeout=0)), ["a1", "a2", "a3", "b1"])
        self.assertEqual(bodies(self.receive(url)), ["a1", "a2", "a3", "b1"])

    def test_ten_receives_of_interleaved_groups_get_one_group_each(self):
        url, groups = self.fifo(ContentBasedDeduplication="true"), "abcdefghij"
        for number in range(10):
            entries = [{"Id": it, "MessageBody": f"{it}{number}", "MessageGroupId": it} for it in groups]
            self.sqs.send_message_batch(QueueUrl=url, Entries=entries)
        for group in groups:
            self.assertEqual(bodies(self.receive(url)), [f"{group}{number}" for number in range(10)])

    def test_a_returned_message_leaves_the_later_ones_with_their_consumer(self):
        url = self.fifo()
        self.send_to_group(url, "a", "a1", "a2")
        first, second = self.receive(url)
        self.change(url, first, 0)
        self.assertEqual(self.receive(url), [])
        self.delete(url, second)
        self.assertEqual(bodies(self.receive(url)), ["a1"])

    def test_an_outdated_handle_is_an_error(self):
        url = self.fifo()
        self.send_to_group(url, "a", "a1")
        old = self.receive_one(url, VisibilityTimeout=0)
        self.receive_one(url)
        self.assertIn("expired", self.fails("InvalidParameterValue", self.delete, url, old))
        self.assertEqual(self.counts(url), (0, 1, 0))

    def test_a_new_delay_applies_to_the_messages_that_wait(self):
        url = self.fifo(DelaySeconds=900)
        self.send_to_group(url, "a", "a1", "a2")
        self.assertEqual((self.receive(url), self.counts(url)), ([], (0, 0, 2)))
        self.set(url, DelaySeconds=0)
        self.assertEqual(self.receive_one(url)["Body"], "a1")


class Deduplication(Case):
    def test_a_duplicate_gets_the_result_of_the_original_even_after_its_deletion(self):
        url = self.fifo()
        send = lambda body, group: self.send(url, body, MessageGroupId=group, MessageDeduplicationId="id")
        original = send("original", "a")
        self.delete(url, self.receive_one(url))
        duplicate = send("duplicate", "b")
        for name in ["MessageId", "SequenceNumber"]:
            self.assertEqual(duplicate[name], original[name])
        self.assertEqual(self.counts(url), (0, 0, 0))

    def test_the_content_counts_unless_there_is_an_id(self):
        url = self.fifo(ContentBasedDeduplication="true")
        for body in ["same", "same", "other"]:
            self.send(url, body, MessageGroupId="g")
        self.send(url, "same", MessageGroupId="g", MessageDeduplicationId="id")
        self.assertEqual(bodies(self.receive(url)), ["same", "other", "same"])

    def test_the_scope_can_be_the_group(self):
        url = self.fifo(DeduplicationScope="messageGroup")
        for group in "aba":
            self.send(url, group, MessageGroupId=group, MessageDeduplicationId="id")
        self.assertEqual(bodies(self.receive(url)), ["a", "b"])

    def test_duplicates_within_a_batch_are_stored_once(self):
        url = self.fifo(ContentBasedDeduplication="true")
        entries = [{"Id": id, "MessageBody": "same", "MessageGroupId": "g"} for id in "ab"]
        first, second = self.sqs.send_message_batch(QueueUrl=url, Entries=entries)["Successful"]
        self.assertEqual((first["MessageId"], self.counts(url)), (second["MessageId"], (1, 0, 0)))
