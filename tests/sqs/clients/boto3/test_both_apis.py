"""Queues and messages that are shared with BBQ's own API."""

import base64

from case import Case, bodies, short, text


class BothApis(Case):
    def native(self, *flags):
        name = self.name()
        self.cluster.cli("queue", "create", name, *flags)
        return self.sqs.get_queue_url(QueueName=name)["QueueUrl"]

    def test_a_message_from_sqs_can_be_explained_and_consumed_natively(self):
        url = self.queue()
        sent = self.send(url, "hello", MessageAttributes={"k": text("v")})
        message = self.receive_one(url)
        self.assertIn("Boto3", self.cluster.cli("explain", short(url), "1"))
        self.change(url, message, 0)
        native = self.cluster.json("subscribe", short(url), "--count", "1")
        self.assertEqual(native["body"], "hello")
        self.assertEqual(native["attributes"], {"k": "v", "sqs:message-id": sent["MessageId"]})

    def test_a_native_message_has_a_stable_id_and_its_attributes(self):
        url = self.native()
        self.cluster.cli("publish", short(url), "hello", "--attr", "k=v", "--attr", "control=\x01")
        first, second = self.receive_one(url, VisibilityTimeout=0), self.receive_one(url)
        self.assertEqual((second["Body"], second["MessageId"]), ("hello", first["MessageId"]))
        expected = {"k": text("v"), "control": {"DataType": "Binary", "BinaryValue": b"\x01"}}
        self.assertEqual(second["MessageAttributes"], expected)

    def test_a_body_that_is_not_text_arrives_as_marked_base64(self):
        url = self.native()
        self.cluster.cli("publish", short(url), "a\x01b")
        message = self.receive_one(url, MessageAttributeNames=None)
        self.assertEqual(base64.b64decode(message["Body"]), b"a\x01b")
        self.assertEqual(message["MessageAttributes"], {"bbq-body-encoding": text("base64")})

    def test_explain_knows_of_workers_between_their_polls(self):
        url = self.queue()
        self.send(url)
        self.receive_one(url)
        self.send(url)
        self.assertIn(
            "poll or are reconnecting hold 1 of", " ".join(self.cluster.cli("explain", short(url)).split())
        )

    def test_writing_back_the_attributes_of_a_native_queue_changes_no_setting(self):
        url = self.native("--delay", "5s")
        before = self.cluster.json("queue", "show", short(url))["settings"]
        names = ["MessageRetentionPeriod", "VisibilityTimeout", "DelaySeconds", "RedrivePolicy"]
        attributes = self.sqs.get_queue_attributes(QueueUrl=url, AttributeNames=names)["Attributes"]
        self.sqs.set_queue_attributes(QueueUrl=url, Attributes=attributes)
        self.assertEqual(self.cluster.json("queue", "show", short(url))["settings"], before)

    def test_deduplication_by_content_follows_the_window_of_the_queue(self):
        name = "ContentBasedDeduplication"
        url = self.native("--ordering", "by-key", "--label", f"sqs:{name}=true")
        self.assertEqual(
            self.sqs.get_queue_attributes(QueueUrl=url, AttributeNames=[name])["Attributes"], {name: "false"}
        )
        self.send(url, "first", MessageGroupId="g")
        self.sqs.set_queue_attributes(QueueUrl=url, Attributes={name: "true"})
        for _ in range(2):
            self.send(url, "second", MessageGroupId="g")
        self.assertEqual(self.counts(url), (2, 0, 0))

    def test_the_servers_attributes_are_returned_only_by_name(self):
        url = self.native("--max-attempts", "1")
        self.send(url)
        self.change(url, self.receive_one(url), 0)
        self.assertNotIn("MessageAttributes", self.receive_one(url + ".dead", VisibilityTimeout=0))
        message = self.receive_one(url + ".dead", MessageAttributeNames=["bbq-dead-letter-queue"])
        self.assertEqual(message["MessageAttributes"], {"bbq-dead-letter-queue": text(short(url))})

    def test_every_kind_of_native_queue_works(self):
        for flags in [["--ordering", "fifo"], ["--ordering", "by-key"], ["--delivery", "at-most-once"]]:
            url = self.native(*flags)
            self.send(url, MessageGroupId="g")
            self.delete(url, self.receive_one(url))
            self.assertEqual(self.counts(url), (0, 0, 0))

    def test_the_default_dead_letter_queue_can_be_read_and_redriven(self):
        url = self.native("--max-attempts", "1")
        self.send(url)
        self.receive_one(url, VisibilityTimeout=0)
        self.assertEqual(bodies([self.receive_one(url + ".dead", VisibilityTimeout=0)]), ["body"])
        self.sqs.start_message_move_task(SourceArn=self.arn(url + ".dead"))
        self.assertEqual(self.receive_one(url)["Body"], "body")

    def test_a_queue_from_sqs_has_the_documented_settings(self):
        dead = self.queue()
        standard = {"ordering": "unordered", "max_attempts": 0, "retry_backoff": {"initial": "0s"}}
        source = self.queue(RedrivePolicy=self.redrive_policy(dead, 3))
        for url, expected in [
            (dead, standard | {"time_to_live": "4days"}),
            (self.fifo(), {"ordering": "by-key", "deduplication_window": "5m"}),
            (source, {"max_attempts": 3, "dead_letter_queue": short(dead)}),
        ]:
            settings = self.cluster.json("queue", "show", short(url))["settings"]
            self.assertEqual({name: settings.get(name) for name in expected}, expected)

    def test_a_binary_attribute_is_stored_and_limited_as_base64(self):
        url, binary = self.queue(), lambda value: {"k": {"DataType": "Binary", "BinaryValue": value}}
        self.send(url, MessageAttributes=binary(b"\xff"))
        self.assertEqual(self.cluster.json("peek", short(url))["attributes"]["k"], "/w==")
        self.send(url, MessageAttributes=binary(bytes(47 << 10)))
        self.fails("InvalidParameterValue", self.send, url, MessageAttributes=binary(bytes(48 << 10)))

    def test_settings_are_attributes_and_labels_are_tags(self):
        url = self.queue(VisibilityTimeout=0, ReceiveMessageWaitTimeSeconds=3)
        self.cluster.cli("queue", "update", short(url), "--lease-duration", "90s", "--label", "team=mail")
        self.assertEqual(self.attributes(url)["VisibilityTimeout"], "90")
        self.assertEqual(self.sqs.list_queue_tags(QueueUrl=url)["Tags"], {"team": "mail"})
        labels = self.cluster.json("queue", "show", short(url))["labels"]
        self.assertEqual(labels["sqs:ReceiveMessageWaitTimeSeconds"], "3")

    def test_a_bad_message_that_returns_with_its_group_opens_no_circuit_and_dies_alone(self):
        dead = self.fifo()
        url = self.fifo(RedrivePolicy=self.redrive_policy(dead, 2))
        self.cluster.cli("queue", "update", short(url), "--circuit-breaker", "3")
        self.send_to_group(url, "g", "bad", *"abcde")
        for _ in range(2):
            self.assertEqual(len(self.receive(url, VisibilityTimeout=0)), 6)
        self.assertEqual(self.cluster.json("queue", "show", short(url))["circuit_state"], "closed")
        # Only the success of another message shows that this is no outage.
        held = self.receive(url, WaitTimeSeconds=20)
        self.send_to_group(url, "h", "good")
        self.delete(url, self.receive_one(url))
        for message in reversed(held):
            self.change(url, message, 0)
        self.assertEqual(self.receive_one(dead)["Body"], "bad")
        self.assertEqual(bodies(self.receive(url)), list("abcde"))

    def test_a_queue_with_a_fifo_name_takes_messages_only_with_order_and_deduplication(self):
        ordered, deduplicated = ["--ordering", "by-key"], ["--deduplication-window", "5m"]
        for flags in [ordered, deduplicated]:
            self.cluster.cli("queue", "create", name := self.name() + ".fifo", *flags)
            self.fails("AWS.SimpleQueueService.UnsupportedOperation", self.send, name, MessageGroupId="g")
        self.cluster.cli("queue", "create", name := self.name() + ".fifo", *ordered, *deduplicated)
        self.send_to_group(name, "g", "a")

    def test_copied_attributes_do_not_give_other_messages_the_same_id(self):
        sent = self.send(url := self.queue())["MessageId"]
        self.cluster.cli("publish", short(url), "other", "--attr", f"sqs:message-id={sent}")
        self.assertEqual([message["MessageId"] == sent for message in self.receive(url)], [True, False])

    def test_looking_at_a_dead_letter_does_not_change_its_failure(self):
        dead = self.queue()
        self.send(url := self.queue(RedrivePolicy=self.redrive_policy(dead)))
        self.receive_one(url, VisibilityTimeout=1)
        self.receive_one(dead, VisibilityTimeout=0)
        self.assertIn("expired", self.cluster.cli("failures", short(url)))

    def test_a_full_queue_throttles(self):
        url = self.native("--max-messages", "1")
        self.send(url)
        self.assertIn("max_messages", self.fails("RequestThrottled", self.send, url))
