"""Creating, describing, listing and deleting queues; tags and permissions."""

import json

from case import NO_QUEUE, Case, bodies, connect, short
from support import Cluster


class CreateQueue(Case):
    def test_the_url_has_the_account_and_the_name(self):
        url = self.create("Some_name-1", {})
        self.assertEqual(url, f"{self.cluster.url}/000000000000/Some_name-1")
        self.assertEqual(self.sqs.get_queue_url(QueueName="Some_name-1")["QueueUrl"], url)
        self.fails(NO_QUEUE, self.sqs.get_queue_url, QueueName="some_name-1")

    def test_a_new_queue_has_the_defaults_of_sqs(self):
        url = self.queue()
        attributes = self.attributes(url)
        self.assertEqual(attributes.pop("CreatedTimestamp"), attributes.pop("LastModifiedTimestamp"))
        expected = {
            "QueueArn": f"arn:aws:sqs:us-east-1:000000000000:{short(url)}",
            "ApproximateNumberOfMessages": "0",
            "ApproximateNumberOfMessagesNotVisible": "0",
            "ApproximateNumberOfMessagesDelayed": "0",
            "VisibilityTimeout": "30",
            "MaximumMessageSize": "1048576",
            "MessageRetentionPeriod": "345600",
            "DelaySeconds": "0",
            "ReceiveMessageWaitTimeSeconds": "0",
            "SqsManagedSseEnabled": "false",
        }
        self.assertEqual(attributes, expected)
        fifo = self.attributes(self.fifo())
        names = ["FifoQueue", "ContentBasedDeduplication", "DeduplicationScope", "FifoThroughputLimit"]
        self.assertEqual([fifo[name] for name in names], ["true", "false", "queue", "perQueue"])

    def test_a_name_has_at_most_80_letters_digits_hyphens_and_underscores(self):
        self.create("n" * 80, {})
        self.create("n" * 75 + ".fifo", {"FifoQueue": "true"})
        for name in ["n" * 81, "a b", "a.b", "a/b", "ä", "standard.fifo"]:
            self.fails("InvalidParameterValue", self.create, name, {})
        for name in ["no-suffix", ".fifo", "n" * 76 + ".fifo"]:
            self.fails("InvalidParameterValue", self.create, name, {"FifoQueue": "true"})
        self.fails("MissingParameter", self.sqs.create_queue)

    def test_creating_again_compares_only_what_the_request_names(self):
        name = self.name()
        url = self.create(name, {"DelaySeconds": 5, "Policy": '{"a": 1, "b": 2}'})
        for same in [{}, {"DelaySeconds": "05"}, {"VisibilityTimeout": 30}, {"Policy": '{"b":2,"a":1}'}]:
            self.assertEqual(self.create(name, same), url)
        self.assertIn(
            "DelaySeconds", self.fails("QueueAlreadyExists", self.create, name, {"DelaySeconds": 6})
        )
        self.fails("QueueAlreadyExists", self.sqs.create_queue, QueueName=name, tags={"new": "tag"})
        self.assertRaises(self.sqs.exceptions.QueueNameExists, self.create, name, {"VisibilityTimeout": 1})


class Attributes(Case):
    def test_each_number_reads_back_at_its_bounds_and_is_refused_beyond_them(self):
        url = self.queue()
        for name, low, high in [
            ("VisibilityTimeout", 0, 43200),
            ("DelaySeconds", 0, 900),
            ("MaximumMessageSize", 1024, 1048576),
            ("MessageRetentionPeriod", 60, 1209600),
            ("ReceiveMessageWaitTimeSeconds", 0, 20),
            ("KmsDataKeyReusePeriodSeconds", 60, 86400),
        ]:
            for value in [low, low + 1, high]:
                self.set(url, **{name: value})
                self.assertEqual(self.attributes(url)[name], str(value))
            for value in [low - 1, high + 1, "many", ""]:
                self.assertIn(name, self.fails("InvalidAttributeValue", self.set, url, **{name: value}))

    def test_one_bad_attribute_changes_nothing(self):
        url = self.queue()
        self.fails("InvalidAttributeName", self.set, url, DelaySeconds=9, Unknown=1)
        self.assertEqual(self.attributes(url)["DelaySeconds"], "0")

    def test_only_the_named_attributes_are_returned(self):
        get = lambda *names: self.sqs.get_queue_attributes(QueueUrl=url, AttributeNames=list(names))
        url = self.queue()
        self.assertEqual(get("DelaySeconds", "Policy")["Attributes"], {"DelaySeconds": "0"})
        self.assertNotIn("Attributes", get())
        self.fails("InvalidAttributeName", get, "Unknown")

    def test_the_attributes_of_fifo_queues_are_only_for_them(self):
        standard, fifo = self.queue(), self.fifo()
        for name, value in [
            ("FifoQueue", "true"),
            ("ContentBasedDeduplication", "true"),
            ("DeduplicationScope", "messageGroup"),
            ("FifoThroughputLimit", "perMessageGroupId"),
        ]:
            self.fails("InvalidAttributeName", self.set, standard, **{name: value})
            self.fails("InvalidAttributeValue", self.set, fifo, **{name: "other"})
            self.set(fifo, **{name: value})
            self.assertEqual(self.attributes(fifo)[name], value)
        self.fails("InvalidAttributeValue", self.set, fifo, FifoQueue="false")

    def test_read_only_attributes_cannot_be_set(self):
        self.fails("InvalidAttributeName", self.set, self.queue(), QueueArn="arn")

    def test_a_policy_is_stored_as_written_and_an_empty_one_removes_it(self):
        policy = '{"Version": "2012-10-17",\n "Statement": [{"Sid": "<&>"}]}'
        url = self.queue(Policy=policy)
        self.assertEqual(self.attributes(url)["Policy"], policy)
        self.fails("InvalidAttributeValue", self.set, url, Policy="{")
        huge = json.dumps({"a": [[0]] * 100_000})
        self.assertIn("at most 32768 bytes", self.fails("InvalidAttributeValue", self.set, url, Policy=huge))
        self.set(url, Policy="")
        self.assertNotIn("Policy", self.attributes(url))

    def test_the_arn_has_the_region_of_the_client(self):
        url = self.queue()
        other = connect(self.cluster.url, self.key, region_name="eu-north-1")
        arn = other.get_queue_attributes(QueueUrl=url, AttributeNames=["QueueArn"])["Attributes"]["QueueArn"]
        self.assertEqual(arn, f"arn:aws:sqs:eu-north-1:000000000000:{short(url)}")


class Encryption(Case):
    def test_it_is_refused_instead_of_pretended(self):
        url, on = (
            self.queue(SqsManagedSseEnabled="false", KmsMasterKeyId=""),
            {"SqsManagedSseEnabled": "true"},
        )
        self.assertIn("sqs.encrypted_disk", self.fails("InvalidAttributeValue", self.set, url, **on))
        self.fails("InvalidAttributeValue", self.queue, **on)
        self.fails("InvalidAttributeValue", self.queue, KmsMasterKeyId="alias/aws/sqs")

    def test_it_reads_back_as_written_while_the_disk_is_declared_encrypted(self):
        cluster = self.enterContext(Cluster(settings=["sqs.encrypted_disk=true"]))
        self.sqs = connect(cluster.url, cluster.key())
        encrypted = lambda url: self.attributes(url)["SqsManagedSseEnabled"]
        self.assertEqual(encrypted(self.queue()), "true")
        for first, second in [("false", "true"), ("true", "false")]:
            url = self.queue(SqsManagedSseEnabled=first)
            self.assertEqual(self.create(short(url), {"SqsManagedSseEnabled": first}), url)
            self.assertEqual(encrypted(url), first)
            self.set(url, SqsManagedSseEnabled=second)
            self.assertEqual(encrypted(url), second)
        self.fails("InvalidAttributeValue", self.queue, KmsMasterKeyId="alias/aws/sqs")

        url = self.queue(SqsManagedSseEnabled="true")
        cluster.nodes[0].stop()
        cluster.nodes[0].start("--set=sqs.encrypted_disk=false")
        self.assertEqual(encrypted(url), "false")


class ListAndDelete(Case):
    def test_queues_are_listed_by_prefix_in_pages(self):
        prefix = self.name()
        urls = [self.create(f"{prefix}-{number}", {}) for number in range(5)]
        pages = self.sqs.get_paginator("list_queues").paginate(QueueNamePrefix=prefix, MaxResults=2)
        self.assertEqual([page["QueueUrls"] for page in pages], [urls[:2], urls[2:4], urls[4:]])
        self.assertNotIn("NextToken", self.sqs.list_queues(QueueNamePrefix=prefix, MaxResults=5))
        self.assertNotIn("QueueUrls", self.sqs.list_queues(QueueNamePrefix="none-such"))
        for parameters in [{"MaxResults": 0}, {"MaxResults": 1001}, {"NextToken": "?"}]:
            self.fails("InvalidParameterValue", self.sqs.list_queues, **parameters)

    def test_every_action_reports_a_deleted_queue(self):
        url = self.queue()
        self.send(url)
        self.sqs.delete_queue(QueueUrl=url)
        handle = {"ReceiptHandle": "1.1.1.1"}
        for action, parameters in {
            "send_message": {"MessageBody": "x"},
            "send_message_batch": {"Entries": [{"Id": "a", "MessageBody": "x"}]},
            "receive_message": {},
            "delete_message": handle,
            "delete_message_batch": {"Entries": [{"Id": "a", **handle}]},
            "change_message_visibility": {"VisibilityTimeout": 1, **handle},
            "get_queue_attributes": {},
            "set_queue_attributes": {"Attributes": {"DelaySeconds": "1"}},
            "purge_queue": {},
            "delete_queue": {},
            "tag_queue": {"Tags": {"a": "b"}},
            "untag_queue": {"TagKeys": ["a"]},
            "list_queue_tags": {},
            "list_dead_letter_source_queues": {},
            "remove_permission": {"Label": "a"},
        }.items():
            self.fails(NO_QUEUE, getattr(self.sqs, action), QueueUrl=url, **parameters)
        self.assertRaises(self.sqs.exceptions.QueueDoesNotExist, self.send, url)

    def test_a_new_queue_with_an_old_name_starts_afresh(self):
        url = self.queue(MaximumMessageSize=1024)
        self.send(url, "old")
        self.sqs.delete_queue(QueueUrl=url)
        self.create(short(url), {})
        self.send(url, "n" * 2000)
        self.assertEqual(bodies(self.receive(url)), ["n" * 2000])

    def test_only_the_last_part_of_a_url_counts(self):
        url = self.queue()
        self.send(f"https://sqs.us-east-1.amazonaws.com/123456789012/{short(url)}")
        self.send(short(url))
        self.assertEqual(self.counts(url), (2, 0, 0))
        self.fails("MissingParameter", self.send, "")

    def test_a_purge_deletes_visible_delayed_and_in_flight_messages(self):
        url = self.queue()
        self.send(url)
        self.receive_one(url)
        self.send(url)
        self.send(url, DelaySeconds=900)
        self.assertEqual(self.counts(url), (1, 1, 1))
        self.sqs.purge_queue(QueueUrl=url)
        self.assertEqual(self.counts(url), (0, 0, 0))


class Tags(Case):
    def tags(self, url):
        return self.sqs.list_queue_tags(QueueUrl=url).get("Tags")

    def test_tags_change_key_by_key(self):
        url = self.sqs.create_queue(QueueName=self.name(), tags={"a": "1", "b": "2"})["QueueUrl"]
        self.set(url, DelaySeconds=1)
        self.sqs.tag_queue(QueueUrl=url, Tags={"a": "ü <new>", "A": ""})
        self.sqs.untag_queue(QueueUrl=url, TagKeys=["b", "missing"])
        self.assertEqual(self.tags(url), {"a": "ü <new>", "A": ""})
        self.sqs.untag_queue(QueueUrl=url, TagKeys=["a", "A"])
        self.assertIsNone(self.tags(url))

    def test_fifty_tags_of_the_largest_size_fit(self):
        url = self.queue()
        tags = {f"{number:0128}": "v" * 256 for number in range(50)}
        self.sqs.tag_queue(QueueUrl=url, Tags=tags)
        self.assertEqual(self.tags(url), tags)
        self.fails("InvalidParameterValue", self.sqs.tag_queue, QueueUrl=url, Tags={"one": "more"})

    def test_bad_tags_are_refused(self):
        url = self.queue()
        for tags in [{"k" * 129: ""}, {"k": "v" * 257}, {"aws:k": ""}, {"sqs:DelaySeconds": "9"}]:
            self.fails("InvalidParameterValue", self.sqs.tag_queue, QueueUrl=url, Tags=tags)
        self.fails("InvalidParameterValue", self.sqs.untag_queue, QueueUrl=url, TagKeys=["sqs:DelaySeconds"])


class Permissions(Case):
    def add(self, url, label, actions):
        self.sqs.add_permission(QueueUrl=url, Label=label, AWSAccountIds=["123456789012"], Actions=actions)

    def test_permissions_edit_the_policy(self):
        url = self.queue()
        self.add(url, "one", ["SendMessage"])
        self.add(url, "two", ["ReceiveMessage", "DeleteMessage"])
        self.fails("InvalidParameterValue", self.add, url, "one", ["SendMessage"])
        self.sqs.remove_permission(QueueUrl=url, Label="one")
        [statement] = json.loads(self.attributes(url)["Policy"])["Statement"]
        self.assertEqual(statement["Action"], ["SQS:ReceiveMessage", "SQS:DeleteMessage"])
        self.assertEqual(statement["Principal"], {"AWS": "arn:aws:iam::123456789012:root"})
        self.sqs.remove_permission(QueueUrl=url, Label="two")
        self.assertNotIn("Policy", self.attributes(url))
        self.fails("InvalidParameterValue", self.sqs.remove_permission, QueueUrl=url, Label="two")

    def test_bad_permissions_are_refused(self):
        url = self.queue()
        self.fails("OverLimit", self.add, url, "many", ["SendMessage"] * 8)
        self.fails("InvalidParameterValue", self.add, url, "owner", ["DeleteQueue"])
        self.fails("InvalidParameterValue", self.add, url, "bad label", ["SendMessage"])
        self.fails("MissingParameter", self.add, url, "none", [])
